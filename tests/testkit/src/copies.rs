//! Compares a cluster with its copy, such as a restored backup or the destination of a move. Either may be etcd.
//!
//! These functions block, and may be called from an async test.

use std::thread;

use proto::{
    authpb::Permission,
    etcdserverpb::{
        AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        LeaseGrantRequest, auth_client::AuthClient, lease_client::LeaseClient,
    },
};
use tonic::transport::Endpoint;

use crate::{
    rpc::{block_on, within},
    state::{dump, without_mod_revision},
};

/// The `history_from` at which [`dump`] reads no history, which most copies leave out.
const NO_HISTORY: i64 = -1;
const AUTH_STATUS: &str = "authentication: ";

/// The whole state of a member at its current revision.
#[derive(Clone)]
pub struct State {
    pub revision: i64,
    /// The lines of [`dump`], except those with the revision.
    lines: Vec<String>,
}

impl State {
    /// Reads the member at `url`, which has authentication disabled.
    pub fn of(url: &str) -> Self {
        Self::with_logins(url, &[])
    }

    /// Reads the member at `url`. `logins` are those of [`dump`].
    pub fn with_logins(url: &str, logins: &[(&str, &str)]) -> Self {
        let text = off_runtime(|| dump(url, NO_HISTORY, logins));
        // The root role always has this permission, which older versions of etcd do not list.
        let text = text.replace("role root\n  READWRITE \"\" to \"\\x00\"\n", "role root\n");
        let (_, header) = text.split_once("range at 0: revision ").unwrap();
        let lines = text.lines().filter(|line| !line.starts_with("range at "));
        Self {
            revision: header.split_once(',').unwrap().0.parse().unwrap(),
            lines: lines.map(str::to_owned).collect(),
        }
    }

    /// Returns the state after the revision is raised by `revisions`. With authentication, the auth revision follows.
    #[must_use]
    pub fn bumped(mut self, revisions: i64) -> Self {
        self.revision += revisions;
        let enabled = format!("{AUTH_STATUS}enabled true, revision ");
        for line in self.lines.iter_mut().filter(|line| line.starts_with(&enabled)) {
            *line = format!("{enabled}{}", self.revision);
        }
        self
    }

    /// Returns the state as a restore into a running cluster must copy it: without its revision, its auth revision and
    /// the revisions of the keys' last changes. A lease has its TTL and keys in place of its ID, and is left out if it has
    /// no keys.
    #[must_use]
    pub fn without_numbering(mut self) -> Self {
        let is_lease = |line: &String| line.starts_with("lease ");
        let mut leases: Vec<String> = self.lines.extract_if(.., |line| is_lease(line)).collect();
        leases.retain(|line| !line.ends_with("keys []"));
        for line in &mut leases {
            line.drain(..line.find(':').unwrap());
        }
        leases.sort();
        for line in &mut self.lines {
            if line.starts_with(AUTH_STATUS) {
                line.truncate(line.find(", revision").unwrap());
            } else if line.starts_with("  ")
                && let Some(at) = line.rfind(" lease ")
            {
                line.truncate(at);
                *line = without_mod_revision(line);
            }
        }
        self.lines.extend(leases);
        self.revision = 0;
        self
    }

    /// Returns the users, roles, alarms and leases, for a test whose clients are still writing keys without a lease.
    #[must_use]
    pub fn without_keys(mut self) -> Self {
        let is_key = |line: &str| line.starts_with("  ") && line.contains(" version ");
        self.lines.retain(|line| !is_key(line));
        self.revision = 0;
        self
    }

    /// Panics with the first difference from `source`.
    #[track_caller]
    pub fn assert_copies(&self, source: &Self) {
        assert_eq!(self.revision, source.revision, "the revisions differ");
        // etcd 3.4 does not report the status.
        let has_status = |state: &&Self| state.lines.iter().any(|line| line.starts_with(AUTH_STATUS));
        let compares_status = [self, source].iter().all(has_status);
        let [found, expected] = [self, source].map(|state| {
            let lines = state.lines.iter().map(String::as_str);
            let lines = lines.filter(|line| compares_status || !line.starts_with(AUTH_STATUS));
            lines.chain(["(end)"]).collect::<Vec<_>>()
        });
        for (found, expected) in found.iter().zip(&expected) {
            assert!(
                found == expected,
                "the copy has\n{found:.300}\nbut the source has\n{expected:.300}"
            );
        }
    }
}

/// Adds a lease, and a user and a role called `name`: the kinds of state that create no revision.
pub fn add_lease_and_user(url: &str, name: &str) {
    let add = async {
        let channel = Endpoint::from_shared(url.to_owned()).unwrap().connect().await.unwrap();
        let (mut lease, mut auth) = (LeaseClient::new(channel.clone()), AuthClient::new(channel));
        let grant = LeaseGrantRequest { ttl: 3600, id: 0 };
        within(lease.lease_grant(grant)).await.unwrap();
        let name = || name.to_owned();
        let user = AuthUserAddRequest {
            name: name(),
            password: name(),
            ..AuthUserAddRequest::default()
        };
        within(auth.user_add(user)).await.unwrap();
        within(auth.role_add(AuthRoleAddRequest { name: name() }))
            .await
            .unwrap();
        let perm = Some(Permission {
            key: name().into(),
            ..Permission::default()
        });
        let permission = AuthRoleGrantPermissionRequest { name: name(), perm };
        within(auth.role_grant_permission(permission)).await.unwrap();
        let (user, role) = (name(), name());
        let grant = AuthUserGrantRoleRequest { user, role };
        within(auth.user_grant_role(grant)).await.unwrap();
    };
    off_runtime(|| block_on(add));
}

/// Runs `work` on another thread, because a thread of an async test cannot block on a runtime.
fn off_runtime<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(work).join().unwrap())
}
