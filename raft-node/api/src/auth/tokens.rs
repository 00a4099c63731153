//! Authentication tokens: JSON Web Tokens with etcd's claims. They are not stored, and every member can verify them.
//!
//! ```text
//! --auth-token simple    signed with the cluster's replicated key; every use extends its expiry
//! --auth-token jwt,...   signed with the keys in the flag; its expiry is fixed
//! ```
//! A token records the auth revision at which its user logged in. It becomes invalid when the user's password changes
//! or the user is deleted.
//!
//! A member without a quorum cannot know whether a password is still current, so it issues only *status tokens*. They
//! name their user in another claim, which makes them invalid for all requests but a few, and for earlier releases.
//!
//! A token has two expiry claims. The `dipper` claim uses the monotonic clock of the issuing process (see `clocks`),
//! and takes precedence on every member that knows this clock. The standard `exp` claim uses wall time and is the
//! fallback. Earlier Dipper releases and other programs issue and check only `exp`.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use host::{Cause, StartError};
use kv::{Auth, Principal};
use proto::Error;
use serde_json::{Value, json};

use super::{
    clocks::TokenClocks,
    keys::{Keys, SignMethod},
    token_cache::TokenCache,
};
use crate::limits::TOKEN_CACHE_ENTRIES_MAX;

/// The value of `--auth-token`.
#[derive(Clone, Debug, PartialEq)]
pub enum Signing {
    /// Signs with the cluster's replicated key.
    Simple,
    /// Signs with the given keys. Without a private key, tokens can be verified but not issued.
    Jwt {
        method: SignMethod,
        public_key: Option<PathBuf>,
        private_key: Option<PathBuf>,
        ttl: Duration,
    },
}

/// The requests that a token is valid for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    All,
    /// Only the requests that an operator needs without a quorum.
    Status,
}

impl Scope {
    fn user_claim(self) -> &'static str {
        match self {
            Self::All => "username",
            Self::Status => "dipper_status_user",
        }
    }
}

/// Generates a token signing key for a cluster.
pub fn new_token_key() -> Bytes {
    let mut key = [0; 32];
    getrandom::fill(&mut key).expect("the OS provides random bytes");
    Bytes::copy_from_slice(&key)
}

/// Issues and verifies tokens.
pub struct Tokens {
    /// The keys from `--auth-token`. With `None`, the cluster's key is used.
    configured_keys: Option<Keys>,
    /// This process's key for status tokens while the cluster has none.
    own_key: Bytes,
    ttl: Duration,
    clocks: Arc<TokenClocks>,
    /// Cache of verified tokens, so that most requests need no cryptography.
    cache: RwLock<TokenCache<CachedToken>>,
}

struct CachedToken {
    principal: Principal,
    /// The cluster's key at the time of verification.
    key: Bytes,
    clock: Clock,
    /// Expiry time, as measured by `clock`. Every use of an `--auth-token simple` token extends this time.
    expires_ms: AtomicU64,
}

/// The local clock that an expiry time refers to.
#[derive(Clone, Copy)]
enum Clock {
    /// Time since the start of this process.
    Monotonic,
    /// Time since 1970.
    Wall,
}

/// The `dipper` claim: a token's TTL, and its issue time on the monotonic clock of the issuing process.
struct Issued {
    clock_id: u64,
    /// Issue time. It is truncated to whole seconds, like `exp`, so that a user's logins within one second share a
    /// token and its cache entry.
    at_s: u64,
    ttl_s: u64,
}

impl Issued {
    const CLAIM: &str = "dipper";

    fn to_json(&self) -> Value {
        json!({"clock": format!("{:x}", self.clock_id), "at": self.at_s, "ttl": self.ttl_s})
    }

    fn from_claims(claims: &Value) -> Option<Self> {
        let claim = claims.get(Self::CLAIM)?;
        Some(Self {
            clock_id: u64::from_str_radix(claim.get("clock")?.as_str()?, 16).ok()?,
            at_s: claim.get("at")?.as_u64()?,
            ttl_s: claim.get("ttl")?.as_u64()?,
        })
    }
}

impl Tokens {
    /// Creates the token issuer, loading any key files that `signing` names.
    pub fn new(signing: &Signing, ttl: Duration) -> Result<Self, StartError> {
        let (configured_keys, ttl) = match signing {
            Signing::Simple => (None, ttl),
            Signing::Jwt {
                method,
                public_key,
                private_key,
                ttl,
            } => {
                let (public, private) = (read(public_key.as_deref())?, read(private_key.as_deref())?);
                let keys = Keys::read(*method, public.as_deref(), private.as_deref()).map_err(|why| bad(&why))?;
                (Some(keys), *ttl)
            }
        };
        Ok(Self {
            configured_keys,
            own_key: new_token_key(),
            ttl,
            clocks: Arc::new(TokenClocks::start()),
            cache: RwLock::new(TokenCache::new(TOKEN_CACHE_ENTRIES_MAX)),
        })
    }

    /// Returns the clocks that measure the age of tokens, for the exchange with other members.
    pub fn clocks(&self) -> &Arc<TokenClocks> {
        &self.clocks
    }

    /// Issues a token for an authenticated user.
    pub fn issue(&self, auth: &Auth, user: &str, scope: Scope) -> Result<String, Error> {
        let issued = Issued {
            clock_id: self.clocks.own_id(),
            at_s: self.clocks.own_ms() / 1000,
            ttl_s: self.ttl.as_secs(),
        };
        let claims = json!({
            scope.user_claim(): user,
            "revision": auth.revision(),
            "exp": (wall_ms() / 1000).saturating_add(issued.ttl_s),
            Issued::CLAIM: issued.to_json(),
        });
        let token = match &self.configured_keys {
            None => self.simple_keys(auth, scope).ok_or(Error::NoLeader)?.sign(&claims),
            Some(keys) if !keys.can_sign() => return Err(VERIFY_ONLY),
            Some(keys) => keys.sign(&claims),
        };
        token.ok_or(CANNOT_SIGN)
    }

    /// Returns the keys of `--auth-token simple`. A restored cluster has none until its first leader generates them, and
    /// anyone could sign with the empty key.
    fn simple_keys(&self, auth: &Auth, scope: Scope) -> Option<Keys> {
        if auth.token_key().is_empty() {
            return (scope == Scope::Status).then(|| Keys::of_secret(&self.own_key));
        }
        Some(Keys::of_secret(auth.token_key()))
    }

    /// Verifies a token and returns its user.
    pub fn principal(&self, auth: &Auth, token: &[u8]) -> Result<Principal, Error> {
        if_current(auth, self.holder(auth, token).ok_or(Error::InvalidAuthToken)?)
    }

    /// Returns whether a token is invalid only because its user has a new password.
    pub(crate) fn predates_password(&self, auth: &Auth, token: &[u8]) -> bool {
        let holder = self.holder(auth, token);
        holder.is_some_and(|holder| auth.check_credentials(&holder) == Err(Error::AuthOldRevision))
    }

    /// Verifies a status token and returns its user. Such tokens are not cached.
    pub fn status_principal(&self, auth: &Auth, token: &[u8]) -> Result<Principal, Error> {
        let (principal, _) = self.verify(auth, token, Scope::Status).ok_or(Error::InvalidAuthToken)?;
        if_current(auth, principal)
    }

    /// Returns the user of an authentic token that has not expired.
    fn holder(&self, auth: &Auth, token: &[u8]) -> Option<Principal> {
        self.cached_principal(auth, token).or_else(|| self.check(auth, token))
    }

    fn cached_principal(&self, auth: &Auth, token: &[u8]) -> Option<Principal> {
        let cache = self.cache.read().unwrap_or_else(PoisonError::into_inner);
        let found = cache.get(token)?;
        let now_ms = self.now_ms(found.clock);
        if now_ms >= found.expires_ms.load(Ordering::Relaxed) {
            return None;
        }
        if self.configured_keys.is_none() {
            if found.key != auth.token_key() {
                return None;
            }
            let extended_ms = now_ms.saturating_add(millis(self.ttl.as_secs()));
            found.expires_ms.fetch_max(extended_ms, Ordering::Relaxed);
        }
        Some(found.principal.clone())
    }

    /// Returns the user and the expiry of a valid token of `scope`.
    fn verify(&self, auth: &Auth, token: &[u8], scope: Scope) -> Option<(Principal, (Clock, u64))> {
        let claims = match &self.configured_keys {
            None => self.simple_keys(auth, scope)?.claims(token)?,
            Some(keys) => keys.claims(token)?,
        };
        let principal = Principal {
            name: Bytes::copy_from_slice(claims.get(scope.user_claim())?.as_str()?.as_bytes()),
            revision: claims.get("revision")?.as_f64()? as u64,
        };
        Some((principal, self.expiry(&claims)?))
    }

    fn check(&self, auth: &Auth, token: &[u8]) -> Option<Principal> {
        let (principal, (clock, expires_ms)) = self.verify(auth, token, Scope::All)?;
        let entry = CachedToken {
            principal: principal.clone(),
            key: auth.token_key().clone(),
            clock,
            expires_ms: AtomicU64::new(expires_ms),
        };
        let is_expired = |other: &CachedToken| self.now_ms(other.clock) >= other.expires_ms.load(Ordering::Relaxed);
        let mut cache = self.cache.write().unwrap_or_else(PoisonError::into_inner);
        cache.insert(token, entry, is_expired);
        Some(principal)
    }

    /// Returns when a token expires, or `None` if it is not valid now.
    fn expiry(&self, claims: &Value) -> Option<(Clock, u64)> {
        let (issued, own_ms) = (Issued::from_claims(claims), self.clocks.own_ms());
        if let Some(issued) = &issued
            && let Some(issuer_ms) = self.clocks.reading_ms(issued.clock_id, own_ms)
        {
            let age_ms = issuer_ms.saturating_sub(millis(issued.at_s));
            let left_ms = millis(issued.ttl_s).saturating_sub(age_ms);
            return (left_ms > 0).then_some((Clock::Monotonic, own_ms.saturating_add(left_ms)));
        }
        let begins_ms = millis(second(claims, "nbf", 0)?);
        let expires_ms = millis(second(claims, "exp", u64::MAX)?);
        // Reject a token with more than twice its TTL left: if the issuer's wall clock was a year ahead, the token must
        // not be valid for a year. This tolerates an issuer that is up to one TTL ahead, just as `exp` tolerates an
        // issuer that is up to one TTL behind.
        let left_ms_max = issued.map_or(u64::MAX, |issued| millis(issued.ttl_s).saturating_mul(2));
        let now_ms = wall_ms();
        let is_valid = (begins_ms..expires_ms).contains(&now_ms) && expires_ms - now_ms <= left_ms_max;
        is_valid.then_some((Clock::Wall, expires_ms))
    }

    fn now_ms(&self, clock: Clock) -> u64 {
        match clock {
            Clock::Monotonic => self.clocks.own_ms(),
            Clock::Wall => wall_ms(),
        }
    }
}

/// Returns `principal` unless its user was deleted or got a new password after the login.
fn if_current(auth: &Auth, principal: Principal) -> Result<Principal, Error> {
    match auth.user(&principal.name) {
        Some(user) if user.changed_at() <= principal.revision => Ok(principal),
        _ => Err(Error::InvalidAuthToken),
    }
}

const CANNOT_SIGN: Error = Error::InvalidArgument("auth: cannot sign a token with the keys of --auth-token");
const VERIFY_ONLY: Error =
    Error::InvalidArgument("auth: token signing attempted with verify-only key: --auth-token names no private key");

/// Returns the time claim `name` in seconds. As in etcd, returns `otherwise` if the claim is 0 or missing. Returns
/// `None`, which invalidates the token, if the claim is not a number.
fn second(claims: &Value, name: &str, otherwise: u64) -> Option<u64> {
    let second = claims.get(name).map_or(Some(0.0), Value::as_f64)?;
    Some(if second == 0.0 { otherwise } else { second as u64 })
}

fn read(path: Option<&Path>) -> Result<Option<Vec<u8>>, StartError> {
    let read = |path: &Path| fs::read(path).map_err(|error| bad(&format!("cannot read {}: {error}", path.display())));
    path.map(read).transpose()
}

fn bad(why: &str) -> StartError {
    StartError::new(Cause::BadValue, format!("invalid value for --auth-token: {why}"))
}

fn wall_ms() -> u64 {
    host::unix_ms() as u64
}

fn millis(seconds: u64) -> u64 {
    seconds.saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL_S: u64 = 300;
    const YEAR_S: i64 = 365 * 86_400;

    /// Returns the claims of a token that clock `a` issued at `at_s`, on a member whose wall clock was off by `skew_s`.
    fn claims(at_s: u64, skew_s: i64) -> Value {
        let issued = Issued {
            clock_id: 0xa,
            at_s,
            ttl_s: TTL_S,
        };
        json!({"exp": (wall_ms() / 1000 + TTL_S).saturating_add_signed(skew_s), Issued::CLAIM: issued.to_json()})
    }

    fn tokens() -> Tokens {
        Tokens::new(&Signing::Simple, Duration::from_secs(TTL_S)).unwrap()
    }

    #[test]
    fn token_expiry_ignores_wall_time_when_issuer_clock_is_known() {
        let tokens = tokens();
        tokens.clocks().merge("a.1000000.0");
        for skew_s in [-YEAR_S, 0, YEAR_S] {
            for (at_s, is_valid) in [(1001, true), (1000, true), (800, true), (700, false), (0, false)] {
                let expiry = tokens.expiry(&claims(at_s, skew_s));
                assert_eq!(expiry.is_some(), is_valid, "issued at {at_s} s, skew {skew_s} s");
            }
        }
    }

    #[test]
    fn token_expiry_uses_wall_time_when_issuer_clock_is_unknown() {
        for (skew_s, is_valid) in [(-600, false), (-200, true), (0, true), (200, true), (YEAR_S, false)] {
            let expiry = tokens().expiry(&claims(0, skew_s));
            assert_eq!(expiry.is_some(), is_valid, "skew {skew_s} s");
        }
    }

    #[test]
    fn token_of_an_earlier_release_expires_by_wall_time() {
        let now_s = wall_ms() / 1000;
        assert!(tokens().expiry(&json!({"exp": now_s + 100 * TTL_S})).is_some());
        assert!(tokens().expiry(&json!({"exp": now_s})).is_none());
    }
}
