//! Compresses large values once, on the leader. A value stays compressed on the network, in the Raft log and in `val`.
//!
//! Every member restores the commands before it applies them, so results, hashes and quotas see only the value itself.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;
use prost::Message;
use proto::{
    COMPRESSION_FROM,
    node::{CommandBatch, CompressedValue},
};

use crate::{engine::codec, format::large_values::OUT_OF_LINE_BYTES_MIN};

/// Sizes of the values that are compressed. The state stores a smaller value within its rows. A larger one would hold up
/// the leader's event loop for several milliseconds.
const COMPRESSED_BYTES: RangeInclusive<usize> = OUT_OF_LINE_BYTES_MIN..=2 << 20;

/// Moves the large, compressible values of `batch` from its commands to its list of compressed values. The cluster
/// version must be at least [`COMPRESSION_FROM`].
pub fn compress_values(batch: &mut CommandBatch) {
    let commands = (0..).zip(&mut batch.commands);
    for (number, command) in commands.filter(|(_, command)| command.encoded_len() >= *COMPRESSED_BYTES.start()) {
        for (position, value) in (0..).zip(command.values_mut()) {
            if COMPRESSED_BYTES.contains(&value.len())
                && let Some(data) = codec::compress(value)
            {
                batch.version = batch.version.max(COMPRESSION_FROM);
                batch.compressed.push(CompressedValue {
                    command: number,
                    position,
                    bytes: std::mem::take(value).len() as u32,
                    data,
                });
            }
        }
    }
}

/// The compressed form of the values that [`Self::restore`] has put back into their commands.
#[derive(Debug, Default)]
pub(crate) struct CompressedValues {
    /// Each value and its compressed form, by the value's address. Holding the value keeps that address unique.
    by_address: BTreeMap<usize, (Bytes, Bytes)>,
}

impl CompressedValues {
    /// Reverses [`compress_values`].
    pub(crate) fn restore(&mut self, batch: &mut CommandBatch) {
        let compressed = std::mem::take(&mut batch.compressed);
        for of_command in compressed.chunk_by(|a, b| a.command == b.command) {
            let mut values = batch.commands[of_command[0].command as usize].values_mut();
            for compressed in of_command {
                let mut value = vec![0; compressed.bytes as usize];
                // This is not damage: see `entry::decode`.
                codec::decompress(&compressed.data, &mut value)
                    .unwrap_or_else(|why| panic!("corrupt compressed value in an entry: {why}"));
                let value = Bytes::from(value);
                values[compressed.position as usize].clone_from(&value);
                let address = value.as_ptr().addr();
                self.by_address.insert(address, (value, compressed.data.clone()));
            }
        }
    }

    /// Returns the compressed form of `value`, if it is a restored value or a clone of one.
    pub(crate) fn of(&self, value: &Bytes) -> Option<Bytes> {
        let (restored, data) = self.by_address.get(&value.as_ptr().addr())?;
        (restored.len() == value.len()).then(|| data.clone())
    }
}

/// A `CommandBatch` of which only the compressed values are decoded.
#[derive(Message)]
struct CompressedOnly {
    #[prost(message, repeated, tag = "5")]
    compressed: Vec<CompressedValue>,
}

/// Returns the total length of the values that are compressed in an encoded batch.
pub(super) fn restored_bytes(batch: &Bytes) -> usize {
    // `entry::decode` reports a corrupt batch.
    let compressed = CompressedOnly::decode(batch.clone()).unwrap_or_default().compressed;
    compressed.iter().map(|value| value.bytes as usize).sum()
}
