//! Finds the addresses to guard: those of the members' advertised client URLs, if they lead to one member only.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use dipper_client::{
    Client,
    etcdserverpb::Member,
    rustls::{ClientConfig, pki_types::ServerName},
};
use futures_util::future::join_all;
use tokio::{net::lookup_host, time::timeout};
use tonic::codegen::http::{Uri, uri::Authority};

use super::detector::Owner;
use crate::{
    args::global::Global,
    failure::{Failure, explain},
    support::obstacles,
};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// With fewer voters, the others are never a quorum.
const VOTERS_MIN: usize = 3;

/// One address of a member.
#[derive(Clone, Debug)]
pub struct Target {
    pub address: SocketAddr,
    pub owner: Owner,
    pub name: String,
    /// The host and port of the URL that resolved to `address`.
    pub authority: Authority,
    pub tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "member {} at {}", self.name, self.address)
    }
}

#[derive(Debug)]
pub struct Targets {
    pub voters: usize,
    pub by_address: BTreeMap<SocketAddr, Target>,
    /// Number of reasons why some connections would not be cut.
    pub gaps: usize,
}

/// The addresses of each URL.
type Resolved = BTreeMap<String, BTreeSet<SocketAddr>>;

/// The last known members and addresses, which stay in use while the cluster or DNS is unavailable.
pub struct MemberList<'a> {
    global: &'a Global,
    client: Client,
    /// The endpoints of `client`.
    endpoints: Vec<String>,
    members: Vec<Member>,
    resolved: Resolved,
}

impl<'a> MemberList<'a> {
    pub fn new(global: &'a Global) -> Result<Self, Failure> {
        Ok(Self {
            global,
            client: global.client()?,
            endpoints: global.endpoints.clone(),
            members: Vec::new(),
            resolved: Resolved::new(),
        })
    }

    /// Reads the member list, the addresses and the certificates again. Returns the targets, and lines for the log.
    pub async fn refresh(&mut self) -> (Targets, Vec<String>) {
        let mut notes = Vec::new();
        if let Err(error) = self.read_members().await {
            notes.push(format!("cannot read the member list, retrying: {error}"));
            // Only at the start, so that a member's trouble never delays the refresh of addresses.
            if self.members.is_empty() {
                notes.extend(obstacles::describe_states(&self.client).await);
            }
        }
        self.resolve().await;
        let mut by_address = BTreeMap::new();
        for (address, (member, url)) in exclusive_addresses(&self.members, &self.resolved) {
            match self.target(address, member, url) {
                Ok(target) => drop(by_address.insert(address, target)),
                Err(failure) => notes.push(format!("cannot probe {url}: {}", failure.message)),
            }
        }
        let voters = self.members.iter().filter(|member| !member.is_learner).count();
        let mut targets = Targets {
            voters,
            by_address,
            gaps: 0,
        };
        if voters > 0 {
            let gaps = self.gaps(&targets);
            targets.gaps = gaps.len();
            notes.extend(gaps);
        }
        (targets, notes)
    }

    async fn read_members(&mut self) -> Result<(), String> {
        let list = self.client.member_list().await.map_err(|error| explain(&error));
        let result = list.map(|list| self.members = list.members);
        // The members at `--endpoints` may be replaced. After an error, the certificate may have been renewed.
        let voters = self.members.iter().filter(|member| !member.is_learner);
        let advertised = voters.flat_map(|member| self.global.usable_urls(&member.client_ur_ls));
        let mut endpoints = self.global.endpoints.clone();
        endpoints.extend(advertised.filter(|url| !self.global.endpoints.contains(url)));
        if result.is_err() || endpoints != self.endpoints {
            self.client = self.global.client_of(&endpoints).map_err(|failure| failure.message)?;
            self.endpoints = endpoints;
        }
        result
    }

    async fn resolve(&mut self) {
        let advertised = self.members.iter().flat_map(|member| &member.client_ur_ls);
        let urls: BTreeSet<&String> = advertised.chain(&self.global.endpoints).collect();
        let found = join_all(urls.iter().map(|url| look_up(url))).await;
        let taken: BTreeSet<SocketAddr> = found.iter().flatten().flatten().copied().collect();
        // A dead pod loses its name. Its last addresses are guarded until another member has them.
        let last = |url: &String| self.resolved.get(url).map_or_default(|last| last - &taken);
        let resolved = urls.into_iter().zip(found);
        let resolved = resolved.map(|(url, addresses)| (url.clone(), addresses.unwrap_or_else(|| last(url))));
        self.resolved = resolved.collect();
    }

    fn target(&self, address: SocketAddr, member: &Member, url: &str) -> Result<Target, Failure> {
        let authority = authority(url).expect("the URL has resolved");
        let tls = if url.starts_with("https:") {
            let (mut config, name) = self.global.rustls_config(url, authority.host())?;
            config.alpn_protocols.clear();
            Some((Arc::new(config), name))
        } else {
            None
        };
        Ok(Target {
            address,
            owner: Owner {
                id: member.id,
                is_voter: !member.is_learner,
            },
            name: name(member),
            authority,
            tls,
        })
    }

    /// Describes the members and endpoints that `targets` leave unguarded.
    fn gaps(&self, targets: &Targets) -> Vec<String> {
        let mut notes = Vec::new();
        let owners: BTreeSet<u64> = targets.by_address.values().map(|target| target.owner.id).collect();
        for member in self.members.iter().filter(|member| !owners.contains(&member.id)) {
            let name = name(member);
            notes.push(format!(
                "member {name} is not guarded: it advertises no client URL that resolves to an address of its own"
            ));
        }
        for endpoint in &self.global.endpoints {
            let mut addresses = self.resolved.get(endpoint).into_iter().flatten();
            if !addresses.any(|address| targets.by_address.contains_key(address)) {
                notes.push(format!(
                    "connections to {endpoint} are not guarded: it is not the advertised address of one member"
                ));
            }
        }
        if targets.voters < VOTERS_MIN {
            notes.push(format!(
                "no voter can be cut, because the cluster has fewer than {VOTERS_MIN}"
            ));
        }
        notes
    }
}

/// Returns the addresses that belong to exactly one member, each with that member and its URL.
fn exclusive_addresses<'a>(members: &'a [Member], resolved: &Resolved) -> BTreeMap<SocketAddr, (&'a Member, &'a str)> {
    let mut claims = Vec::new();
    for member in members {
        // A URL that several members advertise is a load balancer, or a name for all of them.
        let is_own = |url: &&String| members.iter().filter(|other| other.client_ur_ls.contains(url)).count() == 1;
        for url in member.client_ur_ls.iter().filter(is_own) {
            let addresses = resolved.get(url).into_iter().flatten();
            claims.extend(addresses.map(|address| (*address, (member, url.as_str()))));
        }
    }
    claims.retain(|(address, _)| !address.ip().is_unspecified());
    // Unless the whole cluster is on loopback, such an address may lead to another process on this host.
    if claims.iter().any(|(address, _)| !address.ip().is_loopback()) {
        claims.retain(|(address, _)| !address.ip().is_loopback());
    }
    let is_shared = |address: SocketAddr, id: u64| {
        let mut same = claims.iter().filter(|(other, _)| *other == address);
        same.any(|(_, (member, _))| member.id != id)
    };
    let exclusive = claims
        .iter()
        .filter(|(address, (member, _))| !is_shared(*address, member.id));
    exclusive.copied().collect()
}

async fn look_up(url: &str) -> Option<BTreeSet<SocketAddr>> {
    let authority = authority(url)?;
    let found = timeout(LOOKUP_TIMEOUT, lookup_host(authority.as_str())).await;
    let canonical = |mut address: SocketAddr| {
        address.set_ip(address.ip().to_canonical());
        address
    };
    Some(found.ok()?.ok()?.map(canonical).collect())
}

/// Returns the host and port of `url`, unless it names a Unix socket.
fn authority(url: &str) -> Option<Authority> {
    let url = url.parse::<Uri>().ok()?;
    let is_tcp = matches!(url.scheme_str(), None | Some("http" | "https"));
    url.authority().filter(|_| is_tcp).cloned()
}

fn name(member: &Member) -> String {
    match member.name.as_str() {
        "" => format!("{:x}", member.id),
        name => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the URLs of each member, each as its addresses with `+` between them. Returns the guarded addresses.
    fn guarded(urls: &[&[&str]]) -> Vec<(u64, String)> {
        let member = |(urls, id): (&&[&str], u64)| Member {
            id,
            client_ur_ls: urls.iter().map(ToString::to_string).collect(),
            ..Member::default()
        };
        let members: Vec<Member> = urls.iter().zip(1..).map(member).collect();
        let addresses = |url: &str| url.split('+').map(|address| address.parse().unwrap()).collect();
        let resolved = urls.concat().into_iter().map(|url| (url.to_owned(), addresses(url)));
        let found = exclusive_addresses(&members, &resolved.collect());
        let found = found
            .into_iter()
            .map(|(address, (member, _))| (member.id, address.to_string()));
        found.collect()
    }

    #[test]
    fn only_addresses_of_exactly_one_member_are_guarded() {
        let (a, b) = ("10.0.0.1:2379", "10.0.0.2:2379");
        let both = "10.0.0.1:2379+10.0.0.2:2379";
        let cases: [(&[&[&str]], &[(u64, &str)]); 7] = [
            (&[&[a], &["10.0.0.1:22379"]], &[(1, a), (2, "10.0.0.1:22379")]),
            (&[&[both], &[]], &[(1, a), (1, b)]),
            (&[&[a, both], &[b, both]], &[(1, a), (2, b)]),
            (&[&[both], &[b]], &[(1, a)]),
            (&[&[a], &[a]], &[]),
            (&[&[a, "127.0.0.1:2379"], &["0.0.0.0:2379"]], &[(1, a)]),
            (&[&["127.0.0.1:1"], &["[::1]:1"]], &[(1, "127.0.0.1:1"), (2, "[::1]:1")]),
        ];
        for (urls, expected) in cases {
            let expected: Vec<_> = expected
                .iter()
                .map(|(id, address)| (*id, (*address).to_owned()))
                .collect();
            assert_eq!(guarded(urls), expected, "{urls:?}");
        }
    }

    #[tokio::test]
    async fn urls_resolve_to_canonical_addresses() {
        let cases = [
            ("https://[::ffff:10.0.0.1]:2379", Some("10.0.0.1:2379")),
            ("http://[fd00::1]:2379/", Some("[fd00::1]:2379")),
            ("10.0.0.1:2379", Some("10.0.0.1:2379")),
            ("unix://localhost:2379", None),
        ];
        for (url, expected) in cases {
            let expected = expected.map(|address| BTreeSet::from([address.parse().unwrap()]));
            assert_eq!(look_up(url).await, expected, "{url}");
        }
    }
}
