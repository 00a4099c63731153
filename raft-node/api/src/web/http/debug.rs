//! `/debug/vars`: reports the command line, as etcd does, plus the version, flags and clock, so that differences
//! between members can be detected.

use std::collections::BTreeMap;

use axum::{
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};
use doctor::unix_ms;
use serde_json::{Value, json};

use super::{HealthSource, Member};
use crate::metrics::process::Process;

/// Handles `/debug/vars`.
pub(super) async fn page<S: HealthSource>(State(member): Member<S>) -> Response {
    let kind = [(header::CONTENT_TYPE, "application/json; charset=utf-8")];
    (kind, variables(&member.source.flags()).to_string()).into_response()
}

/// Returns the JSON body of `/debug/vars`.
pub fn variables(flags: &BTreeMap<&'static str, String>) -> Value {
    let started: Vec<String> = std::env::args_os()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    json!({
        "cmdline": started,
        "file_descriptor_limit": Process::this().open_files_max,
        "version": env!("CARGO_PKG_VERSION"),
        "flags": flags,
        "unix_ms": unix_ms(),
    })
}
