//! The time before a member can start: it has no data, its data is damaged, or it was removed.
//!
//! A waiting member serves its report, and the health endpoints at `--listen-metrics-urls`. `/livez` succeeds, because a
//! restart would not help, and `/readyz` fails. Its client ports are closed.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, thread, time::Duration};

use api::{
    metrics::MetricsSnapshot,
    status::Status,
    tls::Listener,
    web::http::{self, HealthSource},
};
use arc_swap::ArcSwapOption;
use doctor::Notices;
use host::{
    Cause, ClusterId, InitialMember, MemberId, StartError, Url,
    data_dir::{AutoRecord, Contents, DataDirLock, Volumes},
};
use proto::{
    PEER_PROOFS_FROM,
    node::{Member, Membership, RunningMember, membership_report::State},
};
use replica::auto::{EmptyPlan, Poll, is_at, plan_empty};
use slog::info;
use tokio::runtime::Runtime;

use super::{
    Automatic, Counted, Problem, Repeated,
    reports::describe,
    restore::{self, Founding},
};
use crate::{
    config::Config,
    limits,
    node::{
        joining,
        startup::{
            listen::Listeners,
            opening::{Start, pin_directories},
        },
    },
    peer,
};

/// Time for an operator's command to finish changing a directory. The member refuses one that is half deleted.
const VOLUME_SETTLES: Duration = Duration::from_secs(1);

/// Returns whether a failure to open the data directory means that its data is unusable.
pub fn is_damage(error: &StartError) -> bool {
    [Cause::DamagedFile, Cause::DamagedLog, Cause::MissingPart].contains(&error.cause())
}

impl Automatic {
    /// Blocks until the member can start. `damage` is the error of an attempt to start with the existing data.
    pub(in crate::node) fn wait(
        self: &Arc<Self>,
        config: &mut Config,
        listeners: &Listeners,
        mut damage: Option<StartError>,
    ) -> Result<Start, StartError> {
        let start = loop {
            match self.try_wait(config, listeners, damage.take()) {
                Ok(start) => break start,
                Err(Interrupt::Failed(error)) => return Err(error),
                Err(Interrupt::Retry) => pin_directories(config, &self.logger)?,
            }
        };
        self.set_problem(Problem::Waiting, None);
        Ok(start)
    }

    fn try_wait(
        self: &Arc<Self>,
        config: &mut Config,
        listeners: &Listeners,
        damage: Option<StartError>,
    ) -> Result<Start, Interrupt> {
        let lock = self.dir.lock()?;
        let volumes = self.dir.volumes();
        let contents = match (self.dir.inspect(&lock)?, damage) {
            (Contents::Member, Some(damage)) => Contents::Damaged(damage.to_string()),
            (contents, _) => contents,
        };
        if contents == Contents::Member {
            return Ok(Start::WithData);
        }
        let foreign = volumes.foreign(&self.name);
        let mut waiting = Waiting::start(self, config, listeners, volumes)?;
        match (contents, foreign) {
            (Contents::Empty | Contents::Member, _) => return waiting.until_listed(config, lock),
            (_, Some(whose)) => waiting.leave_alone(&whose)?,
            (Contents::Damaged(why), None) => waiting.repair(&lock, &why)?,
            (Contents::Removed, None) => waiting.rejoin(&lock)?,
        }
        Err(Interrupt::Retry)
    }
}

/// The reason why a wait ends without a start.
pub(super) enum Interrupt {
    /// The directories must be inspected again.
    Retry,
    Failed(StartError),
}

impl From<StartError> for Interrupt {
    fn from(error: StartError) -> Self {
        Self::Failed(error)
    }
}

/// A waiting member. Dropping it stops its servers, and leaves the listeners open.
pub(super) struct Waiting {
    pub(super) auto: Arc<Automatic>,
    /// The files that the member has inspected. Its decisions hold for no others.
    pub(super) volumes: Volumes,
    configured_paths: Vec<PathBuf>,
    /// The state to report, once there has been a poll.
    state: Arc<ArcSwapOption<Option<State>>>,
    logged: Repeated,
    runtime: Runtime,
}

impl Waiting {
    fn start(
        auto: &Arc<Automatic>,
        config: &Config,
        listeners: &Listeners,
        volumes: Volumes,
    ) -> Result<Self, StartError> {
        let failed = |error| StartError::new(Cause::Unusable, format!("cannot use the listeners: {error}"));
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().map_err(failed)?;
        auto.set_problem(Problem::Waiting, Some("it is polling the declared members".to_owned()));
        let state = Arc::new(ArcSwapOption::<Option<State>>::empty());
        let pages: peer::Pages = Arc::new({
            let (auto, state) = (Arc::clone(auto), Arc::clone(&state));
            move |path| match path {
                doctor::STATUS_PAGE => auto
                    .problem(Problem::Waiting)
                    .and_then(|_| waiting_page(auto.problems())),
                _ => auto.page(path, (*state.load_full()?).clone()),
            }
        });
        let routes = http::router(NotStarted(Arc::clone(auto), config.flags.clone()));
        let copy = |listener: &Listener| listener.try_clone().map_err(failed);
        for listener in &listeners.peer {
            let secret = Arc::clone(&auto.credentials.secret);
            runtime.spawn(peer::serve_pages(copy(listener)?, secret, Arc::clone(&pages)));
        }
        for listener in &listeners.pages {
            runtime.spawn(http::serve_metrics(
                copy(listener)?,
                routes.clone(),
                std::future::pending(),
            ));
        }
        Ok(Self {
            auto: Arc::clone(auto),
            volumes,
            configured_paths: config.directories().cloned().collect(),
            state,
            logged: Repeated::default(),
            runtime,
        })
    }

    /// Reports `state`, and polls the declared members. Also returns why some have not responded. Fails if a volume has
    /// been mounted or emptied meanwhile.
    pub(super) fn poll(&self, state: Option<State>) -> Result<(Poll, String), Interrupt> {
        self.check_volumes()?;
        self.state.store(Some(Arc::new(state)));
        self.auto.reload();
        let (poll, failures) = self.auto.poll();
        self.check_volumes()?;
        Ok((poll, describe(&failures)))
    }

    fn check_volumes(&self) -> Result<(), Interrupt> {
        let is_displaced = self
            .configured_paths
            .iter()
            .any(|path| host::data_dir::pinned::is_displaced(path));
        if !is_displaced && self.auto.dir.volumes() == self.volumes {
            return Ok(());
        }
        thread::sleep(VOLUME_SETTLES);
        Err(Interrupt::Retry)
    }

    pub(super) fn pause(&mut self, reason: &str, failures: &str) {
        self.auto.set_problem(Problem::Waiting, Some(reason.to_owned()));
        if self.logged.is_due(&format!("{reason}{failures}")) {
            info!(self.auto.logger, "waiting to start"; "reason" => reason, "unreachable" => failures);
        }
        thread::sleep(limits::MEMBERSHIP_POLL_EVERY);
    }

    /// Reports an empty directory until this member can found or join a cluster.
    fn until_listed(&mut self, config: &mut Config, lock: DataDirLock) -> Result<Start, Interrupt> {
        let auto = Arc::clone(&self.auto);
        // Store the ID before any peer learns it, so that a restart does not look like a lost disk.
        let reset = |record: &mut AutoRecord| {
            (record.is_founder, record.restored_from) = (false, 0);
            record.agreed_secret = None;
        };
        let mut id = auto.dir.update(reset)?.id;
        let mut earlier = Poll::default();
        loop {
            let (poll, failures) = self.poll(Some(State::Empty(id.0)))?;
            match plan_empty(&auto.name, id.0, &poll, &earlier) {
                EmptyPlan::Found(members) => match self.choose_founding(config, &members) {
                    Ok(founding) => return Ok(self.found(config, (&members, &poll), founding?, lock)?),
                    Err(error) => self.pause(&unreadable(&error), &failures),
                },
                EmptyPlan::Adopt(peer) => match self.adopt_founding(config, &peer) {
                    Ok(founding) => {
                        let members = peer.table.unwrap_or_default().members;
                        return Ok(self.found(config, (&members, &poll), founding?, lock)?);
                    }
                    Err(error) => self.pause(&unreadable(&error), &failures),
                },
                EmptyPlan::Join(peer) => {
                    info!(auto.logger, "joining a cluster"; "cluster" => %ClusterId(peer.cluster_id), "member" => %id);
                    auto.count(Counted::Join);
                    // The member must not take its first snapshot from a stranger. A cluster below this version may
                    // run a release that proves nothing. The handshake then reports its release, not its secret.
                    if peer
                        .table
                        .as_ref()
                        .is_some_and(|table| table.version >= PEER_PROOFS_FROM)
                    {
                        let secret = auto.credentials.secret.configured();
                        auto.dir.update(|record| record.agreed_secret = secret)?;
                    }
                    return Ok(Start::Join(joined(id, peer)));
                }
                EmptyPlan::ChangeId => id = auto.dir.update(|record| *record = AutoRecord::new(record.repairs))?.id,
                EmptyPlan::Wait(reason) => self.pause(&reason.to_string(), &failures),
            }
            earlier = poll;
        }
    }

    /// Returns the first state of the cluster that this member founds. The errors are those of [`restore::choose`].
    fn choose_founding(
        &self,
        config: &Config,
        members: &[Member],
    ) -> Result<Result<Founding, StartError>, archive::Error> {
        let by_flag = config.awaits_restore_above.map_or(Founding::Empty, Founding::Closed);
        let Some((archive, _)) = &config.archive else {
            return Ok(Ok(by_flag));
        };
        let chosen = restore::choose(archive, members, self.auto.config.restores, &self.runtime)?;
        Ok(chosen.map(|by_archive| by_archive.unwrap_or(by_flag)))
    }

    /// Returns the first state that the founder `peer` has chosen. It has applied no entry yet.
    fn adopt_founding(
        &self,
        config: &Config,
        peer: &RunningMember,
    ) -> Result<Result<Founding, StartError>, archive::Error> {
        if peer.restored_from != 0 {
            return Ok(Ok(Founding::Restored(peer.restored_from)));
        }
        if let Some(restore) = peer.table.as_ref().and_then(Membership::unfinished_restore) {
            return Ok(Ok(Founding::Closed(restore.closed_at.unwrap_or_default().revision)));
        }
        let Some((archive, _)) = &config.archive else {
            return Ok(Ok(Founding::Empty));
        };
        Ok(restore::check_empty_start(archive, peer.cluster_id, &self.runtime)?.map(|()| Founding::Empty))
    }

    /// Makes `members` the initial cluster, and restores the timeline of `founding` if it has one.
    fn found(
        &self,
        config: &mut Config,
        (members, poll): (&[Member], &Poll),
        founding: Founding,
        lock: DataDirLock,
    ) -> Result<Start, StartError> {
        let auto = &self.auto;
        let own = auto.dir.update(|record| record.is_founder = true)?.id;
        let initial = |member: &Member| {
            let urls = member
                .peer_urls
                .iter()
                .map(|url| Url::parse(url, "the list of founders"));
            let declared = poll.declared.iter().find(|declared| is_at(member, declared));
            let name = declared
                .map(|declared| &declared.name)
                .filter(|name| **name != auto.name);
            Ok(InitialMember {
                id: MemberId(member.id),
                name: if member.id == own.0 { Some(&auto.name) } else { name }
                    .cloned()
                    .unwrap_or_default(),
                peer_urls: urls.collect::<Result<_, _>>()?,
            })
        };
        config.initial_cluster = members.iter().map(initial).collect::<Result<_, StartError>>()?;
        config.awaits_restore_above = match founding {
            Founding::Closed(revision) => Some(revision),
            Founding::Empty | Founding::Restored(_) => None,
        };
        let Founding::Restored(timeline) = founding else {
            info!(auto.logger, "all declared members are empty: founding a cluster"; "members" => members.len(),
                "awaits_restore" => config.awaits_restore_above.is_some());
            auto.count(Counted::Found);
            return Ok(Start::Found);
        };
        let Some((archive, _)) = &config.archive else {
            let text = "cannot join the cluster: it is being restored from an archive. Set the same --backup-to here";
            return Err(StartError::new(Cause::Joining, text));
        };
        auto.set_problem(Problem::Waiting, Some("it is restoring the archive".to_owned()));
        let download = auto.dir.begin_restore(&lock, timeline)?;
        // The restore takes the lock itself.
        drop(lock);
        let peer_revision = poll.running().map(|peer| peer.revision).max().unwrap_or(0);
        let source = (archive, timeline, peer_revision);
        let restored = restore::restore(config, source, &download, (&self.runtime, &auto.logger));
        auto.dir.inspect(&auto.dir.lock()?)?;
        restored?;
        auto.count(Counted::Restore);
        Ok(Start::WithData)
    }
}

/// Returns the status page of a member that waits to start, and has `problems`.
fn waiting_page(problems: Vec<(&str, String)>) -> Option<String> {
    let problems = problems.into_iter().map(|(kind, reason)| (kind.to_owned(), reason));
    let notices = Notices {
        problems: problems.collect(),
        ..Notices::default()
    };
    notices.waiting_cause()
}

fn unreadable(error: &archive::Error) -> String {
    format!("all members are empty, but the archive may hold a cluster: {error}")
}

fn joined(own: MemberId, peer: RunningMember) -> joining::Cluster {
    let members = peer.table.unwrap_or_default().members.into_iter();
    let others = members.filter(|member| member.id != own.0);
    joining::Cluster {
        id: ClusterId(peer.cluster_id),
        own,
        is_started: false,
        others: others.map(|member| (member.id, member.peer_urls)).collect(),
    }
}

/// The health of a waiting member, and its flags.
struct NotStarted(Arc<Automatic>, BTreeMap<&'static str, String>);

impl HealthSource for NotStarted {
    fn status(&self) -> Arc<Status> {
        Arc::default()
    }

    fn alarms(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// Succeeds, because `/livez` depends on this check.
    async fn read_local(&self) -> Result<(), proto::Error> {
        Ok(())
    }

    async fn read_linearizable(&self) -> Result<(), proto::Error> {
        Err(proto::Error::NoLeader)
    }

    fn check_time_max(&self) -> Duration {
        replica::request_timeout(self.0.election_timeout)
    }

    fn metrics(&self) -> MetricsSnapshot {
        MetricsSnapshot {
            membership: Some(self.0.metrics()),
            diverged_copies: self.0.dir.diverged_copies(),
            audit: crate::node::audit::log().map(|log| log.report()),
            ..MetricsSnapshot::default()
        }
    }

    fn flags(&self) -> BTreeMap<&'static str, String> {
        self.1.clone()
    }
}
