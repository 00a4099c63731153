//! Sets and removes whole users and roles, as a restore does, or replaces them all with those of a standby's source.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use proto::{
    Error,
    authpb::{self, Role},
    node::{AuthUser, CopiedUsers, EnableAuth, RestoreUsers},
};

use super::{
    Auth, Principal,
    change::{Difference, difference, state_row},
    memory::role_bytes,
};
use crate::format::{layout, state::REVISION_MAX};

const LOCKS_OUT: Error =
    Error::FailedPrecondition("dipper: with these users, root or the caller could no longer administer the cluster");

impl Auth {
    /// Returns the request that sets all users and roles of this version, and removes none.
    pub fn to_request(&self) -> RestoreUsers {
        RestoreUsers {
            roles: self.roles.values().cloned().collect(),
            users: self.users.values().filter_map(|user| user.row.user.clone()).collect(),
            ..RestoreUsers::default()
        }
    }

    /// Returns the request that gives a standby this version.
    pub fn to_copy(&self) -> CopiedUsers {
        let RestoreUsers { roles, users, .. } = self.to_request();
        CopiedUsers {
            roles,
            users,
            auth_revision: self.revision(),
            enable: self.is_enabled().then(EnableAuth::default),
        }
    }

    /// Returns whether this version is a copy of another cluster's, without a later change.
    pub fn is_copy(&self) -> bool {
        self.state.copied_revision == self.state.revision
    }

    /// Returns the version that `copy` describes, and the records in which it differs. The caller may lose its access:
    /// a user whom the source has revoked must not be able to prevent that.
    pub(crate) fn copied(&self, copy: &CopiedUsers) -> Result<(Self, Vec<Difference>), Error> {
        if !(1..=REVISION_MAX as u64).contains(&copy.auth_revision) {
            return Err(Error::InvalidArgument("dipper: the auth revision is out of range"));
        }
        // A token of a changed password is recognized only by its lower auth revision. Otherwise all tokens must end.
        let keeps_tokens = self.is_enabled() && !self.token_key().is_empty() && copy.auth_revision > self.revision();
        let mut after = Self::default();
        after.state.revision = copy.auth_revision;
        after.state.copied_revision = copy.auth_revision;
        for role in &copy.roles {
            after.replace_role(&role.name, Some(role))?;
        }
        for user in &copy.users {
            if let Some((name, old)) = self.users.get_key_value(&user.name).filter(|_| keeps_tokens) {
                after.set_user(name.clone(), old.row.clone());
            }
            after.replace_user(user)?;
        }
        if let Some(enable) = &copy.enable {
            let token_key = if keeps_tokens {
                self.token_key()
            } else {
                &enable.token_key
            };
            after.state.token_key = Bytes::copy_from_slice(token_key);
            after.state.is_enabled = true;
        }
        if after.may_administer(&Principal::MEMBER).is_err() {
            return Err(LOCKS_OUT);
        }
        let roles = self.roles().chain(after.roles()).collect();
        let users = self.users().chain(after.users()).collect();
        let mut differences = self.differences_from(&after, roles, users);
        differences.push(self.state_difference_from(&after));
        Ok((after, differences))
    }

    /// Returns the version that results from `request`, and the records in which it differs. Its auth revision is at least
    /// the store's `revision`, so that no token of the backup's history is valid for a user whose password it sets.
    pub(crate) fn replaced(
        &self,
        request: &RestoreUsers,
        principal: &Principal,
        revision: i64,
    ) -> Result<(Self, Vec<Difference>), Error> {
        let mut after = self.clone();
        after.state.revision = (self.revision() + 1).max(revision as u64);
        let mut roles = BTreeSet::new();
        let mut users = BTreeSet::new();
        for name in &request.removed_roles {
            after.replace_role(name, None)?;
            roles.insert(name);
        }
        for role in &request.roles {
            after.replace_role(&role.name, Some(role))?;
            roles.insert(&role.name);
        }
        for name in &request.removed_users {
            after.remove_user(name);
            users.insert(name);
        }
        for user in &request.users {
            after.replace_user(user)?;
            users.insert(&user.name);
        }
        if after.may_administer(&Principal::MEMBER).is_err() || after.may_administer(principal).is_err() {
            return Err(LOCKS_OUT);
        }
        let mut differences = self.differences_from(&after, roles, users);
        if differences.is_empty() {
            return Ok((self.clone(), differences));
        }
        differences.push(self.state_difference_from(&after));
        Ok((after, differences))
    }

    /// Returns the records of `roles` and `users` that are different in `after`.
    fn differences_from(&self, after: &Self, roles: BTreeSet<&Bytes>, users: BTreeSet<&Bytes>) -> Vec<Difference> {
        let mut differences = Vec::new();
        for name in roles {
            differences.extend(difference(
                layout::role(name),
                self.roles.get(name),
                after.roles.get(name),
            ));
        }
        for name in users {
            let [old, new] = [self, after].map(|auth| auth.users.get(name).map(|user| &user.row));
            differences.extend(difference(layout::user(name), old, new));
        }
        differences
    }

    fn state_difference_from(&self, after: &Self) -> Difference {
        let old = state_row(&self.state).map(|(_, row)| row);
        let new = after.state.encode_to_vec().into();
        (Bytes::from_static(layout::AUTH), old, Some(new))
    }

    fn replace_role(&mut self, name: &[u8], role: Option<&Role>) -> Result<(), Error> {
        let name = str::from_utf8(name).ok().filter(|name| !name.is_empty());
        let name = name.ok_or(Error::RoleEmpty)?;
        self.bytes -= self.roles.get(name.as_bytes()).map_or(0, role_bytes);
        self.roles.remove_mut(name.as_bytes());
        if let Some(role) = role.map(detached) {
            self.bytes += role_bytes(&role);
            self.roles.insert_mut(role.name.clone(), role);
        }
        self.groups.recompute_permissions(name, &self.roles);
        Ok(())
    }

    /// Sets a user, whose tokens stay valid if the password is the same.
    fn replace_user(&mut self, user: &authpb::User) -> Result<(), Error> {
        if user.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        let mut user = detached(user);
        user.roles.sort_unstable();
        user.roles.dedup();
        let old = self.users.get(&user.name).map(|old| &old.row);
        let has_same_password = |old: &authpb::User| old.password == user.password && old.options == user.options;
        let unchanged = old.filter(|old| old.user.as_ref().is_some_and(has_same_password));
        let changed_at = unchanged.map_or(self.state.revision, |old| old.changed_at);
        let name = user.name.clone();
        let user = Some(user);
        self.set_user(name, AuthUser { user, changed_at });
        Ok(())
    }
}

/// Returns a copy of `message` that does not keep the buffer of its log entry in memory.
fn detached<M: Message + Default>(message: &M) -> M {
    M::decode(&message.encode_to_vec()[..]).expect("an encoded message can be decoded")
}
