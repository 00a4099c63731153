//! Implements the gRPC services' `Member` and `Admin` traits for the running member.

use std::{
    future::Future,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use api::{
    auth::{Passwords, Tokens},
    client_limits::Limit,
    lifecycle::Lifecycle,
    mailbox::Mailbox,
    member::{Admin, ClusterStatus, Identity, Limits, Member, Role},
    watch::Watchers,
};
use host::{audit::AuditLog, snapshots::Outgoing};
use kv::{Response, RocksEngine};
use proto::{
    Error,
    node::{Command, Membership, command::Op},
    recovery::{RecoverRequest, RecoverResponse},
    restore::ArchiveCheck,
    usage::{Order, TopResponse},
};
use replica::{Answer, Input, MemberId};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::{Service, usage};
use crate::{
    driver::{View, Waiter},
    inbox::{Bounded, Priority::Weight, Wake},
    node::{
        audit,
        recovery::lost_files,
        tasks::{archive, root_user},
    },
};

impl Member for Service {
    type Engine = RocksEngine;

    fn identity(&self) -> Identity {
        self.node.identity
    }

    fn limits(&self) -> &Limits {
        &self.node.limits
    }

    fn audit_log(&self) -> Option<&Arc<AuditLog>> {
        audit::log()
    }

    fn quota_is_reached(&self) {
        self.space.quota_is_reached.store(true, Ordering::Relaxed);
    }

    fn may_lack_space_for(&self, op: &Op) -> bool {
        self.space.deletes.must_measure(op)
    }

    async fn propose(&self, command: Command, deadline: Instant) -> Result<Response, Error> {
        let _claim = match command.op.as_ref().filter(|op| self.may_lack_space_for(op)) {
            Some(op) => Some(Box::pin(self.space.deletes.admit(&self.node, &command, op.clone(), deadline)).await?),
            None => None,
        };
        self.node.write(command, deadline).await
    }

    fn submit(&self, commands: Vec<(u64, Command, Instant)>, to: &Arc<Mailbox>) -> Vec<u64> {
        let since = std::time::Instant::now();
        let mut refused = Vec::new();
        for (id, command, deadline) in commands {
            let waiter = Waiter::to_stream(Arc::clone(to), id, since);
            let deadline = self.node.time(deadline);
            let input = Input::Propose {
                command,
                waiter,
                deadline,
            };
            if self.node.published.ending.loss().is_some()
                || self.node.inbox.push(input, Bounded, Wake::Batched(Weight(1))).is_err()
            {
                refused.push(id);
            }
        }
        refused
    }

    async fn read_index(&self, deadline: Instant) -> Result<Arc<View>, Error> {
        // The read would wait for entries that this member does not take.
        if self.lifecycle.is_down() {
            return Err(self.pause_error());
        }
        self.node.read_index(deadline).await
    }

    fn view(&self) -> Arc<View> {
        self.node.latest()
    }

    fn blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>> + Send + 'static {
        self.node.blocking(read)
    }

    fn look_up<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>> + Send {
        let permit = self.node.pool.try_permit();
        let lookups = self.lookups.clone();
        async move {
            let permit = permit.ok_or_else(|| Limit::DISK_READS.refuse())?;
            let (sender, receiver) = oneshot::channel();
            lookups.add(move || {
                // The receiver is gone if the request was canceled.
                drop(sender.send(read()));
                drop(permit);
            });
            receiver.await.map_err(|_| Error::Stopped)
        }
    }

    fn cluster_status(&self) -> ClusterStatus {
        let status = self.node.published.status.load();
        ClusterStatus {
            leader: MemberId::to_raw(status.raft.leader),
            is_leaderless: status.raft.leader.is_none() && !status.raft.awaits_transfer,
            is_electing: status.raft.is_electing || status.raft.awaits_transfer,
            is_behind: status.raft.is_behind,
            is_recovering: status.raft.is_recovering,
            term: status.raft.term,
            term_id: status.raft.terms.last_term().id,
            round_trip: status.raft.round_trip,
            raft_index: status.raft.last_index,
            is_paused: status.raft.pause.is_some(),
            can_others_serve: status.has_leader() && !status.is_leader() && status.raft.room.delete_bytes > 0,
            disk_full: if status.raft.serving {
                !status.raft.room.accepts_puts
            } else {
                *self.space.disk_full.borrow()
            },
            delete_room_bytes: status.raft.room.delete_bytes,
            serving: status.raft.serving,
        }
    }

    fn history(&self) -> Option<(Arc<proto::node::Lineage>, u64)> {
        let status = self.node.published.status.load();
        Some((Arc::clone(&status.raft.terms), status.raft.committed))
    }

    fn leader(&self) -> watch::Receiver<u64> {
        self.node.published.leader.subscribe()
    }

    fn serving(&self) -> watch::Receiver<bool> {
        self.node.published.serving.subscribe()
    }

    fn members(&self) -> watch::Receiver<Arc<Membership>> {
        self.node.published.members.subscribe()
    }

    fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.lifecycle
    }

    fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    fn awaits_root_user(&self) -> bool {
        self.has_root_password && root_user::is_awaited(&self.node)
    }

    fn watchers(&self) -> &Watchers {
        &self.node.published.watchers
    }

    fn next_lease_id(&self) -> i64 {
        (self.lease_ids.fetch_add(1, Ordering::Relaxed) & i64::MAX as u64).cast_signed()
    }

    async fn lease_renew(&self, ids: Vec<i64>, deadline: Instant) -> Result<Vec<i64>, Error> {
        let input = |waiter, deadline| Input::LeaseRenew { ids, waiter, deadline };
        self.node.query(deadline, input).await.map(seconds)
    }

    async fn lease_remaining(&self, id: i64, deadline: Instant) -> Result<i64, Error> {
        let input = |waiter, deadline| Input::LeaseRemaining { id, waiter, deadline };
        self.node.query(deadline, input).await.map(|answer| seconds(answer)[0])
    }

    fn role(&self) -> Role {
        self.node.role()
    }

    fn is_reachable(&self, member: u64) -> bool {
        self.node.is_peer_up(member)
    }

    fn flush_inbox(&self) {
        self.node.inbox.announce();
    }
}

impl Admin for Service {
    async fn back_up(&self, deadline: Instant) -> Result<Outgoing, Error> {
        if self.node.is_left_behind() {
            return Err(self.pause_error());
        }
        let published = Arc::clone(&self.node.published);
        self.backups.begin(move || published.view.load_full(), deadline).await
    }

    fn has_lost_files(&self) -> bool {
        self.node.published.ending.loss().is_some()
    }

    fn disk_headroom_bytes(&self) -> Option<u64> {
        self.space.disk_headroom.borrow().map(|headroom| headroom.bytes)
    }

    fn backup_recipients(&self) -> &str {
        &self.backup_recipients
    }

    async fn check_archive(&self, deadline: Instant) -> Option<ArchiveCheck> {
        let progress = &self.metrics.archive_progress;
        Some(archive::check(&self.node, self.recovery.archive()?, progress, deadline).await)
    }

    async fn move_leader(&self, target: u64, deadline: Instant) -> Result<(), Error> {
        let target = Some(MemberId(target));
        self.node
            .query(deadline, |waiter, deadline| Input::MoveLeader {
                target,
                waiter,
                deadline,
            })
            .await?;
        Ok(())
    }

    async fn allow_removal_delay(&self, leaving: u64, delay_max: Duration) -> Duration {
        self.removal.offer_removal_delay(leaving, delay_max).await
    }

    async fn leave_cluster(&self, deadline: Instant) -> Result<(), Error> {
        let left = tokio::time::timeout_at(deadline, self.removal.leave_on_request(&self.metrics.traffic)).await;
        left.unwrap_or(Err(Error::Timeout))
    }

    async fn cluster_overview(&self) -> Arc<doctor::Cluster> {
        self.samples.cluster_sample().await
    }

    async fn peer_usage(&self, subscriber: u64, order: Order) -> Vec<TopResponse> {
        usage::request_from_peers(&self.node, subscriber, order).await
    }

    async fn recover(&self, request: RecoverRequest) -> Result<RecoverResponse, Error> {
        // A recovery would restart this member without its data.
        lost_files::refuse_if_lost(&self.node)?;
        self.recovery.take_step(&self.node, request).await
    }
}

fn seconds(answer: Answer) -> Vec<i64> {
    match answer {
        Answer::Leases(seconds) => seconds,
        other => unreachable!("a lease query returns seconds, not {other:?}"),
    }
}
