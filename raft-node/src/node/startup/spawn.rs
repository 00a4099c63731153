//! Starts the background tasks, and gives each one the parts of the member that it uses.

use std::{net::SocketAddr, sync::Arc};

use host::{data_dir::WatermarksFile, resources::disks::Disks};
use kv::HistoryHold;
use proto::node::PublishMember;
use replica::log::rocks::RocksReader;
use tokio::runtime::Runtime;

use super::joining::{self, JoinUrls};
use crate::{
    config::Config,
    node::{
        audit, auto,
        certificates::Certificates,
        recovery,
        requests::{Service, status_samples},
        space::{alarm, delete_space, discard, monitor},
        tasks::{
            archive, backups, certificates, compaction, files, former_peers, integrity, join_secret,
            lease_grace::LeaseGrace,
            measure::measure,
            publish::publish_member,
            rejections, replacement, restore, root_user,
            supervisor::supervise,
            token_clocks, token_key,
            verdicts::{self, Subject},
            version, watermarks, zone,
        },
    },
};

/// The results of startup that the tasks need.
pub struct StartupResults {
    pub disks: Disks,
    pub log: RocksReader,
    /// Keeps compacted history until it is archived. Inactive without `--backup-to`.
    pub history_hold: HistoryHold,
    pub certificates: Certificates,
    /// Whether this start bootstrapped the cluster.
    pub has_founded: bool,
    /// The addresses that the client listeners are bound to. They differ from the configured URLs if a URL has port 0.
    pub client_addresses: Vec<SocketAddr>,
    /// The incarnation of the data directory.
    pub incarnation: [u8; 16],
    pub watermarks: WatermarksFile,
}

/// Starts all tasks. They stop with the runtime.
pub fn tasks(runtime: &Runtime, service: &Arc<Service>, config: &Config, found: StartupResults) {
    let StartupResults {
        disks,
        log,
        history_hold,
        certificates,
        has_founded,
        client_addresses,
        incarnation,
        watermarks,
    } = found;
    let node = || Arc::clone(&service.node);
    let space = || Arc::clone(&service.space);
    let logger = &service.node.logger;
    let client_urls = config.advertise_client_urls.iter();
    let publish = PublishMember {
        id: service.node.identity.member_id,
        name: config.name.clone(),
        client_urls: client_urls.map(|url| url.as_str().to_owned()).collect(),
    };
    runtime.spawn(publish_member(
        node(),
        publish,
        client_addresses,
        service.has_root_password,
    ));
    if let Some(retention) = config.auto_compaction {
        runtime.spawn(compaction::keep(node(), space(), retention));
    }
    runtime.spawn(monitor::watch(
        node(),
        space(),
        history_hold.clone(),
        disks,
        config.auto_dir(),
    ));
    runtime.spawn(monitor::count_diverged_copies(space(), config.auto_dir()));
    runtime.spawn(discard::when_due(node(), space()));
    runtime.spawn(alarm::keep(node(), space()));
    runtime.spawn(watermarks::store(node(), watermarks));
    if let Some(auto) = service.auto.clone() {
        runtime.spawn(auto::running::run(node(), Arc::clone(service), auto));
    } else if service.node.published.members.borrow().members.is_empty() {
        runtime.spawn(joining::follow(node(), JoinUrls::of(config, &service.node.credentials)));
    }
    let automatic = service.auto.clone();
    runtime.spawn(version::raise(node(), move |table| {
        automatic.as_ref().is_some_and(|auto| auto.expects_more(table))
    }));
    runtime.spawn(zone::keep_label(node(), config.zone.clone()));
    runtime.spawn(token_clocks::exchange(node(), Arc::clone(service.tokens.clocks())));
    runtime.spawn(token_key::make(node()));
    if let Some(password) = config.initial_root_password.clone() {
        runtime.spawn(root_user::create(node(), Arc::clone(&service.passwords), password));
    }
    runtime.spawn(audit::record_membership(node()));
    runtime.spawn(rejections::check(node()));
    runtime.spawn(supervise::<proto::node::Restore>(node()));
    runtime.spawn(supervise::<proto::node::Staging>(node()));
    runtime.spawn(restore::finish_committed(node()));
    runtime.spawn(supervise::<proto::node::PrefixMove>(node()));
    runtime.spawn(supervise::<LeaseGrace>(node()));
    runtime.spawn(former_peers::check(node(), config.auto_dir(), has_founded));
    runtime.spawn(join_secret::agree(node(), config.auto_dir()));
    runtime.spawn(replacement::finish(node(), Arc::clone(service)));
    runtime.spawn(status_samples::record_load(Arc::clone(&service.samples)));
    runtime.spawn(api::client_limits::log_refusals(logger.clone()));
    runtime.spawn(measure(node(), space(), Arc::clone(&service.subscribers)));
    runtime.spawn(files::collect_garbage(node(), space()));
    runtime.spawn(files::make_spare_wal(node(), space(), log.clone()));
    runtime.spawn(files::scrub_files(node(), log));
    runtime.spawn(certificates::watch(certificates, logger.clone()));
    runtime.spawn(integrity::compare(node()));
    runtime.spawn(integrity::check_rows(node(), config.corrupt_check_time));
    if let Some(encryption) = config.backup_encryption() {
        slog::info!(logger, "backups are enabled"; "encryption" => encryption);
    }
    let read_verdict = |subject| verdicts::read(node(), Arc::clone(&service.metrics.verdicts), subject);
    if let Some(schedule) = config.backups.clone() {
        runtime.spawn(read_verdict(Subject::Scheduled(schedule.directory.clone())));
        let parts = backups::Parts {
            history: Arc::clone(&service.metrics.backup_history),
            backups: Arc::clone(&service.backups),
            state_root: service.space.state_root.clone(),
            incarnation,
            peer_urls: (config.initial_advertise_peer_urls.iter())
                .map(ToString::to_string)
                .collect(),
        };
        runtime.spawn(backups::write(
            node(),
            parts,
            schedule,
            config.backup_recipients.clone(),
        ));
    }
    if let Some((archive, retention)) = config.archive.clone() {
        if host::data_dir::has_used_archive(&config.auto_dir().data_dir, archive.name()) {
            archive.expect_marker();
        }
        let parts = archive::Parts {
            progress: Arc::clone(&service.metrics.archive_progress),
            backups: Arc::clone(&service.backups),
            history_hold,
        };
        runtime.spawn(read_verdict(Subject::Archive(archive.clone())));
        let options = archive::Options::of(config, retention, incarnation);
        runtime.spawn(archive::run(node(), parts, archive, options));
    }
    let deletes = || Arc::clone(&service.space.deletes);
    runtime.spawn(delete_space::expiry::run(node(), deletes()));
    runtime.spawn(recovery::forget_choice(node(), Arc::clone(&service.recovery)));
}
