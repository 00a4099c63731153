//! Management of users, roles and authentication.

use proto::{
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{
        AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
        AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
        AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
        AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse,
        AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
        AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse,
        AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
        AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse,
        auth_client::AuthClient,
    },
};

use crate::{Client, Error, transport::attempt::request_under};

/// Defines `Client` methods for unary auth RPCs. Each entry starts with `read` or `write`, which selects its retry
/// policy.
macro_rules! calls {
    ($($(#[$doc:meta])* $how:ident $name:ident($($argument:ident: $type:ty),*) $method:ident $request:expr => $reply:ty;)*) => {
        impl Client {$(
            $(#[$doc])*
            pub async fn $name(&self, $($argument: $type),*) -> Result<$reply, Error> {
                let request = $request;
                self.$how(|endpoint, attempt| {
                    let request = request.clone();
                    async move {
                        AuthClient::new(endpoint.wire.clone())
                            .$method(request_under(request, attempt))
                            .await
                    }
                })
                .await
            }
        )*}
    };
}

calls! {
    /// Enables authentication and permission checks. A `root` user with the `root` role must already exist.
    write auth_enable() auth_enable AuthEnableRequest {} => AuthEnableResponse;

    /// Disables authentication, which gives every client full access.
    write auth_disable() auth_disable AuthDisableRequest {} => AuthDisableResponse;

    /// Returns whether authentication is enabled, and the auth revision, which counts changes to users and roles.
    read auth_status() auth_status AuthStatusRequest {} => AuthStatusResponse;

    /// Checks a user's password. The client keeps its own credentials.
    read authenticate(name: &str, password: &str) authenticate AuthenticateRequest {
        name: name.to_owned(),
        password: password.to_owned(),
    } => AuthenticateResponse;

    /// Adds a user with a password.
    write user_add(name: &str, password: &str) user_add AuthUserAddRequest {
        name: name.to_owned(),
        password: password.to_owned(),
        options: Some(UserAddOptions { no_password: false }),
        ..Default::default()
    } => AuthUserAddResponse;

    /// Adds a user who can authenticate only with a TLS client certificate.
    write user_add_without_password(name: &str) user_add AuthUserAddRequest {
        name: name.to_owned(),
        options: Some(UserAddOptions { no_password: true }),
        ..Default::default()
    } => AuthUserAddResponse;

    /// Removes a user.
    write user_delete(name: &str) user_delete AuthUserDeleteRequest { name: name.to_owned() } => AuthUserDeleteResponse;

    /// Returns a user's roles.
    read user_get(name: &str) user_get AuthUserGetRequest { name: name.to_owned() } => AuthUserGetResponse;

    /// Returns the names of all users.
    read user_list() user_list AuthUserListRequest {} => AuthUserListResponse;

    /// Changes a user's password and invalidates their tokens.
    write user_change_password(name: &str, password: &str) user_change_password AuthUserChangePasswordRequest {
        name: name.to_owned(),
        password: password.to_owned(),
        ..Default::default()
    } => AuthUserChangePasswordResponse;

    /// Grants a role to a user.
    write user_grant_role(user: &str, role: &str) user_grant_role AuthUserGrantRoleRequest {
        user: user.to_owned(),
        role: role.to_owned(),
    } => AuthUserGrantRoleResponse;

    /// Revokes a role from a user.
    write user_revoke_role(user: &str, role: &str) user_revoke_role AuthUserRevokeRoleRequest {
        name: user.to_owned(),
        role: role.to_owned(),
    } => AuthUserRevokeRoleResponse;

    /// Adds a role with no permissions.
    write role_add(name: &str) role_add AuthRoleAddRequest { name: name.to_owned() } => AuthRoleAddResponse;

    /// Deletes a role and revokes it from all users.
    write role_delete(name: &str) role_delete AuthRoleDeleteRequest { role: name.to_owned() } => AuthRoleDeleteResponse;

    /// Returns a role's permissions.
    read role_get(name: &str) role_get AuthRoleGetRequest { role: name.to_owned() } => AuthRoleGetResponse;

    /// Returns the names of all roles.
    read role_list() role_list AuthRoleListRequest {} => AuthRoleListResponse;

    /// Grants a role read or write access to a key or range. Use [`prefix_end`](crate::prefix_end) for a prefix.
    write role_grant_permission(role: &str, permission: Permission) role_grant_permission AuthRoleGrantPermissionRequest {
        name: role.to_owned(),
        perm: Some(permission),
    } => AuthRoleGrantPermissionResponse;

    /// Revokes the permission that was granted for exactly this key or range.
    write role_revoke_permission(role: &str, key: &[u8], range_end: &[u8]) role_revoke_permission
    AuthRoleRevokePermissionRequest {
        role: role.to_owned(),
        key: key.to_vec().into(),
        range_end: range_end.to_vec().into(),
    } => AuthRoleRevokePermissionResponse;
}
