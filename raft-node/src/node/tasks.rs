//! What a member does by itself, so that nobody has to: it publishes its name and URLs, compacts history (`compaction`),
//! watches its free space (`space`), raises the version of the cluster (`version`), gives a restored one a key
//! (`token_key`), finishes replacements (`replacement`), takes new certificates (`certificates`), writes backups
//! (`backups`), looks for states that are wrong (`integrity`), and reads its files again before a reader meets a flipped
//! bit. It also exchanges the clocks that measure the age of tokens (`token_clocks`).

pub mod archive;
pub mod backups;
mod certificates;
mod compaction;
pub mod integrity;
mod replacement;
pub mod space;
pub mod token_clocks;
mod token_key;
pub(super) mod version;

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use host::disks::Disks;
use kv::{
    Verified,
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
    joining::{self, Places},
};
use crate::{config::Config, limits};

/// What the start has found out for them.
pub struct Found {
    pub disks: Disks,
    pub log: RocksReader,
    /// The cluster began with this start.
    pub has_founded: bool,
    /// Where clients reach it; differs from the flags where those say port 0.
    pub client_addresses: Vec<SocketAddr>,
}

/// Starts all tasks; they end with the runtime.
pub fn start(runtime: &Runtime, node: &Arc<Node>, config: &Config, found: Found) {
    let Found {
        disks,
        log,
        has_founded,
        client_addresses,
    } = found;
    let publish = PublishMember {
        id: node.identity.member_id,
        name: config.name.clone(),
        client_urls: config
            .advertise_client_urls
            .iter()
            .map(|url| url.as_str().to_owned())
            .collect(),
    };
    runtime.spawn(publish_member(Arc::clone(node), publish, client_addresses));
    if let Some(retention) = config.auto_compaction {
        runtime.spawn(compaction::keep(Arc::clone(node), retention));
    }
    runtime.spawn(space::watch(Arc::clone(node), disks));
    runtime.spawn(keep_alarm(Arc::clone(node)));
    if node.published.members.borrow().members.is_empty() {
        runtime.spawn(joining::follow(
            Arc::clone(node),
            Places::of(config, node.certificates.peers.as_ref()),
        ));
    }
    runtime.spawn(version::raise(Arc::clone(node), has_founded));
    runtime.spawn(token_clocks::exchange(Arc::clone(node)));
    runtime.spawn(token_key::make(Arc::clone(node)));
    runtime.spawn(replacement::finish(Arc::clone(node)));
    runtime.spawn(measure(Arc::clone(node)));
    runtime.spawn(make_spare_wal(Arc::clone(node), log.clone()));
    runtime.spawn(scrub_files(Arc::clone(node), log));
    runtime.spawn(certificates::watch(Arc::clone(node)));
    runtime.spawn(integrity::compare(Arc::clone(node)));
    runtime.spawn(integrity::check_rows(Arc::clone(node), config.corrupt_check_time));
    if let Some(schedule) = config.backups.clone() {
        runtime.spawn(backups::write(Arc::clone(node), schedule));
    }
    if let Some((archive, retention)) = config.archive.clone() {
        runtime.spawn(archive::write(Arc::clone(node), archive, retention));
    }
}

/// Waits until clients are served; false when that will not be.
async fn serves(node: &Node) -> bool {
    let mut serving = node.published.serving.subscribe();
    serving.wait_for(|serving| *serving).await.is_ok()
}

async fn publish_member(node: Arc<Node>, publish: PublishMember, listening: Vec<SocketAddr>) {
    if !serves(&node).await {
        return;
    }
    let listening: Vec<_> = listening.iter().map(ToString::to_string).collect();
    info!(node.logger, "ready to serve client requests"; "name" => &publish.name,
        "client_urls" => publish.client_urls.join(","), "listening" => listening.join(","));
    if node.latest().auth().is_enabled() && !node.certificates.peers.as_ref().is_some_and(|tls| tls.knows_others()) {
        warn!(
            node.logger,
            "users count for clients only: whoever reaches the peer port can do everything"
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
            drop(node.introduced.set(()));
            return;
        }
        let command = Command::from(Op::PublishMember(publish.clone()));
        if let Err(error) = node.propose_own(command).await {
            warn!(node.logger, "cannot publish this member's name and URLs yet"; "error" => %error);
            sleep(Duration::from_millis(500)).await;
        }
    }
}

/// Raises the NOSPACE alarm when the quota refuses a write or a disk is nearly full, and clears it by itself.
async fn keep_alarm(node: Arc<Node>) {
    let mut ticks = interval(limits::SPACE_ASK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_full = false;
    let mut disk_full = node.disk_full.subscribe();
    // When the quota refused a write, and how much there was.
    let mut refused: Option<(Instant, u64)> = None;
    let mut was_raised = false;
    loop {
        // The leader looks at its own disk only: that of a follower is full before the next tick.
        tokio::select! {
            _ = ticks.tick() => {}
            () = fills(&mut disk_full) => {}
        }
        let view = node.latest();
        let member_id = node.identity.member_id;
        let is_raised = view
            .alarms()
            .iter()
            .any(|row| row.member_id == member_id && row.alarm == AlarmType::Nospace as i32);
        if was_raised && !is_raised {
            // An operator has disarmed it: only another refusal counts from now on.
            refused = None;
        }
        was_raised = is_raised;
        if node.quota_is_reached.swap(false, Ordering::Relaxed) {
            refused = Some((Instant::now(), view.live_bytes()));
        }
        let is_refusing = refused
            .is_some_and(|(at, bytes)| at.elapsed() < limits::QUOTA_ALARM_MIN && view.live_bytes() > bytes / 100 * 95);
        // Hysteresis: a cluster that hovers at the bound would flip the alarm with every write.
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
            (AlarmAction::Activate, "out of space: growing writes are refused")
        } else {
            (AlarmAction::Deactivate, "space is back")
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

/// Completes when the disk becomes full. Room that comes back is no hurry.
async fn fills(disk_full: &mut watch::Receiver<bool>) {
    while disk_full.changed().await.is_ok() {
        if *disk_full.borrow_and_update() {
            return;
        }
    }
    // The node is gone, and whoever waits here with it.
    std::future::pending::<()>().await;
}

/// Gives the log a file to write over, a little at a time; a disk that is slow or nearly full is spared.
async fn make_spare_wal(node: Arc<Node>, log: RocksReader) {
    if !serves(&node).await {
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
                // Away from it, and back.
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

/// Reads every file's checksums, soon after the start and then once in a while.
async fn scrub_files(node: Arc<Node>, log: RocksReader) {
    sleep(limits::SCRUB_AFTER).await;
    loop {
        match scrub(&node, log.clone()).await {
            Ok(()) => {}
            Err(FileError::Damaged(damage)) => {
                error!(node.logger, "a file is damaged: this member stops"; "damage" => &damage);
                node.published.fatal.send_replace(Some(format!(
                    "a file is damaged: {damage}. Keep a copy of the directory and replace the member; the others are not \
                     affected"
                )));
                return;
            }
            Err(refused) => {
                warn!(node.logger, "cannot read a file to check it"; "error" => %refused, "remedy" => refused.remedy());
            }
        }
        sleep(limits::SCRUB_EVERY).await;
    }
}

/// All files once. The state's may be many: they are read in small steps with long rests, so that clients do not notice.
async fn scrub(node: &Node, log: RocksReader) -> Result<(), FileError> {
    blocking(move || log.verify_checksums()).await?;
    let mut next = Some(Verified::default());
    while let Some(from) = next {
        let engine = node.published.engine.load_full();
        let began = Instant::now();
        next = blocking(move || engine.verify_checksums(&from)).await?;
        sleep(limits::SCRUB_RESTS * began.elapsed()).await;
    }
    Ok(())
}

/// Runs what reads the disk on a thread that may block.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        // Cancelled: the runtime ends, and whoever waits here with it.
        Err(_) => std::future::pending().await,
    }
}

/// Keeps the size of the state's files at hand for Status and metrics, and has them rewritten where much in them is gone.
async fn measure(node: Arc<Node>) {
    let mut ticks = interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        node.lookers.forget_those_who_left();
        let engine = node.published.engine.load_full();
        node.disk_bytes.store(engine.disk_bytes(), Ordering::Relaxed);
        let gone_min = if *node.disk_full.borrow() {
            limits::VALUES_GONE_MIN_WHEN_FULL
        } else {
            limits::VALUES_GONE_MIN
        };
        blocking(move || engine.rewrite_values(gone_min)).await;
    }
}
