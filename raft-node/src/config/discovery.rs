//! `--discovery-srv`: the members of a new cluster, from the SRV records of its domain.
//!
//! ```text
//!   _etcd-server-ssl._tcp.example.com  SRV 0 0 2380 a.example.com   https://a.example.com:2380
//!   _etcd-server._tcp.example.com      SRV 0 0 2380 b.example.com   http://b.example.com:2380
//! ```
//! SRV records carry no member names, and member ids do not depend on names. The record that matches this member's
//! advertised address is given this member's name. The other records get numbers as placeholder names. `host::addresses::dns`
//! sends the DNS queries.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use host::{
    Cause, StartError, Url,
    addresses::{dns::Srv, initial_cluster},
};

use super::Config;

impl Config {
    /// Discovers the initial members if `--discovery-srv` is set. `query_srv` returns the SRV records of a name, and
    /// `resolve` the addresses of a host.
    ///
    /// etcd skips a member whose host does not resolve. Dipper fails instead, because skipping a member would bootstrap
    /// a different cluster than intended.
    pub fn discover(
        &mut self,
        query_srv: impl Fn(&str) -> io::Result<Vec<Srv>>,
        resolve: impl Fn(&str) -> io::Result<Vec<IpAddr>>,
    ) -> Result<(), StartError> {
        let Some(discovery) = &self.discovery else {
            return Ok(());
        };
        let refused = |why: String| {
            let text = format!(
                "no cluster in the SRV records of {} (--discovery-srv): {why}",
                discovery.domain
            );
            StartError::new(Cause::Discovery, text)
        };
        let addresses = |url: &Url| {
            let found =
                resolve(url.host()).map_err(|error| refused(format!("cannot resolve {}: {error}", url.host())))?;
            let found = found
                .iter()
                .map(|address| SocketAddr::new(address.to_canonical(), url.port()));
            Ok(found.collect::<Vec<_>>())
        };
        let mut own = Vec::new();
        for url in &self.initial_advertise_peer_urls {
            own.push((url, addresses(url)?));
        }
        let mut members: Vec<(String, Vec<Url>)> = Vec::new();
        for url in discovery.urls("etcd-server", query_srv).map_err(refused)? {
            let found = addresses(&url)?;
            let is_own =
                |(_, addresses): &&(&Url, Vec<SocketAddr>)| addresses.iter().any(|place| found.contains(place));
            match own.iter().find(is_own) {
                Some((advertised, _)) if advertised.is_tls() != url.is_tls() => {
                    return Err(refused(format!(
                        "the records list {url}, but --initial-advertise-peer-urls has {advertised}"
                    )));
                }
                Some(_) => match members.iter_mut().find(|(name, _)| *name == self.name) {
                    Some((_, urls)) => urls.push(url),
                    None => members.push((self.name.clone(), vec![url])),
                },
                // Real member names contain no comma, so this placeholder cannot collide with a real name.
                None => members.push((format!("{},", members.len()), vec![url])),
            }
        }
        if !members.iter().any(|(name, _)| *name == self.name) {
            let found: Vec<&str> = members.iter().flat_map(|(_, urls)| urls).map(Url::as_str).collect();
            let found = found.join(", ");
            return Err(refused(format!(
                "the records list {found}, and none matches --initial-advertise-peer-urls"
            )));
        }
        self.initial_cluster = initial_cluster::with_ids(members, &self.name, &self.initial_cluster_token)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Parsed;

    const RECORDS: &[(&str, &str)] = &[
        ("_etcd-server._tcp.example.com", "a.example.com:1 b.example.com:2"),
        ("_etcd-server-ssl-x._tcp.example.com", "a.example.com:1"),
        ("_etcd-server-x._tcp.example.com", "b.example.com:1"),
        ("_etcd-server._tcp.lost.com", "a.example.com:1 lost:2"),
    ];

    fn discover(flags: &str) -> Result<String, String> {
        let parsed = Config::parse(flags.split(' ').map(Into::into), std::iter::empty()).unwrap();
        let Parsed::Run { mut config, .. } = parsed else {
            panic!("not a run")
        };
        let query_srv = |name: &str| {
            let (_, found) = RECORDS
                .iter()
                .find(|(known, _)| *known == name)
                .ok_or(io::ErrorKind::TimedOut)?;
            let record = |text: &str| {
                let (target, port) = text.split_once(':').unwrap();
                let (target, port) = (target.to_owned(), port.parse().unwrap());
                Srv { target, port }
            };
            Ok(found.split(' ').map(record).collect())
        };
        let resolve = |host: &str| match host {
            "a.example.com" | "10.0.0.1" => Ok(vec!["10.0.0.1".parse().unwrap()]),
            "b.example.com" => Ok(vec!["10.0.0.2".parse().unwrap()]),
            _ => Err(io::Error::other("unknown")),
        };
        config
            .discover(query_srv, resolve)
            .map_err(|refusal| refusal.to_string())?;
        let urls = |urls: &[Url]| urls.iter().map(Url::to_string).collect::<Vec<_>>().join(" ");
        let mut all: Vec<_> = config
            .initial_cluster
            .iter()
            .map(|member| urls(&member.peer_urls))
            .collect();
        all.sort();
        Ok(format!("{} of {}", urls(config.own_peer_urls()), all.join(", ")))
    }

    #[test]
    fn discovery_finds_own_srv_record_by_address() {
        for (flags, wanted) in [
            (
                "--discovery-srv=example.com --initial-advertise-peer-urls=http://10.0.0.1:1",
                "http://a.example.com:1 of http://a.example.com:1, http://b.example.com:2",
            ),
            (
                "--discovery-srv=example.com. --initial-advertise-peer-urls=http://b.example.com:2 --name=0",
                "http://b.example.com:2 of http://a.example.com:1, http://b.example.com:2",
            ),
            (
                "--discovery-srv=example.com --discovery-srv-name=x --initial-advertise-peer-urls=https://10.0.0.1:1",
                "https://a.example.com:1 of http://b.example.com:1, https://a.example.com:1",
            ),
        ] {
            assert_eq!(discover(flags), Ok(wanted.to_owned()), "{flags}");
        }
    }

    #[test]
    fn discovery_fails_on_dns_error_or_without_own_record() {
        for (flags, why) in [
            (
                "--discovery-srv=nowhere --initial-advertise-peer-urls=http://10.0.0.1:1",
                "_etcd-server-ssl._tcp.nowhere: timed out; _etcd-server._tcp.nowhere: timed out",
            ),
            (
                "--discovery-srv=lost.com --initial-advertise-peer-urls=http://10.0.0.1:1",
                "cannot resolve lost: unknown",
            ),
            (
                "--discovery-srv=example.com --initial-advertise-peer-urls=http://10.0.0.1:2",
                "the records list http://a.example.com:1, http://b.example.com:2, and none matches \
                 --initial-advertise-peer-urls",
            ),
            (
                "--discovery-srv=example.com --initial-advertise-peer-urls=https://10.0.0.1:1",
                "the records list http://a.example.com:1, but --initial-advertise-peer-urls has https://10.0.0.1:1",
            ),
        ] {
            let refused = discover(flags).unwrap_err();
            assert!(refused.ends_with(why), "{flags}: {refused}");
        }
    }
}
