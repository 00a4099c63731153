//! Serves the web console: its static files and its RPC endpoint.
//!
//! ```text
//!   GET  /console/                      the page, its styles and scripts
//!   GET  /console/cluster               the cluster's label and the member's condition; also a liveness probe
//!   POST /console/rpc/SERVICE/METHOD    any RPC in the JSON gateway's format, authorized by the request's token
//! ```
//! Browsers send client certificates automatically and can reach anything on their network, so a malicious site could
//! make changes on a visitor's behalf (CSRF). To prevent CSRF, the page cannot be framed, and RPCs require a custom
//! header that cross-origin scripts cannot send, regardless of `--cors`.
//!
//! A site that points its own DNS name at this member would count as same-origin (DNS rebinding). Plaintext requests
//! must therefore name a known host in their `Host` header.

use std::sync::Arc;

use tonic::{
    Status,
    codegen::http::{self, HeaderName, HeaderValue, Method, StatusCode, header},
};

use super::{
    cluster_label, gateway,
    origin_checks::{PLAIN, Web, host, page},
};
use crate::{
    member::{Admin, Member},
    rpc::{call::Context, response_body::HttpResponse, table::Rpc},
    services::overview::own_condition,
    transport::incoming::Incoming,
};

const PATH: &str = "/console";
const RPC: &str = "/rpc";
/// Header required on console RPCs. Cross-origin scripts cannot send it.
const FROM_CONSOLE: &str = "x-dipper-console";
/// Header with the ID of the cluster that the page shows. A load balancer or a tunnel can start to lead to another
/// cluster while the page is open, and that cluster must not execute the page's requests.
const EXPECTED_CLUSTER: &str = "x-dipper-cluster";
/// Header of a rejection whose token predates its user's password. etcd's error is the same as for an expired token.
const PASSWORD_CHANGED: &str = "x-dipper-password-changed";

/// Embeds files of `raft-node/console` as `(name, content)`, and the Kubernetes schema that `dipperctl` uses too.
macro_rules! embed {
    ($($name:literal,)*) => {
        &[
            $(($name, include_str!(concat!("../../../console/", $name))),)*
            ("values/kubernetes-schema.js", include_str!("../../../../proto/kubernetes/schema.js")),
        ]
    };
}

/// Static files, by their names relative to `PATH`. A test checks the list against the directory.
static FILES: &[(&str, &str)] = embed![
    "access/dialogs.js",
    "access/grants.js",
    "icon.svg",
    "index.html",
    "keys/batch.js",
    "keys/delete.js",
    "keys/deleted-page.js",
    "keys/deleted-scan.js",
    "keys/deleted.js",
    "keys/detail.js",
    "keys/edit.js",
    "keys/export-file.js",
    "keys/export.js",
    "keys/folder-rows.js",
    "keys/folder.js",
    "keys/history.js",
    "keys/import.js",
    "keys/key-field.js",
    "keys/list.js",
    "keys/restore.js",
    "keys/sample.js",
    "keys/search.js",
    "lib/bytes.js",
    "lib/cluster.js",
    "lib/condition.js",
    "lib/errors.js",
    "lib/format.js",
    "lib/kv.js",
    "lib/load.js",
    "lib/paths.js",
    "lib/permissions.js",
    "lib/ranges.js",
    "lib/rpc.js",
    "lib/scope.js",
    "lib/txn-encoding.js",
    "main.js",
    "styles/base.css",
    "styles/views.css",
    "ui/chart.js",
    "ui/cluster.js",
    "ui/dialog.js",
    "ui/dom.js",
    "ui/live.js",
    "ui/moved.js",
    "ui/pager.js",
    "ui/session.js",
    "ui/unsaved.js",
    "values/editor.js",
    "values/formats.js",
    "values/inflate.js",
    "values/json-error.js",
    "values/json.js",
    "values/kubernetes.js",
    "values/viewer.js",
    "values/yaml.js",
    "vendor/LICENSES",
    "vendor/codemirror.min.js",
    "views/access.js",
    "views/keys.js",
    "views/leases.js",
    "views/overview.js",
    "views/requests.js",
];

const HEADERS: [(HeaderName, &str); 5] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    // The scripts change between releases.
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// Returns whether `path` belongs to the console.
pub(crate) fn matches(path: &str) -> bool {
    relative_path(path).is_some()
}

/// Redirects a browser that opens `/` to the console. Probes and other programs do not ask for HTML, and get etcd's 404.
pub(crate) fn redirect_from_root<B>(request: &http::Request<B>) -> Option<HttpResponse> {
    let is_root = request.uri().path() == "/" && request.method() == Method::GET;
    let accepted = request.headers().get(header::ACCEPT).filter(|_| is_root)?;
    accepted.to_str().ok()?.contains("text/html").then(redirect)
}

/// Returns a redirect to the page. It is relative, so it also works behind a proxy that adds a path prefix.
fn redirect() -> HttpResponse {
    let mut moved = page(StatusCode::TEMPORARY_REDIRECT, PLAIN, "");
    let to = HeaderValue::from_static("console/");
    moved.headers_mut().insert(header::LOCATION, to);
    moved
}

/// Returns the RPC that the console's endpoint serves at `path`.
pub(crate) fn rpc_of(path: &str) -> Option<Rpc> {
    Rpc::of(relative_path(path)?.strip_prefix(RPC)?)
}

fn relative_path(path: &str) -> Option<&str> {
    path.strip_prefix(PATH)
        .filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Handles a console request. `bytes_max` limits the size of an RPC message.
pub(crate) async fn reply<M: Admin>(
    context: Context<M>,
    request: http::Request<Incoming>,
    (web, is_plain): (&Web, bool),
    bytes_max: usize,
) -> HttpResponse {
    let mut reply = match is_plain
        .then(|| reject_unknown_host(&context, host(&request), web))
        .flatten()
    {
        Some(refusal) => refusal,
        None => route(context, request, web, bytes_max).await,
    };
    for (name, value) in HEADERS {
        reply.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    reply
}

/// Rejects a request for a host name under which the cluster is not known.
pub(crate) fn reject_unknown_host<M: Member>(context: &Context<M>, host: &str, web: &Web) -> Option<HttpResponse> {
    let view = context.member.view();
    let members = &view.membership().members;
    let urls = members.iter().flat_map(|member| &member.client_urls);
    web.reject_unknown_host(host, urls.map(String::as_str))
}

async fn route<M: Admin>(
    context: Context<M>,
    request: http::Request<Incoming>,
    web: &Web,
    bytes_max: usize,
) -> HttpResponse {
    let cluster_id = context.member.identity().cluster_id;
    let path = request.uri().path().to_owned();
    let Some(name) = relative_path(&path).and_then(|rest| rest.strip_prefix('/')) else {
        return redirect();
    };
    if let Some(rpc) = rpc_of(&path) {
        if request.method() != Method::POST || !request.headers().contains_key(FROM_CONSOLE) {
            let why =
                format!("only scripts of the console may call this endpoint: use POST with the {FROM_CONSOLE} header");
            return gateway::error_response(&Status::permission_denied(why));
        }
        let expected = request.headers().get(EXPECTED_CLUSTER);
        if expected.is_some_and(|id| id.as_bytes() != cluster_id.to_string().as_bytes()) {
            let why = format!(
                "this address now leads to another cluster ({cluster_id:x}), which refused the request. Reload the \
                 page to use that cluster"
            );
            return gateway::error_response(&Status::failed_precondition(why));
        }
        return forward(context, rpc, request, bytes_max).await;
    }
    if name == "cluster" && request.method() == Method::GET {
        let view = context.member.view();
        let condition = own_condition(&*context.member);
        let label = cluster_label::to_json(cluster_id, &web.cluster_token, view.membership(), condition);
        return page(StatusCode::OK, "application/json", label);
    }
    let name = if name.is_empty() { "index.html" } else { name };
    match FILES.iter().find(|(file, _)| *file == name) {
        Some((_, content)) if request.method() == Method::GET => page(StatusCode::OK, content_type(name), *content),
        Some(_) => page(StatusCode::METHOD_NOT_ALLOWED, PLAIN, "Method Not Allowed\n"),
        None => page(StatusCode::NOT_FOUND, PLAIN, "The console has no such file.\n"),
    }
}

/// Passes an RPC to the gateway, and marks a rejection that a new password has caused.
async fn forward<M: Admin>(
    context: Context<M>,
    rpc: Rpc,
    request: http::Request<Incoming>,
    bytes_max: usize,
) -> HttpResponse {
    let member = Arc::clone(&context.member);
    let token = request.headers().get(header::AUTHORIZATION).cloned();
    // A browser ignores the boundaries of chunks.
    let mut response = gateway::handle_post(context, rpc, request, bytes_max, gateway::Delimiting::Plain).await;
    if response.status() == StatusCode::UNAUTHORIZED
        && let Some(token) = token
        && member
            .tokens()
            .predates_password(member.view().auth(), token.as_bytes())
    {
        let headers = response.headers_mut();
        headers.insert(PASSWORD_CHANGED, HeaderValue::from_static("true"));
    }
    response
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => PLAIN,
    }
}
