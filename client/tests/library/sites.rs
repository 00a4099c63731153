//! A cluster whose members are each reached over a link that can be slow, narrow, or drop all packets.

use std::time::Duration;

use testkit::{Cluster, proxy::Proxy};

/// A cluster whose members advertise their links as their client URLs.
pub struct Sites {
    pub cluster: Cluster,
    pub links: Vec<Proxy>,
}

impl Sites {
    pub fn start(members: usize, flags: &[&str]) -> Self {
        Self::start_with(members, flags, |_| {})
    }

    /// Like [`Sites::start`], but lets `prepare` change the members' command lines first.
    pub fn start_with(members: usize, flags: &[&str], prepare: impl FnOnce(&mut Cluster)) -> Self {
        let mut cluster = Cluster::prepare_dipper(members, flags);
        let links: Vec<_> = (0..members)
            .map(|i| Proxy::start(cluster.address(i), Duration::ZERO))
            .collect();
        for (i, link) in links.iter().enumerate() {
            cluster.member_mut(i).set_flag("advertise-client-urls", &link.url());
        }
        prepare(&mut cluster);
        cluster.start_all();
        Self { cluster, links }
    }

    /// Returns the indexes of all members, starting with the leader.
    pub fn leader_first<const N: usize>(&self) -> [usize; N] {
        let leader = self.cluster.await_leader(Duration::from_mins(1));
        std::array::from_fn(|at| (leader + at) % N)
    }

    pub fn urls(&self, members: &[usize]) -> Vec<String> {
        members.iter().map(|&i| self.links[i].url()).collect()
    }

    /// Returns a client that reaches member `i` without its link.
    pub fn direct(&self, i: usize) -> dipper_client::Client {
        let options = dipper_client::ConnectOptions {
            writes: dipper_client::Writes::ToEndpoints,
            ..crate::auto_sync::options()
        };
        dipper_client::Client::lazy([self.cluster.client_url(i)], options).unwrap()
    }

    pub async fn id(&self, i: usize) -> u64 {
        self.direct(i).status().await.unwrap().header.unwrap().member_id
    }
}
