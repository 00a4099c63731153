//! Hashes the keys of a revision by scanning them. It reads every value, so that it also reveals a wrong blob.

use crate::{
    engine::Snapshot,
    format::record::{RecordRef, row_hash},
    history::{Live, MissingEvent, values},
    options::Portion,
    read::range::{self, At},
};
use bytes::{Bytes, BytesMut};
use std::ops::ControlFlow;

/// Returns the sum of the hashes of the keys that were live at `at`. Holds one `step` of out-of-line values at a time.
pub(crate) fn sum_of_rows(snapshot: &impl Snapshot, at: At, step: Portion) -> Result<u64, MissingEvent> {
    let mut sum = Sum::default();
    let mut unloaded = Vec::new();
    let mut left = step;
    range::visit(snapshot, &[], None, at, |key, record| {
        if record.value.is_blob() {
            left.take(key.len() + record.value.len());
            unloaded.push((Bytes::copy_from_slice(key), record.map(Bytes::copy_from_slice)));
        } else {
            sum.add(key, record);
        }
        if left.is_used_up() {
            sum.load_and_add(snapshot, &mut unloaded);
            left = step;
        }
        ControlFlow::Continue(())
    })?;
    sum.load_and_add(snapshot, &mut unloaded);
    Ok(sum.hash)
}

#[derive(Default)]
struct Sum {
    hash: u64,
    buffer: BytesMut,
}

impl Sum {
    fn add(&mut self, key: &[u8], record: RecordRef<'_>) {
        self.buffer.clear();
        record.with(record.value.loaded()).encode_into(&mut self.buffer);
        self.hash = self.hash.wrapping_add(row_hash(key, &self.buffer));
    }

    fn load_and_add(&mut self, snapshot: &impl Snapshot, pairs: &mut Vec<Live>) {
        let records = pairs.iter_mut().map(|(_, record)| record);
        values::load_all(records, |family, keys| snapshot.get_once(family, keys));
        for (key, record) in pairs.drain(..) {
            self.add(&key, record.borrowed());
        }
    }
}
