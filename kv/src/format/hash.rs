//! State hashes that members compare. They are equal on members that applied the same entries. Each applied command
//! updates them incrementally, so reading them needs no scan.
//!
//! | hash | over | checked by |
//! |---|---|---|
//! | rows | sum over live keys of hash(key, record) | HashKV, which rescans the rows |
//! | events | chain over every change since the beginning | comparing members |
//! | other | sum over the rows of leases, alarms, users, roles and auth settings | comparing members |
//!
//! A sum is independent of row order, and removing a row from it is as cheap as adding one.

use crate::format::{layout, record::Revision, state::State};
use prost::Message;
use proto::node::{Membership, PrefixMoves};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A hash of the live keys at one revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// The hash.
    pub hash: u32,
    /// The compacted revision; -1 before the first compaction.
    pub compact_revision: i64,
    /// The revision whose keys were hashed.
    pub hash_revision: i64,
}

/// Folds a sum into the 32 bits that HashKV reports.
pub fn folded(sum: u64) -> u32 {
    (sum ^ (sum >> 32)) as u32
}

/// Returns the hash chain `chain` extended by one change. `row` is the hash of the key's new row, or `None` for a
/// delete.
///
/// The previous value is not hashed. Earlier changes already determine that value, and after a compaction only some
/// members may still store it.
pub fn chained(chain: u64, at: Revision, key: &[u8], row: Option<u64>) -> u64 {
    let seed = chain ^ row.unwrap_or(0).rotate_left(32) ^ xxh3_64(&layout::revision_bytes(at));
    xxh3_64_with_seed(key, seed)
}

/// Returns a hash of the whole replicated state.
pub fn of_state(state: &State, membership: &Membership) -> u64 {
    xxh3_64_with_seed(&membership.encode_to_vec(), xxh3_64(&state.encode()))
}

/// Returns a hash that is equal in a cluster and in a copy of it that was restored from a snapshot and the later changes.
/// `leases` are the IDs and TTLs, in any order.
pub fn of_content(
    state: &State,
    leases: impl Iterator<Item = (i64, i64)>,
    auth_revision: u64,
    moves: &PrefixMoves,
) -> u64 {
    let leases = leases.map(|(id, ttl)| xxh3_64_with_seed(&id.to_be_bytes(), ttl as u64));
    let leases = leases.fold(0, u64::wrapping_add);
    let numbers = [state.revision as u64, state.rows_hash, leases, auth_revision].map(u64::to_be_bytes);
    xxh3_64_with_seed(&moves.encode_to_vec(), xxh3_64(numbers.as_flattened()))
}

/// Returns the hash of the staged chunk with `number`, which is encoded in `row`.
pub fn of_chunk(number: u64, row: &[u8]) -> u64 {
    xxh3_64_with_seed(row, number)
}
