//! `history`: shows who changed a key and when, with a diff. With `--prefix`, lists the changes to many keys in order.
//!
//! Changes that the cluster has compacted come from the archive, if one is given. With `--cluster`, all changes do.
//! Missing history, changes that the limit leaves out, and an empty result are always reported.

mod archived;
mod change;
mod diff;

use std::{collections::VecDeque, ffi::OsString};

use bytes::Bytes;
use clap::Args;
use dipper_client::{
    Client, Error, ServerError,
    history::{Change, KeyHistoryRequest, RangeHistoryRequest},
};

use self::change::{current_kv, detail, is_delete, summary};
use crate::{
    args::{global::Global, key_range::KeyRange},
    failure::{Exit, Failure},
    output::{Format, go_format::quoted, print_line, print_note, timestamp},
    support::{
        archive::Location,
        clock_check, moved,
        past::{self, ARCHIVE_ADVICE, Live, Moment, explain_unsupported},
    },
};

/// Number of changes to a single key that are shown without `--since` and `--limit`.
const DEFAULT_LIMIT: usize = 10;
/// Number of revisions in which the last changes of a range are searched first.
const RECENT_REVISIONS_MIN: i64 = 256;
/// Maximum number of changes to a single key that one request asks for.
const PAGE_CHANGES_MAX: usize = 100;

#[derive(Debug, Args)]
pub struct History {
    /// Key, or key prefix with --prefix
    args: Vec<OsString>,
    /// Show changes to all keys with this prefix
    #[arg(long)]
    prefix: bool,
    /// Show only changes since this time, such as "10m ago" or "2026-12-20 10:00:00Z" (UTC unless a zone is given)
    #[arg(long, allow_hyphen_values = true)]
    since: Option<String>,
    /// Show only this many of the most recent changes; 0 shows all (default: 10, or all with --since or --prefix)
    #[arg(long)]
    limit: Option<u32>,
    #[command(flatten)]
    location: Location,
}

impl History {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?.require(Format::SIMPLE_AND_JSON)?;
        if self.args.len() != 1 {
            return Err(Failure::arguments(
                "history command needs exactly one argument: a key or a prefix",
            ));
        }
        let since = self.since.as_deref().map(timestamp::parse).transpose();
        let since = since.map_err(Failure::arguments)?;
        if output.hex {
            print_note("Warning: history ignores --hex. For the exact bytes, use --write-out=json");
        }
        if self.location.from.is_none() && !self.location.identity.is_empty() {
            print_note("Warning: --identity has no effect without --from");
        }
        let limit = match self.limit {
            None if since.is_none() && !self.prefix => DEFAULT_LIMIT,
            None | Some(0) => usize::MAX,
            Some(limit) => limit as usize,
        };
        let (prefix, args) = (self.prefix, self.args);
        let range = KeyRange {
            args,
            prefix,
            from_key: false,
        };
        let (key, range_end) = range.into_bounds("history command needs exactly one argument: a key or a prefix")?;
        let client = global.client()?;
        let range = proto::KeyRange::new(key.clone(), range_end.clone());
        let (youngest_key, arrived_at) = moved::youngest_key(&client, &range).await;
        let (retention, doubt_after) = Retention::probe(&client, &youngest_key, since, &self.location).await?;
        let search = Search {
            retention,
            doubt_after,
            client,
            key,
            range_end,
            youngest_key,
            arrived_at,
            since,
            limit,
            format: output.format,
            location: self.location,
        };
        let gaps = if prefix {
            search.print_range().await?
        } else {
            search.print_key().await?
        };
        if gaps.is_empty() {
            return Ok(());
        }
        search.print_restores().await;
        let gaps = gaps.join("; ");
        let Some(since) = since else {
            print_note(&format!("Warning: the history is incomplete: {gaps}"));
            return Ok(());
        };
        let text = format!("the history since {} is incomplete: {gaps}", timestamp::format(since));
        Err(Failure::new(Exit::Error, text))
    }
}

/// The part of the requested history that the cluster has.
#[derive(Clone, Copy)]
enum Retention {
    /// All of it, starting at this revision; 0 is the oldest.
    Complete(i64),
    /// Only the later part.
    Compacted(Live),
    /// None, because the cluster is unreachable or `--cluster` names a timeline.
    ArchiveOnly,
}

impl Retention {
    /// Also returns the first revision that may have been current at `since`, if a wrong clock leaves several.
    async fn probe(
        client: &Client,
        key: &Bytes,
        since: Option<u64>,
        location: &Location,
    ) -> Result<(Self, Option<i64>), Failure> {
        if location.cluster.is_some() {
            return Ok((Self::ArchiveOnly, None));
        }
        let mut doubt_after = None;
        let first_revision = async {
            if let Some(since) = since {
                let found = client.revision_at(since).await?;
                if found.revision > 0 {
                    let Some(candidates) = clock_check::candidates(client, since, &found).await? else {
                        return Ok(Some(found.revision));
                    };
                    let first = candidates.first;
                    print_note(&format!(
                        "Warning: {candidates}. Showing the changes after revision {first}"
                    ));
                    doubt_after = Some(first);
                    return Ok((!past::is_compacted(client, key, first).await?).then_some(first));
                }
                print_note(&format!("{} is before the cluster's history", timestamp::format(since)));
            }
            Ok::<_, Error>((!past::is_compacted(client, key, 1).await?).then_some(0))
        };
        let first_revision = first_revision.await;
        let retention = match first_revision {
            Ok(Some(revision)) => {
                past::check_archive_agrees(client, key, since, location).await?;
                if let Some(since) = since.filter(|_| revision > 0 && doubt_after.is_none()) {
                    past::print_understood(Moment::Time(since), revision, "the cluster's history");
                }
                Self::Complete(revision)
            }
            Ok(None) => Self::Compacted(Live::probe(client, key).await?),
            Err(error) if location.from.is_some() && (past::is_moved(&error) || past::warn_if_unreachable(&error)) => {
                Self::ArchiveOnly
            }
            Err(error) => return Err(explain_unsupported(error)),
        };
        Ok((retention, doubt_after))
    }

    fn live(self) -> Option<Live> {
        match self {
            Self::Compacted(live) => Some(live),
            Self::Complete(_) | Self::ArchiveOnly => None,
        }
    }

    /// Returns the revision after which the cluster has every change, which is the last one to read from the archive.
    fn last_archived_revision(self) -> i64 {
        let oldest = self.live().and_then(|live| live.oldest);
        oldest.map_or(i64::MAX, |(revision, _)| revision)
    }

    /// Describes the compacted history, for a user who gave no archive.
    fn describe_gap(self) -> String {
        let before = match self.live().and_then(|live| live.oldest) {
            Some((revision, ms)) => format!("the changes before revision {revision} ({})", timestamp::format(ms)),
            None => "its older changes".to_owned(),
        };
        format!("the cluster has compacted {before}. {ARCHIVE_ADVICE}")
    }
}

/// One run of the command. Its methods print changes and return a description of each gap in the history.
struct Search {
    client: Client,
    key: Bytes,
    range_end: Bytes,
    /// The key whose history in the cluster begins last, and the revision at which it moved there, or 0.
    youngest_key: Bytes,
    arrived_at: i64,
    since: Option<u64>,
    /// The revision after which changes may be later than `since`, whatever their recorded time.
    doubt_after: Option<i64>,
    /// Maximum number of changes to show, or `usize::MAX` for all.
    limit: usize,
    format: Format,
    location: Location,
    retention: Retention,
}

impl Search {
    /// Prints the last `limit` changes to the key, with diffs.
    async fn print_key(&self) -> Result<Vec<String>, Failure> {
        let mut changes = self.last_changes().await?;
        let latest = changes.first().map(|change| current_kv(change).mod_revision);
        changes.retain(|change| self.is_since(change));
        changes.reverse();
        let is_complete = matches!(self.retention, Retention::Complete(_));
        let is_full = changes.len() >= self.limit;
        let gaps = if is_full || is_complete {
            Vec::new()
        } else if self.location.from.is_none() {
            vec![self.retention.describe_gap()]
        } else {
            self.add_archived(&mut changes).await?
        };
        let excess = changes.len().saturating_sub(self.limit);
        for change in &changes[excess..] {
            print_line(&detail(change, self.format))?;
        }
        if excess > 0 {
            self.note_limit("there are older ones");
        } else if is_full && !is_complete {
            self.note_limit("there may be older ones");
        } else if changes.is_empty() && gaps.is_empty() {
            let advice = match latest {
                Some(latest) => format!("It last changed in revision {latest}"),
                None => "For the keys that start with it, add --prefix".to_owned(),
            };
            print_note(&format!("{}. {advice}", self.describe_empty("the key")));
        }
        Ok(gaps)
    }

    /// Names the cluster's restores since `since`, which have changed keys without a history.
    async fn print_restores(&self) {
        if matches!(self.retention, Retention::ArchiveOnly) {
            return;
        }
        // The history is reported as incomplete in any case, and release 0.7 keeps no records.
        let restores = self.client.restores().await.unwrap_or_default();
        for record in restores
            .iter()
            .filter(|record| self.since.is_none_or(|since| since <= record.time_ms))
        {
            print_note(&display::escape(&doctor::describe_restore(record)));
        }
    }

    /// Returns the key's changes in the cluster, newest first, until they pass `limit` or `since`.
    async fn last_changes(&self) -> Result<Vec<Change>, Failure> {
        let mut changes: Vec<Change> = Vec::new();
        let mut has_more = !matches!(self.retention, Retention::ArchiveOnly);
        while has_more && changes.len() <= self.limit {
            let request = KeyHistoryRequest {
                key: self.key.clone(),
                before_revision: changes.last().map_or(0, |change| current_kv(change).mod_revision),
                count: (self.limit - changes.len()).min(PAGE_CHANGES_MAX - 1) as u32 + 1,
            };
            let page = self.client.key_history(&request).await.map_err(explain_unsupported)?;
            let is_past_since = |oldest: &Change| {
                let revision = current_kv(oldest).mod_revision;
                !self.is_since(oldest) && matches!(self.retention, Retention::Complete(first) if revision <= first)
            };
            has_more = page.more && !page.changes.last().is_some_and(is_past_since);
            changes.extend(page.changes);
        }
        Ok(changes)
    }

    /// Puts the key's archived changes before `changes`. If they pass `limit`, the oldest may be left out.
    async fn add_archived(&self, changes: &mut Vec<Change>) -> Result<Vec<String>, Failure> {
        let limit = self.limit;
        let (range, since) = (proto::KeyRange::Key(self.key.clone()), self.since);
        let last_revision = self.retention.last_archived_revision().max(self.arrived_at);
        let read = past::with_archive(&self.location, self.retention.live(), move |reader| {
            let mut older = VecDeque::new();
            let coverage = archived::for_each_change(reader, &range, since, last_revision, |change, is_since| {
                // One extra change provides the previous value of the first that is shown.
                if older.len() > limit {
                    older.pop_front();
                }
                older.push_back((change, is_since));
                Ok(())
            })?;
            Ok((older, coverage))
        });
        let (older, mut coverage) = read.await?;
        if matches!(self.retention, Retention::ArchiveOnly) {
            coverage.print_end();
        }
        let first_since = older.iter().find(|(_, is_since)| *is_since);
        let first_since = first_since.map_or(i64::MAX, |(change, _)| current_kv(change).mod_revision);
        let mut all: VecDeque<_> = older.into_iter().map(|(change, _)| change).collect();
        if self.retention.live().is_some() && self.is_compacted(coverage.last_revision + 1).await? {
            coverage.gaps.push(gap_after(coverage.last_revision));
            coverage.gap_starts.push(coverage.last_revision + 1);
        }
        let newest_archived = all.back().map_or(0, |change| current_kv(change).mod_revision);
        all.extend(
            changes
                .drain(..)
                .filter(|change| current_kv(change).mod_revision > newest_archived),
        );
        let mut previous: Option<proto::mvccpb::KeyValue> = None;
        for change in &mut all {
            // The key may have changed in a gap, as it does in a restore.
            let revision = current_kv(change).mod_revision;
            previous.take_if(|kv| {
                coverage
                    .gap_starts
                    .iter()
                    .any(|gap| (kv.mod_revision..revision).contains(gap))
            });
            let current = (!is_delete(change)).then(|| current_kv(change));
            if let Some(event) = change.event.as_mut().filter(|event| event.prev_kv.is_none()) {
                event.prev_kv = previous;
            }
            previous = current;
        }
        let is_shown = |change: &Change| self.is_since(change) || current_kv(change).mod_revision >= first_since;
        changes.extend(all.into_iter().filter(is_shown));
        Ok(coverage.gaps)
    }

    /// Prints one line for each of the last `limit` changes in the range.
    async fn print_range(&self) -> Result<Vec<String>, Failure> {
        let range = proto::KeyRange::new(self.key.clone(), self.range_end.clone());
        let left_out = match self.retention {
            Retention::ArchiveOnly => proto::Prefixes::default(),
            _ => moved::print_left_out(&self.client, std::slice::from_ref(&range)).await,
        };
        let mut listing = Listing {
            format: self.format,
            limit: self.limit,
            left_out,
            count: 0,
            held: VecDeque::new(),
        };
        let (from_revision, gaps) = match self.retention {
            Retention::Complete(revision) => (Some(revision), Vec::new()),
            _ if self.location.from.is_none() => (Some(0), vec![self.retention.describe_gap()]),
            _ => {
                let (since, last_revision) = (self.since, self.retention.last_archived_revision().max(self.arrived_at));
                let read = past::with_archive(&self.location, self.retention.live(), move |reader| {
                    let add = |change: Change, is_since| if is_since { listing.add(&change) } else { Ok(()) };
                    let coverage = archived::for_each_change(reader, &range, since, last_revision, add)?;
                    Ok((listing, coverage))
                });
                let (returned, mut coverage) = read.await?;
                listing = returned;
                if matches!(self.retention, Retention::ArchiveOnly) {
                    coverage.print_end();
                    (None, coverage.gaps)
                } else if self.is_compacted(coverage.last_revision + 1).await? {
                    coverage.gaps.push(gap_after(coverage.last_revision));
                    (Some(0), coverage.gaps)
                } else {
                    (Some(coverage.last_revision + 1), coverage.gaps)
                }
            }
        };
        let mut is_partial = false;
        if let Some(oldest) = from_revision {
            let first = self.first_of_recent(oldest).await?;
            is_partial = first > oldest;
            let mut next = Some(first);
            while let Some(from_revision) = next {
                let changes;
                (changes, next) = self.range_page(from_revision).await.map_err(explain_unsupported)?;
                changes.iter().try_for_each(|change| listing.add(change))?;
            }
        }
        listing.held.iter().map(String::as_str).try_for_each(print_line)?;
        if is_partial {
            self.note_limit("there are older ones");
        } else if listing.count > self.limit {
            self.note_limit(&format!("there are {} in all", listing.count));
        } else if listing.count == 0 && gaps.is_empty() {
            print_note(&self.describe_empty("keys with the prefix"));
        }
        Ok(gaps)
    }

    /// Returns a revision from which on the range has more than `limit` changes, or else `oldest`. It searches backward in
    /// growing steps, so that a long history is not read for its last few changes.
    async fn first_of_recent(&self, oldest: i64) -> Result<i64, Failure> {
        if self.limit == usize::MAX {
            return Ok(oldest);
        }
        let current = past::header(&self.client, &self.key).await?.revision;
        let mut revisions = RECENT_REVISIONS_MIN.max(self.limit as i64 + 1);
        while current - revisions > oldest.max(1) {
            let first = current - revisions;
            let mut count = 0;
            let mut next = Some(first);
            while let Some(from_revision) = next {
                let changes;
                (changes, next) = match self.range_page(from_revision).await {
                    Err(error) if error.row() == Some(&ServerError::Compacted) => return Ok(oldest),
                    page => page.map_err(explain_unsupported)?,
                };
                count += changes.len();
                if count > self.limit {
                    return Ok(first);
                }
            }
            revisions = revisions.saturating_mul(4);
        }
        Ok(oldest)
    }

    /// Returns the range's changes to show from `from_revision` on, and the first revision of the next page.
    async fn range_page(&self, from_revision: i64) -> Result<(Vec<Change>, Option<i64>), Error> {
        let request = RangeHistoryRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            from_revision,
        };
        let mut page = self.client.range_history(&request).await?;
        page.changes.retain(|change| self.is_since(change));
        Ok((page.changes, Some(page.next_revision).filter(|next| *next != 0)))
    }

    fn note_limit(&self, others: &str) {
        let shown = match self.limit {
            1 => "change".to_owned(),
            limit => format!("{limit} changes"),
        };
        print_note(&format!(
            "Showing the last {shown}; {others}. Use --limit 0 to show all"
        ));
    }

    fn describe_empty(&self, subject: &str) -> String {
        let period = match self.since {
            Some(since) => format!("since {}", timestamp::format(since)),
            None if matches!(self.retention, Retention::ArchiveOnly) => "in the archive".to_owned(),
            None => "in the history".to_owned(),
        };
        format!("No changes to {subject} {} {period}", quoted(&self.key))
    }

    fn is_since(&self, change: &Change) -> bool {
        let is_in_doubt = |after| current_kv(change).mod_revision > after;
        self.since.is_none_or(|since| change.time_ms >= since) || self.doubt_after.is_some_and(is_in_doubt)
    }

    async fn is_compacted(&self, revision: i64) -> Result<bool, Error> {
        match past::is_compacted(&self.client, &self.youngest_key, revision).await {
            Err(error) if error.row() == Some(&ServerError::FutureRev) => Ok(false),
            result => result,
        }
    }
}

fn gap_after(revision: i64) -> String {
    format!("the cluster has compacted changes after revision {revision} that are not in the archive")
}

/// The lines of the changes in a range. Without a limit they are printed as they arrive; with one, the last are held.
struct Listing {
    format: Format,
    limit: usize,
    /// The prefixes that have moved, of which the archive still has changes.
    left_out: proto::Prefixes,
    count: usize,
    held: VecDeque<String>,
}

impl Listing {
    fn add(&mut self, change: &Change) -> Result<(), Failure> {
        if self.left_out.contains(&current_kv(change).key) {
            return Ok(());
        }
        self.count += 1;
        let line = summary(change, self.format);
        if self.limit == usize::MAX {
            return print_line(&line);
        }
        if self.held.len() == self.limit {
            self.held.pop_front();
        }
        self.held.push_back(line);
        Ok(())
    }
}
