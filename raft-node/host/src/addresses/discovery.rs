//! Discovers a service's URLs from the DNS SRV records of a domain. The `dns` module sends the queries.

use std::io;

use crate::{Url, addresses::dns::Srv};

/// Settings of DNS SRV discovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discovery {
    pub domain: String,
    /// Suffix of the service name. For example, the suffix `a` selects `_etcd-server-a._tcp`.
    pub suffix: Option<String>,
}

impl Discovery {
    fn name(&self, service: &str) -> String {
        let suffix = self
            .suffix
            .iter()
            .map(|suffix| format!("-{suffix}"))
            .collect::<String>();
        format!("_{service}{suffix}._tcp.{}", self.domain.trim_end_matches('.'))
    }

    /// Returns a service's `https` and `http` URLs. `lookup` looks up the SRV records of a name.
    pub fn urls(&self, service: &str, lookup: impl Fn(&str) -> io::Result<Vec<Srv>>) -> Result<Vec<Url>, String> {
        let (mut urls, mut without) = (Vec::new(), Vec::new());
        for (service, scheme) in [(format!("{service}-ssl"), "https"), (service.to_owned(), "http")] {
            let name = self.name(&service);
            match lookup(&name) {
                Ok(records) if records.is_empty() => without.push(format!("{name} has no SRV records")),
                Ok(records) => {
                    for Srv { target, port } in records {
                        let url = Url::parse(&format!("{scheme}://{target}:{port}"), &name);
                        urls.push(url.map_err(|error| error.to_string())?);
                    }
                }
                Err(error) => without.push(format!("{name}: {error}")),
            }
        }
        if urls.is_empty() {
            Err(without.join("; "))
        } else {
            Ok(urls)
        }
    }
}
