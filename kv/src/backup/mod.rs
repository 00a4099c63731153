//! Exports and imports the state in etcd's snapshot format, for backups and for migration from and to etcd.
//!
//! ```text
//!   bucket            key                              value
//!   alarm             AlarmMember                      nothing
//!   auth              authEnabled, authRevision        1 or 0, a number
//!   authRoles         the role's name                  authpb.Role
//!   authUsers         the user's name                  authpb.User
//!   cluster           empty: the restored members negotiate the cluster version
//!   key               main (8) _ sub (8) [t]           KeyValue: one change of a key; t marks a delete
//!   lease             id (8)                           leasepb.Lease
//!   members           the id, as text                  JSON
//!   members_removed   the id, as text                  "removed"
//!   meta              finishedCompactRev, ..           main (8) _ sub (8), ..
//! ```
//! Numbers are big-endian. Only the latest record of each key is written, so the file is marked as compacted at its own
//! revision: a watch from an earlier revision gets a compaction error instead of silently missing events. The file does
//! include every put and delete of its last revision, because a watch may start at that revision.
//!
//! The token signing key is omitted, because it would let any reader of a backup log in as any user.
//!
//! | module | role |
//! |---|---|
//! | `export` | writes a snapshot file from a `View` |
//! | `external_sort` | sorts the exported keys by revision |
//! | `import` | loads a snapshot file into an empty engine |
//! | `changes` | extracts and replays the changes after a snapshot, for point-in-time restore |
//! | `rules`, `merge` | decide which record each key has after a restore into a running cluster |
//! | `difference`, `loads` | turn those records into the steps of a staged restore, or of one that clears the cluster |
//! | `summary` | counts what a restore changes |
//! | `status`, `history_hash` | the equivalents of `etcdutl snapshot status` and `etcdutl hashkv` |

mod changes;
mod difference;
mod export;
mod external_sort;
mod history_hash;
mod import;
mod loads;
mod merge;
mod rules;
mod status;
mod summary;

pub use self::{
    changes::Gap,
    difference::{Difference, MovesChanged},
    export::Export,
    history_hash::HistoryHash,
    import::{Import, Imported, index_in, members_in, users_in},
    loads::Loads,
    rules::{LeasePolicy, ShortLeases, is_lock},
    status::{Status, live_rows},
    summary::{Summary, Tally},
};

pub use crate::format::state::REVISION_MAX;
use crate::format::{layout, record::Revision};

const ALARM: &str = "alarm";
const AUTH: &str = "auth";
const AUTH_ROLES: &str = "authRoles";
const AUTH_USERS: &str = "authUsers";
const CLUSTER: &str = "cluster";
const KEY: &str = "key";
const LEASE: &str = "lease";
const MEMBERS: &str = "members";
const MEMBERS_REMOVED: &str = "members_removed";
const META: &str = "meta";

const AUTH_ENABLED: &str = "authEnabled";
const AUTH_REVISION: &str = "authRevision";
const CONSISTENT_INDEX: &str = "consistent_index";
const FINISHED_COMPACT: &str = "finishedCompactRev";
/// The key in `meta` of the moved key prefixes. etcd ignores it.
const MOVES: &str = "dipperPrefixMoves";
const SCHEDULED_COMPACT: &str = "scheduledCompactRev";

/// Suffix that marks a key in the `key` bucket as a delete.
const TOMBSTONE: u8 = b't';
/// Length of a put's key in the `key` bucket. A delete's key is 1 byte longer.
const CHANGE_KEY_BYTES: usize = 17;

/// Encodes a revision as a key of the `key` bucket. Returns a buffer and the length used.
fn change_key(at: Revision, is_delete: bool) -> ([u8; CHANGE_KEY_BYTES + 1], usize) {
    let numbers = layout::revision_bytes(at);
    let mut key = [TOMBSTONE; CHANGE_KEY_BYTES + 1];
    key[..8].copy_from_slice(&numbers[..8]);
    key[8] = b'_';
    key[9..CHANGE_KEY_BYTES].copy_from_slice(&numbers[8..]);
    (key, CHANGE_KEY_BYTES + usize::from(is_delete))
}

/// Decodes a key of the `key` bucket into its revision and whether it marks a delete.
fn change_of(key: &[u8]) -> Option<(Revision, bool)> {
    let (numbers, rest) = key.split_at_checked(CHANGE_KEY_BYTES)?;
    let number = |from: usize| {
        let bytes = numbers[from..from + 8].try_into().ok()?;
        Some(i64::from_be_bytes(bytes)).filter(|number| (0..=REVISION_MAX).contains(number))
    };
    let at = Revision {
        main: number(0)?,
        sub: number(9)?,
    };
    let is_whole = numbers[8] == b'_' && (rest.is_empty() || rest == [TOMBSTONE]);
    is_whole.then_some((at, !rest.is_empty()))
}
