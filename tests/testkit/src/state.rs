//! Reads the whole state of a member through its public API, as text that two members can be compared by.
//!
//! The text omits what a restore may change: IDs of the cluster and its members, remaining TTLs, and older history.
//! Fixtures store it, so a line's format must not change.

use std::{
    fmt::Write as _,
    time::{Duration, Instant},
};

use proto::{
    etcdserverpb::{
        AlarmRequest, AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest, AuthUserGetRequest,
        AuthUserListRequest, AuthenticateRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest,
        auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    },
    history::{RangeHistoryRequest, history_client::HistoryClient},
    mvccpb::KeyValue,
};
use tonic::{
    Code, Request,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};

use crate::rpc::{CALL_WITHIN, block_on, within};

/// Returns the keys, history, leases, users, roles and alarms of the member at `url`.
///
/// The history starts at revision `history_from`. `logins` lists users and passwords to try, and the text has each
/// outcome. If authentication is enabled, the first accepted login must have the root role.
pub fn dump(url: &str, history_from: i64, logins: &[(&str, &str)]) -> String {
    block_on(async {
        let endpoint = Endpoint::from_shared(url.to_owned()).expect("a client URL");
        let mut dump = Dump {
            channel: endpoint.connect().await.expect("a running member"),
            token: None,
            text: String::new(),
        };
        dump.logins(logins).await;
        dump.keys(history_from).await;
        dump.changes(history_from + 1).await;
        dump.leases().await;
        dump.users().await;
        dump.roles().await;
        dump.alarms().await;
        dump.text
    })
}

struct Dump {
    channel: Channel,
    token: Option<AsciiMetadataValue>,
    text: String,
}

impl Dump {
    async fn logins(&mut self, logins: &[(&str, &str)]) {
        let mut auth = AuthClient::new(self.channel.clone());
        for &(name, password) in logins {
            let request = AuthenticateRequest {
                name: name.to_owned(),
                password: password.to_owned(),
            };
            let began = Instant::now();
            let mut response = within(auth.authenticate(request.clone())).await;
            // A restored cluster is ready before its leader has generated a token signing key.
            while response
                .as_ref()
                .is_err_and(|status| status.code() == Code::Unavailable)
            {
                assert!(began.elapsed() < CALL_WITHIN, "{response:?}");
                tokio::time::sleep(Duration::from_millis(20)).await;
                response = within(auth.authenticate(request.clone())).await;
            }
            let outcome = response.as_ref().map_or_else(tonic::Status::message, |_| "accepted");
            writeln!(self.text, "login {name}:{password}: {outcome}").unwrap();
            if let Ok(response) = response {
                self.token.get_or_insert(response.token.parse().unwrap());
            }
        }
        let status = within(auth.auth_status(self.request(AuthStatusRequest {}))).await;
        let status = match status {
            // etcd 3.4 does not have this RPC.
            Err(error) if error.code() == Code::Unimplemented => return,
            status => status.expect("AuthStatus"),
        };
        let (enabled, revision) = (status.enabled, status.auth_revision);
        writeln!(self.text, "authentication: enabled {enabled}, revision {revision}").unwrap();
    }

    /// Adds the keys at the current revision and at `old_revision`.
    async fn keys(&mut self, old_revision: i64) {
        let mut kv = KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        for revision in [0, old_revision] {
            let all = RangeRequest {
                key: vec![0].into(),
                range_end: vec![0].into(),
                revision,
                ..RangeRequest::default()
            };
            let range = within(kv.range(self.request(all))).await.expect("Range");
            let current = range.header.unwrap().revision;
            writeln!(
                self.text,
                "range at {revision}: revision {current}, count {}",
                range.count
            )
            .unwrap();
            for kv in &range.kvs {
                writeln!(self.text, "  {}", describe(kv)).unwrap();
            }
        }
    }

    async fn changes(&mut self, mut from_revision: i64) {
        let mut history = HistoryClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        while from_revision != 0 {
            let all = RangeHistoryRequest {
                key: vec![0].into(),
                range_end: vec![0].into(),
                from_revision,
            };
            let page = within(history.range_history(self.request(all))).await;
            let page = page.expect("RangeHistory");
            for change in page.changes {
                let event = change.event.unwrap();
                let (kind, kv) = (event.r#type().as_str_name(), describe(event.kv.as_ref().unwrap()));
                writeln!(self.text, "{kind} {kv}").unwrap();
                let (time_ms, user) = (change.time_ms, change.user.escape_ascii());
                let (client, is_expiry) = (change.client, change.is_expiry);
                writeln!(
                    self.text,
                    "  at {time_ms} by \"{user}\" from \"{client}\", expiry {is_expiry}"
                )
                .unwrap();
                if let Some(previous) = &event.prev_kv {
                    writeln!(self.text, "  was {}", describe(previous)).unwrap();
                }
            }
            from_revision = page.next_revision;
        }
    }

    async fn leases(&mut self) {
        let mut lease = LeaseClient::new(self.channel.clone());
        let list = within(lease.lease_leases(self.request(LeaseLeasesRequest {}))).await;
        let mut ids: Vec<i64> = list.expect("LeaseLeases").leases.iter().map(|lease| lease.id).collect();
        ids.sort_unstable();
        for id in ids {
            let request = self.request(LeaseTimeToLiveRequest { id, keys: true });
            let mut found = within(lease.lease_time_to_live(request))
                .await
                .expect("LeaseTimeToLive");
            found.keys.sort();
            let keys: Vec<_> = found.keys.iter().map(|key| key.escape_ascii().to_string()).collect();
            writeln!(self.text, "lease {id}: granted {}, keys {keys:?}", found.granted_ttl).unwrap();
        }
    }

    async fn users(&mut self) {
        let mut auth = AuthClient::new(self.channel.clone());
        let list = within(auth.user_list(self.request(AuthUserListRequest {}))).await;
        for name in list.expect("UserList").users {
            let request = self.request(AuthUserGetRequest { name: name.clone() });
            let roles = within(auth.user_get(request)).await.expect("UserGet").roles;
            writeln!(self.text, "user {name}: roles {roles:?}").unwrap();
        }
    }

    async fn roles(&mut self) {
        let mut auth = AuthClient::new(self.channel.clone());
        let list = within(auth.role_list(self.request(AuthRoleListRequest {}))).await;
        for role in list.expect("RoleList").roles {
            writeln!(self.text, "role {role}").unwrap();
            let found = within(auth.role_get(self.request(AuthRoleGetRequest { role }))).await;
            for permission in found.expect("RoleGet").perm {
                let (key, end) = (permission.key.escape_ascii(), permission.range_end.escape_ascii());
                let kind = permission.perm_type().as_str_name();
                writeln!(self.text, "  {kind} \"{key}\" to \"{end}\"").unwrap();
            }
        }
    }

    async fn alarms(&mut self) {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let list = within(maintenance.alarm(self.request(AlarmRequest::default()))).await;
        for alarm in list.expect("Alarm").alarms {
            let kind = alarm.alarm().as_str_name();
            writeln!(self.text, "alarm {kind} of member {:x}", alarm.member_id).unwrap();
        }
    }

    /// Returns `message` with the token of the first accepted login, if any.
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// Returns a line of [`dump`] without the revision of its key's last change, if it has one.
pub fn without_mod_revision(line: &str) -> String {
    match (line.rfind(" mod "), line.rfind(" version ")) {
        (Some(from), Some(to)) if from < to => [&line[..from], &line[to..]].concat(),
        _ => line.to_owned(),
    }
}

fn describe(kv: &KeyValue) -> String {
    let (key, value) = (kv.key.escape_ascii(), kv.value.escape_ascii());
    let (create, modified, version, lease) = (kv.create_revision, kv.mod_revision, kv.version, kv.lease);
    format!("{key}={value} create {create} mod {modified} version {version} lease {lease}")
}
