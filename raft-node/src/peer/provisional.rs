//! Tracks provisional peers: members that joined the cluster after the last membership change that this member has
//! applied, and so are missing from its member table.
//!
//! ```text
//!   peer: Hello                -> NOT_A_MEMBER
//!   peer: Hello with its table -> NOT_A_MEMBER, but the peer is now provisional and is dialled at its URLs
//!   peer: Hello                -> accepted
//! ```
//! A provisional peer may be the leader or a candidate, so this member must talk to it in order to catch up or vote. A
//! peer stops being provisional once the local table lists it as a member, lists it as removed, or conflicts with the
//! table that the peer presented. `replica::joined_later` implements this rule.

use std::collections::BTreeMap;

use proto::node::{Hello, MemberIds, Membership};
use replica::{MemberId, joined_later, limits::MEMBERS_MAX};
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

    /// Returns a receiver that is notified whenever a provisional peer is added.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<u64, Claim>> {
        self.peers.subscribe()
    }

    /// Adds the sender of `hello` as a provisional peer if it joined the cluster after the last change in `table`.
    /// Returns whether the sender was added.
    pub fn admit(&self, table: &Membership, hello: &Hello) -> bool {
        let Some(ids) = &hello.member_ids else { return false };
        if hello.peer_urls.is_empty() || !joined_later(MemberId(self.own_id), table, MemberId(hello.from), ids) {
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

    /// Drops each provisional peer that `table` now lists as a member, lists as removed, or conflicts with. Returns the
    /// IDs of the dropped peers that did not become members.
    pub fn prune(&self, table: &Membership) -> Vec<u64> {
        let mut rejected = Vec::new();
        self.peers.send_if_modified(|peers| {
            let decided = peers.extract_if(.., |id, claim| {
                !joined_later(MemberId(self.own_id), table, MemberId(*id), &claim.ids)
            });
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
