//! Proves and checks the join secret on the peer port, for handshakes and for HTTP pages.
//!
//! Each side sends a random challenge, and proves the secret with an HMAC of both, so that a recorded proof is useless.
//! The side that connects goes first. The traffic that follows is neither encrypted nor signed: that needs TLS.
//!
//! A member holds the *configured* secret, and the *agreed* one that all members were last known to have. It proves and
//! accepts both, and admits any party while it lacks either. Changes therefore need only a rolling restart:
//!
//! ```text
//!   configured   agreed   admits   when
//!   B            B        B        normally
//!   B            A        A or B   the secret is being changed
//!   B            none     any      the cluster has skipped a release, or is leaving manual membership
//!   none         any      any      manual membership, or peer certificates instead of a secret
//! ```

use std::sync::Arc;

use api::tls::Tls;
use arc_swap::ArcSwapOption;
use aws_lc_rs::hmac;
use bytes::Bytes;
use proto::node::SecretProof;

/// The error for a peer that has refused this member's proof, or has failed its own.
pub const OTHER_SECRET: &str = "it does not have the same --join-secret-file";
/// The error for a peer that has ignored this member's challenge.
pub const PROVES_NO_SECRET: &str =
    "it does not prove the join secret. Check that it runs a supported release of Dipper";

/// A key that is derived from a join secret.
pub type SecretKey = [u8; 32];

/// The means by which a member identifies itself to its peers.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The TLS configuration for `https://` peer URLs.
    pub tls: Option<Arc<Tls>>,
    pub secret: Arc<JoinSecret>,
}

/// A member's configured and agreed secrets.
#[derive(Default)]
pub struct JoinSecret {
    configured: Option<SecretKey>,
    agreed: ArcSwapOption<SecretKey>,
}

/// The best of this member's secrets that another party has proved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proven {
    Nothing,
    Agreed,
    Configured,
}

impl JoinSecret {
    /// Creates it from the contents of `--join-secret-file`, without an agreed secret.
    pub fn new(secret: Option<&[u8]>) -> Self {
        let derive = |secret| {
            let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"dipper peer port");
            SecretKey::try_from(tag.as_ref()).expect("SHA-256 has 32 bytes")
        };
        Self {
            configured: secret.map(derive),
            agreed: ArcSwapOption::empty(),
        }
    }

    pub fn configured(&self) -> Option<SecretKey> {
        self.configured
    }

    pub fn agreed(&self) -> Option<SecretKey> {
        self.agreed.load().as_deref().copied()
    }

    pub fn set_agreed(&self, key: Option<SecretKey>) {
        self.agreed.store(key.map(Arc::new));
    }

    /// Returns a challenge with which to begin an exchange, unless this member has no secret.
    pub(super) fn first_challenge(&self) -> Option<Bytes> {
        self.configured.or(self.agreed()).map(|_| challenge())
    }

    pub(super) fn prove(&self, statement: &Statement) -> SecretProof {
        let sign = |key: SecretKey| Bytes::copy_from_slice(hmac::sign(&hmac_key(&key), &statement.0).as_ref());
        SecretProof {
            configured: self.configured.map_or_default(sign),
            agreed: self.agreed().map_or_default(sign),
        }
    }

    pub(super) fn check(&self, statement: &Statement, proof: &SecretProof) -> Proven {
        let is_proven = |key: SecretKey| {
            let mut tags = [&proof.configured, &proof.agreed].into_iter();
            tags.any(|tag| is_signed(&key, statement, tag))
        };
        if self.configured.is_some_and(is_proven) {
            Proven::Configured
        } else if self.agreed().is_some_and(is_proven) {
            Proven::Agreed
        } else {
            Proven::Nothing
        }
    }

    /// Returns whether the sender of `proof` is configured with the same secret as this member, or both with none.
    pub(super) fn is_shared(&self, statement: &Statement, proof: &SecretProof) -> bool {
        match &self.configured {
            Some(key) => is_signed(key, statement, &proof.configured),
            None => proof.configured.is_empty(),
        }
    }

    /// Returns whether a party that has `proven` this may use the peer port now.
    pub(super) fn admits(&self, proven: Proven) -> bool {
        match proven {
            Proven::Configured => true,
            _ if self.configured.is_none() => true,
            Proven::Agreed => self.agreed() != self.configured,
            Proven::Nothing => self.agreed().is_none(),
        }
    }
}

/// The bytes that a proof signs.
pub(super) struct Statement(Vec<u8>);

impl Statement {
    /// Joins the `parts`. The `role` keeps a proof from being used in the other direction or protocol.
    pub fn new(role: &str, parts: &[&[u8]]) -> Self {
        let mut bytes = Vec::new();
        for part in [role.as_bytes()].iter().chain(parts) {
            bytes.extend((part.len() as u64).to_be_bytes());
            bytes.extend(*part);
        }
        Self(bytes)
    }
}

pub(super) fn challenge() -> Bytes {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the OS provides random bytes");
    Bytes::copy_from_slice(&bytes)
}

fn hmac_key(key: &SecretKey) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, key)
}

fn is_signed(key: &SecretKey, statement: &Statement, tag: &[u8]) -> bool {
    hmac::verify(&hmac_key(key), &statement.0, tag).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a member's secrets from two letters, the configured and the agreed one. `-` stands for none.
    fn member(secrets: &str) -> JoinSecret {
        let of = |at: usize| JoinSecret::new(Some(&secrets.as_bytes()[at..=at]).filter(|letter| letter != b"-"));
        let member = of(0);
        member.set_agreed(of(1).configured());
        member
    }

    #[test]
    fn peer_is_admitted_by_either_secret_until_all_have_the_new_one() {
        let statement = Statement::new("test", &[&challenge()]);
        for (own, peer, is_admitted, is_shared) in [
            ("BB", "BB", true, true),
            ("BB", "B-", true, true),
            ("BB", "CB", true, false),
            ("BB", "-B", true, false),
            ("BB", "AA", false, false),
            ("BB", "--", false, false),
            ("BA", "AA", true, false),
            ("BA", "CC", false, false),
            ("BA", "--", false, false),
            ("B-", "--", true, false),
            ("-B", "BB", true, false),
            ("-B", "--", true, true),
        ] {
            let (secret, proof) = (member(own), member(peer).prove(&statement));
            let admits = secret.admits(secret.check(&statement, &proof));
            assert_eq!(admits, is_admitted, "{own} admits {peer}");
            assert_eq!(
                secret.is_shared(&statement, &proof),
                is_shared,
                "{own} shares with {peer}"
            );
        }
    }
}
