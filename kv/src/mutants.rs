//! Injected bugs: typical bugs of replicated stores, which can be enabled by name to show that the tests detect them.
//!
//! The bugs exist only in builds with the `mutants` feature and are off by default. A simulation enables a bug for its
//! thread, and `dipper-mutant` enables a bug for its whole process. The `dipper` binary never enables a bug, so all
//! tests can share one build. Without the feature, [`is`] is `false` at compile time. So it is in a release profile,
//! because `--workspace` enables the feature for the server too.
//!
//! | name | what breaks |
//! |---|---|
//! | count-after-filter | a range's count ignores keys that its revision filters leave out |
//! | noop-delete-bumps | a delete that matches no key creates a revision |
//! | value-compare-missing | a VALUE compare treats a missing key as one with an empty value |
//! | reput-keeps-lease | a put without a lease keeps the old one |
//! | compaction-off-by-one | the compacted revision itself cannot be read |
//! | no-sync | the Raft log is written without fsync |
//! | ack-before-sync | messages that promise durability leave before the log is synced |
//! | vote-not-persisted | a vote without entries is not written |
//! | read-without-index | a linearizable read skips `ReadIndex` |
//! | read-context-reused | every `ReadIndex` round has the same context |
//! | read-before-noop | a new leader serves reads before it has committed in its term |
//! | serve-while-installing | reads are served before a received snapshot is installed |
//! | stale-leader-revokes | a deposed leader expires leases by its own clock |
//! | applied-apart | the applied index is written before the applied changes |
//! | watch-drops | a watch drops the events after its first page |
//! | compaction-takes-one-more | compaction also drops the oldest revision that is still needed |
//! | compare-after-write | a nested compare sees what the outer transaction wrote |
//! | progress-not-synced | a watch reports progress before it has sent the events up to that revision |
//! | learner-votes | a learner counts toward the quorum |
//! | changes-overlap | a membership change is proposed while the previous one is pending |
//! | removed-are-heard | a removed member's messages are accepted, and it campaigns without pre-vote |
//! | nested-unchecked | permissions are not checked in nested transactions |
//! | rotten-row | one bit is flipped in the rows of every 100th revision |
//! | lock-cleanup-unguarded | an abandoned Lock or Campaign call deletes its key although another call uses it |
//! | unordered-apply | the keys of a revoked lease are deleted in a nondeterministic order |
//! | renewals-wait-for-apply | a lease can expire while its renewal waits for apply |
//! | unknown-members-refused | a returning member refuses the members that joined while it was down |
//! | late-responses-dropped | a follower resends a read under a new id, and drops the late response |
//! | stalls-restart-election-timer | members that stall more often than their election timeout never campaign |
//! | watermarks-ignored | a member whose disk was rolled back votes although its peers remember more |
//! | histories-not-compared | members count an entry as the same if it has the same index and term |
//! | force-rearmed | a leftover `--force-new-cluster` applies again after the member was rebuilt |
//! | lost-writes-discarded | a member sets its data aside for deletion although the cluster lacks its writes |
//! | dismissal-is-removal | a draining member records its removal before that is committed |
//! | silence-means-empty | automatic membership founds a cluster although a declared member does not respond |
//! | every-member-builds-responses | followers and replay read the ranges and previous values of every write |
//! | timing-ignores-round-trips | timeouts and campaign delays stay at their minimums on a slow network |
//! | placement-without-backoff | leadership returns to a failing preferred zone after a fixed delay |
//! | lease-starts-ignore-lag | the renewal of a long lease is proposed for ever if its checkpoint takes 5 s to apply |
//! | replay-ends-at-last-revision | a restore drops the changes to users and leases that follow the last write to a key |
//! | alarms-not-archived | a restore has the alarms of its snapshot |
//! | members-restore-a-revision | several members are restored to the newest revision instead of the newest log position |
//! | stop-skips-archive | a clean stop leaves the last writes unarchived |
//! | copied-times-trusted | a restore to a time trusts the modification times of a copied archive |
//! | lost-objects-are-gaps | `snapshot verify` reports missing change objects only as a gap |
//! | lost-heartbeat-is-a-gap | a restore stops at a lost object although it needs none of its changes |
//! | timelines-need-a-snapshot | a timeline that lost its snapshots is ignored, so an older one is restored |
//!
//! `jepsen/transfers` lists the bugs of moves, standbys and restores.

#![allow(
    clippy::disallowed_types,
    reason = "keeps the name of a seeded bug, in builds for tests"
)]

/// Whether the profile inherits from `release`.
#[cfg(feature = "mutants")]
const IS_RELEASE: bool = matches!(env!("DIPPER_BASE_PROFILE").as_bytes(), b"release");

#[cfg(feature = "mutants")]
thread_local! {
    /// The bug that is enabled for this thread, and the counter for [`draw`].
    static HERE: std::cell::Cell<(Option<&'static str>, u64)> = const { std::cell::Cell::new((None, 0)) };
}

/// The bug that is enabled for the whole process.
#[cfg(feature = "mutants")]
static EVERYWHERE: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Enables the bug `name` for this process.
#[cfg(feature = "mutants")]
pub fn choose_for_process(name: String) {
    EVERYWHERE.set(name).expect("a process chooses once");
}

/// Enables the bug `name` for this thread.
#[cfg(feature = "mutants")]
pub fn choose(name: &'static str) {
    HERE.set((Some(name), 0));
}

/// Returns a different number on every call, to simulate nondeterminism such as hash-table order.
#[cfg(feature = "mutants")]
pub fn draw() -> usize {
    let (name, number) = HERE.get();
    HERE.set((name, number + 1));
    number as usize
}

/// Returns 0, because this build has no injected bugs.
#[cfg(not(feature = "mutants"))]
pub const fn draw() -> usize {
    0
}

/// Returns whether the bug `name` is enabled for this thread or process.
#[cfg(feature = "mutants")]
pub fn is(name: &str) -> bool {
    !IS_RELEASE && HERE.get().0.or_else(|| EVERYWHERE.get().map(String::as_str)) == Some(name)
}

/// Returns false, because this build has no injected bugs.
#[cfg(not(feature = "mutants"))]
pub const fn is(_name: &str) -> bool {
    false
}
