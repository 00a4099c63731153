//! Redacted `Debug` implementations, which keep passwords, hashes, signing keys and tokens out of logs and panics.

use std::fmt;

use crate::{
    authpb::User,
    etcdserverpb::{AuthUserAddRequest, AuthUserChangePasswordRequest, AuthenticateRequest, AuthenticateResponse},
    node::{AuthState, EnableAuth},
};

macro_rules! redacted_debug {
    ($($message:ident { $($field:ident),* })*) => {
        $(impl fmt::Debug for $message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($message))
                    $(.field(stringify!($field), &self.$field))*
                    .finish_non_exhaustive()
            }
        })*
    };
}

redacted_debug! {
    AuthenticateRequest { name }
    AuthenticateResponse { header }
    AuthUserAddRequest { name, options }
    AuthUserChangePasswordRequest { name }
    User { name, roles, options }
    EnableAuth {}
    AuthState { is_enabled, revision }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_redacts_secrets() {
        let secret = || "canary".to_owned();
        let shown = [
            format!(
                "{:?}",
                AuthenticateRequest {
                    name: "n".into(),
                    password: secret()
                }
            ),
            format!(
                "{:?}",
                AuthenticateResponse {
                    header: None,
                    token: secret()
                }
            ),
            format!(
                "{:?}",
                AuthUserAddRequest {
                    name: "n".into(),
                    password: secret(),
                    hashed_password: secret(),
                    options: None
                }
            ),
            format!(
                "{:?}",
                AuthUserChangePasswordRequest {
                    name: "n".into(),
                    password: secret(),
                    hashed_password: secret()
                }
            ),
            format!(
                "{:?}",
                User {
                    name: "n".into(),
                    password: secret().into(),
                    ..User::default()
                }
            ),
            format!(
                "{:?}",
                EnableAuth {
                    token_key: secret().into()
                }
            ),
            format!(
                "{:?}",
                AuthState {
                    token_key: secret().into(),
                    ..AuthState::default()
                }
            ),
        ];
        for text in shown {
            assert!(!text.contains("canary") && text.contains(".."), "{text}");
        }
    }
}
