//! Finds the keys of an undo that another cluster serves, or served at its revision. The undo leaves them as they are.

use std::env;

use bytes::Bytes;
use dipper_client::{
    Client,
    follow::{ListMovedResponse, MovedPrefix},
};
use kv::auth::KeyRanges;
use proto::{KeyRange, Prefixes};

use super::cursor::Bounds;
use crate::{
    failure::Failure,
    output::{go_format::quoted, print_note, shell, timestamp},
    support::{
        archive::{Location, Reader},
        moved,
        past::{self, Live, Moment, Past},
    },
};

/// The prefixes within the range of an undo that it leaves out.
pub struct Elsewhere {
    range: KeyRange,
    moved: Vec<MovedPrefix>,
    /// The prefixes that this cluster serves now, but did not serve at the past revision.
    arrived: Prefixes,
}

/// The arguments of an undo that its command for another cluster repeats.
pub struct Arguments<'a> {
    pub moment: Moment,
    pub revision: i64,
    pub location: &'a Location,
    pub flags: Vec<String>,
}

impl Elsewhere {
    pub async fn find(client: &Client, range: KeyRange, past: &Past) -> Result<Self, Failure> {
        let ListMovedResponse { mut moved, arrived } = moved::list(client).await?;
        moved.retain(|moved| moved::spans(&range, &moved.prefix));
        let later = arrived.into_iter().filter(|arrived| arrived.revision > past.revision);
        let mut arrived: Vec<Bytes> = later.map(|arrived| arrived.prefix).collect();
        if let Some(restored) = &past.restored {
            let view = restored.view();
            // Keys that this cluster served at that revision have left and returned since.
            arrived.retain(|prefix| {
                let request = proto::etcdserverpb::RangeRequest {
                    key: prefix.clone(),
                    range_end: dipper_client::prefix_end(prefix),
                    count_only: true,
                    ..Default::default()
                };
                !view.range(&request).is_ok_and(|found| found.count > 0)
            });
            let confirmed = view
                .moved()
                .table()
                .moves
                .iter()
                .filter(|moved| moved.phase() != proto::MovePhase::Closed);
            arrived.extend(confirmed.flat_map(|moved| moved.prefixes.iter().cloned()));
        }
        arrived.retain(|prefix| moved::spans(&range, prefix) && moved.iter().all(|moved| moved.prefix != prefix));
        Ok(Self {
            range,
            moved,
            arrived: Prefixes::new(arrived),
        })
    }

    /// Returns the `key` and `range_end` of each part of the range that is left.
    pub fn parts(&self) -> Vec<Bounds> {
        let moved = Prefixes::new(self.moved.iter().map(|moved| moved.prefix.clone()));
        let left_out = KeyRanges::new(moved.ranges().chain(self.arrived.ranges()));
        let end = self.range.to();
        let parts = left_out.gaps_within(self.range.from(), end.as_deref());
        let bounds = |(from, to): (&[u8], Option<&[u8]>)| match &self.range {
            KeyRange::Key(key) => (key.clone(), Bytes::new()),
            _ => (
                Bytes::copy_from_slice(from),
                Bytes::copy_from_slice(to.unwrap_or(b"\0")),
            ),
        };
        parts.map(bounds).collect()
    }

    /// Prints what is left out, and the commands that undo the moved keys in their clusters.
    pub async fn print(&self, client: &Client, arguments: &Arguments<'_>) -> Result<(), Failure> {
        for prefix in self.arrived.as_slice() {
            print_note(&format!(
                "The keys with the prefix {} are left out: they have moved into this cluster after revision {}",
                quoted(prefix),
                arguments.revision
            ));
        }
        for moved in &self.moved {
            let mut words = shell::connection_words(std::slice::from_ref(&moved.destination), env::args_os());
            words.push("undo".to_owned());
            words.extend(self.key_arguments(&moved.prefix));
            // The clusters share their revisions up to the move, and the keys' changes until then are in this archive.
            let is_before = !moved.is_arriving && arguments.revision <= moved.revision;
            if is_before {
                words.push(format!("--revision={}", arguments.revision));
                words.extend(archive_arguments(client, self.range.from(), arguments.location).await?);
            } else {
                words.push(match arguments.moment {
                    Moment::Time(ms) => format!("--to={}", timestamp::format(ms)),
                    Moment::Revision(_) => "--to=TIME".to_owned(),
                });
            }
            words.extend(arguments.flags.iter().cloned());
            let words: Vec<String> = words.iter().map(|word| shell::quote(word)).collect();
            let fallback = match (is_before, &arguments.location.from) {
                (true, Some(_)) => String::new(),
                (true, None) => "\nIf that cluster lacks the revision, add --from to the present command".to_owned(),
                (false, _) => format!(
                    "\nIf that cluster's history begins later, use --revision={} instead of --to, or add --from with its \
                     own archive if it has compacted that",
                    moved.revision
                ),
            };
            print_note(&format!(
                "{}. To undo their changes too, run:\n  {}{fallback}",
                moved::describe(&moved.prefix, &moved.destination),
                words.join(" ")
            ));
        }
        Ok(())
    }

    /// Returns the arguments for the keys of the range that have `prefix`.
    fn key_arguments(&self, prefix: &Bytes) -> Vec<String> {
        let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        let whole_end = proto::prefix_end(prefix);
        let from = self.range.from().max(prefix);
        match whole_end.clone().into_iter().chain(self.range.to()).min() {
            _ if matches!(self.range, KeyRange::Key(_)) => vec![text(from)],
            end if from == prefix && end == whole_end => vec!["--prefix".to_owned(), text(prefix)],
            Some(end) => vec![text(from), text(&end)],
            None => vec!["--from-key".to_owned(), text(from)],
        }
    }
}

/// Returns the arguments with which a command for another cluster reads this cluster's archive, if one was given.
async fn archive_arguments(client: &Client, key: &Bytes, location: &Location) -> Result<Vec<String>, Failure> {
    let Some(from) = &location.from else {
        return Ok(Vec::new());
    };
    let live = match location.cluster {
        Some(_) => None,
        None => Some(Live::probe(client, key).await?),
    };
    let id = past::with_archive(location, live, |reader: &Reader| Ok(reader.id())).await?;
    let mut words = vec![format!("--from={from}"), format!("--cluster={id:016x}")];
    words.extend(
        location
            .identity
            .iter()
            .map(|path| format!("--identity={}", path.display())),
    );
    Ok(words)
}
