//! How clients prove who they are: with a password once, and with a token from then on. What they may do is `kv::auth`'s.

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
