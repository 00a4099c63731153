//! The journal: what events of keys do not tell of an entry. When it was made, by whom, and what it did to leases and users.
//!
//! ```text
//!   entry   its commands                   its row, by the revision behind it
//!   7       put a, put b     by ann        j 3 7   first 2, by ann
//!   8       a lease                        j 3 8   first 4, by nobody, a lease
//!   9       put a by ann, put c by bob     j 5 9   first 4, by ann, bob from 5 on
//! ```
//! The row of a revision is the first one that is not before it. No answer and no hash depends on these rows: members that
//! run different releases may have different ones. They are swept with what a compaction has forgotten.

use bytes::Bytes;
use prost::Message;
use proto::{
    Error,
    node::{Author, ChangeAuth, ChangedLease, Command, CommandBatch, Journal, change_auth::Change, command::Op},
};

use crate::{
    apply::{LeaseChange, Response},
    engine::{Engine, Family, Rows},
    layout,
    record::Revision,
    view::View,
};

/// Revisions that are looked through at once on the way back to a time; each further step is twice as long.
const STEP_BACK: i64 = 1024;

/// The row of an entry that is applied.
pub(crate) struct Entry {
    row: Journal,
    /// The store's before the next command.
    revision: i64,
    /// What it did was done before, and has rows already.
    is_done_again: bool,
}

impl Entry {
    /// Of an entry that finds the store at a revision.
    pub(crate) fn new(batch: &CommandBatch, revision: i64) -> Self {
        Self {
            row: Journal {
                time_ms: batch.time_ms,
                first: revision + 1,
                ..Journal::default()
            },
            revision,
            is_done_again: false,
        }
    }

    /// A command was applied, which left the store at this revision.
    pub(crate) fn note(&mut self, command: &Command, result: &Result<Response, Error>, revision: i64) {
        if let (Some(Op::ChangeAuth(change)), Ok(_)) = (&command.op, result) {
            self.row.users.push(without_key(change));
        }
        if matches!(command.op, Some(Op::Follow(_))) && (result.is_ok() || revision != self.revision) {
            (self.row.first, self.revision, self.is_done_again) = (revision + 1, revision, true);
            return;
        }
        if revision == self.revision {
            return;
        }
        let is_expiry = matches!(command.op, Some(Op::LeaseExpire(_)));
        let is_same =
            |last: &Author| last.user == command.user && last.client == command.client && last.is_expiry == is_expiry;
        if !self.row.authors.last().is_some_and(is_same) {
            self.row.authors.push(Author {
                behind: (self.revision + 1 - self.row.first) as u32,
                user: command.user.clone(),
                client: command.client.clone(),
                is_expiry,
            });
        }
        self.revision = revision;
    }

    /// The row and its key, if there is anything to tell.
    pub(crate) fn end(mut self, index: u64, leases: &[LeaseChange]) -> Option<(Bytes, Bytes)> {
        if !self.is_done_again {
            self.row.leases = leases.iter().map(changed).collect();
        }
        let Journal {
            authors, leases, users, ..
        } = &self.row;
        let is_empty = authors.is_empty() && leases.is_empty() && users.is_empty();
        let at = Revision {
            main: self.revision,
            sub: index as i64,
        };
        (!is_empty).then(|| (layout::journal(at), self.row.encode_to_vec().into()))
    }
}

fn changed(change: &LeaseChange) -> ChangedLease {
    match *change {
        LeaseChange::Granted { id, ttl } => ChangedLease { id, ttl },
        LeaseChange::Revoked { id } => ChangedLease { id, ttl: 0 },
    }
}

/// With the key that signs tokens a reader could log in as anybody.
fn without_key(change: &ChangeAuth) -> ChangeAuth {
    let mut change = change.clone();
    if let Some(Change::Enable(enable)) = &mut change.change {
        enable.token_key = Bytes::new();
    }
    change
}

/// When a revision was made, and by whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Milliseconds since 1970 by the clock of whoever led; 0 is unknown.
    pub time_ms: u64,
    /// Nobody while authentication was off.
    pub user: Bytes,
    /// Where the client was.
    pub client: Bytes,
    /// Nobody asked: a lease had ended.
    pub is_expiry: bool,
}

/// The revision of a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtTime {
    /// The last one that was made by then, and when it was.
    Revision(i64, u64),
    /// The first one whose time is known was made later; 0: none is known.
    Before(u64),
}

impl<E: Engine> View<E> {
    /// Who made a revision. Of one that was compacted, or that an earlier release applied, nothing is known. May read the disk.
    pub fn origin(&self, revision: i64) -> Origin {
        let from = layout::journal(Revision { main: revision, sub: 0 });
        let row = self
            .snapshot
            .scan(Family::Meta, &from, Some(&[layout::JOURNAL + 1]))
            .next();
        let row = row.map(|(_, row)| read(&row));
        let Some(row) = row.filter(|row| row.first <= revision) else {
            return Origin::default();
        };
        let is_by_then = |author: &&Author| row.first + i64::from(author.behind) <= revision;
        let author = row.authors.iter().take_while(is_by_then).last();
        author.map_or_else(Origin::default, |author| Origin {
            time_ms: row.time_ms,
            user: author.user.clone(),
            client: author.client.clone(),
            is_expiry: author.is_expiry,
        })
    }

    /// The last revision that was made by a time. A leader whose clock ran ahead is passed over: what came after it counts. May
    /// read the disk, for longer the longer ago that time is.
    pub fn at_time(&self, time_ms: u64) -> AtTime {
        let first = self.compact_revision().max(0);
        let (mut end, mut step, mut earliest) = (self.revision() + 1, STEP_BACK, 0);
        while end > first {
            let begin = (end - step).max(first);
            let [from, to] = [begin, end].map(|main| layout::journal(Revision { main, sub: 0 }));
            let rows = self.snapshot.scan(Family::Meta, &from, Some(&to));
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
}

/// A row of the journal.
pub(crate) fn read(row: &Bytes) -> Journal {
    Journal::decode(row.clone()).unwrap_or_else(|error| panic!("corrupt journal: {error}"))
}

#[cfg(test)]
mod tests {
    use proto::{
        COMMAND_VERSION,
        etcdserverpb::{CompactionRequest, LeaseGrantRequest, PutRequest},
        node::{EnableAuth, LeaseExpire, Membership},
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

        /// One entry.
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
            };
            self.0.apply(&[LogEntry {
                index: self.0.applied().index + 1,
                term: TERM,
                data: batch.encode_to_vec().into(),
                changes_members: false,
            }]);
        }

        fn who(&self, revision: i64) -> (u64, String, bool) {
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
    fn each_revision_has_who_made_it() {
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
        let who: Vec<_> = (1..=8).map(|revision| store.who(revision)).collect();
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
        assert_eq!(who, expected);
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
            store.who(5),
            by(30, "bob"),
            "what the compacted revision made can be read"
        );
        assert_eq!(store.rows(), 3);
    }

    #[test]
    fn a_clock_that_ran_ahead_spoils_no_later_search() {
        let mut store = Written::new();
        assert_eq!(store.0.view().at_time(5), AtTime::Before(0));
        // Revisions 2 to 5000; some of them were made by a leader who was an hour ahead.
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

    #[test]
    fn no_key_that_signs_tokens_is_told() {
        let enable = ChangeAuth {
            change: Some(Change::Enable(EnableAuth {
                token_key: "secret".into(),
            })),
        };
        let told = without_key(&enable);
        assert!(!told.encode_to_vec().windows(6).any(|bytes| bytes == b"secret"));
    }
}
