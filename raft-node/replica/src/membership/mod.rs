//! Cluster membership. The replicated member table is the Raft configuration. raft-rs learns of a change after the
//! state machine has applied its entry.
//!
//! ```text
//!   a change --> waits --> checked --> a configuration change entry ---> committed --> applied --> raft-rs, peers
//!                 ^                                                                     |
//!                 +--- one at a time: two could create disjoint quorums ----------------+
//! ```
//!
//! A leader that is about to be removed first transfers leadership. The removal waits, and is then forwarded to the new
//! leader like any other write. All messages from removed members are ignored.
//!
//! `changes` proposes a change, `change_rules` decides whether it is safe now, the `kv` crate applies it to the member
//! table, and `table` passes the result to raft-rs. `admission` decides about peers that are not in the table.

pub mod admission;
pub mod change_rules;
pub mod changes;
pub mod table;
