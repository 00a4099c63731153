//! Sends HTTP requests to the peer ports of the other members.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    thread::{self, ScopedJoinHandle},
    time::Duration,
};

use api::tls::Tls;
use proto::node::Member;

use super::Node;
use crate::peer::ask;

/// A peer to send requests to.
pub struct Other<'a> {
    member: &'a Member,
    tls: Option<&'a Arc<Tls>>,
    election_timeout: Duration,
}

impl Other<'_> {
    /// Fetches `path` from the first peer URL that responds. Blocks, with the peer timeouts.
    pub fn page(&self, path: &str) -> Result<String, String> {
        let mut why = "it has no peer URLs".to_owned();
        for url in &self.member.peer_urls {
            match ask(url, path, self.tls, self.election_timeout) {
                Ok(page) => return Ok(page.body),
                Err(error) => why = error,
            }
        }
        Err(why)
    }
}

impl Node {
    /// Runs `question` for all peers concurrently, so that one that hangs does not delay the other requests.
    pub async fn ask_others<T: Send + 'static>(
        &self,
        question: impl Fn(&Other<'_>) -> Result<T, String> + Send + Sync + 'static,
    ) -> BTreeMap<u64, Result<T, String>> {
        let (own, tls) = (self.identity.member_id, self.certificates.peers.clone());
        let mut others = self.latest().membership().members.clone();
        others.retain(|member| member.id != own);
        let election_timeout = self.limits.election_timeout;
        let ask = move || ask_all(&others, tls.as_ref(), election_timeout, &question);
        self.blocking.spawn_blocking(ask).await.unwrap_or_default()
    }
}

fn ask_all<T: Send>(
    others: &[Member],
    tls: Option<&Arc<Tls>>,
    election_timeout: Duration,
    question: &(impl Fn(&Other<'_>) -> Result<T, String> + Sync),
) -> BTreeMap<u64, Result<T, String>> {
    thread::scope(|scope| {
        let begin = |member| {
            let asking = thread::Builder::new().name("ask".to_owned());
            let other = Other {
                member,
                tls,
                election_timeout,
            };
            (member, asking.spawn_scoped(scope, move || question(&other)))
        };
        let asked: Vec<(&Member, _)> = others.iter().map(begin).collect();
        let answer = |(member, asking): (&Member, io::Result<ScopedJoinHandle<'_, _>>)| {
            let told = asking.map_err(|error| format!("cannot ask it: {error}"));
            let told = told.and_then(|asking| asking.join().unwrap_or_else(|_| Err("cannot ask it".to_owned())));
            (member.id, told)
        };
        asked.into_iter().map(answer).collect()
    })
}
