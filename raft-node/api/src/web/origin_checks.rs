//! Origin and host checks for the JSON gateway and the other HTTP routes on the client port: `--cors` and
//! `--host-whitelist`. They do not apply to gRPC, which the router keeps browsers from using.
//!
//! Keys are reachable only by POST or WebSocket, for which a browser always names the page in `Origin`. A page of another
//! site must be in `--cors`. A page that claims the member's own origin may have got it by DNS rebinding, so without TLS
//! its host must be known.
//!
//! A proxy that rewrites `Host` may name the original in `X-Forwarded-Host` and `X-Forwarded-Port`. A page of another site
//! cannot send those, because they need a preflight, but one that has used DNS rebinding can. Their host must thus be known too.

use std::net::IpAddr;

use crate::{
    client_limits::Limit,
    rpc::response_body::{HttpResponse, ResponseBody},
};
use tonic::{
    body::Body,
    codegen::http::{self, HeaderName, HeaderValue, StatusCode, header},
};

pub(crate) const PLAIN: &str = "text/plain; charset=utf-8";

/// Wildcard that matches any origin or host.
const ANY: &str = "*";

/// CORS response headers that list the allowed request headers and methods.
const ALLOWED: [(HeaderName, &str); 2] = [
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        "accept, content-type, authorization",
    ),
    (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE"),
];

/// Settings for the non-gRPC routes on the client port.
#[derive(Clone, Debug)]
pub struct Web {
    /// Whether the JSON gateway is served.
    pub has_gateway: bool,
    /// Whether the console is served.
    pub has_console: bool,
    /// The value of `--initial-cluster-token`, after which the console names the cluster.
    pub cluster_token: String,
    /// Origins whose pages may send requests and read responses (`--cors`), or `*`.
    pub origins: Vec<String>,
    /// Host names accepted on connections without TLS (`--host-whitelist`), or `*`.
    pub hosts: Vec<String>,
}

impl Default for Web {
    fn default() -> Self {
        Self {
            has_gateway: true,
            has_console: true,
            cluster_token: String::new(),
            origins: Vec::new(),
            hosts: vec![ANY.to_owned()],
        }
    }
}

impl Web {
    /// Rejects a request whose host is not in `--host-whitelist`. This protects against DNS rebinding.
    pub(crate) fn reject_unlisted_host<B>(&self, request: &http::Request<B>) -> Option<HttpResponse> {
        if self.hosts.is_empty() || self.hosts.iter().any(|host| host == ANY) {
            return None;
        }
        let host = host(request);
        if self.hosts.iter().any(|known| known.eq_ignore_ascii_case(host)) {
            return None;
        }
        Limit::HOSTS.record_name(host);
        let text = format!(
            "Host {host:?} is not allowed. Add it to --host-whitelist, or connect with TLS.\n\
             This check protects against DNS rebinding.\n"
        );
        Some(reply(StatusCode::MISDIRECTED_REQUEST, text))
    }

    /// Rejects a request for an unknown `host`. Known hosts are IP addresses, `localhost`, the names in
    /// `--host-whitelist`, and the hosts in `urls`. The `*` wildcard is ignored here, because any site can point its
    /// own DNS name at this member.
    pub(crate) fn reject_unknown_host<'a>(
        &self,
        host: &str,
        mut urls: impl Iterator<Item = &'a str>,
    ) -> Option<HttpResponse> {
        let is_same = |known: &str| known.eq_ignore_ascii_case(host);
        let is_ip_or_localhost = is_same("localhost") || host.parse::<IpAddr>().is_ok();
        let is_listed = || self.hosts.iter().any(|known| is_same(known));
        let mut is_advertised =
            || urls.any(|url| http::Uri::try_from(url).is_ok_and(|url| url.host().is_some_and(is_same)));
        if is_ip_or_localhost || is_listed() || is_advertised() {
            return None;
        }
        Limit::HOSTS.record_name(host);
        let text = format!(
            "Without TLS, the console and requests with an Origin may use only IP addresses, localhost, and names in \
             --advertise-client-urls and --host-whitelist. Host {host:?} is not allowed.\n\
             To allow it: --host-whitelist='*,{host}'\n"
        );
        Some(reply(StatusCode::MISDIRECTED_REQUEST, text))
    }

    /// Rejects a request from another site's page, unless `--cors` allows it. A browser sends a plain POST or a WebSocket
    /// upgrade without a preflight, and at most hides the response from the page. If `--cors` lists any origin, requests
    /// without an effect are served as in etcd.
    pub(crate) fn reject_cross_origin<B>(&self, request: &http::Request<B>) -> Option<HttpResponse> {
        let origin = self.unlisted_origin(request)?;
        let has_effect = !request.method().is_safe() || request.headers().contains_key(header::UPGRADE);
        // Behind a proxy that rewrites the host, the browser or the proxy must say that the origin is the same.
        let is_own = is_addressed_to(request, origin) || is_same_origin(request) || is_forwarded_from(request, origin);
        if is_own || (!has_effect && !self.origins.is_empty()) {
            return None;
        }
        Limit::ORIGINS.record_name(&String::from_utf8_lossy(origin.as_bytes()));
        let text = format!("Requests from origin {origin:?} are not allowed. Add it to --cors.\n");
        Some(reply(StatusCode::FORBIDDEN, text))
    }

    /// Returns the host of the request's page, if that may have pointed its own name at this member or its proxy. A page
    /// that uses TLS cannot, because the browser has checked the certificate. `is_plain` describes the last hop.
    pub(crate) fn rebindable_host<'a, B>(&self, request: &'a http::Request<B>, is_plain: bool) -> Option<&'a str> {
        let origin = self.unlisted_origin(request)?;
        let may_be_rebound = if is_addressed_to(request, origin) {
            is_plain && !(origin.as_bytes().starts_with(b"https://") && is_same_origin(request))
        } else {
            !is_same_origin(request) && is_forwarded_from(request, origin)
        };
        let (_, site) = origin.to_str().ok()?.split_once("://")?;
        may_be_rebound.then(|| split_port(site).0)
    }

    /// Returns the request's origin, if it has one that `--cors` does not list.
    fn unlisted_origin<'a, B>(&self, request: &'a http::Request<B>) -> Option<&'a HeaderValue> {
        let origin = request.headers().get(header::ORIGIN)?;
        self.allowed_origin(request).is_none().then_some(origin)
    }

    /// Returns the `Access-Control-Allow-Origin` value for the request, or `None` if its origin is not allowed.
    pub(crate) fn allowed_origin<B>(&self, request: &http::Request<B>) -> Option<HeaderValue> {
        if self.origins.iter().any(|origin| origin == ANY) {
            return Some(HeaderValue::from_static(ANY));
        }
        let origin = request.headers().get(header::ORIGIN)?;
        let is_known =
            |known: &String| without_default_port(known) == without_default_port(origin.to_str().unwrap_or_default());
        self.origins.iter().any(is_known).then(|| origin.clone())
    }
}

/// Returns the response to a CORS preflight request.
pub(crate) fn preflight() -> HttpResponse {
    HttpResponse::default()
}

/// Returns the response to a request at a gRPC path that is not a gRPC request. It has etcd's status, and no CORS headers.
pub(crate) fn not_grpc() -> HttpResponse {
    let text = "This path serves only gRPC: HTTP/2 with Content-Type application/grpc. The JSON gateway is at /v3/.\n";
    reply(StatusCode::NOT_FOUND, text.to_owned())
}

/// Adds the CORS headers that let scripts from `origin` read the response.
pub(crate) fn add_cors_headers(reply: &mut HttpResponse, origin: HeaderValue) {
    let headers = reply.headers_mut();
    for (name, value) in ALLOWED {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
}

/// Builds an error response with the headers that Go's `http.Error` sets.
fn reply(status: StatusCode, text: String) -> HttpResponse {
    let mut reply = page(status, PLAIN, text);
    let headers = reply.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    reply
}

/// Builds a response with content type `kind`.
pub(crate) fn page(status: StatusCode, kind: &'static str, content: impl Into<axum::body::Body>) -> HttpResponse {
    let mut reply = http::Response::new(ResponseBody::Other(Body::new(content.into())));
    *reply.status_mut() = status;
    reply
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    reply
}

/// Returns whether the request is addressed to the host and port of `origin`.
fn is_addressed_to<B>(request: &http::Request<B>, origin: &HeaderValue) -> bool {
    authority(request).is_some_and(|authority| is_site_of(origin, split_port(authority)))
}

/// Returns whether a proxy reports that the request was addressed to the host and port of `origin`.
fn is_forwarded_from<B>(request: &http::Request<B>, origin: &HeaderValue) -> bool {
    // Each further proxy appends a value.
    let first = |name| Some(request.headers().get(name)?.to_str().ok()?.split(',').next()?.trim());
    let forwarded = first("x-forwarded-host").or_else(|| authority(request)).map(split_port);
    forwarded.is_some_and(|(host, port)| is_site_of(origin, (host, port.or_else(|| first("x-forwarded-port")))))
}

/// Returns whether `origin` has this host and port. A missing port is the default one of the origin's scheme.
fn is_site_of(origin: &HeaderValue, (host, port): (&str, Option<&str>)) -> bool {
    let Some((scheme, site)) = origin.to_str().ok().and_then(|origin| origin.split_once("://")) else {
        return false;
    };
    let (own_host, own_port) = split_port(site);
    let default = if scheme == "https" { "443" } else { "80" };
    own_host.eq_ignore_ascii_case(host) && own_port.unwrap_or(default) == port.unwrap_or(default)
}

/// Returns whether the browser reports that the page and the request's target have the same origin.
fn is_same_origin<B>(request: &http::Request<B>) -> bool {
    let site = request.headers().get("sec-fetch-site");
    site.is_some_and(|site| site == "same-origin")
}

/// Returns the host and port that the request is addressed to.
fn authority<B>(request: &http::Request<B>) -> Option<&str> {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    host.or_else(|| request.uri().authority().map(http::uri::Authority::as_str))
}

/// Returns the host name that the request is addressed to, without the port.
pub(crate) fn host<B>(request: &http::Request<B>) -> &str {
    split_port(authority(request).unwrap_or_default()).0
}

fn split_port(authority: &str) -> (&str, Option<&str>) {
    let parts = authority.rsplit_once(':');
    let parts = parts.filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
    let (host, port) = parts.map_or((authority, None), |(host, port)| (host, Some(port)));
    (host.trim_matches(['[', ']']), port)
}

/// Strips the scheme's default port. etcd requires a port in each `--cors` origin, but browsers omit the default.
fn without_default_port(origin: &str) -> &str {
    let port = if origin.starts_with("https:") { ":443" } else { ":80" };
    origin.strip_suffix(port).unwrap_or(origin)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_with(name: HeaderName, value: &str) -> http::Request<()> {
        http::Request::builder().header(name, value).body(()).unwrap()
    }

    #[test]
    fn hosts_outside_the_whitelist_are_rejected() {
        let web = Web {
            hosts: vec!["good.example".to_owned(), "::1".to_owned()],
            ..Web::default()
        };
        for (host, is_served) in [
            ("good.example", true),
            ("GOOD.example:2379", true),
            ("[::1]:2379", true),
            ("::1", true),
            ("bad.example", false),
            ("good.example.bad", false),
            ("", false),
        ] {
            assert_eq!(
                web.reject_unlisted_host(&request_with(header::HOST, host)).is_none(),
                is_served,
                "{host}"
            );
        }
        assert!(
            Web::default()
                .reject_unlisted_host(&request_with(header::HOST, "any"))
                .is_none()
        );
    }

    #[test]
    fn console_accepts_only_known_hosts() {
        let web = Web {
            hosts: vec!["*".to_owned(), "proxy.example".to_owned()],
            ..Web::default()
        };
        let urls = ["http://a.example:2379", "https://b.example"];
        for (host, is_served) in [
            ("127.0.0.1:2379", true),
            ("[::1]:2379", true),
            ("localhost:1", true),
            ("A.example:2379", true),
            ("b.example", true),
            ("proxy.example", true),
            ("bad.example:2379", false),
            ("a.example.bad", false),
            ("", false),
        ] {
            let refusal = web.reject_unknown_host(super::host(&request_with(header::HOST, host)), urls.into_iter());
            assert_eq!(refusal.is_none(), is_served, "{host}");
        }
    }

    #[test]
    fn websocket_requires_an_allowed_origin() {
        let web = Web {
            origins: vec!["http://a.example".to_owned()],
            ..Web::default()
        };
        let build = |upgrade: bool, origin: Option<&str>| {
            let mut request = request_with(header::HOST, "m.example:2379");
            let headers = request.headers_mut();
            if let Some(origin) = origin {
                headers.insert(header::ORIGIN, origin.parse().unwrap());
            }
            if upgrade {
                headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
            }
            request
        };
        for (upgrade, origin, is_refused) in [
            (true, Some("http://b.example"), true),
            (true, Some("null"), true),
            (false, Some("http://b.example"), false),
            (true, Some("http://a.example"), false),
            (true, Some("http://m.example:2379"), false),
            (true, None, false),
        ] {
            let refusal = web.reject_cross_origin(&build(upgrade, origin));
            assert_eq!(refusal.is_some(), is_refused, "{upgrade} {origin:?}");
        }
        assert!(Web::default().reject_cross_origin(&build(true, Some("null"))).is_some());
    }

    #[test]
    fn cors_allows_only_listed_origins() {
        let web = Web {
            origins: vec!["http://a.example:80".to_owned(), "https://b.example:8443".to_owned()],
            ..Web::default()
        };
        for (origin, is_known) in [
            ("http://a.example", true),
            ("http://a.example:80", true),
            ("http://a.example:8080", false),
            ("https://b.example:8443", true),
            ("https://b.example", false),
        ] {
            let shared = web.allowed_origin(&request_with(header::ORIGIN, origin));
            assert_eq!(shared.is_some(), is_known, "{origin}");
        }
        let request = request_with(header::ORIGIN, "http://a.example");
        assert_eq!(Web::default().allowed_origin(&request), None);
    }
}
