//! `--discovery-srv`: finds endpoints in a domain's DNS SRV records.
//!
//! ```text
//!   _etcd-client-ssl._tcp.example.com  SRV 0 0 2379 a.example.com   https://a.example.com:2379
//!   _etcd-client._tcp.example.com      SRV 0 0 2379 b.example.com   http://b.example.com:2379
//! ```
//! If DNS yields no usable endpoint, dipperctl fails. etcdctl falls back to its default endpoint instead, which could
//! belong to a different cluster.

use clap::{ArgAction, Args};
use host::{Url, addresses::dns::NameServers};

use crate::{
    failure::{Exit, Failure},
    output::print_note,
};

// The flags for DNS discovery. The fields repeat the struct's name because clap derives the flag names from them.
#[allow(clippy::struct_field_names)]
#[derive(Clone, Debug, Default, Args)]
pub struct Discovery {
    /// Domain name to query for SRV records describing cluster endpoints
    #[arg(short = 'd', long, env = "ETCDCTL_DISCOVERY_SRV", global = true)]
    discovery_srv: Option<String>,
    /// Service name to query when using DNS discovery
    #[arg(long, env = "ETCDCTL_DISCOVERY_SRV_NAME", global = true)]
    discovery_srv_name: Option<String>,
    /// Accept insecure SRV records describing cluster endpoints
    #[arg(long, env = "ETCDCTL_INSECURE_DISCOVERY", default_value_t = true, default_missing_value = "true",
        num_args = 0..=1, require_equals = true, action = ArgAction::Set, global = true)]
    insecure_discovery: bool,
}

impl Discovery {
    fn domain(&self) -> Option<&String> {
        self.discovery_srv.as_ref().filter(|domain| !domain.is_empty())
    }

    /// Returns the domain that server certificates must match instead of the hosts named in the SRV records. Returns
    /// `None` if discovery is off or `--insecure-discovery` is set.
    pub fn server_name(&self) -> Option<&String> {
        self.domain().filter(|_| !self.insecure_discovery)
    }

    /// Resolves the endpoints, or returns `None` if `--discovery-srv` is not set.
    pub fn endpoints(&self) -> Result<Option<Vec<String>>, Failure> {
        let Some(domain) = self.domain() else { return Ok(None) };
        let refused = |why: String| Failure::new(Exit::Error, format!("--discovery-srv {domain}: {why}"));
        let discovery = host::Discovery {
            domain: domain.clone(),
            suffix: self.discovery_srv_name.clone().filter(|name| !name.is_empty()),
        };
        let servers = NameServers::of_system();
        let found = discovery
            .urls("etcd-client", |name| servers.srv(name))
            .map_err(refused)?;
        let (secure, insecure): (Vec<_>, Vec<_>) = found.into_iter().partition(Url::is_tls);
        let mut endpoints: Vec<String> = secure.iter().map(ToString::to_string).collect();
        for url in insecure {
            if self.insecure_discovery {
                endpoints.push(url.to_string());
            } else {
                print_note(&format!("ignoring discovered insecure endpoint \"{url}\""));
            }
        }
        if endpoints.is_empty() {
            return Err(refused("the SRV records contain no secure endpoint".to_owned()));
        }
        Ok(Some(endpoints))
    }
}
