//! `/debug/vars`: reports the command line, as etcd does, plus the version, flags and clock, so that differences
//! between members can be detected, and the problems that `dipperctl doctor` cannot read from metrics.

use std::{
    collections::BTreeMap,
    path::{self, Path},
};

use axum::{
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};
use doctor::{AuditState, KeptCopy, NoReport, Notices};
use host::{data_dir::DivergedCopy, unix_ms};
use serde_json::{Value, json};

use super::{HealthSource, Member};
use crate::metrics::{MetricsSnapshot, process::Process};

/// Handles `/debug/vars`.
pub(super) async fn page<S: HealthSource>(State(member): Member<S>) -> Response {
    let kind = [(header::CONTENT_TYPE, "application/json; charset=utf-8")];
    let body = variables(&member.source.flags(), &member.source.metrics());
    (kind, body.to_string()).into_response()
}

/// Returns the JSON body of `/debug/vars`.
pub fn variables(flags: &BTreeMap<&'static str, String>, snapshot: &MetricsSnapshot) -> Value {
    let started: Vec<String> = std::env::args_os()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    json!({
        "cmdline": started,
        "file_descriptor_limit": Process::this().open_files_max,
        "version": env!("CARGO_PKG_VERSION"),
        "flags": flags,
        "unix_ms": unix_ms(),
        "cluster_id": format!("{:x}", snapshot.status.cluster_id),
        "notices": notices(snapshot, flags.get("wal-dir").map_or("", String::as_str)).to_json(),
    })
}

fn notices(snapshot: &MetricsSnapshot, wal_dir: &str) -> Notices {
    let problems = snapshot.membership.iter().flat_map(|membership| &membership.problems);
    // A member has no ID until it has opened its data.
    let awaits_space = snapshot.status.raft.pause.is_some() && snapshot.status.member_id == 0;
    let full_disk = awaits_space.then(|| ("waiting", NoReport::FULL_DISK.to_owned()));
    let problems = problems.chain(&full_disk);
    let duplicates = snapshot
        .peers
        .iter()
        .filter_map(|peer| Some((peer.id, peer.duplicate?.to_string())));
    // An empty `wal_dir` has no absolute form.
    let wal_dir = path::absolute(wal_dir).ok();
    let copy = |copy: &DivergedCopy| {
        let relative = copy
            .path
            .parent()
            .and_then(Path::parent)
            .and_then(|root| copy.path.strip_prefix(root).ok());
        let wal_path = wal_dir
            .as_ref()
            .zip(relative)
            .map(|(root, relative)| root.join(relative));
        KeptCopy {
            path: copy.path.display().to_string(),
            wal_path: wal_path
                .filter(|path| *path != copy.path)
                .map(|path| path.display().to_string()),
            revision: copy.revision,
        }
    };
    Notices {
        problems: problems
            .map(|(kind, reason)| ((*kind).to_owned(), reason.clone()))
            .collect(),
        diverged_copies: snapshot.diverged_copies.iter().map(copy).collect(),
        duplicates: duplicates.collect(),
        audit: snapshot.audit.as_ref().map(|report| AuditState {
            head: report.head.to_string(),
            problem: report.problem.clone(),
        }),
    }
}
