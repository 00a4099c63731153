//! A member's background tasks.
//!
//! Submodules compact history (`compaction`), monitor free space (`space`), raise the cluster version (`version`),
//! generate a restored cluster's token key (`token_key`), exchange token clocks (`token_clocks`), finish member
//! replacements (`replacement`), reload certificates (`certificates`), write backups (`backups`, `archive`), detect
//! corruption (`integrity`), store the peers' `watermarks`, check their `rejections` and publish the member's `zone`.
//! This module publishes the member's name and URLs, maintains the NOSPACE alarm, and scrubs files to find bit rot before
//! a read does.

pub mod archive;
pub mod backups;
mod certificates;
mod compaction;
pub mod integrity;
mod rejections;
mod replacement;
mod root_user;
pub mod token_clocks;
mod token_key;
pub(super) mod version;
mod watermarks;
mod zone;

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use host::{Cause, StartError, data_dir::WatermarksFile, disks::Disks};
use kv::{
    VerifyProgress,
    engine::{Engine as _, FileError},
};
use proto::{
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
    node::{Command, PublishMember, command::Op},
};
use replica::log::rocks::RocksReader;
use slog::{error, info, warn};
use tokio::{
    runtime::Runtime,
    sync::watch,
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use super::{
    Node,
    joining::{self, JoinUrls},
    requests::status_samples,
    space::monitor,
};
use crate::{config::Config, limits};

/// The results of startup that the tasks need.
pub struct StartupResults {
    pub disks: Disks,
    pub log: RocksReader,
    /// Whether this start bootstrapped the cluster.
    pub has_founded: bool,
    /// The addresses that the client listeners are bound to. They differ from the configured URLs if a URL has port 0.
    pub client_addresses: Vec<SocketAddr>,
    /// The incarnation of the data directory.
    pub incarnation: [u8; 16],
    pub watermarks: WatermarksFile,
}

/// Starts all tasks. They stop with the runtime.
pub fn start(runtime: &Runtime, node: &Arc<Node>, config: &Config, found: StartupResults) {
    let StartupResults {
        disks,
        log,
        has_founded,
        client_addresses,
        incarnation,
        watermarks,
    } = found;
    let client_urls = config.advertise_client_urls.iter();
    let publish = PublishMember {
        id: node.identity.member_id,
        name: config.name.clone(),
        client_urls: client_urls.map(|url| url.as_str().to_owned()).collect(),
    };
    runtime.spawn(publish_member(Arc::clone(node), publish, client_addresses));
    if let Some(retention) = config.auto_compaction {
        runtime.spawn(compaction::keep(Arc::clone(node), retention));
    }
    runtime.spawn(monitor::watch(Arc::clone(node), disks, config.auto_dir()));
    runtime.spawn(monitor::count_diverged_copies(Arc::clone(node), config.auto_dir()));
    runtime.spawn(keep_alarm(Arc::clone(node)));
    runtime.spawn(watermarks::store(Arc::clone(node), watermarks));
    if let Some(auto) = node.auto.clone() {
        runtime.spawn(super::auto::running::run(Arc::clone(node), auto));
    } else if node.published.members.borrow().members.is_empty() {
        runtime.spawn(joining::follow(
            Arc::clone(node),
            JoinUrls::of(config, node.certificates.peers.as_ref()),
        ));
    }
    runtime.spawn(version::raise(Arc::clone(node), has_founded));
    runtime.spawn(zone::keep_label(Arc::clone(node), config.zone.clone(), has_founded));
    runtime.spawn(token_clocks::exchange(Arc::clone(node)));
    runtime.spawn(token_key::make(Arc::clone(node)));
    if let Some(password) = config.initial_root_password.clone() {
        runtime.spawn(root_user::create(Arc::clone(node), password));
    }
    runtime.spawn(super::audit::record_membership(Arc::clone(node)));
    runtime.spawn(rejections::check(Arc::clone(node)));
    runtime.spawn(replacement::finish(Arc::clone(node)));
    runtime.spawn(status_samples::record_load(Arc::clone(node)));
    runtime.spawn(api::client_limits::log_refusals(node.logger.clone()));
    runtime.spawn(measure(Arc::clone(node)));
    runtime.spawn(collect_garbage(Arc::clone(node)));
    runtime.spawn(make_spare_wal(Arc::clone(node), log.clone()));
    runtime.spawn(scrub_files(Arc::clone(node), log));
    runtime.spawn(certificates::watch(Arc::clone(node)));
    runtime.spawn(integrity::compare(Arc::clone(node)));
    runtime.spawn(integrity::check_rows(Arc::clone(node), config.corrupt_check_time));
    if let Some(encryption) = config.backup_encryption() {
        slog::info!(node.logger, "backups are enabled"; "encryption" => encryption);
    }
    if let Some(schedule) = config.backups.clone() {
        runtime.spawn(backups::write(
            Arc::clone(node),
            schedule,
            config.backup_recipients.clone(),
        ));
    }
    if let Some((archive, retention)) = config.archive.clone() {
        runtime.spawn(archive::run(
            Arc::clone(node),
            archive,
            archive::Options::of(config, retention, incarnation),
        ));
    }
}

/// Waits until the member serves clients. Returns `false` if it shuts down first.
async fn wait_until_serving(node: &Node) -> bool {
    let mut serving = node.published.serving.subscribe();
    serving.wait_for(|serving| *serving).await.is_ok()
}

async fn publish_member(node: Arc<Node>, publish: PublishMember, listening: Vec<SocketAddr>) {
    if !wait_until_serving(&node).await {
        return;
    }
    node.root_user_created().await;
    if node.latest().auth().is_enabled()
        && !node
            .certificates
            .peers
            .as_ref()
            .is_some_and(|tls| tls.requires_certificate())
    {
        warn!(
            node.logger,
            "authentication covers only clients: anyone who can reach the peer port has full access"
        );
    }
    loop {
        let view = node.latest();
        let known = view
            .membership()
            .members
            .iter()
            .find(|member| member.id == publish.id)
            .cloned();
        if known.is_some_and(|known| known.name == publish.name && known.client_urls == publish.client_urls) {
            break;
        }
        let command = Command::from(Op::PublishMember(publish.clone()));
        if let Err(error) = node.propose_own(command).await {
            warn!(node.logger, "cannot publish this member's name and URLs yet"; "error" => %error);
            sleep(Duration::from_millis(500)).await;
        }
    }
    drop(node.introduced.set(()));
    let listening: Vec<_> = listening.iter().map(ToString::to_string).collect();
    info!(node.logger, "ready to serve client requests"; "name" => &publish.name,
        "client_urls" => publish.client_urls.join(","), "listening" => listening.join(","));
}

/// Raises the NOSPACE alarm when the quota rejects a write or a disk is nearly full, and clears it automatically.
async fn keep_alarm(node: Arc<Node>) {
    let mut ticks = interval(limits::SPACE_POLL_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_full = false;
    let mut disk_full = node.disk_full.subscribe();
    // The time of the last quota rejection, and the live bytes at that time.
    let mut refused: Option<(Instant, u64)> = None;
    let mut was_raised = false;
    loop {
        // Raise the alarm as soon as the disk is full. The leader checks only its own disk, so without the alarm it
        // keeps accepting writes that could fill a follower's disk before the next tick.
        tokio::select! {
            _ = ticks.tick() => {}
            () = wait_until_full(&mut disk_full) => {}
        }
        let view = node.latest();
        let member_id = node.identity.member_id;
        let is_raised = view
            .alarms()
            .iter()
            .any(|row| row.member_id == member_id && row.alarm == AlarmType::Nospace as i32);
        if was_raised && !is_raised {
            // An operator disarmed the alarm. Forget earlier quota rejections, so that they do not raise it again.
            refused = None;
        }
        was_raised = is_raised;
        if node.quota_is_reached.swap(false, Ordering::Relaxed) {
            refused = Some((Instant::now(), view.live_bytes()));
        }
        let is_refusing = refused
            .is_some_and(|(at, bytes)| at.elapsed() < limits::QUOTA_ALARM_MIN && view.live_bytes() > bytes / 100 * 95);
        // Clear the alarm only below 95% of the quota. Otherwise, it would flip with every write near the limit.
        let quota_max = node
            .limits
            .quota_bytes
            .map(|quota| if is_full { quota / 100 * 95 } else { quota });
        let is_above = quota_max.is_some_and(|quota| view.live_bytes() >= quota);
        is_full = *node.disk_full.borrow() || is_refusing || is_above;
        if is_full == is_raised || !*node.published.serving.borrow() {
            continue;
        }
        let (action, news) = if is_full {
            (AlarmAction::Activate, "out of space: rejecting writes that add data")
        } else {
            (AlarmAction::Deactivate, "space is available again")
        };
        warn!(node.logger, "{news}"; "live_bytes" => view.live_bytes(), "disk_full" => *node.disk_full.borrow());
        let request = AlarmRequest {
            action: action as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        };
        let command = Command::from(Op::Alarm(request));
        if let Err(error) = node.propose_own(command).await {
            warn!(node.logger, "cannot change the NOSPACE alarm now"; "error" => %error);
        }
    }
}

/// Resolves when the disk becomes full. It does not resolve when space is freed, because clearing the alarm can wait
/// for the next tick.
async fn wait_until_full(disk_full: &mut watch::Receiver<bool>) {
    while disk_full.changed().await.is_ok() {
        if *disk_full.borrow_and_update() {
            return;
        }
    }
    // The node was dropped, so this task is about to be canceled.
    std::future::pending::<()>().await;
}

/// Preallocates a WAL file for recycling, in small steps. Gives up on a slow or nearly full disk.
async fn make_spare_wal(node: Arc<Node>, log: RocksReader) {
    if !wait_until_serving(&node).await {
        return;
    }
    if !log.has_spare_wals() || *node.disk_full.borrow() {
        return;
    }
    for step in 0..limits::SPARE_WAL_STEPS + 2 {
        let log = log.clone();
        let began = Instant::now();
        blocking(move || {
            if step < limits::SPARE_WAL_STEPS {
                log.lengthen_wal(log.memtable_bytes() / limits::SPARE_WAL_STEPS);
            } else {
                // The last two steps switch to another WAL file and then back to the preallocated one.
                log.change_wal();
            }
        })
        .await;
        if began.elapsed() > limits::SPARE_WAL_STEP_MAX {
            return;
        }
        sleep(limits::SPARE_WAL_PAUSE).await;
    }
}

/// Verifies the checksums of all files, soon after startup and then periodically.
async fn scrub_files(node: Arc<Node>, log: RocksReader) {
    sleep(limits::SCRUB_AFTER).await;
    loop {
        match scrub(&node, log.clone()).await {
            Ok(()) => {}
            Err(FileError::Damaged(damage)) => {
                error!(node.logger, "a file is damaged: stopping this member"; "damage" => &damage);
                let text = format!(
                    "a file is damaged: {damage}. Keep a copy of the directory and replace the member; the others are not \
                     affected"
                );
                let error = StartError::new(Cause::DamagedFile, text);
                node.published.fatal.send_replace(Some(error.into()));
                return;
            }
            Err(refused) => {
                warn!(node.logger, "cannot read a file to verify its checksums"; "error" => %refused, "remedy" => refused.remedy());
            }
        }
        sleep(limits::SCRUB_EVERY).await;
    }
}

/// Verifies the checksums of all files once. The state may be large, so it is read in small steps with long pauses to
/// keep request latency low.
async fn scrub(node: &Node, log: RocksReader) -> Result<(), FileError> {
    blocking(move || log.verify_checksums()).await?;
    let mut next = Some(VerifyProgress::default());
    while let Some(from) = next {
        let engine = node.published.engine.load_full();
        let began = Instant::now();
        next = blocking(move || engine.verify_checksums(&from)).await?;
        sleep(limits::SCRUB_SLEEP_RATIO * began.elapsed()).await;
    }
    Ok(())
}

/// Runs disk I/O on the blocking pool.
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        // The runtime is shutting down, so this task is about to be canceled.
        Err(_) => std::future::pending().await,
    }
}

/// Refreshes the state's size on disk for `Status` and metrics.
async fn measure(node: Arc<Node>) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        node.subscribers.expire_idle();
        let engine = node.published.engine.load_full();
        node.disk_bytes.store(engine.disk_bytes(), Ordering::Relaxed);
    }
}

/// Rewrites the state's files that hold much garbage.
async fn collect_garbage(node: Arc<Node>) {
    let mut due_when_busy = Instant::now();
    loop {
        let revision = node.latest().revision();
        sleep(limits::GARBAGE_ROUND_EVERY).await;
        let is_busy = node.latest().revision() - revision >= limits::GARBAGE_BUSY_REVISIONS;
        let is_full = *node.disk_full.borrow();
        let blob_ratio_min = if is_full {
            limits::BLOB_GARBAGE_RATIO_MIN_WHEN_FULL
        } else {
            limits::GARBAGE_RATIO_MIN
        };
        // RocksDB's own compactions never rewrite blob files, so this must keep up with any load.
        let engine = node.published.engine.load_full();
        blocking(move || engine.rewrite_values(blob_ratio_min)).await;
        let began = Instant::now();
        if is_full || !is_busy || began >= due_when_busy {
            let engine = node.published.engine.load_full();
            let has_time = move || began.elapsed() < limits::GARBAGE_ROUND_MAX;
            blocking(move || while engine.collect_garbage(limits::GARBAGE_RATIO_MIN) && has_time() {}).await;
            due_when_busy = began + limits::GARBAGE_BUSY_SLEEP_RATIO * began.elapsed();
        }
    }
}
