//! Steps common to every RPC: metadata checks, the deadline, counters, and conversion of errors to gRPC statuses.
//!
//! Each handler calls these helpers directly. A tower layer would cost one allocation per request.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use kv::{Principal, Reserve};
use proto::{Error, usage::Asked};
use tokio::time::Instant;
use tonic::{
    Code, Status,
    metadata::{MetadataMap, MetadataValue},
};

use super::{
    admission::{Account, ConnectionMemory},
    caller::Caller,
    counters::{CallTracker, RpcCounters},
    metadata_keys,
    metered_read::{self, Effort},
    table::{Access, Rpc},
    usage_record::UsageRecord,
};
use crate::{
    connections::Slot,
    lifecycle::steering::Steering,
    limits::{AUTH_CATCH_UP_TIMEOUT, DEADLINE_MARGIN},
    member::Member,
    tracing::Trace,
    usage,
};

/// Metadata key that carries the leader's client URL. It is attached to errors that a retry on the leader could avoid,
/// and `dipper-client` follows this hint.
const LEADER_KEY: &str = "dipper-leader";

/// Upper bound on a request's timeout, regardless of the client's deadline.
const DEADLINE_MAX: Duration = Duration::from_hours(24);

const AWAITS_ROOT_USER: Error =
    Error::Unavailable("dipper: this member serves no requests until the cluster has created the user root, try again");

/// State available to every RPC handler.
pub struct Context<M> {
    /// The local member.
    pub member: Arc<M>,
    /// The member's RPC counters.
    pub counters: Arc<RpcCounters>,
    /// The user named by this connection's client certificate.
    pub certificate_user: Option<Bytes>,
    /// The client's address, or `None` for a Unix socket.
    pub client: Option<SocketAddr>,
    /// The client's address as text. It is stored with each write that the client makes.
    pub client_name: Bytes,
    /// Collects usage statistics for this request. Set only while there is a usage subscriber.
    pub usage_record: Option<Arc<UsageRecord>>,
    /// Steers the client to other members. `None` if the client is meant to stay with this one.
    pub(crate) steering: Option<Arc<Steering>>,
    /// The connection's use of the memory for requests and responses.
    pub(crate) memory: Arc<ConnectionMemory>,
    /// The connection, to which the memory of its watches is charged.
    pub connection: Arc<Slot>,
}

impl<M> Clone for Context<M> {
    fn clone(&self) -> Self {
        Self {
            member: Arc::clone(&self.member),
            counters: Arc::clone(&self.counters),
            certificate_user: self.certificate_user.clone(),
            client: self.client,
            client_name: self.client_name.clone(),
            usage_record: self.usage_record.clone(),
            steering: self.steering.clone(),
            memory: Arc::clone(&self.memory),
            connection: Arc::clone(&self.connection),
        }
    }
}

/// An RPC call that has passed the learner, API version, leader and permission checks.
pub struct Call<'a, M> {
    context: &'a Context<M>,
    tracker: CallTracker,
    /// The caller's identity, deadline and trace context.
    pub caller: Caller,
}

impl<M: Member> Context<M> {
    /// Counts a new call and runs the admission checks.
    pub async fn begin(&self, rpc: Rpc, metadata: &MetadataMap) -> Result<Call<'_, M>, Status> {
        let (tracker, trace) = self.counters.start(rpc, metadata);
        let mut call = Call {
            context: self,
            tracker,
            caller: self.caller(rpc, metadata, trace),
        };
        match self.admit_when_current(rpc, metadata, &call.caller).await {
            Ok(principal) => {
                if let Some(usage_record) = &self.usage_record {
                    usage_record.set_user(&principal.name);
                }
                call.caller.principal = principal;
                Ok(call)
            }
            Err(error) => Err(call.refuse(&error)),
        }
    }

    /// Runs the admission checks without counting a call, and returns the caller's principal.
    pub async fn authenticate(&self, rpc: Rpc, metadata: &MetadataMap) -> Result<Principal, Error> {
        let caller = self.caller(rpc, metadata, Trace::default());
        self.admit_when_current(rpc, metadata, &caller).await
    }

    /// Returns the account for the memory of `user`, who is empty if the client has no credentials.
    pub(crate) fn account(&self, user: &Bytes) -> Account {
        let has_users = !user.is_empty() || self.member.view().auth().is_enabled();
        self.memory.account(has_users.then(|| user.clone()))
    }

    fn caller(&self, rpc: Rpc, metadata: &MetadataMap, trace: Trace) -> Caller {
        Caller {
            deadline: self.deadline(client_timeout(metadata)),
            requires_leader: requires_leader(metadata),
            accepts_status_token: rpc == Rpc::Authenticate && metadata.contains_key(proto::STATUS_LOGIN_KEY),
            principal: Principal::default(),
            trace,
            client: self.client_name.clone(),
        }
    }

    /// Runs the admission checks, and repeats them after catching up if this member's state may be stale.
    async fn admit_when_current(&self, rpc: Rpc, metadata: &MetadataMap, caller: &Caller) -> Result<Principal, Error> {
        let admitted = self.admit(rpc, metadata, caller);
        if admitted.as_ref().is_err_and(may_be_stale) && catch_up(&*self.member, caller).await {
            return self.admit(rpc, metadata, caller);
        }
        admitted
    }

    /// Returns the server-side deadline for a request with the given client timeout.
    pub fn deadline(&self, timeout: Option<Duration>) -> Instant {
        let timeout = timeout.map_or(self.member.limits().request_timeout, with_response_margin);
        Instant::now() + timeout.min(DEADLINE_MAX)
    }

    /// Converts `error` to a gRPC status. Attaches the leader's URL if a retry on the leader could succeed.
    pub fn status(&self, error: &Error) -> Status {
        let mut status = status_of(error);
        if let Some(url) = self.leader_hint(error) {
            // A URL that is not a valid header value would be useless to the client anyway.
            if let Ok(url) = MetadataValue::try_from(url) {
                status.metadata_mut().insert(LEADER_KEY, url);
            }
        }
        status
    }

    /// Authenticates the client. While authentication is disabled, returns the anonymous principal and ignores tokens
    /// and certificates.
    pub fn principal(&self, token: Option<&[u8]>) -> Result<Principal, Error> {
        let view = self.member.view();
        let auth = view.auth();
        if !auth.is_enabled() {
            return Ok(Principal::default());
        }
        match (token, &self.certificate_user) {
            (Some(token), _) => self.member.tokens().principal(auth, token),
            // Certificate users do not log in, so their credentials cannot predate a password change. Use the current
            // auth revision.
            (None, Some(name)) => Ok(Principal {
                name: name.clone(),
                revision: auth.revision(),
            }),
            (None, None) => Ok(Principal::default()),
        }
    }

    /// Records the usage of messages received on a stream.
    pub fn count_stream_messages(&self, user: &[u8], method: &str, key: &[u8], asked: Asked) {
        self.counters.usage().count(&usage::Request {
            client: &usage::client_label(self.client),
            user,
            method,
            key,
            asked,
        });
    }

    /// Runs the learner, API version, leader and permission checks, and returns the caller's principal.
    fn admit(&self, rpc: Rpc, metadata: &MetadataMap, caller: &Caller) -> Result<Principal, Error> {
        if self.member.is_learner() && !rpc.is_for_learners() {
            return Err(Error::NotSupportedForLearner);
        }
        if !client_api_version_is_valid(metadata) {
            return Err(Error::InvalidClientAPIVersion);
        }
        if caller.requires_leader && self.member.cluster_status().is_leaderless {
            return Err(Error::NoLeader);
        }
        if self.member.awaits_root_user() {
            return Err(AWAITS_ROOT_USER);
        }
        let view = self.member.view();
        if rpc.access() == Access::Anyone || !view.auth().is_enabled() {
            return Ok(Principal::default());
        }
        let token = token_of(metadata);
        let principal = match (self.principal(token), token) {
            (Err(_), Some(token)) if rpc.accepts_status_token() => {
                self.member.tokens().status_principal(view.auth(), token)
            }
            (principal, _) => principal,
        }?;
        match rpc.access() {
            Access::Root => view.auth().may_administer(&principal),
            _ => view.auth().check_credentials(&principal),
        }?;
        Ok(principal)
    }

    /// Returns the leader's client URL if retrying on the leader could avoid `error`.
    pub fn leader_hint(&self, error: &Error) -> Option<String> {
        let leader_would_help = Code::from_i32(error.code() as i32) == Code::Unavailable || *error == Error::NotLeader;
        leader_would_help.then(|| self.leader_url()).flatten()
    }

    fn leader_url(&self) -> Option<String> {
        let leader = self.member.cluster_status().leader;
        let view = self.member.view();
        let member = view.membership().members.iter().find(|member| member.id == leader)?;
        member.client_urls.first().cloned()
    }
}

impl<M: Member> Call<'_, M> {
    /// Returns the account for the memory of the call's response.
    pub(crate) fn account(&self) -> Account {
        self.context.account(&self.caller.principal.name)
    }

    /// Runs `read` with [`metered_read::read`]. Its memory is released on return, because the response is charged anew
    /// when it is encoded.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        effort: Effort,
        read: impl Fn(Reserve<'_>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let payer = (self.account(), self.caller.deadline);
        let (response, _) = metered_read::read(&*self.context.member, payer, effort, read).await?;
        Ok(response)
    }

    /// Decodes the request, and records the end of the call if that fails.
    pub fn decode<R>(&mut self, decode: impl FnOnce() -> Result<R, prost::DecodeError>) -> Result<R, Status> {
        decode().map_err(|error| {
            self.tracker.end(Code::Internal);
            Status::internal(error.to_string())
        })
    }

    /// Marks the start of a range read, for the range latency histogram.
    pub fn start_range_read(&mut self) {
        self.tracker.start_range_read();
    }

    /// Marks the call as a read-only transaction.
    pub fn mark_read_only(&mut self) {
        self.tracker.mark_read_only();
    }

    /// Records the end of a unary call and converts an error to its status.
    pub fn end<R>(mut self, result: Result<R, Error>) -> Result<R, Status> {
        match result {
            Ok(reply) => {
                self.tracker.end(Code::Ok);
                Ok(reply)
            }
            Err(error) => Err(self.refuse(&error)),
        }
    }

    /// Records the end of a failed call and returns its status.
    pub fn refuse(mut self, error: &Error) -> Status {
        let status = self.context.status(error);
        self.tracker.end(status.code());
        status
    }

    /// Returns the call's tracker, so that a streaming RPC can record its end later.
    pub fn into_stream(self) -> CallTracker {
        self.tracker
    }
}

/// Converts `error` to a gRPC status.
pub fn status_of(error: &Error) -> Status {
    Status::new(Code::from_i32(error.code() as i32), error.text())
}

/// Returns the auth token from the request metadata.
pub fn token_of(metadata: &MetadataMap) -> Option<&[u8]> {
    // etcd's gateway and HTTP clients use `authorization`.
    let token = metadata.get("token").or_else(|| metadata.get("authorization"))?;
    let token = token.as_encoded_bytes();
    Some(token.strip_prefix(b"Bearer ").unwrap_or(token))
}

/// Returns whether the error could be caused by this member's auth or membership state being stale.
pub fn may_be_stale(refusal: &Error) -> bool {
    matches!(
        refusal,
        Error::UserEmpty
            | Error::PermissionDenied
            | Error::InvalidAuthToken
            | Error::AuthOldRevision
            | Error::NotSupportedForLearner
    )
}

/// Waits up to `AUTH_CATCH_UP_TIMEOUT` for this member to apply all acknowledged auth and membership changes. Returns
/// `true` if the member caught up in time.
pub async fn catch_up<M: Member>(member: &M, caller: &Caller) -> bool {
    let soon = caller
        .deadline
        .min(Instant::now() + member.limits().scaled(AUTH_CATCH_UP_TIMEOUT));
    member.read_index(soon).await.is_ok()
}

/// Returns whether the client asked to fail fast when the member has no leader.
pub(super) fn requires_leader(metadata: &MetadataMap) -> bool {
    let value = metadata.as_ref().get(&metadata_keys::HAS_LEADER);
    value.is_some_and(|value| value.as_bytes() == b"true")
}

/// Returns whether the `client-api-version` header is absent or valid UTF-8. As in etcd, the value is otherwise used
/// only for metrics.
fn client_api_version_is_valid(metadata: &MetadataMap) -> bool {
    let version = metadata.as_ref().get(&metadata_keys::CLIENT_API_VERSION);
    version.is_none_or(|version| std::str::from_utf8(version.as_bytes()).is_ok())
}

/// Shortens a client timeout, so that the client receives the server's error before its own deadline expires.
fn with_response_margin(timeout: Duration) -> Duration {
    timeout.saturating_sub((timeout / 10).min(DEADLINE_MARGIN))
}

/// Parses the `grpc-timeout` header: at most 8 digits followed by a unit.
pub(super) fn client_timeout(metadata: &MetadataMap) -> Option<Duration> {
    let text = metadata.as_ref().get(&metadata_keys::TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(key: &'static str, value: &str) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert(key, value.parse().expect("test values are ascii"));
        metadata
    }

    #[test]
    fn grpc_timeout_header_is_parsed() {
        for (text, timeout) in [
            ("7S", Some(Duration::from_secs(7))),
            ("250m", Some(Duration::from_millis(250))),
            ("99999999H", Some(Duration::from_hours(99_999_999))),
            ("999999999H", None),
            ("S", None),
            ("-1S", None),
            ("1", None),
        ] {
            assert_eq!(client_timeout(&metadata("grpc-timeout", text)), timeout, "{text}");
        }
        assert_eq!(client_timeout(&MetadataMap::new()), None);
    }

    #[test]
    fn any_utf8_client_api_version_is_accepted() {
        for (bytes, served) in [
            (&b"3.5"[..], true),
            (&b"2.9"[..], true),
            (&b"unknown"[..], true),
            (&b""[..], true),
            ("\u{e4}".as_bytes(), true),
            (&b"3.\xff"[..], false),
        ] {
            let mut metadata = MetadataMap::new();
            metadata.insert("client-api-version", MetadataValue::try_from(bytes).unwrap());
            assert_eq!(client_api_version_is_valid(&metadata), served, "{bytes:?}");
        }
        assert!(client_api_version_is_valid(&MetadataMap::new()));
    }

    #[test]
    fn hasleader_metadata_applies_only_if_its_value_is_true() {
        assert!(requires_leader(&metadata("hasleader", "true")));
        assert!(!requires_leader(&metadata("hasleader", "1")));
    }
}
