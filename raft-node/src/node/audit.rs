//! The process's audit log, and the lines for the member's own actions. `api` records the clients' requests.
//!
//! The log is global, like the process: it records the start before there is a node, and the stop after it is gone.

use std::sync::{Arc, OnceLock};

use host::{
    ClusterId, MemberId, StartError,
    audit::{AuditLog, Fields, HeadFile, WhenFull},
};
use kv::{RocksEngine, Store};
use proto::node::Member;
use slog::{Logger, error, info, warn};

use super::Node;
use crate::{config::Config, limits};

static LOG: OnceLock<Arc<AuditLog>> = OnceLock::new();

/// Opens the log, if `config` has one, and records the start.
pub fn start(config: &Config, logger: &Logger) -> Result<(), StartError> {
    let Some(settings) = &config.audit else { return Ok(()) };
    let log = AuditLog::start(settings.clone(), &config.name, &config.data_dir, logger)?;
    LOG.get_or_init(|| log);
    info!(logger, "the audit log is enabled"; "output" => %settings.destination,
        "exempt_users" => settings.exempt_users.join(","));
    Ok(())
}

/// Records the stop, and waits briefly until the log is written. Call it just before the process exits or restarts.
pub fn stop(config: &Config, has_succeeded: bool, logger: &Logger) {
    let Some(log) = log() else { return };
    let result = if has_succeeded { "ok" } else { "failed" };
    record("Stop", Fields::default().text("result", result));
    let lines = log.flush(limits::STOP_AUDIT_LOG);
    if lines > 0 {
        error!(logger, "exiting without the last lines of the audit log, which cannot be written"; "lines" => lines);
        let text = format!("lines lost at a stop: at most {lines}");
        add_omission(&HeadFile::of(&config.data_dir), &text, logger);
    }
}

/// Warns if the member has had an audit log and starts without one. Call it with the data directory locked.
pub(super) fn note_if_off(config: &Config, logger: &Logger) {
    let file = HeadFile::of(&config.data_dir);
    if config.audit.is_none() && file.path().exists() {
        warn!(logger, "the audit log is off, but was on before: set --audit-log, or delete this file";
            "path" => %file.path().display());
        add_omission(&file, "the member ran without --audit-log", logger);
    }
}

fn add_omission(file: &HeadFile, text: &str, logger: &Logger) {
    // A member that restarts in a loop must not grow the file.
    if !file.read().1.iter().any(|known| known == text)
        && let Err(error) = file.add_omission(text)
    {
        warn!(logger, "cannot note that the audit log is incomplete"; "path" => %file.path().display(), "error" => %error);
    }
}

/// Records that the member starts on restored data, if it does. Such data has not seen an election yet, and its cluster
/// ID is not the one that its members would get for an empty cluster.
pub(super) fn record_if_restored(store: &Store<RocksEngine>, term: u64) {
    let table = store.membership();
    let ids: Vec<_> = table.members.iter().map(|member| MemberId(member.id)).collect();
    let has_data = !store.is_empty() && !table.recorded_custody().is_partial();
    if term == 0 && has_data && table.cluster_id != ClusterId::of_initial(&ids).0 {
        record("Restore", Fields::default().raw("revision", store.view().revision()));
    }
}

/// Returns the log, if it is enabled.
pub fn log() -> Option<&'static Arc<AuditLog>> {
    LOG.get()
}

/// Records an action of the member itself, without waiting.
pub fn record(operation: &'static str, fields: Fields) {
    if let Some(log) = log() {
        log.append(operation, fields, WhenFull::Keep);
    }
}

/// Records the members and zones now and after each change. That includes the changes that no client has requested, such
/// as those of automatic membership.
pub(super) async fn record_membership(node: Arc<Node>) {
    let (mut tables, mut recorded) = (node.published.members.subscribe(), Fields::default());
    let member = |member: &Member| {
        let fields = Fields::default()
            .id("member_id", member.id)
            .optional("name", &member.name);
        let fields = fields.texts("peer_urls", &member.peer_urls);
        fields
            .raw("is_learner", member.is_learner)
            .optional("zone", &member.zone)
    };
    while log().is_some() {
        let table = Arc::clone(&tables.borrow_and_update());
        let fields = Fields::default()
            .id("cluster_id", node.identity.cluster_id)
            .objects("members", table.members.iter().map(member))
            .texts("preferred_zones", &table.preferred_zones)
            .texts("drained_zones", &table.drained_zones);
        // A joining member has no table until it gets one from the leader.
        if fields != recorded && !table.members.is_empty() {
            recorded.clone_from(&fields);
            record("Membership", fields.raw("revision", node.latest().revision()));
        }
        if tables.changed().await.is_err() {
            return;
        }
    }
}
