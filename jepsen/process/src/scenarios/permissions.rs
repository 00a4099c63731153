//! Authentication under faults: permissions change while a member is down, and every member must then enforce them.
//!
//! The regular load runs as root. During each fault, a guest user is granted access to two keys and loses access to one
//! key that was granted earlier. After recovery the guest reads and writes every such key through every member. This
//! finds a member that restores its permissions incorrectly from its log or from a snapshot, as in etcd #14571.

use std::{collections::BTreeMap, fs, time::Duration};

use dipper_client::{
    Client, Error, ServerError, Writes,
    authpb::{Permission, permission::Type},
    etcdserverpb::{AuthenticateRequest, auth_client::AuthClient},
};

use crate::{
    clients::client::{Access, Transport, connect, endpoint, pinned},
    cluster::Cluster,
    os::command::{self, Result, failed},
};
use checkers::Anomaly;

const ROOT: &str = "root";
const GUEST: &str = "guest";
const PASSWORD: &str = "password";
const CALL_DEADLINE: Duration = Duration::from_secs(20);
/// Number of sequential writes after which a stopped member needs a snapshot to catch up. It exceeds `--snapshot-count`
/// plus the entries that are kept for lagging members.
const WRITES_FOR_SNAPSHOT: usize = 200;
/// Member flags that make snapshots frequent and password hashing cheap.
pub const FLAGS: [&str; 2] = ["--snapshot-count=50", "--bcrypt-cost=4"];

/// The guest's permissions according to acknowledged changes, and the violations found so far.
pub struct Permissions {
    guest: Access,
    /// Whether the guest may use each key. A key is omitted if the last change to its permission has an unknown
    /// outcome.
    allowed: BTreeMap<String, bool>,
    round: usize,
    probes: usize,
    anomalies: Vec<Anomaly>,
}

impl Permissions {
    /// Creates the users and enables authentication. Afterwards, the clients of `cluster` authenticate as root.
    pub fn enable(cluster: &mut Cluster) -> Result<Self> {
        let (root, guest) = cluster.block_on(async {
            let client = pinned(0, &cluster.access, CALL_DEADLINE)?;
            let enabled = async {
                for name in [ROOT, GUEST] {
                    client.user_add(name, PASSWORD).await?;
                    client.role_add(name).await?;
                    client.user_grant_role(name, name).await?;
                }
                client.auth_enable().await
            };
            enabled
                .await
                .or_else(|error| failed(format!("cannot enable authentication: {error}")))?;
            Ok::<_, command::Error>((log_in(ROOT).await?, log_in(GUEST).await?))
        })?;
        cluster.access.token = Some(root);
        Ok(Self {
            guest: Access {
                token: Some(guest),
                ..cluster.access.clone()
            },
            allowed: BTreeMap::from([("guest/never".to_owned(), false)]),
            round: 0,
            probes: 0,
            anomalies: Vec::new(),
        })
    }

    /// Grants and revokes permissions through the members that are running.
    pub fn change(&mut self, cluster: &Cluster) -> Result<()> {
        self.round += 1;
        let key = |round: usize, kind: &str| format!("guest/{round}/{kind}");
        let running = cluster.running();
        cluster.block_on(async {
            let root = connect(
                &running,
                Writes::ToLeader,
                Transport::Calls,
                &cluster.access,
                CALL_DEADLINE,
            )?;
            for key in [key(self.round, "kept"), key(self.round, "revoked")] {
                let permission = Permission {
                    perm_type: Type::Readwrite.into(),
                    key: key.clone().into(),
                    ..Permission::default()
                };
                if root.role_grant_permission(GUEST, permission).await.is_ok() {
                    self.allowed.insert(key, true);
                }
            }
            let revoked = key(self.round - 1, "revoked");
            if self.allowed.remove(&revoked).is_some()
                && root
                    .role_revoke_permission(GUEST, revoked.as_bytes(), b"")
                    .await
                    .is_ok()
            {
                self.allowed.insert(revoked, false);
            }
            // In every second round, write enough that the member that is down must catch up from a snapshot. In the
            // other rounds, the regular load determines whether a snapshot is needed.
            if self.round.is_multiple_of(2) {
                for _ in 0..WRITES_FOR_SNAPSHOT {
                    // Ignore errors. `is_conclusive` checks that a snapshot was installed.
                    drop(root.put("guest/filler", "").await);
                }
            }
            Ok(())
        })
    }

    /// Reads and writes each key as the guest through each member.
    pub fn probe(&mut self, cluster: &Cluster) -> Result<()> {
        cluster.block_on(async {
            for member in cluster.running() {
                let guest = pinned(member, &self.guest, CALL_DEADLINE)?;
                for (key, allowed) in &self.allowed {
                    for (verb, was_allowed) in try_key(&guest, key).await {
                        let Some(was_allowed) = was_allowed else { continue };
                        self.probes += 1;
                        if was_allowed != *allowed {
                            let (name, did) = if was_allowed {
                                ("access without permission", "allowed")
                            } else {
                                ("permission not honoured", "denied")
                            };
                            let text = format!("member {member} {did} the guest's {verb} of {key}");
                            self.anomalies.push(Anomaly::new("permissions", name, text, &[]));
                        }
                    }
                }
            }
            Ok(())
        })
    }

    /// Returns whether a grant and a revocation were acknowledged, and a member has installed a snapshot.
    pub fn is_conclusive(&self, cluster: &Cluster) -> bool {
        let installed = |log| fs::read_to_string(log).is_ok_and(|log| log.contains("installed a snapshot"));
        self.allowed.values().any(|allowed| *allowed)
            && self.allowed.values().filter(|allowed| !**allowed).count() > 1
            && cluster.members.iter().any(|member| installed(member.log()))
    }

    /// Probes all keys one last time, and fails if any request is neither allowed nor denied. Returns the anomalies and
    /// the total number of probes.
    pub fn finish(mut self, cluster: &Cluster) -> Result<(Vec<Anomaly>, usize)> {
        let expected = self.probes + 2 * self.allowed.len() * cluster.size();
        self.probe(cluster)?;
        if self.probes < expected && self.anomalies.is_empty() {
            return failed("after the last fault, some of the guest's requests were neither executed nor denied");
        }
        // Delete the guest's keys. Their writes are not in the history, so the final read of all keys must not return
        // them.
        cluster.block_on(async {
            let root = pinned(0, &cluster.access, CALL_DEADLINE)?;
            let deleted = root.delete("guest/").prefix().await;
            deleted.or_else(|error| failed(format!("cannot delete the guest's keys: {error}")))
        })?;
        Ok((self.anomalies, self.probes))
    }
}

/// Reads and writes `key` as the guest, and returns whether each request was allowed. `None` means that the request
/// failed for a reason other than permissions.
async fn try_key(guest: &Client, key: &str) -> [(&'static str, Option<bool>); 2] {
    let verdict = |result: std::result::Result<(), Error>| match result {
        Ok(()) => Some(true),
        Err(error) => (error.row() == Some(&ServerError::PermissionDenied)).then_some(false),
    };
    [
        ("read", verdict(guest.get(key.to_owned()).await.map(drop))),
        ("write", verdict(guest.put(key.to_owned(), "").await.map(drop))),
    ]
}

/// Authenticates as the user `name` and returns the token. Dipper's tokens are valid on every member and across
/// restarts.
async fn log_in(name: &str) -> Result<String> {
    let request = AuthenticateRequest {
        name: name.to_owned(),
        password: PASSWORD.to_owned(),
    };
    let channel = endpoint(0).timeout(CALL_DEADLINE).connect_lazy();
    match AuthClient::new(channel).authenticate(request).await {
        Ok(response) => Ok(response.into_inner().token),
        Err(status) => failed(format!("{name} cannot log in: {status}")),
    }
}
