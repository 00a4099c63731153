//! Samples the status of all members over their peer ports, so that a client needs to reach only one member.
//!
//! The samples are diagnosed in `doctor`.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use api::{
    metrics::{exposition, process::Process, render},
    web::http::variables,
};
use doctor::{Cluster, Metrics, Status, Told, unix_ms};
use proto::node::Member;
use tokio::{sync::Mutex, time::sleep};

use super::{Node, others::Other};
use crate::limits;

/// Path of the status page on the peer port.
pub const PAGE: &str = "/looks";
/// A path that every release serves.
const VERSION: &str = "/version";

/// The latest status samples, oldest first.
#[derive(Default)]
pub struct Looks(Mutex<VecDeque<Sample>>);

struct Sample {
    at: Instant,
    cluster: Arc<Cluster>,
}

impl Looks {
    /// Returns a member's metrics in the oldest sample, which is the baseline for the current ones.
    fn before(looks: &VecDeque<Sample>, member: u64) -> Metrics {
        let first = looks.front().and_then(|look| {
            let known = look.cluster.members.iter().find(|known| known.id == member)?;
            known.told.as_ref().ok()
        });
        first.map(|told| told.now.clone()).unwrap_or_default()
    }
}

impl Node {
    /// Returns the status of all members, now and a few seconds ago. Concurrent callers share one sample.
    pub async fn everyone(&self) -> Arc<Cluster> {
        let mut looks = self.looks.0.lock().await;
        if let Some(last) = looks.back().filter(|last| last.at.elapsed() < limits::LOOKS_EVERY) {
            return Arc::clone(&last.cluster);
        }
        while looks
            .front()
            .is_some_and(|first| first.at.elapsed() > limits::LOOKS_BACK_MAX)
        {
            looks.pop_front();
        }
        if looks.is_empty() {
            let first = self.sample_all(&looks).await;
            looks.push_back(first);
            sleep(limits::FIRST_LOOK_LASTS).await;
        }
        let last = self.sample_all(&looks).await;
        let cluster = Arc::clone(&last.cluster);
        looks.push_back(last);
        if looks.len() > limits::LOOKS_MAX {
            looks.pop_front();
        }
        cluster
    }

    async fn sample_all(&self, looks: &VecDeque<Sample>) -> Sample {
        let (view, at) = (self.latest(), Instant::now());
        let own = read(&self.look_page(), unix_ms());
        let mut told = self.ask_others(sample_peer).await;
        told.insert(self.identity.member_id, own);
        let described = |member: Member| {
            let told = told.remove(&member.id);
            let told = told.unwrap_or_else(|| Err("this member stops".to_owned()));
            doctor::Member {
                id: member.id,
                has_started: !member.name.is_empty(),
                name: if member.name.is_empty() {
                    format!("{:x}", member.id)
                } else {
                    member.name
                },
                is_learner: member.is_learner,
                endpoint: member.client_urls.into_iter().next().unwrap_or_default(),
                told: told.map(|told| Told {
                    before: Looks::before(looks, member.id),
                    ..told
                }),
            }
        };
        let mut members: Vec<_> = view.membership().members.iter().cloned().map(described).collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let watched = looks.front().map_or(Duration::ZERO, |first| at - first.at);
        let alarms = view.alarms().clone();
        Sample {
            at,
            cluster: Arc::new(Cluster {
                members,
                alarms,
                watched,
            }),
        }
    }

    /// Returns this member's status page.
    pub fn look_page(&self) -> String {
        let facts = self.facts();
        let status = Status {
            leader: facts.status.raft.leader,
            term: facts.status.raft.term,
            applied_index: facts.status.raft.applied,
            used_bytes: facts.store.live_bytes,
            quota_bytes: facts.quota_bytes.unwrap_or_default(),
        };
        let mut metrics = exposition::Page::default();
        render(&mut metrics, &facts, &Process::this());
        doctor::Page {
            status,
            metrics: &metrics.into_text(),
            variables: variables(&self.flags),
        }
        .write()
    }
}

fn sample_peer(other: &Other<'_>) -> Result<Told, String> {
    let sent = unix_ms();
    match other.page(PAGE) {
        Ok(page) => read(&page, sent),
        Err(_) if other.page(VERSION).is_ok() => {
            Err("it runs an earlier release, which does not tell other members".to_owned())
        }
        Err(why) => Err(why),
    }
}

fn read(page: &str, sent_ms: i64) -> Result<Told, String> {
    Told::read(page, sent_ms, unix_ms())
        .ok_or_else(|| "it runs another release, whose answer is not understood".to_owned())
}
