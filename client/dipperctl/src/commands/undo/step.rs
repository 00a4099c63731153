//! One write of an undo.

use std::collections::VecDeque;

use bytes::Bytes;
use kubernetes::Object;
use prost::Message;

/// Maximum number of writes in flight.
pub const BATCH_STEPS_MAX: usize = 512;
/// Size at which a batch is closed, so that it does not delay other clients' writes for long.
pub const BATCH_BYTES: usize = 1 << 20;

/// A guarded put or delete of one key.
#[derive(Clone, PartialEq, Message)]
pub struct Step {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The `mod_revision` that the key must still have; 0 if it must not exist.
    #[prost(int64, tag = "2")]
    pub guard: i64,
    /// The value to put, or `None` to delete the key.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub value: Option<Bytes>,
    #[prost(int64, tag = "4")]
    pub lease: i64,
    /// The step is sent once all those of earlier waves are acknowledged.
    #[prost(uint32, tag = "5")]
    pub wave: u32,
    /// The key's `create_revision` in the past.
    #[prost(int64, tag = "6")]
    pub create_revision: i64,
    /// Whether the key needs no write unless it is deleted later.
    #[prost(bool, tag = "7")]
    pub is_spare: bool,
}

impl Step {
    /// Returns the Kubernetes object that the step puts, if it is readable.
    pub fn object(&self) -> Option<Object> {
        Object::read(self.value.as_ref()?)
    }
}

/// Removes the first steps of one wave from `steps`, as many as may be in flight together.
pub fn take_batch(steps: &mut VecDeque<Step>) -> Vec<Step> {
    let (mut batch, mut bytes) = (Vec::<Step>::new(), 0);
    while batch.len() < BATCH_STEPS_MAX
        && bytes < BATCH_BYTES
        && let Some(step) = steps.pop_front_if(|step| batch.first().is_none_or(|first| first.wave == step.wave))
    {
        bytes += step.encoded_len();
        batch.push(step);
    }
    batch
}
