//! Checks that `--initial-cluster` and `--initial-advertise-peer-urls` give this member the same addresses.
//!
//! One address has several spellings, such as a host name and its IP, or two forms of an IPv6 address. Host names are
//! resolved only if the URLs differ as strings. Member IDs are not affected: they are computed from the URLs as
//! written.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs},
    thread,
    time::{Duration, Instant},
};

use host::{Cause, StartError, Url};
use slog::{Logger, warn};

/// Retry interval and timeout for DNS, as in etcd. A name may not exist yet while machines or pods start together.
const RESOLVE_EVERY: Duration = Duration::from_secs(1);
const RESOLVE_MAX: Duration = Duration::from_secs(30);

/// Fails unless `listed` (from `--initial-cluster`) and `own` (from `--initial-advertise-peer-urls`) refer to the same
/// addresses.
pub fn check_advertised(
    name: &str,
    listed: &[Url],
    own: &[Url],
    resolve: impl Fn(&str) -> io::Result<Vec<IpAddr>>,
) -> Result<(), StartError> {
    let why = match are_same_addresses(listed, own, resolve) {
        Ok(true) => return Ok(()),
        Ok(false) => String::new(),
        Err(why) => format!(" ({why})"),
    };
    let join = |urls: &[Url]| urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",");
    let (listed, own) = (join(listed), join(own));
    let text =
        format!("--initial-cluster has {name}={listed} but missing from --initial-advertise-peer-urls={own}{why}");
    Err(StartError::new(Cause::AdvertiseDiffers, text))
}

/// Returns whether two lists of URLs refer to the same addresses. Fails if a host name cannot be resolved.
pub fn are_same_addresses(
    some: &[Url],
    others: &[Url],
    resolve: impl Fn(&str) -> io::Result<Vec<IpAddr>>,
) -> Result<bool, String> {
    for (urls, among) in [(some, others), (others, some)] {
        for url in urls {
            if !is_among(url, among, &resolve)? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

fn is_among(url: &Url, others: &[Url], resolve: &impl Fn(&str) -> io::Result<Vec<IpAddr>>) -> Result<bool, String> {
    let others = || {
        others
            .iter()
            .filter(|other| (other.port(), other.is_tls()) == (url.port(), url.is_tls()))
    };
    if others().any(|other| other.host().eq_ignore_ascii_case(url.host())) {
        return Ok(true);
    }
    for other in others() {
        let theirs = addresses(other.host(), resolve)?;
        if addresses(url.host(), resolve)?.iter().any(|own| theirs.contains(own)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn addresses(host: &str, resolve: impl Fn(&str) -> io::Result<Vec<IpAddr>>) -> Result<Vec<IpAddr>, String> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![address.to_canonical()]);
    }
    if host.eq_ignore_ascii_case("localhost") {
        return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
    }
    let found = resolve(host).map_err(|error| format!("cannot resolve {host}: {error}"))?;
    Ok(found.iter().map(IpAddr::to_canonical).collect())
}

/// Resolves a host name with the system's resolver.
pub fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
}

/// Like [`resolve`], but retries for up to 30 s and logs each failure. Blocks.
pub fn look_up(host: &str, logger: &Logger) -> io::Result<Vec<IpAddr>> {
    let attempt = || resolve(host);
    let failed = |error: &io::Error| warn!(logger, "cannot resolve a host name yet"; "host" => host, "error" => %error);
    retry(attempt, failed, RESOLVE_EVERY, RESOLVE_MAX)
}

fn retry<T>(
    attempt: impl Fn() -> io::Result<T>,
    failed: impl Fn(&io::Error),
    every: Duration,
    max: Duration,
) -> io::Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(error) if began.elapsed() + every < max => failed(&error),
            answer => return answer,
        }
        thread::sleep(every);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use host::addresses::url::parse_advertised;

    /// A fake resolver that knows two hosts and fails for any other name. One of the hosts has two addresses.
    fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
        let texts: &[&str] = match host {
            "node-a" => &["10.0.0.1"],
            "both" => &["fd00::7", "10.0.0.7"],
            _ => return Err(io::Error::other("no such host")),
        };
        Ok(texts.iter().map(|text| text.parse().unwrap()).collect())
    }

    fn check(listed: &str, own: &str) -> Result<(), String> {
        let urls = |text| parse_advertised(text, "--x").unwrap();
        check_advertised("a", &urls(listed), &urls(own), resolve).map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn equivalent_urls_are_accepted() {
        for (listed, own) in [
            ("http://node-a:1", "http://10.0.0.1:1"),
            ("http://10.0.0.1:1", "http://node-a:1"),
            ("http://both:1", "http://10.0.0.7:1"),
            ("http://both:1", "http://[fd00:0:0::7]:1"),
            ("http://[::1]:1", "http://[0:0:0:0:0:0:0:1]:1"),
            ("http://[FD00::A]:1", "http://[fd00::a]:1"),
            ("http://[::ffff:10.0.0.1]:1", "http://node-a:1"),
            ("http://localhost:1", "http://127.0.0.1:1"),
            ("http://localhost:1", "http://[::1]:1"),
            ("http://node-a:1,http://node-a:2", "http://10.0.0.1:2,http://10.0.0.1:1"),
            // URLs that differ only in case match without a DNS lookup.
            ("http://unknown:1", "http://UNKNOWN:1"),
        ] {
            assert_eq!(check(listed, own), Ok(()), "{listed} and {own}");
        }
    }

    #[test]
    fn different_addresses_are_rejected() {
        for (listed, own, why) in [
            ("http://node-a:1", "http://10.0.0.2:1", ""),
            ("http://node-a:1", "http://10.0.0.1:2", ""),
            ("http://node-a:1", "https://10.0.0.1:1", ""),
            ("http://node-a:1", "http://10.0.0.1:1,http://10.0.0.1:2", ""),
            (
                "http://unknown:1",
                "http://10.0.0.1:1",
                " (cannot resolve unknown: no such host)",
            ),
        ] {
            let text = format!("--initial-cluster has a={listed} but missing from --initial-advertise-peer-urls={own}");
            assert_eq!(check(listed, own), Err(text + why));
        }
    }

    #[test]
    fn failed_dns_lookup_is_retried() {
        let attempts = Cell::new(0);
        let attempt = || {
            attempts.set(attempts.get() + 1);
            if attempts.get() < 3 {
                Err(io::Error::other("not yet"))
            } else {
                Ok(attempts.get())
            }
        };
        let soon = Duration::from_micros(1);
        assert_eq!(retry(attempt, |_| {}, soon, Duration::from_mins(1)).unwrap(), 3);
        attempts.set(0);
        assert_eq!(retry(attempt, |_| {}, soon, soon).unwrap_err().to_string(), "not yet");
        assert_eq!(attempts.get(), 1);
    }
}
