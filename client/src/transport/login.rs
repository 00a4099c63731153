//! Auth token management. The client logs in on first use, attaches the token to every request, and logs in again when
//! a member rejects the token. All endpoints share one token.
//!
//! Each rejected login is a line in the audit log and costs the member a password hash. Credentials that were rejected
//! are therefore not sent again until a backoff has passed, however many calls and background tasks need a token.

use std::{
    convert::Infallible,
    fmt,
    sync::{Mutex, MutexGuard, PoisonError, RwLock},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use tokio::time::Instant;
use tonic::{Response, Status, codegen::http::HeaderValue};

use crate::{
    Error,
    error::{Disposition, NotSent, classify_write, from_status, with_sources},
    transport::backoff::Backoff,
};

/// Maximum time for which rejected credentials are not sent again.
const REJECTION_BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The source of the user name and password for each login.
type Provider = Box<dyn Fn() -> BoxFuture<'static, Result<(String, String), Status>> + Send + Sync>;

/// A user's credentials and cached token.
pub(crate) struct Login {
    /// `None` if the application supplied a token.
    provider: Option<Provider>,
    /// The user's name for debug output, if it is fixed.
    name: Option<String>,
    /// Whether a member without a quorum may issue a token for status requests only.
    pub accepts_status_token: bool,
    token: RwLock<Option<Token>>,
    rejection: Mutex<Option<Rejection>>,
}

/// The last login, if its credentials were wrong.
struct Rejection {
    request: AuthenticateRequest,
    status: Status,
    retry_at: Instant,
    backoff: Backoff,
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
        f.debug_struct("Login")
            .field("user", &self.name)
            .finish_non_exhaustive()
    }
}

impl Login {
    pub fn with_password(name: String, password: String) -> Self {
        let user = (name.clone(), password);
        Self {
            name: Some(name),
            ..Self::with_provider(move || std::future::ready(Ok::<_, Infallible>(user.clone())))
        }
    }

    pub fn with_provider<F, E>(provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(String, String), E>> + Send + 'static,
        E: fmt::Display,
    {
        let failed = |error: E| Status::unauthenticated(format!("the credentials provider failed: {error}"));
        let provider = move || {
            let credentials = provider();
            async move { credentials.await.map_err(failed) }.boxed()
        };
        Self {
            provider: Some(Box::new(provider)),
            name: None,
            accepts_status_token: false,
            token: RwLock::default(),
            rejection: Mutex::default(),
        }
    }

    /// Creates a login that always uses the token `text`. If `text` is not a valid HTTP header value, the client sends
    /// an empty token, which members reject.
    pub fn with_token(text: &str) -> Self {
        let text = HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static(""));
        let obtained_at = Instant::now();
        Self {
            provider: None,
            name: None,
            rejection: Mutex::default(),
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
            .filter(|token| self.provider.is_some() && token.obtained_at < time);
        let text = token.as_ref().and_then(|token| token.text.as_ref()?.to_str().ok());
        text.and_then(|text| text.split_once('.'))
            .is_some_and(|(_, index)| index.parse::<u64>().is_ok())
    }

    /// Returns the request that logs in. Fails as the last login did if the same credentials were just rejected.
    pub async fn request(&self) -> Result<AuthenticateRequest, Status> {
        let (name, password) = match &self.provider {
            Some(provider) => provider().await?,
            None => Default::default(),
        };
        let request = AuthenticateRequest { name, password };
        match &*self.rejection() {
            Some(last) if last.request == request && Instant::now() < last.retry_at => Err(last.status.clone()),
            _ => Ok(request),
        }
    }

    /// Starts or extends the backoff if `status` says that the credentials of `request` are wrong.
    pub fn record_failure(&self, request: AuthenticateRequest, status: &Status) {
        if from_status(status).row() != Some(&proto::Error::AuthFailed) {
            return;
        }
        let mut rejection = self.rejection();
        let last = rejection.take().filter(|last| last.request == request);
        let mut backoff = last.map_or_else(|| Backoff::up_to(REJECTION_BACKOFF_MAX), |last| last.backoff);
        *rejection = Some(Rejection {
            request,
            status: status.clone(),
            retry_at: Instant::now() + backoff.next_delay(),
            backoff,
        });
    }

    fn rejection(&self) -> MutexGuard<'_, Option<Rejection>> {
        self.rejection.lock().unwrap_or_else(PoisonError::into_inner)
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
        *self.rejection() = None;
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
        let can_renew = is_refused && self.provider.is_some();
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
