//! Peers that joined the cluster after the last membership change that this member has applied.
//!
//! ```text
//!   peer: Hello                -> NOT_A_MEMBER
//!   peer: Hello with its table -> NOT_A_MEMBER, but the peer is now provisional and is dialled at its URLs
//!   peer: Hello                -> accepted
//! ```
//! A provisional peer can be the leader or a candidate, so this member can vote and catch up. It stops being
//! provisional when the local table lists it, removes it, or contradicts it. `replica::joined_later` has the rule.

use std::collections::BTreeMap;

use proto::node::{Hello, MemberIds, Membership};
use replica::{joined_later, limits::MEMBERS_MAX};
use tokio::sync::watch;

use super::PeerUrls;

/// The provisional peers of one member.
pub(super) struct ProvisionalPeers {
    own_id: u64,
    peers: watch::Sender<BTreeMap<u64, Claim>>,
}

/// The URLs and the member table that a peer presented.
pub(super) struct Claim {
    urls: Vec<String>,
    ids: MemberIds,
}

impl ProvisionalPeers {
    pub fn new(own_id: u64) -> Self {
        let peers = watch::Sender::default();
        Self { own_id, peers }
    }

    /// Returns a receiver that is notified of each admission.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<u64, Claim>> {
        self.peers.subscribe()
    }

    /// Admits the sender of `hello` if it joined after `table`. Returns whether it was admitted.
    pub fn admit(&self, table: &Membership, hello: &Hello) -> bool {
        let Some(ids) = &hello.member_ids else { return false };
        if hello.peer_urls.is_empty() || !joined_later(self.own_id, table, hello.from, ids) {
            return false;
        }
        self.peers.send_if_modified(|peers| {
            let has_capacity = peers.len() < MEMBERS_MAX;
            if has_capacity {
                let (urls, ids) = (hello.peer_urls.clone(), ids.clone());
                peers.insert(hello.from, Claim { urls, ids });
            }
            has_capacity
        })
    }

    pub fn contains(&self, id: u64) -> bool {
        self.peers.borrow().contains_key(&id)
    }

    /// Drops the provisional peers that `table` now lists, removes or contradicts. Returns the ids of the dropped peers
    /// that are not members.
    pub fn prune(&self, table: &Membership) -> Vec<u64> {
        let mut rejected = Vec::new();
        self.peers.send_if_modified(|peers| {
            let decided = peers.extract_if(.., |id, claim| !joined_later(self.own_id, table, *id, &claim.ids));
            rejected.extend(decided.map(|(id, _)| id).filter(|id| table.member(*id).is_none()));
            // Do not notify: the only subscriber is the caller.
            false
        });
        rejected
    }

    pub fn urls(&self) -> Vec<PeerUrls> {
        let peers = self.peers.borrow();
        peers.iter().map(|(id, claim)| (*id, claim.urls.clone())).collect()
    }
}
