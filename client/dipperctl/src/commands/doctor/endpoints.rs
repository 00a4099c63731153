//! Samples the given endpoints, whatever cluster they belong to. All but the status works without a login.

use std::{cmp::Reverse, mem};

use doctor::{Endpoint, MemberReport, NoReport, Notices};
use futures_util::future::{join, join_all};

use super::{pages, sample::to_status};
use crate::{args::global::Global, failure::Failure, support::member_clients::cause};

/// etcd's conventional client port, and the ports for metrics and for peers that go with it.
const CLIENT_PORT: &str = ":2379";
const OTHER_PORTS: [u16; 2] = [2381, 2380];

/// Takes the first sample of every endpoint.
pub async fn sample(global: &Global) -> Result<Vec<Endpoint>, Failure> {
    let samples = join_all(global.endpoints.iter().map(|url| sample_one(global, url))).await;
    samples.into_iter().collect()
}

/// Takes the second sample of the endpoints that have responded, or wait to start.
pub async fn sample_again(global: &Global, endpoints: &mut [Endpoint]) -> Result<(), Failure> {
    let is_silent = |none: &NoReport| !none.cause.starts_with(NoReport::WAITING);
    let running = endpoints
        .iter_mut()
        .filter(|endpoint| !endpoint.report.as_ref().is_err_and(is_silent));
    let samples = running.map(|endpoint| async move {
        let now = sample_one(global, &endpoint.url).await?;
        if let (Ok(before), Ok(now)) = (mem::replace(endpoint, now).report, &mut endpoint.report) {
            now.before = before.now;
        }
        Ok(())
    });
    join_all(samples).await.into_iter().collect()
}

/// If the endpoints belong to several clusters, returns those of the cluster that has the most, and then the most keys.
pub fn of_main_cluster(endpoints: &[Endpoint]) -> Option<Vec<String>> {
    let known = endpoints
        .iter()
        .filter_map(|one| Some((&one.url, one.report.as_ref().ok()?)));
    let known: Vec<_> = known.filter(|(_, report)| report.cluster_id != 0).collect();
    let urls_of = |cluster_id| {
        let members = known.iter().filter(|(_, report)| report.cluster_id == cluster_id);
        members.map(|(url, _)| (*url).clone()).collect::<Vec<_>>()
    };
    let (_, main) = known.iter().min_by_key(|(_, report)| {
        let keys = report.now.get("etcd_debugging_mvcc_keys_total").unwrap_or_default();
        Reverse((urls_of(report.cluster_id).len(), keys as u64))
    })?;
    Some(urls_of(main.cluster_id)).filter(|urls| urls.len() < known.len())
}

async fn sample_one(global: &Global, url: &str) -> Result<Endpoint, Failure> {
    let client = global.client_of(&[url])?.with_deadline(pages::TIMEOUT);
    let anonymous = global.without_login().client_of(&[url])?.with_deadline(pages::TIMEOUT);
    let (status, metrics) = join(client.status(), pages::metrics(&anonymous, url)).await;
    let mut report = MemberReport {
        now: metrics,
        ..MemberReport::default()
    };
    if report.is_dipper() {
        report.set_config(pages::config(&anonymous, url).await);
    }
    let waiting = report.notices().and_then(Notices::waiting_cause);
    let cause = match (status, waiting) {
        (Err(_), Some(cause)) => Some(cause),
        (Err(error), None) if report.now.is_empty() => Some(why_waiting(url).await.unwrap_or_else(|| cause(error))),
        (Err(_), None) => None,
        (Ok(status), _) => {
            report.status = to_status(&status);
            report.cluster_id = status.header.map_or(0, |header| header.cluster_id);
            None
        }
    };
    let url = url.to_owned();
    Ok(Endpoint {
        report: cause.map_or(Ok(report), |cause| {
            Err(NoReport {
                url: url.clone(),
                cause,
            })
        }),
        url,
    })
}

/// Returns the cause for a [`NoReport`] if the member at `url` waits to start. Its client port is closed then.
async fn why_waiting(url: &str) -> Option<String> {
    let urls: Vec<_> = std::iter::once(url.to_owned()).chain(other_ports(url)).collect();
    let causes = join_all(urls.iter().map(|url| pages::waiting(url))).await;
    causes.into_iter().flatten().next()
}

/// Returns the plaintext URLs at which a member with the client URL `url` listens by convention.
fn other_ports(url: &str) -> Vec<String> {
    let address = ["http://", "https://"]
        .iter()
        .find_map(|scheme| url.strip_prefix(scheme));
    let host = address.unwrap_or(url).trim_end_matches('/').strip_suffix(CLIENT_PORT);
    let urls = host.map(|host| OTHER_PORTS.map(|port| format!("http://{host}:{port}")));
    urls.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_ports_are_tried_only_next_to_the_conventional_client_port() {
        for url in ["https://m1:2379/", "http://m1:2379", "m1:2379"] {
            assert_eq!(other_ports(url), ["http://m1:2381", "http://m1:2380"]);
        }
        assert_eq!(other_ports("http://m1:12379"), [""; 0]);
    }
}
