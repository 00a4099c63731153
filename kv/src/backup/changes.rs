//! Extracts the changes of log entries for an archive, and replays them onto a state restored from an earlier snapshot.
//!
//! ```text
//!   journal   first 4, ann, a lease    first 6, bob       one record for each entry that changed something
//!   events    4: a     5: b, c         6: a is deleted    the keys that its revisions changed
//! ```
//! Each journal record starts at the revision after the previous record's last. If one does not, history is missing: it
//! was applied by an earlier release, or compacted. A `HistoryHold` keeps compacted history readable here.

use bytes::Bytes;
use prost::Message;
use proto::node::{ArchivedEntry, ArchivedEvent, Inherited, Journal, Membership, Place};

use super::{Imported, import::require_version};
use crate::{
    Store,
    engine::{Batch, Engine, Family, FileError, Rows},
    format::{
        event::{Before, EventRef},
        hash, layout,
        record::Revision,
        state::State,
    },
    history::{journal, values},
    mutants,
    read::view::View,
    store::{
        apply::{self, follow},
        writer::Writer,
    },
};

/// Error: the changes after the requested position are no longer available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap;

impl<E: Engine> View<E> {
    /// Returns the revision and applied index of this view.
    pub fn place(&self) -> Place {
        Place {
            revision: self.revision(),
            index: self.applied().index,
        }
    }

    /// Returns the journal record of the entry at `place`, or `None` if the history up to this view has no such entry.
    /// Fails if a compaction may have removed the record. May read the disk.
    pub fn journal_at(&self, place: Place) -> Result<Option<Journal>, Gap> {
        let at = Revision {
            main: place.revision,
            sub: place.index as i64,
        };
        match self.snapshot.get(Family::Meta, &layout::journal(at)) {
            None if self.is_history_lost_after(place.revision) => Err(Gap),
            row => Ok(row.as_ref().map(journal::read)),
        }
    }

    /// Returns the place before the first entry that went beyond `revision`, or this view's place if none did. May read
    /// the disk.
    pub fn place_before(&self, revision: i64) -> Place {
        let later = layout::journal(Revision {
            main: revision.saturating_add(1),
            sub: 0,
        });
        let next = self
            .snapshot
            .scan(Family::Meta, &later, Some(&[layout::JOURNAL + 1]))
            .next();
        let place = next.map_or(self.place(), |(key, row)| Place {
            revision: journal::read(&row).first - 1,
            index: (layout::revision_of(&key[1..]).sub as u64).saturating_sub(1),
        });
        Place {
            revision: place.revision.min(revision),
            ..place
        }
    }

    /// Returns the changes of the entries after `place`, up to this view, a gap or about `bytes_max` bytes. May read
    /// the disk. While a restore swaps the keys, the changes end at the state that it replaces.
    pub fn changes_after(&self, place: &Place, bytes_max: usize) -> Result<Vec<ArchivedEntry>, Gap> {
        // A fill from an unwritten source replaces the users, but discards no history.
        let cleared_index = self
            .membership
            .restore
            .as_ref()
            .map_or(0, |restore| restore.cleared_index);
        if self.is_history_lost_after(place.revision) || place.index < cleared_index {
            return Err(Gap);
        }
        let after = layout::journal(Revision {
            main: place.revision,
            sub: place.index as i64 + 1,
        });
        let rows = self.snapshot.scan(Family::Meta, &after, Some(&[layout::JOURNAL + 1]));
        let from = layout::revision_key(place.revision + 1);
        let mut events = self.snapshot.scan(Family::Ev, &from, None).peekable();
        let (mut entries, mut bytes, mut revision) = (Vec::new(), 0, place.revision);
        for (key, row) in rows {
            if bytes >= bytes_max {
                break;
            }
            let (at, journal) = (layout::revision_of(&key[1..]), journal::read(&row));
            if journal.first != revision + 1 {
                break;
            }
            let mut changes = Vec::new();
            while let Some((at, row)) = events.next_if(|(key, _)| layout::revision_of(key).main <= at.main) {
                changes.push(change(&self.snapshot, layout::revision_of(&at), &row));
            }
            let entry = ArchivedEntry {
                place: Some(Place {
                    revision: at.main,
                    index: at.sub as u64,
                }),
                journal: Some(journal),
                events: changes,
            };
            bytes += entry.encoded_len();
            revision = at.main;
            entries.push(entry);
        }
        let swapping = self
            .membership
            .restore
            .as_ref()
            .filter(|_| self.membership.is_swapping());
        let replaced = swapping.and_then(|restore| restore.closed_at);
        let is_at_gap = entries.is_empty() && revision != replaced.map_or(self.revision(), |place| place.revision);
        // Check again, because a concurrent compaction removes events even from open snapshots.
        if is_at_gap || self.is_history_lost_after(place.revision) {
            return Err(Gap);
        }
        Ok(entries)
    }

    /// Returns whether two views have the same revision, keys, leases, users, roles and moves. Alarms are not compared,
    /// because the changes that earlier releases archived lack them.
    pub fn has_same_content(&self, other: &Self) -> bool {
        let (own_auth, other_auth) = (self.auth(), other.auth());
        self.revision() == other.revision()
            && self.state.rows_hash == other.state.rows_hash
            && self.moved == other.moved
            && self.lease_rows() == other.lease_rows()
            && (own_auth.is_enabled(), own_auth.revision()) == (other_auth.is_enabled(), other_auth.revision())
            && own_auth.users_encoded().eq(other_auth.users_encoded())
            && own_auth.roles_encoded().eq(other_auth.roles_encoded())
    }

    /// Returns the hash with which the commit of a restore verifies a copy of the cluster. May read the disk.
    pub fn content_hash(&self) -> u64 {
        let leases = self.lease_rows().into_iter().map(|lease| (lease.id, lease.ttl));
        hash::of_content(&self.state, leases, self.auth.revision(), self.moved.table())
    }

    /// Returns the hash that [`Store::finish_restore`] would derive the membership from.
    pub fn restored_hash(&self, bump_revision: i64) -> u64 {
        let state = self.bumped_state(bump_revision, &mut Batch::default());
        hash::of_state(&state, &Membership::default())
    }

    /// Returns the state after a restore that skips `bump_revision` revisions, and adds the changed rows to `batch`.
    fn bumped_state(&self, bump_revision: i64, batch: &mut Batch) -> State {
        let mut state = self.state;
        if bump_revision > 0 {
            state.revision += bump_revision;
            state.compact_revision = state.revision;
            self.auth().raise(&mut state, batch);
        }
        state
    }
}

fn change(rows: &impl Rows, at: Revision, row: &Bytes) -> ArchivedEvent {
    let event = EventRef::read(row);
    let record = event.record().map(|record| values::load(rows, record.within(row)));
    let is_new = matches!(event.before(), Before::Nothing | Before::Deleted(_));
    let arrived = record
        .as_ref()
        .filter(|record| is_new && record.create_revision != at.main);
    let inherited = arrived.map(|record| Inherited {
        create_revision: record.create_revision,
        version: record.version,
    });
    let (value, lease) = record.map_or_else(Default::default, |record| (record.value, record.lease));
    ArchivedEvent {
        revision: at.main,
        key: Bytes::copy_from_slice(event.key),
        is_delete: event.record().is_none(),
        value,
        lease,
        range_end: Bytes::new(),
        inherited,
    }
}

impl<E: Engine> Store<E> {
    /// Replays archived entries up to `last_revision`. An entry that does not continue the state is reported as damage.
    pub fn replay(&mut self, entries: &[ArchivedEntry], last_revision: i64) -> Result<(), FileError> {
        self.begin_version();
        self.write(|writer| {
            let done = entries
                .iter()
                .try_for_each(|entry| replay(writer, entry, last_revision));
            writer.end_request();
            (done, Vec::new())
        })
    }
}

impl<E: Engine> Store<E> {
    /// Completes a restore by making the state that of a new cluster, and flushes it for the next open. `members`
    /// derives the membership from the state's hash.
    pub fn finish_restore(mut self, bump_revision: i64, members: impl FnOnce(u64) -> Membership) -> Imported {
        let mut batch = Batch::default();
        let state = self.view().bumped_state(bump_revision, &mut batch);
        if bump_revision > 0 {
            // The bump changes no key, so the count index that the flush saves stays valid.
            let revision = Bytes::copy_from_slice(&state.revision.to_be_bytes());
            batch.put(Family::Meta, Bytes::from_static(layout::COUNT_INDEX_REVISION), revision);
        }
        let mut membership = members(hash::of_state(&state, &Membership::default()));
        require_version(&mut membership, self.view().moved());
        batch.put(
            Family::Meta,
            Bytes::from_static(layout::MEMBERSHIP),
            membership.encode_to_vec().into(),
        );
        batch.put(Family::Meta, Bytes::from_static(layout::STATE), state.encode());
        self.flush();
        self.engine().write(&batch);
        self.engine().flush();
        Imported {
            revision: state.revision,
            keys: state.keys_total,
            moves: self.view().moved().table().moves.clone(),
        }
    }
}

fn damaged(revision: i64) -> FileError {
    FileError::Damaged(format!(
        "the entry for revision {revision} does not apply to the preceding state"
    ))
}

fn replay<E: Engine>(writer: &mut Writer<'_, E>, entry: &ArchivedEntry, last_revision: i64) -> Result<(), FileError> {
    let first = entry.journal.as_ref().map_or(0, |journal| journal.first);
    let is_whole = entry.place.is_some_and(|place| place.revision <= last_revision);
    // An entry that changes no key creates no revision, so its `first` is past its own position.
    if first > last_revision && (!is_whole || mutants::is("replay-ends-at-last-revision")) {
        return Ok(());
    }
    if first != writer.revision() + 1 {
        return Err(damaged(first));
    }
    follow::replay(writer, entry, last_revision, &mut Vec::new()).map_err(|_| damaged(first))?;
    if entry
        .place
        .is_some_and(|place| writer.revision() != place.revision.min(last_revision))
    {
        return Err(damaged(first));
    }
    if is_whole {
        follow::replay_access(writer, entry, &mut Vec::new()).map_err(|_| damaged(first))?;
        for request in entry.journal.iter().flat_map(|journal| &journal.alarms) {
            apply::alarms::apply(writer, request);
        }
    }
    Ok(())
}
