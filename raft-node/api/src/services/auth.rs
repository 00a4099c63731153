//! The Auth service: users, roles and login. Passwords are hashed here, before they are replicated. Reads are
//! linearizable.

use bytes::Bytes;
use kv::{Response as Applied, View};
use prost::Message as _;
use proto::{
    Code, Error, Reason,
    etcdserverpb::{
        AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
        AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
        AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
        AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse,
        AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
        AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse,
        AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
        AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse,
        ResponseHeader,
    },
    node::{ChangeAuth, EnableAuth, change_auth::Change, command::Op},
};

use super::membership::write_when_capable;
use crate::{
    auth::{FAILED_WITHOUT_QUORUM, Scope, TOO_MANY, new_token_key},
    client_limits::Limit,
    member::Member,
    rpc::{
        call::catch_up,
        caller::Caller,
        response_header::{filled, header},
    },
};

/// Size of a bcrypt hash in base64. Setting one is never refused, so that a leaked password can always be changed.
const HASH_BYTES_MAX: usize = 80;

/// Defines the RPCs whose requests are replicated unchanged.
macro_rules! changes {
    ($($name:ident $request:ident => $change:ident, $response:ident;)*) => {
        $(pub async fn $name<M: Member>(
            member: &M,
            request: $request,
            caller: &Caller,
        ) -> Result<$response, Error> {
            let header = change(member, Change::$change(request), caller).await?;
            Ok($response { header })
        })*
    };
}

changes! {
    auth_disable AuthDisableRequest => Disable, AuthDisableResponse;
    user_delete AuthUserDeleteRequest => DeleteUser, AuthUserDeleteResponse;
    user_grant_role AuthUserGrantRoleRequest => GrantRole, AuthUserGrantRoleResponse;
    user_revoke_role AuthUserRevokeRoleRequest => RevokeRole, AuthUserRevokeRoleResponse;
    role_add AuthRoleAddRequest => AddRole, AuthRoleAddResponse;
    role_delete AuthRoleDeleteRequest => DeleteRole, AuthRoleDeleteResponse;
    role_grant_permission AuthRoleGrantPermissionRequest => GrantPermission, AuthRoleGrantPermissionResponse;
    role_revoke_permission AuthRoleRevokePermissionRequest => RevokePermission, AuthRoleRevokePermissionResponse;
}

async fn change<M: Member>(member: &M, change: Change, caller: &Caller) -> Result<Option<ResponseHeader>, Error> {
    check_standby(member, &change, caller).await?;
    check_memory(member, &change)?;
    let op = Op::ChangeAuth(ChangeAuth { change: Some(change) });
    match write_when_capable(member, op, caller).await? {
        Applied::ChangeAuth(header) => Ok(Some(filled(member, header))),
        other => panic!("an auth change was applied as {other:?}"),
    }
}

/// Refuses a change on a standby, where the source's users would overwrite it. The exceptions are the changes that let
/// `dipperctl follow` log in again: an administrator's password, and turning authentication off and on.
///
/// This is not checked when the change is applied, because the logs of earlier releases contain such changes.
async fn check_standby<M: Member>(member: &M, change: &Change, caller: &Caller) -> Result<(), Error> {
    if !member.view().custody().is_standby() {
        return Ok(());
    }
    // This member may not have applied the opening yet.
    let view = caller.read_index(member).await?;
    let is_allowed = match change {
        _ if !view.custody().is_standby() => true,
        Change::Enable(_) | Change::Disable(_) => true,
        Change::ChangePassword(request) => {
            let user = view.auth().user(request.name.as_bytes());
            user.is_some_and(kv::auth::User::is_root)
        }
        _ => false,
    };
    if is_allowed {
        Ok(())
    } else {
        Err(Reason::ReadOnly.error())
    }
}

/// Refuses a change that adds to users and roles beyond their share of the memory budget. The limit is not checked when
/// the change is applied, because members may differ in budget and version.
fn check_memory<M: Member>(member: &M, change: &Change) -> Result<(), Error> {
    let added_bytes = match change {
        Change::AddUser(request) => request.encoded_len(),
        Change::AddRole(request) => request.encoded_len(),
        Change::GrantRole(request) => request.encoded_len(),
        Change::GrantPermission(request) => request.encoded_len(),
        Change::ChangePassword(request) if request.hashed_password.len() > HASH_BYTES_MAX => request.encoded_len(),
        _ => return Ok(()),
    };
    let bytes_max = member.limits().memory.auth_bytes();
    if member.view().auth().memory_bytes() + added_bytes <= bytes_max
        || matches!(change, Change::GrantPermission(request) if replaces_permission(member, request))
    {
        return Ok(());
    }
    Limit::USERS.record();
    Err(Error::ResourceExhausted(format!(
        "dipper: too many users, roles and permissions: this member's memory budget allows {} MiB for them. Delete \
         some, or raise the budget of all members",
        bytes_max >> 20
    )))
}

/// Returns whether a grant only changes the type of an existing permission, which is how access is reduced.
fn replaces_permission<M: Member>(member: &M, request: &AuthRoleGrantPermissionRequest) -> bool {
    let existing = member.view().auth().permissions(&request.name).unwrap_or_default();
    let new = request.perm.as_ref();
    new.is_some_and(|new| {
        existing
            .iter()
            .any(|old| (&old.key, &old.range_end) == (&new.key, &new.range_end))
    })
}

pub async fn auth_enable<M: Member>(
    member: &M,
    _: AuthEnableRequest,
    caller: &Caller,
) -> Result<AuthEnableResponse, Error> {
    let token_key = new_token_key();
    let header = change(member, Change::Enable(EnableAuth { token_key }), caller).await?;
    Ok(AuthEnableResponse { header })
}

pub async fn user_add<M: Member>(
    member: &M,
    mut request: AuthUserAddRequest,
    caller: &Caller,
) -> Result<AuthUserAddResponse, Error> {
    if !request.options.is_some_and(|options| options.no_password) {
        request.hashed_password = hashed(member, &mut request.password).await?;
    }
    request.password.clear();
    let header = change(member, Change::AddUser(request), caller).await?;
    Ok(AuthUserAddResponse { header })
}

/// Changes a user's password. A request may carry a hash copied from another cluster instead of a plaintext password.
pub async fn user_change_password<M: Member>(
    member: &M,
    mut request: AuthUserChangePasswordRequest,
    caller: &Caller,
) -> Result<AuthUserChangePasswordResponse, Error> {
    if !request.password.is_empty() {
        request.hashed_password = hashed(member, &mut request.password).await?;
    }
    let header = change(member, Change::ChangePassword(request), caller).await?;
    Ok(AuthUserChangePasswordResponse { header })
}

async fn hashed<M: Member>(member: &M, password: &mut String) -> Result<String, Error> {
    let hash = member.passwords().hash(std::mem::take(password)).await?;
    Ok(kv::auth::encoded(&hash))
}

/// Replaces etcd's `Unavailable` error texts with texts that etcd's Go client does not recognize. That client
/// permanently closes a watch if its login fails with a known text, whatever the status code.
fn reword_unavailable(error: Error) -> Error {
    match error.code() {
        Code::Unavailable => Error::Unavailable(
            "auth: login is temporarily unavailable on this member, which may lack a quorum; try again",
        ),
        _ => error,
    }
}

/// Logs a user in. Without a quorum this fails, unless the client has asked for a status token in that case. etcd's
/// clients never get one, because they would not try another member after a successful login.
pub async fn authenticate<M: Member>(
    member: &M,
    request: AuthenticateRequest,
    caller: &Caller,
) -> Result<AuthenticateResponse, Error> {
    let (view, scope) = if !caller.accepts_status_token {
        (caller.read_index(member).await.map_err(reword_unavailable)?, Scope::All)
    } else if !member.cluster_status().is_leaderless && catch_up(member, caller).await {
        (member.view(), Scope::All)
    } else {
        (member.view(), Scope::Status)
    };
    if !view.auth().is_enabled() {
        return Err(Error::AuthNotEnabled);
    }
    let user = view.auth().user(request.name.as_bytes());
    let hash = user.and_then(kv::auth::User::password).cloned();
    let checked = member.passwords().verify(request.password, hash);
    let checked = tokio::time::timeout_at(caller.deadline, checked).await;
    if !checked.map_err(|_| TOO_MANY)?? {
        // A member with a quorum may know a newer password, so the client must try the others.
        return Err(if scope == Scope::All {
            Error::AuthFailed
        } else {
            FAILED_WITHOUT_QUORUM
        });
    }
    // Issue the token from the same view as the verified password hash, so that any later password change invalidates
    // the token.
    let token = member
        .tokens()
        .issue(view.auth(), &request.name, scope)
        .map_err(reword_unavailable)?;
    Ok(AuthenticateResponse {
        header: Some(header(member, view.revision())),
        token,
    })
}

pub async fn auth_status<M: Member>(
    member: &M,
    _: AuthStatusRequest,
    caller: &Caller,
) -> Result<AuthStatusResponse, Error> {
    let view = caller.read_index(member).await?;
    Ok(AuthStatusResponse {
        header: Some(header(member, view.revision())),
        enabled: view.auth().is_enabled(),
        auth_revision: view.auth().revision(),
    })
}

/// Returns a user's roles. Users may look up themselves without being an administrator.
pub async fn user_get<M: Member>(
    member: &M,
    request: AuthUserGetRequest,
    caller: &Caller,
) -> Result<AuthUserGetResponse, Error> {
    let view = caller.read_index(member).await?;
    if caller.principal.name != request.name.as_bytes() {
        view.auth().may_administer(&caller.principal)?;
    }
    let user = view.auth().user(request.name.as_bytes()).ok_or(Error::UserNotFound)?;
    Ok(AuthUserGetResponse {
        header: Some(header(member, view.revision())),
        roles: user.roles().to_vec(),
    })
}

/// Returns a role's permissions. Users may look up their own roles without being an administrator.
pub async fn role_get<M: Member>(
    member: &M,
    request: AuthRoleGetRequest,
    caller: &Caller,
) -> Result<AuthRoleGetResponse, Error> {
    let view = caller.read_index(member).await?;
    let user = view.auth().user(&caller.principal.name);
    if !user.is_some_and(|user| user.roles().contains(&request.role)) {
        view.auth().may_administer(&caller.principal)?;
    }
    Ok(AuthRoleGetResponse {
        header: Some(header(member, view.revision())),
        perm: view.auth().permissions(&request.role)?,
    })
}

pub async fn user_list<M: Member>(
    member: &M,
    _: AuthUserListRequest,
    caller: &Caller,
) -> Result<AuthUserListResponse, Error> {
    let view = administered(member, caller).await?;
    Ok(AuthUserListResponse {
        header: Some(header(member, view.revision())),
        users: names(view.auth().users()),
    })
}

pub async fn role_list<M: Member>(
    member: &M,
    _: AuthRoleListRequest,
    caller: &Caller,
) -> Result<AuthRoleListResponse, Error> {
    let view = administered(member, caller).await?;
    Ok(AuthRoleListResponse {
        header: Some(header(member, view.revision())),
        roles: names(view.auth().roles()),
    })
}

async fn administered<M: Member>(member: &M, caller: &Caller) -> Result<std::sync::Arc<View<M::Engine>>, Error> {
    let view = caller.read_index(member).await?;
    view.auth().may_administer(&caller.principal)?;
    Ok(view)
}

fn names<'a>(of: impl Iterator<Item = &'a Bytes>) -> Vec<String> {
    of.map(|name| String::from_utf8_lossy(name).into_owned()).collect()
}
