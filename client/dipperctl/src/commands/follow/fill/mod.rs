//! Fills a running, empty destination through the steps of a restore, and leaves it as a standby.
//!
//! ```text
//!   check --> download, import --> close --> clear --> load --> open --> replay the spool
//!             |--------------- the source's changes are spooled ------------------------|
//! ```
//! Nothing resumes halfway. A repeated command replaces an unfinished fill with a new one.

mod access;

use std::{
    convert::Infallible,
    path::PathBuf,
    rc::Rc,
    time::{Duration, Instant},
};

use archive::Until;
use clap::Args;
use dipper_client::{
    Client,
    restore::{RestoreClose, RestoreStatusResponse, Standby},
};
use display::bytes;
use host::resources::disks::free_bytes;
use kv::backup::Loads;
use proto::Prefixes;
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    advice::{endpoints, with_advice},
    compare::check_distinct,
    download::{download, scratch_failure},
    feed::Feed,
    link::{Link, POLL_INTERVAL},
    prefix,
    progress::Progress,
    revision::{linearizable_header, revision_of},
    spool::Spool,
    standby,
    target::{Mode, Target},
};
use crate::{
    args::global::Global,
    commands::restore::checks::{has_space, one_cluster},
    failure::{Exit, Failure},
    output::print_note,
    support::{
        archive::{Location, Scratch},
        filling::{self, Filling, VERSION_POLL_INTERVAL, VERSION_TIMEOUT, is_cleared},
        past::with_archive,
        retry::retry,
    },
};

/// The spool is given up once a round of catching up with it takes no longer than this.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct FillArgs {
    /// Replace the keys of a standby that can no longer follow, for example after the source's compaction
    #[arg(long)]
    refill: bool,
    /// Directory for temporary copies of the source's data [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
}

/// A destination that has to be filled.
pub struct Fill<'a> {
    global: &'a Global,
    destination: Client,
    prefixes: &'a Prefixes,
    status: RestoreStatusResponse,
}

impl FillArgs {
    /// Makes all scratch files of this process go to `--scratch-dir`.
    pub fn choose_scratch_directory(&self) {
        if let Some(directory) = &self.scratch_dir {
            tempfile::env::override_temp_dir(directory).expect("a command chooses its directory once");
        }
    }

    /// Waits for the destination, and returns its fill. Returns `None` for an etcd, a cluster that holds data, and a
    /// standby that is to continue.
    pub async fn find<'a>(&self, global: &'a Global, prefixes: &'a Prefixes) -> Result<Option<Fill<'a>>, Failure> {
        let destination = global.client()?;
        let began = Instant::now();
        loop {
            let status = standby::status(&destination).await?;
            let is_due = if status.header.is_none() {
                match Mode::of(&destination).await? {
                    Mode::Open => revision_of(&destination).await? <= 1,
                    Mode::Following(_) | Mode::Etcd => self.refill,
                }
            } else if status.follows {
                self.refill || is_cleared(&status)
            } else {
                status.header.unwrap_or_default().revision <= 1 && status.leases_total == 0
            };
            if !is_due && self.refill {
                let text = "the destination holds data, and does not follow another cluster. --refill replaces only a \
                            standby's keys: check the endpoints";
                return Err(Failure::new(Exit::Error, text));
            }
            if !is_due {
                return Ok(None);
            }
            if status.is_supported {
                return Ok(Some(Fill {
                    global,
                    destination,
                    prefixes,
                    status,
                }));
            }
            if status.header.is_none() || began.elapsed() >= VERSION_TIMEOUT {
                let text = "the destination cannot be filled: that needs Dipper 0.7 or later on all its members, and \
                            cluster version 10. Upgrade and start them; `dipperctl doctor` shows what it waits for";
                return Err(Failure::new(Exit::BadFeature, text));
            }
            sleep(VERSION_POLL_INTERVAL).await;
        }
    }
}

impl Fill<'_> {
    /// Fills the destination from a snapshot of `source`, and replays the changes that were made meanwhile.
    pub async fn copy_cluster(self, source: &Client) -> Result<(), Failure> {
        check_distinct(source, &self.destination).await?;
        if !self.prefixes.is_empty() {
            prefix::check_source(source, self.prefixes).await?;
        }
        if !self.is_behind(revision_of(source).await?).await? {
            return Ok(());
        }
        one_cluster(self.global).await?;
        access::check_cluster(self.global, &self.status, source).await?;
        self.check_space(source).await?;
        let header = retry(source, linearizable_header).await?;
        let standby = Standby {
            prefixes: self.prefixes.as_slice().to_vec(),
            source_id: header.cluster_id,
            source_endpoints: source.endpoints().map(str::to_owned).collect(),
        };
        let spool = Rc::new(Spool::new().map_err(|error| scratch_failure(&error))?);
        let changes = Feed::open(source, self.prefixes, header.revision).await?;
        let fill = async {
            print_note("Downloading a snapshot of the source");
            let state = read_snapshot(source).await?;
            if state.view().revision() < header.revision {
                let text = "a member of the source sent a stale snapshot. Run this command again";
                return Err(Failure::new(Exit::Error, text));
            }
            // Only now is the size of the prefixes known.
            let checks_space = !self.prefixes.is_empty();
            self.load(state, standby, endpoints(source), checks_space).await?;
            self.replay(source, Rc::clone(&spool)).await
        };
        tokio::select! {
            filled = Box::pin(fill) => filled,
            Err(failure) = record(changes, &spool) => Err(with_advice(failure, "Run this command again")),
        }
    }

    /// Fills the destination with the newest state of an archive.
    pub async fn copy_archive(self, location: &Location) -> Result<(), Failure> {
        one_cluster(self.global).await?;
        let newest = with_archive(location, None, |reader| {
            reader.warn_if_succeeded()?;
            reader.resolve(Until::End)
        });
        let newest = newest.await?;
        if !self.is_behind(newest.revision).await? {
            return Ok(());
        }
        print_note(&format!("Reading revision {} from the archive", newest.revision));
        let state = with_archive(location, None, move |reader| {
            reader.state_at(&newest, Some(&tempfile::env::temp_dir()))
        });
        let standby = Standby {
            prefixes: self.prefixes.as_slice().to_vec(),
            ..Standby::default()
        };
        let source = location.from.clone().unwrap_or_default();
        self.load(state.await?, standby, source, true).await
    }

    /// Returns whether a fill at the source's `revision` is needed. Fails if the destination's revision would go back.
    async fn is_behind(&self, revision: i64) -> Result<bool, Failure> {
        let reached = self.status.header.unwrap_or_default().revision;
        if reached < revision || reached == revision && (reached <= 1 || is_cleared(&self.status)) {
            return Ok(true);
        }
        let followed = prefix::status(&self.destination, &Prefixes::default()).await?;
        if reached == revision && followed.followed_prefixes == self.prefixes.as_slice() {
            return Ok(false);
        }
        let text = format!(
            "the source is at revision {revision}, but a fill must continue above the destination's revision \
             {reached}. Check the endpoints, or use a new cluster"
        );
        Err(Failure::new(Exit::Error, text))
    }

    /// Fails if the snapshot of `source` cannot fit in scratch space, or all its keys in the destination.
    async fn check_space(&self, source: &Client) -> Result<(), Failure> {
        let status = retry(source, Client::status).await?;
        let used_bytes = status.db_size_in_use.unsigned_abs();
        // The snapshot, and its import.
        let needed = status.db_size.unsigned_abs() + used_bytes / 4 * 5;
        let directory = tempfile::env::temp_dir();
        if let Some(free) = free_bytes(&directory).filter(|free| *free < needed) {
            let text = format!(
                "{} has {} free, but reading the source takes {}. Choose another disk with --scratch-dir",
                directory.display(),
                bytes(free),
                bytes(needed)
            );
            return Err(Failure::new(Exit::Io, text));
        }
        if !self.prefixes.is_empty() {
            return Ok(());
        }
        let fits = has_space(self.global, &self.status, used_bytes).await;
        fits.map_err(|failure| with_advice(failure, "If the source is an etcd, compacting it reduces that size"))
    }

    /// Replaces the destination's state with `state`, which came from `source`.
    async fn load(&self, state: Scratch, standby: Standby, source: String, checks_space: bool) -> Result<(), Failure> {
        let view = state.view();
        if let Some(moved) = view.moved().overlapping(self.prefixes) {
            let text = format!(
                "these keys have moved to the cluster at {}. Use that one",
                moved.destination
            );
            return Err(Failure::new(Exit::Error, text));
        }
        access::check_users(self.global, &self.status, view.auth()).await?;
        let (sized, prefixes) = (state.view(), self.prefixes.clone());
        let size = spawn_blocking(move || sized.size_of(&prefixes));
        let (keys, live_bytes) = size.await.expect("reading the scratch store does not panic");
        if checks_space {
            has_space(self.global, &self.status, live_bytes).await?;
        }
        let revision = view.revision();
        print_note(&format!(
            "Loading {keys} keys ({}) at revision {revision} into the destination",
            bytes(live_bytes)
        ));
        let close = RestoreClose {
            source,
            standby: Some(standby),
            ..RestoreClose::default()
        };
        let mut filling = Filling::new(&self.destination, &self.status, close);
        filling.close().await?;
        let replace = async {
            filling.clear(revision, "").await?;
            let running = filling::lease_digests(&self.destination).await?;
            let loads = Loads::of_standby(state.view(), &running, self.prefixes);
            let mut open = filling.load(loads, keys).await?;
            open.place = Some(state.place);
            filling.open(open).await
        };
        let advice = "The destination may serve no requests until this command is repeated";
        replace.await.map_err(|failure| with_advice(failure, advice))
    }

    /// Replays the spool until the destination has about caught up, or stops gaining on the source.
    async fn replay(&self, source: &Client, spool: Rc<Spool>) -> Result<(), Failure> {
        let target = Target::find(self.destination.clone(), self.prefixes).await?;
        if !self.prefixes.is_empty() {
            prefix::extend_history(source, &self.destination, self.prefixes).await?;
        }
        let changes = Feed::of_spool(source, spool, target.revision());
        let mut link = Link::reading(changes, source.clone(), target).await?;
        let mut progress = Progress::new();
        let mut previous = Duration::MAX;
        loop {
            let round = link.catch_up("filled", &mut progress).await?;
            if round <= CAUGHT_UP_WITHIN || round >= previous {
                return Ok(());
            }
            previous = round;
        }
    }
}

/// Downloads a snapshot of `source`, and imports it into scratch space.
async fn read_snapshot(source: &Client) -> Result<Scratch, Failure> {
    let downloaded = download(source, "downloading").await?;
    let state = spawn_blocking(move || {
        // The closure must own the whole download, because that keeps the file open.
        let downloaded = downloaded;
        Scratch::of_snapshot(&downloaded.snapshot, Some(&tempfile::env::temp_dir()))
    });
    state.await.expect("reading a snapshot does not panic")
}

/// Appends `changes` to `spool` until that fails.
async fn record(mut changes: Feed, spool: &Spool) -> Result<Infallible, Failure> {
    loop {
        let (events, complete_revision) = changes.next().await?;
        let is_idle = events.is_empty();
        let pushed = spool.push(events, complete_revision);
        pushed.map_err(|error| scratch_failure(&error))?;
        if is_idle {
            sleep(POLL_INTERVAL).await;
        }
    }
}
