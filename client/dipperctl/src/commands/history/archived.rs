//! Reads the changes to a key range from the archive, in the form in which the cluster returns them.

use std::ops::ControlFlow;

use archive::Until;
use dipper_client::{
    history::Change,
    mvccpb::{Event, KeyValue, event::EventType},
};
use indicatif::ProgressBar;
use proto::{
    KeyRange,
    node::{ArchivedEntry, ArchivedEvent},
};

use crate::{
    failure::Failure,
    output::{print_note, timestamp},
    support::{
        archive::Reader,
        clock_check::is_step_back,
        past::{self, Moment},
    },
};

/// The part of the history that a read of the archive covered.
#[derive(Debug, Default)]
pub struct Coverage {
    /// The last revision read, or 0 if there was none.
    pub last_revision: i64,
    /// The latest time of a change that was read, or 0 if there was none.
    pub latest_ms: u64,
    /// A description of each part that the archive lacks.
    pub gaps: Vec<String>,
    /// The first revision of each such part.
    pub gap_starts: Vec<i64>,
}

impl Coverage {
    /// Says where the archive ends, for a result that the cluster does not continue.
    pub fn print_end(&self) {
        let last = match self.latest_ms {
            0 => String::new(),
            ms => format!(" to revision {} ({})", self.last_revision, timestamp::format(ms)),
        };
        print_note(&format!(
            "Read the archive{last}. The cluster may have changes that it has not archived"
        ));
    }
}

/// Visits the changes to `range` up to `last_revision`, oldest first. `visit` is also told whether a change
/// may be as recent as `since`, which its recorded time does not show if the clock was behind.
pub fn for_each_change(
    reader: &Reader,
    range: &KeyRange,
    since: Option<u64>,
    last_revision: i64,
    mut visit: impl FnMut(Change, bool) -> Result<(), Failure>,
) -> Result<Coverage, Failure> {
    let mut coverage = Coverage::default();
    let (mut from_revision, mut missing_start) = (0, None);
    if let Some(since) = since {
        match reader.resolve(Until::Time(since)) {
            Ok(target) => {
                past::print_understood(Moment::Time(since), target.revision, "the archive");
                from_revision = target.revision;
            }
            // The archive may still have later changes.
            Err(failure) => missing_start = Some(failure.message),
        }
    }
    let status = ProgressBar::new_spinner();
    let is_resolved = missing_start.is_none();
    let gaps = reader.for_each_entry(from_revision, |entry| {
        let time_ms = entry.journal.as_ref().map_or(0, |journal| journal.time_ms);
        coverage.latest_ms = coverage.latest_ms.max(time_ms);
        for event in entry.events.iter().filter(|event| event.revision <= last_revision) {
            if range.contains(&event.key) {
                let change = change(entry, event);
                let may_be_later = if is_resolved {
                    event.revision > from_revision
                } else {
                    is_step_back(time_ms, coverage.latest_ms)
                };
                let is_since = may_be_later || since.is_none_or(|since| change.time_ms >= since);
                status.suspend(|| visit(change, is_since))?;
            }
        }
        // Revision 2 is the first change of a cluster, so nothing before it is missing.
        if entry.events.first().is_some_and(|event| event.revision == 2) {
            missing_start = None;
        }
        let revision = entry.place.map_or(0, |place| place.revision);
        coverage.last_revision = revision.min(last_revision);
        if let Some(journal) = entry.journal.as_ref().filter(|_| revision % 1024 == 0) {
            status.set_message(format!("searched up to {}", timestamp::format(journal.time_ms)));
        }
        Ok(if revision < last_revision {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    });
    status.finish_and_clear();
    coverage.gaps.extend(missing_start);
    // Revision 1 is the empty store, which has no changes.
    let restores = reader.with(async |timeline| timeline.restores().await)?;
    for mut gap in gaps?
        .into_iter()
        .filter(|gap| gap.end > 2 && gap.start <= last_revision)
    {
        coverage.gap_starts.push(gap.start);
        for record in &restores {
            if record.replaced_revision + 1 == gap.start {
                let time = timestamp::format(record.time_ms);
                coverage
                    .gaps
                    .push(format!("the changes of the restore at {time} are not listed"));
                gap.start = record.revision + 1;
                if coverage.last_revision == record.replaced_revision {
                    coverage.last_revision = record.revision;
                }
            }
        }
        if gap.is_empty() || gap.start > last_revision {
            continue;
        }
        let first = gap.start.max(2);
        coverage.gaps.push(match gap.end.min(last_revision.saturating_add(1)) {
            i64::MAX => format!("the archive cannot be read from revision {first} on"),
            end => format!("the archive lacks revisions {first} to {}", end - 1),
        });
    }
    Ok(coverage)
}

/// Converts an event. The archive stores neither the previous value nor the key's version and creation revision.
fn change(entry: &ArchivedEntry, event: &ArchivedEvent) -> Change {
    let journal = entry.journal.as_ref().filter(|journal| journal.first <= event.revision);
    let author = journal.and_then(|journal| {
        let mut authors = journal.authors.iter();
        authors.rfind(|author| journal.first + i64::from(author.behind) <= event.revision)
    });
    let author = author.cloned().unwrap_or_default();
    let (kind, lease) = if event.is_delete {
        (EventType::Delete, 0)
    } else {
        (EventType::Put, event.lease)
    };
    Change {
        event: Some(Event {
            r#type: kind.into(),
            kv: Some(KeyValue {
                key: event.key.clone(),
                value: event.value.clone(),
                mod_revision: event.revision,
                lease,
                ..KeyValue::default()
            }),
            prev_kv: None,
        }),
        time_ms: journal.map_or(0, |journal| journal.time_ms),
        user: author.user,
        client: String::from_utf8_lossy(&author.client).into_owned(),
        is_expiry: author.is_expiry,
    }
}
