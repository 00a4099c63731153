//! Client authentication: a password at login, then a token. Authorization is in `kv::auth`.

mod clocks;
mod keys;
mod lines;
mod passwords;
mod tokens;

pub use self::{
    clocks::TokenClocks,
    keys::SignMethod,
    passwords::{Passwords, TOO_MANY},
    tokens::{Signing, Tokens, new_token_key},
};
