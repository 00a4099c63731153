//! Queries on the replicated membership table.

use crate::node::{Member, Membership};

impl Membership {
    /// Returns the member with this ID.
    pub fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the voting members.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }
}

impl Member {
    /// Returns whether the member has ever served clients. A member publishes its client URLs when it starts serving.
    pub fn has_served(&self) -> bool {
        !self.client_urls.is_empty()
    }
}
