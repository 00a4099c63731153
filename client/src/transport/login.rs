//! Auth token management. The client logs in on first use, attaches the token to every request, and logs in again when
//! a member rejects the token. All endpoints share one token.

use std::{
    fmt,
    sync::{PoisonError, RwLock},
};

use proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use tokio::time::Instant;
use tonic::{Response, Status, codegen::http::HeaderValue};

use crate::{
    Error,
    error::{Disposition, NotSent, classify_write, from_status, with_sources},
};

/// A user's credentials and cached token.
pub(crate) struct Login {
    /// Name and password, or `None` if the application supplied a token.
    user: Option<(String, String)>,
    /// Whether a member without a quorum may issue a token for status requests only.
    pub accepts_status_token: bool,
    token: RwLock<Option<Token>>,
}

#[derive(Clone)]
pub(crate) struct Token {
    obtained_at: Instant,
    /// The token, or `None` if authentication is disabled.
    pub text: Option<HeaderValue>,
}

/// Omits the password and token from debug output.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.user.as_ref().map(|(name, _)| name);
        f.debug_struct("Login").field("user", &name).finish_non_exhaustive()
    }
}

impl Login {
    pub fn with_password(name: String, password: String) -> Self {
        Self {
            user: Some((name, password)),
            accepts_status_token: false,
            token: RwLock::default(),
        }
    }

    /// Creates a login that always uses the token `text`. If `text` is not a valid HTTP header value, the client sends
    /// an empty token, which members reject.
    pub fn with_token(text: &str) -> Self {
        let text = HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static(""));
        let obtained_at = Instant::now();
        Self {
            user: None,
            accepts_status_token: false,
            token: RwLock::new(Some(Token {
                obtained_at,
                text: Some(text),
            })),
        }
    }

    /// Returns the cached token, if any.
    pub fn cached_token(&self) -> Option<Token> {
        self.token.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether the token is a renewable `simple` one of etcd from before `time`. It ends with a Raft index.
    pub fn has_simple_token_before(&self, time: Instant) -> bool {
        let token = self
            .cached_token()
            .filter(|token| self.user.is_some() && token.obtained_at < time);
        let text = token.as_ref().and_then(|token| token.text.as_ref()?.to_str().ok());
        text.and_then(|text| text.split_once('.'))
            .is_some_and(|(_, index)| index.parse::<u64>().is_ok())
    }

    /// Returns the request that logs in.
    pub fn request(&self) -> AuthenticateRequest {
        let (name, password) = self.user.clone().unwrap_or_default();
        AuthenticateRequest { name, password }
    }

    /// Caches and returns the token from the result of a login. A failed login never causes an unknown outcome, because
    /// the request that needs the token has not been sent yet.
    pub fn accept(
        &self,
        result: Result<Response<AuthenticateResponse>, Status>,
    ) -> Result<Option<HeaderValue>, Status> {
        let text = match result {
            Ok(response) => {
                let text = HeaderValue::try_from(response.into_inner().token);
                Some(
                    text.map_err(|_| Status::internal("the member returned a token that is not a valid header value"))?,
                )
            }
            Err(status) if from_status(&status).row() == Some(&proto::Error::AuthNotEnabled) => None,
            Err(status) if classify_write(&status) == Disposition::Indeterminate => {
                let why = format!("login failed: {}", with_sources(&status));
                return Err(Status::from_error(Box::new(NotSent::new(why))));
            }
            Err(status) => return Err(status),
        };
        let token = Token {
            obtained_at: Instant::now(),
            text: text.clone(),
        };
        *self.token.write().unwrap_or_else(PoisonError::into_inner) = Some(token);
        Ok(text)
    }

    /// Returns whether logging in again might fix `error`, and if so drops the cached token. `began` is the start time
    /// of the failed call. A token obtained after `began` is kept, because a concurrent call has already replaced the
    /// rejected token.
    pub fn invalidate(&self, error: &Error, began: Instant) -> bool {
        use proto::Error::{AuthOldRevision, InvalidAuthToken, UserEmpty};
        let is_refused = matches!(error.row(), Some(InvalidAuthToken | AuthOldRevision | UserEmpty));
        let can_renew = is_refused && self.user.is_some();
        if can_renew {
            let mut token = self.token.write().unwrap_or_else(PoisonError::into_inner);
            drop(token.take_if(|token| token.obtained_at <= began));
        }
        can_renew
    }
}

/// Returns whether a login failed because a member without a quorum does not know the password. Another member may.
pub(crate) fn is_unknown_password(status: &Status) -> bool {
    status
        .message()
        .contains("as far as this member can tell without a quorum")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_omits_password() {
        let login = Login::with_password("ann".to_owned(), "canary".to_owned());
        let printed = format!("{login:?}");
        assert!(printed.contains("ann") && !printed.contains("canary"), "{printed}");
    }
}
