//! Checks that a peer connects from an address that its certificate covers, following etcd's rules.
//!
//! | Subject alternative name | Accepted source addresses |
//! |---|---|
//! | an IP address | that address |
//! | `m1.example.com` | addresses that the name resolves to, or whose reverse lookup returns it |
//! | `*.example.com` | addresses whose reverse lookup returns a name with that suffix |
//! | none of these | any address |
//!
//! DNS lookups run on blocking threads. Forward and reverse lookups run concurrently, because either may be broken. A
//! peer whose IP address is in its certificate needs no lookup. The handshake timeout bounds the whole check.

use std::{
    io,
    net::{IpAddr, ToSocketAddrs as _},
    sync::Arc,
};

use futures_util::{
    FutureExt as _,
    future::{Either, select},
};
use host::addresses::dns;
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::certificate::Certificate;
use crate::limits::ADDRESS_LOOKUPS_MAX;

/// Checks source addresses against certificates, with a limit on concurrent DNS lookups.
pub struct Lookups(Arc<Semaphore>);

impl Default for Lookups {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(ADDRESS_LOOKUPS_MAX)))
    }
}

impl Lookups {
    /// Returns an error if `certificate` does not cover `address`.
    pub async fn check(&self, certificate: Certificate, address: IpAddr) -> Result<(), String> {
        let address = address.to_canonical();
        let Certificate { addresses, hosts, .. } = certificate;
        if addresses.contains(&address) || (addresses.is_empty() && hosts.is_empty()) {
            return Ok(());
        }
        let refusal = format!("tls: {address} does not match any name in its certificate: {addresses:?} {hosts:?}");
        if hosts.is_empty() {
            return Err(refusal);
        }
        let hosts: Arc<[String]> = hosts.into();
        let named = Arc::clone(&hosts);
        let reverse = self.run(move || check_reverse(&named, &dns::names_of(address)?));
        let forward = self.run(move || check_forward(&hosts, address));
        let (first, other) = match select(reverse.boxed(), forward.boxed()).await {
            Either::Left(done) | Either::Right(done) => done,
        };
        let Err(first) = first else { return Ok(()) };
        let Err(second) = other.await else { return Ok(()) };
        Err(format!("{refusal} ({first}; {second})"))
    }

    /// Runs a DNS lookup on a blocking thread. That thread holds the permit until the lookup finishes, even if the
    /// caller is cancelled.
    async fn run(&self, lookup: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
        let permit = Arc::clone(&self.0).acquire_owned().await.map_err(io::Error::other)?;
        let done = spawn_blocking(move || {
            let done = lookup();
            drop(permit);
            done
        });
        done.await?
    }
}

/// Checks that one of `names`, the result of a reverse lookup, matches one of the certificate's `hosts`.
fn check_reverse(hosts: &[String], names: &[String]) -> io::Result<()> {
    let is_match = |name: &String| {
        hosts.iter().any(|host| match host.strip_prefix('*') {
            Some(end) if end.starts_with('.') => name.ends_with(end),
            _ => name == host,
        })
    };
    if names.iter().any(is_match) {
        return Ok(());
    }
    Err(io::Error::other(format!("reverse DNS lookup returned {names:?}")))
}

/// Checks that one of the certificate's `hosts` resolves to `address`.
fn check_forward(hosts: &[String], address: IpAddr) -> io::Result<()> {
    let mut failure = io::Error::other("no host name in the certificate resolves to the address");
    for host in hosts.iter().filter(|host| !host.starts_with('*')) {
        let found = (host.as_str(), 0).to_socket_addrs();
        match found.map(|mut found| found.any(|found| found.ip().to_canonical() == address)) {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => failure = io::Error::new(error.kind(), format!("{host}: {error}")),
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn peer_ip_address_is_checked_without_waiting_when_dns_lookup_limit_is_reached() {
        let all_taken = Lookups(Arc::new(Semaphore::new(0)));
        let at = |addresses: &[IpAddr], hosts: &[&str]| Certificate {
            addresses: addresses.to_vec(),
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
            ..Certificate::default()
        };
        let here = IpAddr::from([127, 0, 0, 1]);
        let check = |certificate| timeout(Duration::from_millis(50), all_taken.check(certificate, here));
        assert_eq!(check(at(&[here], &["*.x.test"])).await, Ok(Ok(())));
        assert_eq!(check(at(&[], &[])).await, Ok(Ok(())));
        assert!(check(at(&[], &["*.x.test"])).await.is_err());
        let elsewhere = check(at(&[[127, 0, 0, 2].into()], &[])).await.unwrap().unwrap_err();
        assert!(
            elsewhere.contains("127.0.0.1 does not match any name in its certificate"),
            "{elsewhere}"
        );
    }

    #[test]
    fn certificate_host_names_are_matched_as_in_etcd() {
        let is_match = |host: &str, name: &str| check_reverse(&[host.to_owned()], &[name.to_owned()]).is_ok();
        for (host, name) in [
            ("*.x.test", "m1.x.test"),
            ("*.x.test", "a.m1.x.test"),
            ("m1.x.test", "m1.x.test"),
        ] {
            assert!(is_match(host, name), "{host} {name}");
        }
        for (host, name) in [
            ("*.x.test", "x.test"),
            ("*.x.test", "m1.y.test"),
            ("*.x.test", "m1.x.test.y"),
            ("*.x.test", "mx.test"),
            ("m1.x.test", "a.m1.x.test"),
            ("*", "m1"),
            ("*x.test", "mx.test"),
        ] {
            assert!(!is_match(host, name), "{host} {name}");
        }
    }
}
