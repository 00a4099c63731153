//! Joins a running cluster (`--initial-cluster-state existing`). The member must already have been added. It fetches
//! the member list from a peer, and finds its own ID there by its peer URLs. The rest of the cluster's state arrives
//! with the first snapshot.
//!
//! Members are added with `member add` or `member replace`.

use std::{
    io,
    net::IpAddr,
    sync::{Arc, mpsc},
    thread,
    time::Instant,
};

use host::{
    Cause, ClusterId, MemberId, StartError, Url,
    data_dir::{DataDir, NewIdentity},
    limits::STARTUP_REQUEST_TIMEOUT,
};
use serde_json::Value;
use slog::{Logger, info, warn};

use crate::{
    config::{Config, are_same_addresses, resolve},
    limits,
    node::{Node, others::fan_out},
    peer::{Credentials, Page, PeerUrls, http_get_within},
};

/// The cluster as a peer describes it.
#[derive(Debug)]
pub struct Cluster {
    pub id: ClusterId,
    /// This member's ID, found by matching its peer URLs against the member list.
    pub own: MemberId,
    /// Whether the member `own` has published its client URLs, which a member does the first time it serves.
    pub is_started: bool,
    pub others: Vec<PeerUrls>,
}

impl Cluster {
    pub(in crate::node) fn newcomer(&self) -> NewIdentity {
        NewIdentity {
            cluster: self.id,
            member: self.own,
        }
    }

    /// Returns whether the identity that the cluster reports should replace the identity stored in `unused`, a data
    /// directory that has never taken part in a cluster. If the cluster ID is the same, the reported member must have a
    /// different ID and must never have started. A lagging peer may still report the old member that is being replaced.
    pub(in crate::node) fn supersedes(&self, unused: &DataDir) -> bool {
        self.id != unused.cluster || (self.own != unused.member && !self.is_started)
    }
}

/// The reason why this member could not learn its identity from any peer.
#[derive(Debug)]
pub struct NotFound {
    why: String,
    /// Whether a peer responded but its member list did not include this member.
    is_unlisted: bool,
}

struct Listed {
    id: u64,
    peer_urls: Vec<String>,
    is_started: bool,
    is_learner: bool,
}

/// This member's peer URLs, and those of the other members in `--initial-cluster`.
#[derive(Clone)]
pub struct JoinUrls {
    own: Vec<Url>,
    pub(super) others: Vec<String>,
    credentials: Credentials,
}

impl JoinUrls {
    pub fn of(config: &Config, credentials: &Credentials) -> Self {
        let own = config.own_peer_urls().to_vec();
        let members = config.initial_cluster.iter().flat_map(|member| &member.peer_urls);
        let others = members.filter(|url| !own.contains(url));
        Self {
            others: others.map(|url| url.as_str().to_owned()).collect(),
            own,
            credentials: credentials.clone(),
        }
    }

    /// Queries all peers concurrently and returns the first response that lists this member.
    pub fn query_peers(&self) -> Result<Cluster, NotFound> {
        let (mut failures, mut is_unlisted) = (Vec::new(), false);
        for (url, page) in request_members(&self.others, &self.credentials) {
            is_unlisted |= page.is_ok();
            match page.and_then(|page| read(&page, &self.own, resolve)) {
                Ok(cluster) => return Ok(cluster),
                Err(why) => failures.push(format!("{url}: {why}")),
            }
        }
        failures.sort();
        let why = failures.join("; ");
        Err(NotFound { why, is_unlisted })
    }

    /// Retries [`Self::query_peers`] until [`limits::JOIN_TIMEOUT`] has passed. An attempt in progress may run past
    /// that timeout.
    fn query_with_retries(&self, logger: &Logger) -> Result<Cluster, NotFound> {
        let began = Instant::now();
        loop {
            match self.query_peers() {
                Ok(cluster) => {
                    info!(logger, "joining a cluster"; "cluster" => %cluster.id, "member" => %cluster.own);
                    return Ok(cluster);
                }
                Err(failure) if began.elapsed() + limits::JOIN_RETRY_EVERY >= limits::JOIN_TIMEOUT => {
                    return Err(failure);
                }
                Err(failure) => warn!(logger, "cannot join the cluster yet"; "error" => failure.why),
            }
            thread::sleep(limits::JOIN_RETRY_EVERY);
        }
    }
}

impl NotFound {
    fn into_refusal(self) -> StartError {
        let why = self.why;
        let text = format!(
            "cannot join the cluster: {why}. Add this member first (dipperctl member add, or member replace), with the \
             URLs of --initial-advertise-peer-urls"
        );
        StartError::new(Cause::Joining, text)
    }
}

/// Requests the member list from all `urls` concurrently and yields the results as they arrive. If the caller stops
/// iterating, the remaining requests continue until they complete or time out.
pub(in crate::node) fn request_members(
    urls: &[String],
    credentials: &Credentials,
) -> mpsc::IntoIter<(String, Result<Page, String>)> {
    let (credentials, timeouts) = (credentials.clone(), (STARTUP_REQUEST_TIMEOUT, STARTUP_REQUEST_TIMEOUT));
    fan_out(urls.to_vec(), move |url| {
        http_get_within(url, "/members", &credentials, timeouts)
    })
}

/// Requests this member's identity from its peers. Retries, because the network may be down briefly on either side.
pub fn find(config: &Config, credentials: &Credentials, logger: &Logger) -> Result<Cluster, StartError> {
    let urls = JoinUrls::of(config, credentials);
    if urls.others.is_empty() {
        let text = "cannot join the cluster: --initial-cluster lists only this member. List all members, as printed by \
         'dipperctl member add' or 'member replace'";
        return Err(StartError::new(Cause::Joining, text));
    }
    urls.query_with_retries(logger).map_err(NotFound::into_refusal)
}

/// Like [`find`], but returns `None` if no peer responds.
pub(in crate::node) fn find_if_reachable(
    config: &Config,
    credentials: &Credentials,
    logger: &Logger,
) -> Result<Option<Cluster>, StartError> {
    let urls = JoinUrls::of(config, credentials);
    if urls.others.is_empty() {
        return Ok(None);
    }
    match urls.query_with_retries(logger) {
        Ok(cluster) => Ok(Some(cluster)),
        Err(failure) if failure.is_unlisted => Err(failure.into_refusal()),
        Err(_) => Ok(None),
    }
}

fn read(page: &Page, own: &[Url], resolve: impl Fn(&str) -> io::Result<Vec<IpAddr>>) -> Result<Cluster, String> {
    let mut members = listed(&page.body).ok_or("its member list is malformed")?;
    // Try learners that have not started first. Such a learner may be a replacement that reuses the URLs of the member
    // it replaces. Checking learners first also avoids resolving the other members' host names.
    members.sort_by_key(|member| (member.is_started, !member.is_learner));
    let mut unknown = String::new();
    let is_own = |member: &&Listed| {
        let urls = member
            .peer_urls
            .iter()
            .map(|url| Url::parse(url, "the list of members"));
        let is_same = match urls.collect::<Result<Vec<_>, _>>() {
            Ok(urls) => are_same_addresses(&urls, own, &resolve),
            Err(error) => Err(error.to_string()),
        };
        is_same.unwrap_or_else(|why| {
            unknown = format!(" ({why})");
            false
        })
    };
    let found = members.iter().find(is_own);
    let found = found.ok_or_else(|| {
        let own: Vec<&str> = own.iter().map(Url::as_str).collect();
        format!("no member is known at {}{unknown}", own.join(","))
    })?;
    Ok(Cluster {
        id: ClusterId(page.cluster_id),
        own: MemberId(found.id),
        is_started: found.is_started,
        others: members
            .iter()
            .filter(|member| member.id != found.id)
            .map(|member| (member.id, member.peer_urls.clone()))
            .collect(),
    })
}

fn listed(body: &str) -> Option<Vec<Listed>> {
    let members: Value = serde_json::from_str(body).ok()?;
    let strings = |value: &Value| -> Option<Vec<String>> {
        let texts = value.as_array()?.iter();
        texts.map(|text| Some(text.as_str()?.to_owned())).collect()
    };
    let read = |member: &Value| {
        Some(Listed {
            id: member["id"].as_u64()?,
            peer_urls: strings(&member["peerURLs"])?,
            is_started: member["clientURLs"].as_array().is_some_and(|urls| !urls.is_empty()),
            is_learner: member["isLearner"].as_bool().unwrap_or(false),
        })
    };
    members.as_array()?.iter().map(read).collect()
}

/// Until the first snapshot arrives, polls the peers for the member list and connects to the listed members. Polling is
/// needed because the membership may change while this member waits.
pub async fn follow(node: Arc<Node>, urls: JoinUrls) {
    while node.published.members.borrow().members.is_empty() {
        tokio::time::sleep(limits::JOIN_RETRY_EVERY).await;
        let urls_copy = urls.clone();
        let answer = tokio::task::spawn_blocking(move || urls_copy.query_peers()).await;
        // Check again, because the first snapshot may have arrived during the request.
        if let Ok(Ok(cluster)) = answer
            && node.published.members.borrow().members.is_empty()
        {
            node.peers.set_peers(cluster.others, Arc::default());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(urls: &[&str]) -> Vec<Url> {
        urls.iter().map(|url| Url::parse(url, "a test").unwrap()).collect()
    }

    fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
        match host {
            "b" => Ok(vec!["10.0.0.2".parse().unwrap()]),
            _ => Err(io::Error::other("no such host")),
        }
    }

    #[test]
    fn joining_member_takes_the_learner_id_without_dns_lookups_if_a_voter_has_the_same_url() {
        let body = r#"[{"id":1,"peerURLs":["http://a:1"],"clientURLs":["http://a:2"]},
            {"id":2,"peerURLs":["http://b:1"],"clientURLs":[]},
            {"id":3,"peerURLs":["http://b:1"],"clientURLs":[],"isLearner":true}]"#;
        let page = Page {
            cluster_id: 7,
            body: body.to_owned(),
        };
        let found = read(&page, &urls(&["http://b:1"]), |host| panic!("resolved {host}")).unwrap();
        assert_eq!(found.own, MemberId(3));
    }

    #[test]
    fn joining_member_with_reused_urls_gets_the_unstarted_member_id() {
        let body = r#"[{"id":18446744073709551615,"peerURLs":["http://a:1"],"name":"a","clientURLs":["http://a:2"]},
            {"id":2,"peerURLs":["http://b:1","http://b:3"],"name":"b","clientURLs":["http://b:2"]},
            {"id":3,"peerURLs":["http://b:3","http://b:1"],"name":"","clientURLs":[]}]"#;
        let page = Page {
            cluster_id: 7,
            body: body.to_owned(),
        };
        for own in [["http://b:1", "http://b:3"], ["http://10.0.0.2:3", "http://b:1"]] {
            let found = read(&page, &urls(&own), resolve).unwrap();
            assert_eq!((found.id, found.own), (ClusterId(7), MemberId(3)));
            assert_eq!(
                found.others.iter().map(|(id, _)| *id).collect::<Vec<_>>(),
                [u64::MAX, 2]
            );
        }
        // A subset of a member's URLs does not match that member.
        assert_eq!(
            read(&page, &urls(&["http://b:1"]), resolve).unwrap_err(),
            "no member is known at http://b:1 (cannot resolve a: no such host)"
        );
        let odd = Page {
            cluster_id: 7,
            body: "{}".to_owned(),
        };
        assert!(read(&odd, &urls(&["http://b:1"]), resolve).is_err());
    }
}
