//! The journal records the details of a log entry that its events do not contain: its time, its authors, and its lease,
//! user and alarm changes.
//!
//! ```text
//!   entry   commands                       row key: revision after the entry, entry index
//!   7       put a, put b     by ann        j 3 7   first 2, by ann
//!   8       grant a lease                  j 3 8   first 4, no author, a lease
//!   9       put a by ann, put c by bob     j 5 9   first 4, by ann, bob from 5 on
//! ```
//! To find a revision's time and author, read the first row whose key is at or after that revision. Command results and
//! hashes do not depend on journal rows, so the rows may differ between members that run different releases. The rows
//! of compacted revisions are deleted.

use bytes::Bytes;
use prost::Message;
use proto::node::{Author, Journal};

use crate::{
    engine::{Family, Rows, corrupt},
    format::{layout, record::Revision, state::State},
};

/// Number of revisions that [`at_time`] scans in its first step. The step size then doubles.
const STEP_BACK: i64 = 1024;

/// The time and author of a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Unix time in milliseconds by the leader's clock; 0 if unknown.
    pub time_ms: u64,
    /// The user name; empty if authentication was disabled.
    pub user: Bytes,
    /// The client's address.
    pub client: Bytes,
    /// Whether a lease expiry caused the revision, rather than a client.
    pub is_expiry: bool,
}

/// The result of looking up a revision by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtTime {
    /// The last revision created at or before the requested time, and its timestamp.
    Revision(i64, u64),
    /// The requested time is before all known revisions. Contains the earliest known timestamp, or 0 if no timestamp is
    /// known.
    Before(u64),
}

/// Returns the time and author of `revision`, or the default `Origin` if no row covers it.
pub(crate) fn origin(rows: &impl Rows, revision: i64) -> Origin {
    let from = layout::journal(Revision { main: revision, sub: 0 });
    let row = rows.scan(Family::Meta, &from, Some(&[layout::JOURNAL + 1])).next();
    let row = row.map(|(_, row)| read(&row));
    let Some(row) = row.filter(|row| row.first <= revision) else {
        return Origin::default();
    };
    let has_started = |author: &&Author| row.first + i64::from(author.behind) <= revision;
    let author = row.authors.iter().take_while(has_started).last();
    author.map_or_else(Origin::default, |author| Origin {
        time_ms: row.time_ms,
        user: author.user.clone(),
        client: author.client.clone(),
        is_expiry: author.is_expiry,
    })
}

/// Returns the last revision created at or before `time_ms`. The search starts at the newest revision, so future
/// timestamps from a former leader with a fast clock do not hide later revisions.
pub(crate) fn at_time(rows: &impl Rows, state: &State, time_ms: u64) -> AtTime {
    let first = state.compact_revision.max(0);
    let (mut end, mut step, mut earliest) = (state.revision + 1, STEP_BACK, 0);
    while end > first {
        let begin = (end - step).max(first);
        let [from, to] = [begin, end].map(|main| layout::journal(Revision { main, sub: 0 }));
        let rows = rows.scan(Family::Meta, &from, Some(&to));
        let rows = rows.map(|(key, row)| (layout::revision_of(&key[1..]).main, read(&row)));
        let (mut found, mut earliest_here) = (None, 0);
        for (revision, row) in rows.filter(|(_, row)| row.time_ms > 0 && !row.authors.is_empty()) {
            if row.time_ms <= time_ms {
                found = Some(AtTime::Revision(revision, row.time_ms));
            }
            if earliest_here == 0 {
                earliest_here = row.time_ms;
            }
        }
        if let Some(found) = found {
            return found;
        }
        if earliest_here > 0 {
            earliest = earliest_here;
        }
        (end, step) = (begin, 2 * step);
    }
    AtTime::Before(earliest)
}

/// Decodes a journal row.
pub(crate) fn read(row: &Bytes) -> Journal {
    Journal::decode(row.clone()).unwrap_or_else(|error| corrupt(format_args!("journal: {error}")))
}

#[cfg(test)]
mod tests {
    use proto::{
        COMMAND_VERSION,
        etcdserverpb::{CompactionRequest, LeaseGrantRequest, PutRequest},
        node::{Command, CommandBatch, LeaseExpire, Membership, command::Op},
    };

    use super::*;
    use crate::{LogEntry, MemoryEngine, Store, StoreOptions};

    const TERM: u64 = 1;

    struct Written(Store<MemoryEngine>);

    impl Written {
        fn new() -> Self {
            let mut store = Store::open(MemoryEngine::default(), StoreOptions::default());
            store.bootstrap(Membership::default());
            Self(store)
        }

        /// Applies the commands as one entry.
        fn by(&mut self, time_ms: u64, commands: &[(&'static str, Op)]) {
            let commands = commands.iter().map(|(user, op)| Command {
                op: Some(op.clone()),
                user: Bytes::from_static(user.as_bytes()),
                client: Bytes::from_static(b"10.0.0.7"),
                ..Command::default()
            });
            let batch = CommandBatch {
                version: COMMAND_VERSION,
                commands: commands.collect(),
                time_ms,
                ..CommandBatch::default()
            };
            self.0.apply(&[LogEntry {
                index: self.0.applied().index + 1,
                term: TERM,
                data: batch.encode_to_vec().into(),
                changes_members: false,
            }]);
        }

        fn author_of(&self, revision: i64) -> (u64, String, bool) {
            let origin = self.0.view().origin(revision);
            let user = String::from_utf8_lossy(&origin.user).into_owned();
            assert_eq!(origin.client.is_empty(), origin == Origin::default());
            (origin.time_ms, user, origin.is_expiry)
        }

        fn rows(&self) -> usize {
            let view = self.0.view();
            view.snapshot
                .count(Family::Meta, &[layout::JOURNAL], Some(&[layout::JOURNAL + 1]))
        }
    }

    fn put(key: &'static str, lease: i64) -> Op {
        Op::Put(PutRequest {
            key: key.into(),
            lease,
            ..PutRequest::default()
        })
    }

    #[test]
    fn journal_records_the_author_of_each_revision() {
        let mut store = Written::new();
        let grant = Op::LeaseGrant(LeaseGrantRequest { id: 5, ttl: 9 });
        let expire = Op::LeaseExpire(LeaseExpire {
            term: TERM,
            ids: vec![5],
        });
        store.by(10, &[("ann", put("a", 0)), ("ann", put("b", 0))]);
        store.by(20, &[("ann", grant)]);
        store.by(
            30,
            &[("bob", put("refused", 6)), ("ann", put("a", 5)), ("bob", put("c", 0))],
        );
        store.by(0, &[("bob", put("c", 0))]);
        store.by(50, &[("", expire)]);
        let authors: Vec<_> = (1..=8).map(|revision| store.author_of(revision)).collect();
        let by = |time_ms, user: &str| (time_ms, user.to_owned(), false);
        let nobody = by(0, "");
        let expected = [
            nobody.clone(),
            by(10, "ann"),
            by(10, "ann"),
            by(30, "ann"),
            by(30, "bob"),
            by(0, "bob"),
            (50, String::new(), true),
            nobody,
        ];
        assert_eq!(authors, expected);
        assert_eq!(store.rows(), 5);
        store.by(
            60,
            &[(
                "ann",
                Op::Compact(CompactionRequest {
                    revision: 5,
                    physical: false,
                }),
            )],
        );
        while store.0.sweep() {}
        assert_eq!(
            store.author_of(5),
            by(30, "bob"),
            "the compacted revision keeps its author"
        );
        assert_eq!(store.rows(), 3);
    }

    #[test]
    fn search_by_time_tolerates_clock_skew() {
        let mut store = Written::new();
        assert_eq!(store.0.view().at_time(5), AtTime::Before(0));
        // Revisions 2 to 5000. Some come from a leader whose clock was 1 hour ahead.
        for revision in 2..=5_000_u64 {
            let ahead = if (100..=200).contains(&revision) { 3_600_000 } else { 0 };
            store.by(10 * revision + ahead, &[("ann", put("a", 0))]);
        }
        let view = store.0.view();
        for (time_ms, expected) in [
            (50_000, AtTime::Revision(5_000, 50_000)),
            (49_999, AtTime::Revision(4_999, 49_990)),
            (2_019, AtTime::Revision(201, 2_010)),
            (995, AtTime::Revision(99, 990)),
            (20, AtTime::Revision(2, 20)),
            (19, AtTime::Before(20)),
        ] {
            assert_eq!(view.at_time(time_ms), expected, "at {time_ms}");
        }
    }
}
