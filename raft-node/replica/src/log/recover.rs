//! Validates the log at startup, and decides whether it is intact, has a torn tail to discard, or is damaged.
//!
//! ```text
//!   found                                              verdict
//!   term or vote below MARK's                          damaged: a vote was forgotten
//!   an entry up to MARK missing, broken or different   damaged: an acknowledgement may have been forgotten
//!   commit index beyond the last entry                 damaged: committed entries were lost
//!   the storage engine reports a corrupt record        damaged at any position: a torn tail reads as absent
//!   the operating system fails to read a record        neither: the contents are unknown
//!   a gap or broken record after MARK                  torn tail: discard from there
//! ```
//!
//! Records are read from an iterator, so that each case above can be unit-tested without a disk. Truncated entries are
//! not checked, because the state machine already contains their effects.

use super::{
    interface::InstallIntent,
    mark::Mark,
    row::{Link, decode_entry},
};
use kv::engine::FileError;
use raft::eraftpb::HardState;
use std::path::Path;

/// The log's metadata records.
#[derive(Debug, Default)]
pub struct LogMetadata {
    pub(super) hard_state: HardState,
    pub(super) truncated: Link,
    pub(super) install_intent: Option<InstallIntent>,
}

/// The result of a successful validation. `last` is the last valid entry, and `torn_rows` is the number of later
/// records that the caller must delete.
#[derive(Debug, PartialEq)]
pub struct ValidatedLog {
    pub(super) last: Link,
    pub(super) torn_rows: u64,
}

/// Validates a log against its MARK. `rows` yields the entry records after the truncation point, in index order.
pub(super) fn validate(
    mark: Mark,
    metadata: &LogMetadata,
    rows: impl Iterator<Item = Result<(u64, Box<[u8]>), FileError>>,
) -> Result<ValidatedLog, FileError> {
    validate_vote(mark, &metadata.hard_state).map_err(FileError::Damaged)?;
    let validated = walk(mark, metadata.truncated, rows)?;
    let reached = validated.last;
    if reached.id.index < mark.entry.index {
        return Err(FileError::Damaged(format!(
            "MARK says {:?} was synced, but the log ends at {:?}",
            mark.entry, reached.id
        )));
    }
    let covered = metadata
        .install_intent
        .as_ref()
        .map_or(0, |intent| intent.index)
        .max(reached.id.index);
    if metadata.hard_state.commit > covered {
        return Err(FileError::Damaged(format!(
            "entry {} was committed, but the log ends at {:?}",
            metadata.hard_state.commit, reached.id
        )));
    }
    Ok(validated)
}

fn validate_vote(mark: Mark, found: &HardState) -> Result<(), String> {
    let forgotten = found.term < mark.term || (found.term == mark.term && mark.vote != 0 && found.vote != mark.vote);
    if !forgotten {
        return Ok(());
    }
    let (term, vote) = (mark.term, mark.vote);
    Err(format!(
        "MARK says term {term} and vote {vote} were synced, but the log has {} and {}",
        found.term, found.vote
    ))
}

fn walk(
    mark: Mark,
    truncated: Link,
    rows: impl Iterator<Item = Result<(u64, Box<[u8]>), FileError>>,
) -> Result<ValidatedLog, FileError> {
    let mut validated = ValidatedLog {
        last: truncated,
        torn_rows: 0,
    };
    validate_link(mark, truncated).map_err(FileError::Damaged)?;
    for row in rows {
        let (index, row) = row?;
        if validated.torn_rows > 0 {
            validated.torn_rows += 1;
            continue;
        }
        match decode_entry(index, &row, Some(validated.last)) {
            Ok((_, link)) => {
                validate_link(mark, link).map_err(FileError::Damaged)?;
                validated.last = link;
            }
            Err(why) if validated.last.id.index < mark.entry.index => {
                return Err(FileError::Damaged(format!(
                    "entry {index}, which MARK says was synced, is corrupt: {why}"
                )));
            }
            Err(_) => validated.torn_rows = 1,
        }
    }
    Ok(validated)
}

fn validate_link(mark: Mark, found: Link) -> Result<(), String> {
    if found.id.index != mark.entry.index || found == mark.link() {
        return Ok(());
    }
    let (expected, chain) = (mark.entry, mark.chain);
    Err(format!(
        "MARK says {expected:?} with chain {chain:016x} was synced, but the log has {found:?}"
    ))
}

/// Builds the error message for a damaged log: what was expected and found, the files involved, and how to recover.
pub(super) fn damage_text(directory: &Path, what: &str, complaints: &[String]) -> String {
    let complaints = complaints.join("; ");
    let complaints = if complaints.is_empty() {
        String::new()
    } else {
        format!(" RocksDB reported: {complaints}.")
    };
    format!(
        "{}: {what}.{complaints} A member with a damaged log must not vote, since it may have forgotten what it \
         acknowledged. Once the disk is healthy, remove this member from the cluster, delete its data directory, and \
         add it again as a new member; the other members are not affected and hold all its data. Restore a \
         single-member cluster from a backup.",
        directory.display()
    )
}

#[cfg(test)]
mod tests {
    use super::{
        super::{interface::EntryId, row::encode_entry},
        *,
    };
    use raft::eraftpb::Entry;

    type Rows = Vec<(u64, Box<[u8]>)>;

    /// Returns the encoded records of entries 1 to `last`, and the `Link` (ID and chain hash) for each index from 0.
    fn rows(last: u64) -> (Rows, Vec<Link>) {
        let (mut rows, mut links, mut row) = (Rows::new(), vec![Link::default()], Vec::new());
        for index in 1..=last {
            let entry = Entry {
                index,
                term: 1 + index / 4,
                data: vec![index as u8; 9].into(),
                ..Entry::default()
            };
            links.push(encode_entry(links[links.len() - 1], &entry, &mut row));
            rows.push((index, row.clone().into_boxed_slice()));
        }
        (rows, links)
    }

    fn verdict(mark: Mark, metadata: &LogMetadata, rows: Rows) -> Result<ValidatedLog, FileError> {
        validate(mark, metadata, rows.into_iter().map(Ok))
    }

    fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
        HardState {
            term,
            vote,
            commit,
            ..HardState::default()
        }
    }

    #[test]
    fn bad_record_is_treated_as_corruption_if_it_was_fsynced_and_as_a_torn_write_otherwise() {
        for (mark_at, broken_at) in (0..=10).flat_map(|mark| (1..=10).map(move |broken| (mark, broken))) {
            let breaks: [fn(&mut Rows, usize); 4] = [
                |rows, at| drop(rows.remove(at)),
                |rows, at| rows[at].1[15] ^= 1,
                |rows, at| rows[at].1 = Box::default(),
                |rows, at| rows[at].1 = encoded_alone(at as u64 + 1),
            ];
            for (kind, broken) in breaks.iter().enumerate() {
                let (mut rows, links) = rows(10);
                broken(&mut rows, broken_at - 1);
                let mark = Mark::new(links[mark_at], &HardState::default());
                let verdict = verdict(mark, &LogMetadata::default(), rows);
                if broken_at <= mark_at {
                    assert!(
                        verdict.is_err(),
                        "mark {mark_at}, break {kind} at {broken_at}: {verdict:?}"
                    );
                } else {
                    let torn_rows = 10 - (broken_at as u64 - 1) - u64::from(kind == 0);
                    assert_eq!(
                        verdict,
                        Ok(ValidatedLog {
                            last: links[broken_at - 1],
                            torn_rows
                        }),
                        "break {kind}"
                    );
                }
            }
        }
    }

    /// Returns a record for `index` with a valid checksum, but with a chain hash from a different log.
    fn encoded_alone(index: u64) -> Box<[u8]> {
        let (mut row, entry) = (
            Vec::new(),
            Entry {
                index,
                term: 9,
                ..Entry::default()
            },
        );
        encode_entry(
            Link {
                chain: 77,
                ..Link::default()
            },
            &entry,
            &mut row,
        );
        row.into_boxed_slice()
    }

    #[test]
    fn log_missing_a_synced_vote_is_reported_as_damaged() {
        let mark = Mark {
            term: 5,
            vote: 2,
            ..Mark::default()
        };
        let found = |term, vote| LogMetadata {
            hard_state: hard_state(term, vote, 0),
            ..LogMetadata::default()
        };
        for (term, vote, accepted) in [
            (5, 2, true),
            (6, 0, true),
            (6, 3, true),
            (5, 0, false),
            (5, 3, false),
            (4, 2, false),
            (0, 0, false),
        ] {
            let verdict = verdict(mark, &found(term, vote), Vec::new());
            assert_eq!(verdict.is_ok(), accepted, "term {term} vote {vote}: {verdict:?}");
        }
        let no_vote = Mark {
            term: 5,
            ..Mark::default()
        };
        assert!(
            verdict(no_vote, &found(5, 3), Vec::new()).is_ok(),
            "a vote cast after MARK was written is valid"
        );
    }

    #[test]
    fn commit_index_beyond_log_is_rejected_unless_snapshot_covers_it() {
        let (rows, _) = rows(4);
        let mut metadata = LogMetadata {
            hard_state: hard_state(2, 0, 5),
            ..LogMetadata::default()
        };
        assert!(verdict(Mark::default(), &metadata, rows.clone()).is_err());
        metadata.install_intent = Some(InstallIntent {
            index: 5,
            term: 2,
            directory: String::new(),
        });
        assert!(verdict(Mark::default(), &metadata, rows).is_ok());
    }

    #[test]
    fn log_is_valid_even_if_compaction_removed_the_last_entry_recorded_as_fsynced() {
        let (mut rows, links) = rows(10);
        let metadata = LogMetadata {
            truncated: links[6],
            ..LogMetadata::default()
        };
        rows.drain(..6);
        for mark_at in 0..=10 {
            let mark = Mark::new(links[mark_at], &HardState::default());
            assert_eq!(
                verdict(mark, &metadata, rows.clone()),
                Ok(ValidatedLog {
                    last: links[10],
                    torn_rows: 0
                })
            );
        }
        let other = Mark {
            chain: 1,
            entry: EntryId {
                index: 6,
                term: links[6].id.term,
            },
            ..Mark::default()
        };
        assert!(
            verdict(other, &metadata, rows.clone()).is_err(),
            "the same entry with another history"
        );
        let bad = FileError::Damaged("bad block".to_owned());
        let unreadable = rows.into_iter().map(Ok).chain([Err(bad.clone())]);
        assert_eq!(validate(Mark::default(), &metadata, unreadable), Err(bad));
    }
}
