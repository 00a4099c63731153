//! A running member, as the `process` module sees it: its progress, its reasons to exit, and its ways to stop.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use api::{lifecycle::DrainDelay, transport::ServerHandle};
use host::{
    MemberId,
    data_dir::{DataDirLock, Held, UnusedDir},
};
use replica::Input;
use slog::{Logger, info, warn};

use super::{
    recovery::lost_files,
    removal::Left,
    requests::Service,
    stopping::{fail_readiness, transfer_leadership},
    tasks::{archive, integrity},
};
use crate::{
    driver::{Driver, Published},
    ending::End,
    inbox::{Priority::Urgent, Unbounded, Wake},
    limits,
    peer::PeerNet,
};

/// A running member.
pub struct Running {
    pub(super) service: Arc<Service>,
    pub(super) archive: Arc<archive::Progress>,
    pub(super) server: ServerHandle,
    pub(super) driver: Driver,
    pub(super) peers: Arc<PeerNet>,
    pub(super) background: tokio::runtime::Runtime,
    pub(super) lock: DataDirLock,
}

/// Counters that show a starting member's progress while it catches up with the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub applied_index: u64,
    /// Snapshot bytes received.
    pub received_bytes: u64,
    /// Failed snapshot transfers.
    pub broken_off: u64,
}

impl Running {
    /// Resolves when startup is complete: the member has caught up, accepts clients, and has published its name and
    /// client URLs.
    pub async fn ready(&self) {
        self.service.node.introduced.wait().await;
    }

    /// Resolves with the first reason to end, other than a stop signal.
    pub async fn until_end(&self) -> End {
        let Service { node, removal, .. } = &*self.service;
        tokio::select! {
            end = node.published.ending.wait() => end,
            never = lost_files::watch_files(node) => match never {},
            () = removal.grace_elapsed() => End::Removed("its own state says so".to_owned()),
            () = removal.dismissed() => End::Dismissed,
            () = integrity::wait_until_corrupt(node) => End::Corrupt(integrity::corrupt_exit_reason()),
        }
    }

    /// Returns the history that this member holds.
    pub async fn held(&self) -> Option<Held> {
        self.service.node.until_reported().await;
        self.service.node.held()
    }

    /// Stops serving and voting without waiting for any request. Returns the history that this member holds.
    pub async fn halt(self) -> Option<Held> {
        let Self {
            service,
            archive: _,
            server,
            driver,
            peers,
            background,
            lock,
        } = self;
        // The peer threads use the directory until the process ends.
        std::mem::forget((peers, lock));
        service.lifecycle.close();
        service.node.until_reported().await;
        let halt = move || {
            server.stop(Instant::now());
            driver.stop();
            background.shutdown_background();
            service.node.held()
        };
        let halted = tokio::task::spawn_blocking(halt).await;
        halted.expect("stopping does not panic")
    }

    /// Prepares a stop that an operator has requested. With `--drain-delay`, waits for load balancers to notice.
    pub async fn announce_stop(&self) {
        if let DrainDelay::Given(delay) = self.service.lifecycle.delay() {
            let deadline = tokio::time::Instant::now() + delay;
            fail_readiness(&self.service.node, &self.service.lifecycle, "stop signal", deadline).await;
        }
    }

    /// Transfers leadership and stops the member within [`limits::STOP_MAX`]. All acknowledged writes are on disk when
    /// this returns.
    pub async fn stop(self, logger: &Logger) {
        self.end(logger, false).await;
    }

    /// Like [`Self::stop`], but also leaves the cluster after draining the clients. Returns once the other members can
    /// continue without this member, or after [`limits::LEAVE_MAX`].
    pub async fn leave(self, logger: &Logger) -> Left {
        info!(logger, "this member was dismissed: it leaves the cluster");
        self.end(logger, true).await
    }

    async fn end(self, logger: &Logger, leaves: bool) -> Left {
        info!(logger, "stopping: no new connections are taken");
        let drain_deadline = tokio::time::Instant::now() + limits::STOP_DRAIN;
        let is_former_leader = transfer_leadership(&self.service.node, &self.service.lifecycle, logger).await;
        let late_forwards = Instant::now() + limits::LATE_FORWARDS;
        self.service.lifecycle.close();
        let inbox = Arc::clone(&self.service.node.inbox);
        self.background.spawn(async move {
            tokio::time::sleep_until(drain_deadline).await;
            inbox.push(Input::GiveUp, Unbounded, Wake::Now(Urgent));
        });
        let finish = move || {
            self.server.stop((drain_deadline + limits::RESPONSE_GRACE).into_std());
            let archive_deadline =
                (tokio::time::Instant::now() + limits::STOP_ARCHIVE).min(drain_deadline + 2 * limits::RESPONSE_GRACE);
            self.background
                .block_on(archive::finish(&self.service.node, &self.archive, archive_deadline));
            let left = if leaves {
                self.background.block_on(self.service.removal.remove_itself())
            } else {
                Left::No
            };
            self.service.metrics.counters.tracer().stop();
            self.background.shutdown_timeout(Duration::from_millis(500));
            if is_former_leader {
                thread::sleep(late_forwards.saturating_duration_since(Instant::now()));
            }
            self.driver.stop();
            drop(self.service);
            if let Ok(peers) = Arc::try_unwrap(self.peers) {
                peers.stop();
            }
            left
        };
        let left = tokio::task::spawn_blocking(finish)
            .await
            .expect("stopping does not panic");
        info!(logger, "stopped");
        left
    }

    /// Stops a member that the cluster has rejected, and removes its data directory's files if it never took part in
    /// the cluster. Blocks the calling thread.
    pub fn undo_first_start(self, unused: UnusedDir, logger: &Logger) {
        let Self {
            service,
            archive: _,
            server,
            driver,
            peers,
            background,
            lock,
        } = self;
        // Stop Raft first, without draining requests, because a rejected member must not vote any longer.
        driver.stop();
        service.lifecycle.close();
        server.stop(Instant::now());
        background.shutdown_timeout(limits::STOP_DRAIN);
        drop(service);
        // If the peer thread cannot be stopped, it may still write files, so leave the directory in place. The next
        // start recognizes the directory as unused.
        let Ok(peers) = Arc::try_unwrap(peers) else {
            return warn!(
                logger,
                "keeping the files of this rejected start: they are still in use"
            );
        };
        peers.stop();
        match unused.remove_if_still_unused(lock) {
            Ok(true) => info!(
                logger,
                "removed the files of this rejected start: they held no data and no vote"
            ),
            Ok(false) => {}
            Err(error) => warn!(logger, "cannot remove the files of this rejected start"; "error" => %error),
        }
    }

    /// Returns the member's id.
    pub fn member(&self) -> MemberId {
        MemberId(self.service.node.identity.member_id)
    }

    /// Returns the state that the member's threads publish.
    pub fn published(&self) -> &Published {
        &self.service.node.published
    }

    /// Returns the member's catch-up progress.
    pub fn progress(&self) -> Progress {
        let stats = self.service.node.peers.stats();
        Progress {
            applied_index: self.service.node.published.status.load().raft.applied,
            received_bytes: stats.peers.values().map(|peer| peer.snapshot_received_bytes).sum(),
            broken_off: stats.peers.values().map(|peer| peer.snapshot_receive_failures).sum(),
        }
    }

    /// Resolves once this member, which has lost its files, can exit without taking the only copy of a write along.
    pub async fn until_dispensable(&self, loss: &str) {
        lost_files::until_dispensable(&self.service.node, &self.service.recovery, &self.archive, loss).await;
    }
}
