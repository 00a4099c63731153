//! Authorization: users, roles and their key permissions. Everything is held in memory because every request is
//! checked. A read is checked against the users and roles in the `View` that serves the read.
//!
//! ```text
//!   before a command is proposed   may(principal, op), ignoring leases    keeps denied commands out of the log
//!   when it is applied             may(principal, op), checking leases    the state may have changed since
//!   before a View is read          may_read(principal, range)
//! ```
//! `change` and `replace` apply changes to users and roles, `permissions` decides which requests a set of roles allows, `groups`
//! shares those permissions between users, `key_ranges` holds the keys that a user may access, and `memory` estimates
//! their size. The server authenticates clients, using the token key stored here.

mod change;
mod groups;
mod key_ranges;
mod memory;
mod permissions;
mod replace;
#[cfg(test)]
mod tests;

pub(crate) use self::change::{Difference, raised, state_row};
pub use self::{
    change::encoded,
    key_ranges::KeyRanges,
    permissions::{Attached, ROOT},
};

use self::{
    groups::{GroupId, Groups},
    permissions::{Permissions, Roles},
};
use crate::{
    engine::{Family, Rows, corrupt},
    format::layout,
};
use bytes::Bytes;
use prost::Message;
use proto::{
    Askers, Error, KeyRange,
    authpb::{Permission, permission::Type},
    etcdserverpb::TxnRequest,
    node::{AuthState, AuthUser, Command, command::Op},
};
use rpds::RedBlackTreeMapSync;

/// The identity of the user who sent a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Principal {
    /// The user name; empty for an anonymous request.
    pub name: Bytes,
    /// The auth revision at which the user was authenticated.
    pub revision: u64,
}

impl Principal {
    /// The identity under which a member runs its own operations, as opposed to client requests. It has root
    /// permissions.
    pub const MEMBER: Self = Self {
        name: Bytes::from_static(ROOT.as_bytes()),
        revision: u64::MAX,
    };

    /// Returns the user that a client certificate names. A new password does not invalidate it.
    pub fn of_certificate(name: Bytes) -> Self {
        Self {
            name,
            // Root's certificate must not be taken for `MEMBER`.
            revision: Self::MEMBER.revision - 1,
        }
    }

    /// Returns the principal that issued `command`.
    pub fn of(command: &Command) -> Self {
        Self {
            name: command.user.clone(),
            revision: command.auth_revision,
        }
    }
}

/// Users, roles and their permissions.
///
/// Every change creates a new version, because existing views keep theirs. The maps are persistent, so a clone takes
/// constant time and a change copies only the tree paths to the entries that it modifies.
#[derive(Clone, Debug)]
pub struct Auth {
    state: AuthState,
    users: RedBlackTreeMapSync<Bytes, User>,
    roles: Roles,
    groups: Groups,
    /// The estimated memory of `users` and `roles`.
    bytes: usize,
}

/// A user's credentials and roles.
#[derive(Clone, Debug)]
pub struct User {
    row: AuthUser,
    group: GroupId,
}

/// Returns the state of a store whose auth settings have never changed.
fn initial_state() -> AuthState {
    AuthState {
        revision: 1,
        ..AuthState::default()
    }
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            state: initial_state(),
            users: RedBlackTreeMapSync::default(),
            roles: Roles::default(),
            groups: Groups::default(),
            bytes: 0,
        }
    }
}

impl Auth {
    pub(crate) fn open<R: Rows>(rows: &R) -> Self {
        let mut auth = Self::default();
        if let Some(row) = rows.get(Family::Meta, layout::AUTH) {
            auth.state = decoded(row);
        }
        let all = |prefix: u8| {
            let (from, to) = ([prefix], [prefix + 1]);
            let rows = rows.scan(Family::Meta, &from, Some(&to));
            rows.map(|(key, row)| (Bytes::copy_from_slice(&key[1..]), row))
                .collect::<Vec<_>>()
        };
        auth.roles = all(layout::ROLE)
            .into_iter()
            .map(|(name, row)| (name, decoded(row)))
            .collect();
        auth.bytes = auth.roles.values().map(memory::role_bytes).sum();
        for (name, row) in all(layout::USER) {
            auth.set_user(name, decoded(row));
        }
        auth
    }

    /// Returns whether clients must authenticate.
    pub fn is_enabled(&self) -> bool {
        self.state.is_enabled
    }

    /// Returns the auth revision, which starts at 1 and counts changes to users and roles.
    pub fn revision(&self) -> u64 {
        self.state.revision
    }

    /// Returns an estimate of the memory that the users, roles and permissions take.
    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.groups.bytes
    }

    /// Returns the key that all members sign tokens with.
    pub fn token_key(&self) -> &Bytes {
        &self.state.token_key
    }

    /// Returns the user with this name.
    pub fn user(&self, name: &[u8]) -> Option<&User> {
        self.users.get(name)
    }

    /// Returns all user names, sorted.
    pub fn users(&self) -> impl Iterator<Item = &Bytes> {
        self.users.keys()
    }

    /// Returns all role names, sorted.
    pub fn roles(&self) -> impl Iterator<Item = &Bytes> {
        self.roles.keys()
    }

    /// Returns each user's name and record, encoded as etcd stores it.
    pub(crate) fn users_encoded(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let users = self.users.iter();
        users.map(|(name, user)| {
            (
                name.to_vec(),
                user.row.user.as_ref().map_or_else(Vec::new, Message::encode_to_vec),
            )
        })
    }

    /// Returns each role's name and record, encoded as etcd stores it.
    pub(crate) fn roles_encoded(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let roles = self.roles.iter();
        roles.map(|(name, role)| (name.to_vec(), role.encode_to_vec()))
    }

    /// Returns the permissions of a role.
    pub fn permissions(&self, role: &str) -> Result<Vec<Permission>, Error> {
        let found = self.roles.get(role.as_bytes()).ok_or(Error::RoleNotFound)?;
        if role == ROOT {
            return Ok(vec![Permission {
                perm_type: Type::Readwrite as i32,
                key: Bytes::new(),
                range_end: Bytes::from_static(&[0]),
            }]);
        }
        Ok(found.key_permission.clone())
    }

    /// Checks that `principal` may execute `op`. If `op` involves a lease, the `attached` callback checks that the
    /// principal may access the keys attached to that lease.
    pub fn may(&self, principal: &Principal, op: &Op, attached: &Attached<'_>) -> Result<(), Error> {
        let askers = op.row().askers;
        if !self.is_enabled() || askers == Askers::Members {
            return Ok(());
        }
        let permissions = self.permissions_of(principal)?;
        let may = match askers {
            Askers::Users | Askers::Members => true,
            Askers::Root => permissions.is_root,
            Askers::KeyHolders => permissions.is_root || permissions.may_access_keys_of(op, attached),
        };
        allowed(may)
    }

    /// Checks that `principal` may read or watch `range`.
    pub fn may_read(&self, principal: &Principal, range: &KeyRange) -> Result<(), Error> {
        self.authorize(principal, |permissions| permissions.may_read(range))
    }

    /// Checks that `principal` may execute every operation of `txn`. Skips the check of keys attached to leases.
    pub fn may_txn(&self, principal: &Principal, txn: &TxnRequest) -> Result<(), Error> {
        self.authorize(principal, |permissions| permissions.may_txn(txn, &|_, _| true))
    }

    /// Checks that `principal` is an existing user whose password has not changed since authentication.
    pub fn check_credentials(&self, principal: &Principal) -> Result<(), Error> {
        self.authorize(principal, |_| true)
    }

    /// Checks that `principal` has the root role.
    pub fn may_administer(&self, principal: &Principal) -> Result<(), Error> {
        self.authorize(principal, |_| false)
    }

    /// Returns the keys that `principal` may read, or `None` if unrestricted.
    pub fn readable(&self, principal: &Principal) -> Result<Option<KeyRanges>, Error> {
        self.keys(principal, |permissions| &permissions.read)
    }

    /// Returns the keys that `principal` may write, or `None` if unrestricted.
    pub fn writable(&self, principal: &Principal) -> Result<Option<KeyRanges>, Error> {
        self.keys(principal, |permissions| &permissions.write)
    }

    fn keys(
        &self,
        principal: &Principal,
        which: impl Fn(&Permissions) -> &KeyRanges,
    ) -> Result<Option<KeyRanges>, Error> {
        if !self.is_enabled() {
            return Ok(None);
        }
        let permissions = self.permissions_of(principal)?;
        Ok((!permissions.is_root).then(|| which(permissions).clone()))
    }

    fn authorize(&self, principal: &Principal, may: impl FnOnce(&Permissions) -> bool) -> Result<(), Error> {
        if !self.is_enabled() {
            return Ok(());
        }
        let permissions = self.permissions_of(principal)?;
        allowed(permissions.is_root || may(permissions))
    }

    /// Checks the credentials of `principal` and returns its permissions.
    fn permissions_of(&self, principal: &Principal) -> Result<&Permissions, Error> {
        if principal.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        // The user may have been deleted since login. A name from a client certificate may never have been added at
        // all.
        let user = self.users.get(&principal.name).ok_or(Error::PermissionDenied)?;
        if user.row.changed_at > principal.revision {
            return Err(Error::AuthOldRevision);
        }
        Ok(self.groups.permissions(user.group))
    }

    /// Adds or replaces a user's record, and moves the user to the group for its roles.
    fn set_user(&mut self, name: Bytes, row: AuthUser) {
        let group = self.groups.join(name.clone(), role_names(&row), &self.roles);
        if let Some(old) = self.users.get(&name).filter(|old| old.group != group) {
            self.groups.leave(&name, old.group);
        }
        self.bytes += memory::user_bytes(&row);
        self.bytes -= self.users.get(&name).map_or(0, |old| memory::user_bytes(&old.row));
        self.users.insert_mut(name, User { row, group });
    }
}

fn role_names(row: &AuthUser) -> &[String] {
    row.user.as_ref().map_or(&[], |user| &user.roles)
}

fn allowed(may: bool) -> Result<(), Error> {
    if may { Ok(()) } else { Err(Error::PermissionDenied) }
}

fn decoded<M: Message + Default>(row: Bytes) -> M {
    M::decode(row).unwrap_or_else(|error| corrupt(format_args!("row of a user, a role or their state: {error}")))
}

impl User {
    /// Returns the user's role names, sorted.
    pub fn roles(&self) -> &[String] {
        role_names(&self.row)
    }

    /// Returns the auth revision at which the password was last set.
    pub fn changed_at(&self) -> u64 {
        self.row.changed_at
    }

    /// Returns the bcrypt hash of the password, or `None` if the user cannot log in with a password.
    pub fn password(&self) -> Option<&Bytes> {
        let user = self.row.user.as_ref()?;
        let has_none = user.options.is_some_and(|options| options.no_password);
        (!has_none).then_some(&user.password)
    }

    /// Returns whether the user has the root role.
    pub fn is_root(&self) -> bool {
        self.roles().iter().any(|role| role == ROOT)
    }
}

/// Returns whether all keys attached to `lease` lie within `ranges` (see [`Attached`]). Each seek skips one of the
/// ranges, so the cost is bounded both by the lease's keys and by the ranges.
pub(crate) fn is_attached_within<R: Rows>(rows: &R, lease: i64, ranges: &KeyRanges) -> bool {
    let end = layout::prefix_end(&layout::lease_keys(lease));
    let mut next = Some(&[][..]);
    while let Some(from) = next {
        let from = layout::lease_key(lease, from);
        let Some((row, _)) = rows.scan(Family::Meta, &from, Some(&end)).next() else {
            break;
        };
        let key = &row[layout::LEASE_KEY_PREFIX_BYTES..];
        if !ranges.contains(key) {
            return false;
        }
        next = ranges.gap_after(key);
    }
    true
}
