//! Client authentication: a password at login, then a token. Authorization is in `kv::auth`.
//!
//! ```text
//!   passwords     bcrypt hashing and verification on dedicated threads
//!   fair_queues   the per-user job queues of those threads
//!   tokens        issues and verifies tokens
//!   token_cache   the verified tokens
//!   keys          JWT signatures
//!   clocks        the monotonic clocks by which tokens expire
//! ```

mod clocks;
mod fair_queues;
mod keys;
mod passwords;
mod token_cache;
mod tokens;

pub use self::{
    clocks::TokenClocks,
    keys::SignMethod,
    passwords::{Passwords, TOO_MANY},
    tokens::{Scope, Signing, Tokens, new_token_key},
};

/// The error for a wrong password at a member that cannot know whether the password has changed.
pub(crate) const FAILED_WITHOUT_QUORUM: proto::Error =
    proto::Error::Unavailable("auth: invalid user ID or password, as far as this member can tell without a quorum");
