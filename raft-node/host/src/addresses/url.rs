//! Parses and validates the URLs in flags. The original spelling is kept because IDs are computed from it.
//!
//! This is not a general URL parser. It accepts only HTTP or HTTPS with host and port, and Unix sockets for local
//! clients.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
};

use crate::{Cause, StartError};

/// A URL that keeps its original spelling: `http://host:port`, `https://host:port` or the URL of a [`ListenSocket`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    text: String,
    host: String,
    port: u16,
}

impl Url {
    /// Parses one URL. `origin` is the flag or environment variable that supplied `text`, and appears in error
    /// messages.
    pub fn parse(text: &str, origin: &str) -> Result<Self, StartError> {
        let text = text.trim();
        let bad = |why: &str| StartError::new(Cause::BadUrl, format!("invalid URL in {origin}: {text:?}: {why}"));
        let Some((scheme, rest)) = text.split_once("://") else {
            return Err(bad("http://host:port is needed"));
        };
        let scheme = scheme.to_ascii_lowercase();
        check_scheme(&scheme, text, origin)?;
        if rest.contains('/') {
            return Err(bad("URL must not contain a path"));
        }
        if rest.contains(['@', '?', '#', ',']) || rest.contains(char::is_whitespace) {
            return Err(bad("only host and port are allowed"));
        }
        let (host, port) = split_host_port(rest).map_err(bad)?;
        Ok(Self {
            text: format!("{scheme}://{rest}"),
            host: host.to_owned(),
            port,
        })
    }

    /// Returns the URL as text. This text is advertised to clients, and member IDs are computed from it.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns `host:port`.
    pub fn authority(&self) -> &str {
        let (_, authority) = self.text.split_once("://").expect("parse puts the scheme in front");
        authority
    }

    /// Returns whether the scheme uses TLS.
    pub fn is_tls(&self) -> bool {
        self.text.starts_with("https:") || self.text.starts_with("unixs:")
    }

    /// Returns the host without IPv6 brackets, or an empty string for a Unix socket.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl AsRef<str> for Url {
    fn as_ref(&self) -> &str {
        self.as_str()
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A URL to listen on, with its socket address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenUrl {
    /// The URL as configured.
    pub url: Url,
    /// Address to bind to. Port 0 lets the OS choose a port.
    pub addr: SocketAddr,
}

impl ListenUrl {
    fn from_url(url: Url, origin: &str) -> Result<Self, StartError> {
        let ip = match url.host() {
            "localhost" => Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            host => host.parse().ok(),
        };
        let Some(ip) = ip else {
            let text = format!("expected IP in URL for binding ({url}) in {origin}");
            return Err(StartError::new(Cause::BindHost, text));
        };
        let addr = SocketAddr::new(ip, url.port());
        Ok(Self { url, addr })
    }
}

/// A Unix socket to listen on: `unix:/run/dipper.sock` or `unix:///run/dipper.sock`, or `unixs:` for TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenSocket {
    /// The URL as configured.
    pub url: Url,
    /// Path of the socket file.
    pub path: PathBuf,
}

impl ListenSocket {
    fn read(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once(':')?;
        let scheme = scheme.to_ascii_lowercase();
        // As in etcd, the host part of the URL belongs to the path: `unix://m0:1` is the file `m0:1`.
        let path = rest.strip_prefix("//").unwrap_or(rest);
        let is_socket = ["unix", "unixs"].contains(&&*scheme) && !path.is_empty();
        is_socket.then(|| Self {
            path: path.into(),
            url: Url {
                text: format!("{scheme}:{rest}"),
                host: String::new(),
                port: 0,
            },
        })
    }
}

/// Splits a comma-separated URL list into the Unix sockets and a comma-separated list of the other URLs. If `may_have`
/// is false, no sockets are split off and every URL stays in the second list.
pub fn split_sockets(text: &str, may_have: bool) -> (Vec<ListenSocket>, String) {
    let (mut sockets, mut urls) = (Vec::new(), Vec::new());
    for part in text.split(',').map(str::trim) {
        match ListenSocket::read(part).filter(|_| may_have) {
            Some(socket) => sockets.push(socket),
            None => urls.push(part),
        }
    }
    (sockets, urls.join(","))
}

/// Parses a list of listen URLs. Empty text gives an empty list.
pub fn parse_listen(text: &str, origin: &str) -> Result<Vec<ListenUrl>, StartError> {
    parse_list(text, origin)?
        .into_iter()
        .map(|url| ListenUrl::from_url(url, origin))
        .collect()
}

/// Parses a list of advertised URLs, each of which must have a host.
pub fn parse_advertised(text: &str, origin: &str) -> Result<Vec<Url>, StartError> {
    let urls = parse_list(text, origin)?;
    if let Some(url) = urls.iter().find(|url| url.host().is_empty()) {
        let text = format!("invalid URL in {origin}: \"{url}\": unexpected empty host");
        return Err(StartError::new(Cause::BadUrl, text));
    }
    Ok(urls)
}

/// Parses a list of advertised peer URLs, each of which must have a host and a nonzero port.
pub fn parse_peers(text: &str, origin: &str) -> Result<Vec<Url>, StartError> {
    let urls = parse_advertised(text, origin)?;
    if let Some(url) = urls.iter().find(|url| url.port() == 0) {
        let text = format!("port 0 cannot be advertised: {url} in {origin}; peers need the real port");
        return Err(StartError::new(Cause::PortZero, text));
    }
    Ok(urls)
}

// Parses a list of URLs and sorts it, as etcd does.
fn parse_list(text: &str, origin: &str) -> Result<Vec<Url>, StartError> {
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    let mut urls = text
        .split(',')
        .map(|part| Url::parse(part, origin))
        .collect::<Result<Vec<_>, _>>()?;
    urls.sort();
    Ok(urls)
}

fn check_scheme(scheme: &str, text: &str, origin: &str) -> Result<(), StartError> {
    match scheme {
        "http" | "https" => Ok(()),
        "unix" | "unixs" => {
            let text = format!(
                "unix sockets are for clients: unix:///path in --listen-client-urls. Use http:// for {text} in {origin}"
            );
            Err(StartError::new(Cause::UnixSocket, text))
        }
        _ => {
            let text = format!("invalid URL in {origin}: {text:?}: URL scheme must be http or https");
            Err(StartError::new(Cause::BadUrl, text))
        }
    }
}

fn split_host_port(authority: &str) -> Result<(&str, u16), &'static str> {
    let no_port = "URL address does not have the form \"host:port\"";
    let (host, port) = authority.rsplit_once(':').ok_or(no_port)?;
    let port_is_number = !port.is_empty() && port.bytes().all(|digit| digit.is_ascii_digit());
    let host = match host.strip_prefix('[') {
        Some(inner) => {
            let inner = inner.strip_suffix(']').ok_or(no_port)?;
            inner
                .parse::<Ipv6Addr>()
                .map_err(|_| "not an IPv6 address in the brackets")?;
            inner
        }
        None if host.contains(':') => return Err("an IPv6 address needs brackets, as in http://[::1]:2379"),
        None => host,
    };
    if !port_is_number {
        return Err("the port is not a number");
    }
    Ok((host, port.parse().map_err(|_| "the port is above 65535")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_urls_are_sorted_and_keep_their_host_and_port_as_written() {
        let urls = parse_advertised("http://b:2, HTTP://a:1,http://[::1]:3", "--x").unwrap();
        assert_eq!(
            urls.iter().map(Url::as_str).collect::<Vec<_>>(),
            ["http://[::1]:3", "http://a:1", "http://b:2"]
        );
        assert_eq!(
            (urls[0].host(), urls[0].authority(), urls[0].port()),
            ("::1", "[::1]:3", 3)
        );
        assert!(parse_advertised("  ", "--x").unwrap().is_empty());
    }

    #[test]
    fn unix_socket_urls_are_extracted_from_a_url_list_only_if_sockets_are_allowed() {
        let text = "unix:///run/a.sock, http://a:1,unix://m0:1,unix://,UNIXS:/run/b.sock";
        let (sockets, urls) = split_sockets(text, true);
        let read = |socket: &ListenSocket| (socket.url.to_string(), socket.path.clone(), socket.url.is_tls());
        let wanted = [
            ("unix:///run/a.sock", "/run/a.sock", false),
            ("unix://m0:1", "m0:1", false),
            ("unixs:/run/b.sock", "/run/b.sock", true),
        ];
        let wanted = wanted.map(|(url, path, is_tls)| (url.to_owned(), PathBuf::from(path), is_tls));
        assert_eq!(sockets.iter().map(read).collect::<Vec<_>>(), wanted);
        assert_eq!(urls, "http://a:1,unix://");
        assert!(split_sockets(text, false).0.is_empty());
    }

    #[test]
    fn listen_urls_resolve_to_socket_addresses() {
        let urls = parse_listen("http://localhost:0,http://[::]:7,http://0.0.0.0:8", "--x").unwrap();
        let addrs: Vec<String> = urls.iter().map(|listen| listen.addr.to_string()).collect();
        assert_eq!(addrs, ["0.0.0.0:8", "[::]:7", "127.0.0.1:0"]);
    }
}
