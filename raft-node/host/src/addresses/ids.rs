//! Member and cluster IDs, computed with etcd's algorithm so that the same flags give the same IDs.
//!
//! A member ID is the first 8 bytes of the SHA-1 of the member's sorted peer URLs and the cluster token. A cluster ID
//! is the first 8 bytes of the SHA-1 of the member IDs in ascending order. Data directory IDs (incarnations) are
//! random, and are defined in `data_dir`.

use std::fmt;

use replica::MemberId;
use sha1::{Digest, Sha1};

/// A cluster ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

/// Returns a random ID for a member that is added to a running cluster. etcd makes such IDs unique by hashing the
/// current time instead.
pub fn random_member_id() -> MemberId {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).expect("the OS provides random bytes");
    // 0 means "no member".
    MemberId(u64::from_le_bytes(bytes).max(1))
}

/// Returns the ID of an initial member. The ID depends on the exact text of `peer_urls`, but not on their order.
pub fn initial_member_id(peer_urls: &[impl AsRef<str>], token: &str) -> MemberId {
    let mut urls: Vec<&str> = peer_urls.iter().map(AsRef::as_ref).collect();
    urls.sort_unstable();
    let mut hash = Sha1::new();
    for url in urls {
        hash.update(url.as_bytes());
    }
    hash.update(token.as_bytes());
    MemberId(first_eight_bytes(hash))
}

impl ClusterId {
    /// Returns the ID of a cluster with the initial `members`. The order of `members` does not matter.
    pub fn of_initial(members: &[MemberId]) -> Self {
        Self(first_eight_bytes(hash_of(members)))
    }

    /// Returns the ID of a cluster that is founded closed, to await a restore above `revision`. It differs from
    /// [`Self::of_initial`], so that founders which disagree about their first state refuse each other.
    pub fn of_closed(members: &[MemberId], revision: i64) -> Self {
        let mut hash = hash_of(members);
        hash.update(b"closed");
        hash.update(revision.to_be_bytes());
        Self(first_eight_bytes(hash))
    }

    /// Returns the ID of a restored cluster. `state` is the hash of the restored data.
    pub fn of_restored(members: &[MemberId], state: u64) -> Self {
        let mut hash = hash_of(members);
        hash.update(state.to_be_bytes());
        Self(first_eight_bytes(hash))
    }
}

fn hash_of(members: &[MemberId]) -> Sha1 {
    let mut members = members.to_vec();
    members.sort_unstable();
    let mut hash = Sha1::new();
    for member in members {
        hash.update(member.0.to_be_bytes());
    }
    hash
}

fn first_eight_bytes(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&digest[..8]);
    u64::from_be_bytes(bytes)
}

// etcd prints ids in lower-case hexadecimal without prefix and without leading zeros.
impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(members: &[&[&str]], token: &str) -> (Vec<String>, String) {
        let members: Vec<MemberId> = members.iter().map(|urls| initial_member_id(urls, token)).collect();
        (
            members.iter().map(ToString::to_string).collect(),
            ClusterId::of_initial(&members).to_string(),
        )
    }

    /// etcd's own e2e test TestCtlV3GetFormat hard-codes this cluster id.
    #[test]
    fn cluster_id_equals_the_one_hardcoded_in_etcd_e2e_tests() {
        assert_eq!(ids(&[&["https://localhost:20001"]], "new").1, "34c21a2d427db393");
    }

    /// The expected IDs were printed by etcd 3.4.23, started with the same URLs and tokens.
    #[test]
    fn ids_match_etcd() {
        let (members, cluster) = ids(&[&["http://localhost:2380"]], "etcd-cluster");
        assert_eq!(
            (members[0].as_str(), cluster.as_str()),
            ("8e9e05c52164694d", "cdf818194e3a8c32")
        );

        let three: [&[&str]; 3] = [
            &["http://127.0.0.1:42380"],
            &["http://127.0.0.1:42390"],
            &["http://127.0.0.1:42400"],
        ];
        let (members, cluster) = ids(&three, "tok-1");
        assert_eq!(members, ["832985029aad8ffd", "de5d2ccc2d0be8e6", "a461f5db4ce49e75"]);
        assert_eq!(cluster, "5aaa61337a89a12e");

        // Two URLs given in descending order, no token, and an id that would have a leading zero.
        let (members, cluster) = ids(&[&["http://127.0.0.1:42381", "http://127.0.0.1:42380"]], "");
        assert_eq!(
            (members[0].as_str(), cluster.as_str()),
            ("d30757d1187e17d", "cf5f8aee5ce457f8")
        );
    }
}
