//! Applies changes to users, roles and the authentication setting, following etcd's rules.

use super::{
    Auth, ROOT, initial_state,
    memory::{role_bytes, user_bytes},
};
use crate::{
    engine::{Batch, Family},
    format::{layout, record::row_hash, state::State},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use prost::Message;
use proto::{
    Error,
    authpb::{self, Permission, Role},
    etcdserverpb::{
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
    },
    node::{AuthState, AuthUser, change_auth::Change},
};

/// A record's key, old value and new value.
pub(crate) type Difference = (Bytes, Option<Bytes>, Option<Bytes>);

/// Returns the key and encoded value under which `state` is stored, or `None` if `state` is still the initial state.
pub(crate) fn state_row(state: &AuthState) -> Option<(Bytes, Bytes)> {
    let row = || (Bytes::from_static(layout::AUTH), state.encode_to_vec().into());
    (*state != initial_state()).then(row)
}

/// Returns `state` for a store whose revision has been raised to `revision`. Tokens of the lost history carry higher auth
/// revisions than `state`, and would otherwise survive a new password. A cluster without authentication keeps its auth
/// revision, by which members recognize an unfinished first setup.
pub(crate) fn raised(state: &AuthState, revision: i64) -> AuthState {
    let mut raised = state.clone();
    if state.is_enabled {
        raised.revision = state.revision.max(revision as u64);
    }
    raised
}

/// Returns the records that `change` modified.
fn differences(before: &Auth, after: &Auth, change: &Change) -> Vec<Difference> {
    let old = state_row(&before.state).map(|(_, row)| row);
    let new = after.state.encode_to_vec().into();
    let mut found = vec![(Bytes::from_static(layout::AUTH), old, Some(new))];
    let (users, role) = affected(before, change);
    for name in users {
        let [old, new] = [before, after].map(|auth| auth.users.get(&name).map(|user| &user.row));
        found.extend(difference(layout::user(&name), old, new));
    }
    if let Some(name) = role.map(str::as_bytes) {
        let [old, new] = [before, after].map(|auth| auth.roles.get(name));
        found.extend(difference(layout::role(name), old, new));
    }
    found
}

/// Returns the names of the users and of the role whose records `change` can modify.
fn affected<'a>(before: &Auth, change: &'a Change) -> (Vec<Bytes>, Option<&'a str>) {
    let user = |name: &str| (vec![Bytes::copy_from_slice(name.as_bytes())], None);
    let role = |name: &'a str| (Vec::new(), Some(name));
    match change {
        Change::Enable(_) | Change::Disable(_) | Change::Moves(_) => (Vec::new(), None),
        Change::AddUser(request) => user(&request.name),
        Change::DeleteUser(request) => user(&request.name),
        Change::ChangePassword(request) => user(&request.name),
        Change::GrantRole(request) => user(&request.user),
        Change::RevokeRole(request) => user(&request.name),
        Change::AddRole(request) => role(&request.name),
        Change::DeleteRole(request) => (before.groups.users_with(&request.role), Some(&request.role)),
        Change::GrantPermission(request) => role(&request.name),
        Change::RevokePermission(request) => role(&request.role),
    }
}

pub(super) fn difference<M: Message>(key: Bytes, old: Option<&M>, new: Option<&M>) -> Option<Difference> {
    let [old, new] = [old, new].map(|row| row.map(|row| Bytes::from(row.encode_to_vec())));
    (old != new).then_some((key, old, new))
}

impl Auth {
    /// Writes the result of [`raised`] for the store's new `state`, and updates its hash.
    pub(crate) fn raise(&self, state: &mut State, batch: &mut Batch) {
        if let Some(((key, old), (_, new))) =
            state_row(&self.state).zip(state_row(&raised(&self.state, state.revision)))
        {
            let rest = state.other_hash.wrapping_sub(row_hash(&key, &old));
            state.other_hash = rest.wrapping_add(row_hash(&key, &new));
            batch.put(Family::Meta, key, new);
        }
    }

    /// Returns the version with the result of [`raised`], and the records in which it differs.
    pub(crate) fn raised_to(&self, revision: i64) -> (Self, Vec<Difference>) {
        let mut after = self.clone();
        after.state = raised(&self.state, revision);
        let rows = state_row(&self.state).zip(state_row(&after.state));
        let difference = rows.map(|((key, old), (_, new))| (key, Some(old), Some(new)));
        (after, difference.into_iter().collect())
    }

    /// Returns the version that results from `change`, and the records in which it differs.
    pub(crate) fn changed(&self, change: &Change) -> Result<(Self, Vec<Difference>), Error> {
        let mut after = self.clone();
        after.change(change)?;
        let differences = differences(self, &after, change);
        Ok((after, differences))
    }

    fn change(&mut self, change: &Change) -> Result<(), Error> {
        match change {
            Change::Enable(enable) => return self.enable(&enable.token_key),
            Change::Disable(_) if !self.is_enabled() => return Ok(()),
            Change::Disable(_) => self.state.is_enabled = false,
            Change::Moves(_) => return Err(Error::InvalidAuthMgmt),
            Change::AddUser(request) => self.add_user(request)?,
            Change::DeleteUser(request) => self.delete_user(&request.name)?,
            Change::ChangePassword(request) => self.change_password(request)?,
            Change::GrantRole(request) => return self.grant_role(request),
            Change::RevokeRole(request) => self.revoke_role(request)?,
            Change::AddRole(request) => self.add_role(&request.name)?,
            Change::DeleteRole(request) => self.delete_role(&request.role)?,
            Change::GrantPermission(request) => self.grant_permission(request)?,
            Change::RevokePermission(request) => self.revoke_permission(request)?,
        }
        self.state.revision += 1;
        Ok(())
    }

    /// Enables authentication and stores `token_key`. Does nothing if authentication is already enabled with a token
    /// key. Backups omit that key, so a restored store can have authentication enabled without one.
    fn enable(&mut self, token_key: &Bytes) -> Result<(), Error> {
        if self.is_enabled() && !self.state.token_key.is_empty() {
            return Ok(());
        }
        let root = self.users.get(ROOT.as_bytes()).ok_or(Error::RootUserNotExist)?;
        if !root.is_root() {
            return Err(Error::RootRoleNotExist);
        }
        self.state.token_key = Bytes::copy_from_slice(token_key);
        self.state.is_enabled = true;
        Ok(())
    }

    /// Modifies a user's record.
    fn change_user(&mut self, name: &[u8], how: impl FnOnce(&mut AuthUser, &mut authpb::User)) -> Result<(), Error> {
        let (name, user) = self.users.get_key_value(name).ok_or(Error::UserNotFound)?;
        let mut row = user.row.clone();
        let mut inner = row.user.take().unwrap_or_default();
        how(&mut row, &mut inner);
        row.user = Some(inner);
        self.set_user(name.clone(), row);
        Ok(())
    }

    fn add_user(&mut self, request: &AuthUserAddRequest) -> Result<(), Error> {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.users.contains_key(request.name.as_bytes()) {
            return Err(Error::UserAlreadyExist);
        }
        let options = request.options.unwrap_or_default();
        let password = if options.no_password {
            Bytes::new()
        } else {
            hash(&request.hashed_password)?
        };
        let name = Bytes::copy_from_slice(request.name.as_bytes());
        let row = AuthUser {
            user: Some(authpb::User {
                name: name.clone(),
                password,
                roles: Vec::new(),
                options: Some(options),
            }),
            changed_at: self.state.revision + 1,
        };
        self.set_user(name, row);
        Ok(())
    }

    fn delete_user(&mut self, name: &str) -> Result<(), Error> {
        if self.is_enabled() && name == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        self.user(name.as_bytes()).ok_or(Error::UserNotFound)?;
        self.remove_user(name.as_bytes());
        Ok(())
    }

    pub(super) fn remove_user(&mut self, name: &[u8]) {
        if let Some(user) = self.users.get(name) {
            self.groups.leave(name, user.group);
            self.bytes -= user_bytes(&user.row);
            self.users.remove_mut(name);
        }
    }

    fn change_password(&mut self, request: &AuthUserChangePasswordRequest) -> Result<(), Error> {
        let password = hash(&request.hashed_password)?;
        let changed_at = self.state.revision + 1;
        self.change_user(request.name.as_bytes(), |row, user| {
            if !user.options.is_some_and(|options| options.no_password) {
                user.password = password;
            }
            row.changed_at = changed_at;
        })
    }

    /// Grants a role to a user. If the user already has the role, the auth revision does not advance.
    fn grant_role(&mut self, request: &AuthUserGrantRoleRequest) -> Result<(), Error> {
        let user = self.users.get(request.user.as_bytes()).ok_or(Error::UserNotFound)?;
        if request.role != ROOT && !self.roles.contains_key(request.role.as_bytes()) {
            return Err(Error::RoleNotFound);
        }
        let Err(place) = user.roles().binary_search(&request.role) else {
            return Ok(());
        };
        self.state.revision += 1;
        self.change_user(request.user.as_bytes(), |_, user| {
            user.roles.insert(place, request.role.clone());
        })
    }

    fn revoke_role(&mut self, request: &AuthUserRevokeRoleRequest) -> Result<(), Error> {
        if self.is_enabled() && request.name == ROOT && request.role == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        let user = self.users.get(request.name.as_bytes()).ok_or(Error::UserNotFound)?;
        if !user.roles().contains(&request.role) {
            return Err(Error::RoleNotGranted);
        }
        self.change_user(request.name.as_bytes(), |_, user| {
            user.roles.retain(|role| *role != request.role);
        })
    }

    fn add_role(&mut self, name: &str) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.roles.contains_key(name.as_bytes()) {
            return Err(Error::RoleAlreadyExist);
        }
        let name = Bytes::copy_from_slice(name.as_bytes());
        let role = Role {
            name: name.clone(),
            key_permission: Vec::new(),
        };
        self.bytes += role_bytes(&role);
        self.roles.insert_mut(name, role);
        Ok(())
    }

    /// Deletes a role and revokes it from all users.
    fn delete_role(&mut self, name: &str) -> Result<(), Error> {
        if self.is_enabled() && name == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        self.bytes -= role_bytes(self.roles.get(name.as_bytes()).ok_or(Error::RoleNotFound)?);
        self.roles.remove_mut(name.as_bytes());
        for user in self.groups.users_with(name) {
            self.change_user(&user, |_, user| user.roles.retain(|role| role != name))?;
        }
        Ok(())
    }

    /// Modifies a role's permissions. The cost is linear in their number, because they are stored and hashed as one
    /// record.
    fn change_role(&mut self, name: &str, how: impl FnOnce(&mut Vec<Permission>)) -> Result<(), Error> {
        let role = self.roles.get_mut(name.as_bytes()).ok_or(Error::RoleNotFound)?;
        self.bytes -= role_bytes(role);
        how(&mut role.key_permission);
        self.bytes += role_bytes(role);
        self.groups.recompute_permissions(name, &self.roles);
        Ok(())
    }

    fn grant_permission(&mut self, request: &AuthRoleGrantPermissionRequest) -> Result<(), Error> {
        let granted = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        let (key, end) = (&granted.key, &granted.range_end);
        if key.is_empty() || !(end.is_empty() || *end == [0][..] || key < end) {
            return Err(Error::InvalidAuthMgmt);
        }
        self.change_role(&request.name, |permissions| {
            let granted = Permission {
                perm_type: granted.perm_type,
                key: Bytes::copy_from_slice(key),
                range_end: Bytes::copy_from_slice(end),
            };
            match permissions.binary_search_by(|existing| (&existing.key, &existing.range_end).cmp(&(key, end))) {
                Ok(same) => permissions[same] = granted,
                Err(position) => permissions.insert(position, granted),
            }
        })
    }

    fn revoke_permission(&mut self, request: &AuthRoleRevokePermissionRequest) -> Result<(), Error> {
        let matches = |granted: &Permission| granted.key == request.key && granted.range_end == request.range_end;
        let role = self.roles.get(request.role.as_bytes()).ok_or(Error::RoleNotFound)?;
        if !role.key_permission.iter().any(matches) {
            return Err(Error::PermissionNotGranted);
        }
        self.change_role(&request.role, |permissions| {
            permissions.retain(|granted| !matches(granted));
        })
    }
}

/// Encodes a password hash in base64, as etcd's API carries it.
pub fn encoded(hash: &str) -> String {
    STANDARD.encode(hash)
}

fn hash(text: &str) -> Result<Bytes, Error> {
    let hash = STANDARD.decode(text).map_err(|_| Error::AuthFailed)?;
    Ok(hash.into())
}
