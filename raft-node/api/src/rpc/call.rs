//! Steps common to every RPC: metadata checks, the deadline, counters, the audit log, and conversion of errors to gRPC
//! statuses.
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
    audit::{Duty, Outcome, PendingLine, Receipt, Requester, Summary, Via, details},
    caller::Caller,
    counters::{CallTracker, RpcCounters},
    leaderless::{lacks_leader, outlast_blip},
    metadata::{client_api_version_is_valid, client_timeout, is_dipper_client, requires_leader, token_of},
    metered_read::{self, Effort},
    table::{Access, Audited, Rpc},
    usage_record::UsageRecord,
};
use crate::{
    connections::Slot,
    lifecycle::{library::Library, steering::Steering},
    limits::{AUTH_CATCH_UP_TIMEOUT, DEADLINE_MARGIN},
    member::{Member, Role},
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
    /// The name in this connection's client certificate.
    pub certificate: Option<Bytes>,
    pub(crate) via: Via,
    /// The client's address, or `None` for a Unix socket.
    pub client: Option<SocketAddr>,
    /// The client's address as text. It is stored with each write that the client makes.
    pub client_name: Bytes,
    /// Collects usage statistics for this request. Set only while there is a usage subscriber.
    pub usage_record: Option<Arc<UsageRecord>>,
    /// Steers the client to other members. `None` if the client is meant to stay with this one.
    pub(crate) steering: Option<Arc<Steering>>,
    /// The library that sent this request. It is unknown unless the request came by gRPC and may be steered.
    pub(crate) library: Library,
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
            certificate: self.certificate.clone(),
            via: self.via,
            client: self.client,
            client_name: self.client_name.clone(),
            usage_record: self.usage_record.clone(),
            steering: self.steering.clone(),
            library: self.library,
            memory: Arc::clone(&self.memory),
            connection: Arc::clone(&self.connection),
        }
    }
}

/// The parts of a request from which a [`Call`] starts.
#[derive(Clone, Copy)]
pub struct Envelope<'a> {
    pub rpc: Rpc,
    pub metadata: &'a MetadataMap,
    /// The encoded request, for the audit log. Empty if that is off, and for a stream of requests.
    pub message: &'a Bytes,
}

/// An RPC call that has passed the learner, API version, leader and permission checks.
pub struct Call<'a, M> {
    context: &'a Context<M>,
    tracker: CallTracker,
    request: Envelope<'a>,
    /// `None` unless the call must be recorded in the audit log.
    line: Option<Box<PendingLine>>,
    /// The caller's identity, deadline and trace context.
    pub caller: Caller,
}

impl<M: Member> Context<M> {
    /// Counts a new call and runs the admission checks.
    pub async fn begin<'a>(&'a self, request: Envelope<'a>) -> Result<Call<'a, M>, Status> {
        let mut call = self.start(request);
        let admitted = self.admit_when_current(request.rpc, request.metadata, &call.caller);
        let admitted = admitted.await.and_then(|principal| {
            if let Some(usage_record) = &self.usage_record {
                usage_record.set_user(&principal.name);
            }
            call.caller.principal = principal;
            call.begin_audit()
        });
        match admitted {
            Ok(()) => Ok(call),
            Err(error) => {
                let is_own_fault = error == proto::AUDIT_LOG_FAILS || self.member.role() == Role::Removed;
                let steering = self.steering.as_ref().filter(|_| is_own_fault);
                let timeout = client_timeout(request.metadata);
                let status = call.refuse(&error).await;
                let redirect = steering
                    .and_then(|steering| steering.redirect(self.library, request.rpc, request.message, timeout));
                Err(redirect.unwrap_or(status))
            }
        }
    }

    /// Counts a new call without checking it, so that it can be refused.
    pub fn start<'a>(&'a self, request: Envelope<'a>) -> Call<'a, M> {
        let (tracker, trace) = self.counters.start(request.rpc, request.metadata);
        Call {
            context: self,
            tracker,
            request,
            line: None,
            caller: self.caller(request.rpc, request.metadata, trace),
        }
    }

    /// Returns the user of a request for the audit log, if that is enabled. `user` is empty unless the request has been
    /// authenticated. While authentication is disabled, a client certificate still names the user.
    pub(crate) fn requester(&self, user: Bytes) -> Option<Requester> {
        Some(Requester {
            log: Arc::clone(self.member.audit_log()?),
            user: self.audited_user(user),
            certificate: self.certificate.clone(),
            client: self.client,
            via: self.via,
        })
    }

    fn audited_user(&self, user: Bytes) -> Bytes {
        match self.certificate_user() {
            Some(name) if user.is_empty() && !self.member.view().auth().is_enabled() => name.clone(),
            _ => user,
        }
    }

    /// Returns the user that the client certificate names. The gateway and the console ignore it, because it may belong
    /// to a proxy, and a browser presents it for any site's requests.
    fn certificate_user(&self) -> Option<&Bytes> {
        self.certificate.as_ref().filter(|_| self.via == Via::Grpc)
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
        // Node's `etcd3` would use the response margin to repeat a write that has timed out.
        let repeats = self.library == Library::Node && matches!(rpc, Rpc::Put | Rpc::DeleteRange | Rpc::Txn);
        let extension = if repeats { 2 * DEADLINE_MARGIN } else { Duration::ZERO };
        Caller {
            deadline: self.deadline(client_timeout(metadata).map(|timeout| timeout + extension)),
            requires_leader: requires_leader(metadata),
            fails_over: is_dipper_client(metadata.as_ref()) || self.via == Via::Console,
            is_dipper_client: is_dipper_client(metadata.as_ref()) && self.via == Via::Grpc,
            accepts_status_token: rpc == Rpc::Authenticate && metadata.contains_key(proto::STATUS_LOGIN_KEY),
            principal: Principal::default(),
            trace,
            client: self.client_name.clone(),
        }
    }

    /// Runs the admission checks, and repeats them after catching up if this member's state may be stale.
    async fn admit_when_current(&self, rpc: Rpc, metadata: &MetadataMap, caller: &Caller) -> Result<Principal, Error> {
        if caller.requires_leader && !caller.fails_over && self.member.cluster_status().is_leaderless {
            Box::pin(outlast_blip(&*self.member, rpc, caller.deadline)).await;
        }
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
        match (token, self.certificate_user()) {
            (Some(token), _) => self.member.tokens().principal(auth, token),
            (None, Some(name)) => Ok(Principal::of_certificate(name.clone())),
            (None, None) => Ok(Principal::default()),
        }
    }

    /// Like [`Self::principal`], but also accepts the token of a login without a quorum if `rpc` does.
    fn principal_of_call(&self, rpc: Rpc, metadata: &MetadataMap) -> Result<Principal, Error> {
        let token = token_of(metadata);
        match (self.principal(token), token) {
            (Err(_), Some(token)) if rpc.accepts_status_token() => {
                self.member.tokens().status_principal(self.member.view().auth(), token)
            }
            (principal, _) => principal,
        }
    }

    /// Records the usage of messages received on a stream.
    pub fn count_stream_messages(&self, user: &[u8], method: &'static str, key: &[u8], asked: Asked) {
        self.counters.usage().count(&usage::Request {
            client: &usage::host_label(self.client),
            user,
            method,
            key,
            asked,
        });
    }

    /// Runs the learner, API version, leader and permission checks, and returns the caller's principal.
    fn admit(&self, rpc: Rpc, metadata: &MetadataMap, caller: &Caller) -> Result<Principal, Error> {
        // `dipperctl recover` must log in to a learner, or to a member that has applied its removal, if that has the
        // newest data. A learner that has no users yet must not claim that authentication is disabled.
        let is_recovery_login = || {
            caller.accepts_status_token
                && self.member.cluster_status().is_leaderless
                && self.member.view().auth().is_enabled()
        };
        match self.member.role() {
            Role::Voter => {}
            // The users, and whether a login is needed, are in the state that this member has discarded.
            _ if self.member.is_paused_without_state() => return Err(self.member.pause_error()),
            _ if rpc.is_for_learners() || is_recovery_login() => {}
            // etcd's Go client gives up a watch after `NoLeader`.
            Role::Removed if rpc.has_response_stream() => return Err(Error::Stopped),
            role => role.require_voter()?,
        }
        if !client_api_version_is_valid(metadata) {
            return Err(Error::InvalidClientAPIVersion);
        }
        let has_other_endpoint = caller.fails_over && !rpc.has_response_stream();
        if caller.requires_leader && lacks_leader(&*self.member, has_other_endpoint) {
            return Err(Error::NoLeader);
        }
        if self.member.awaits_root_user() {
            return Err(AWAITS_ROOT_USER);
        }
        let view = self.member.view();
        if rpc.access() == Access::Anyone || !view.auth().is_enabled() {
            return Ok(Principal::default());
        }
        let principal = self.principal_of_call(rpc, metadata)?;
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
    /// Returns the user that the client's certificate names, even while authentication is disabled.
    pub fn certificate_user(&self) -> Option<&Bytes> {
        self.context.certificate_user()
    }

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
            drop(self.record(Outcome::Failed("the request is malformed")));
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

    /// Records the end of a unary call and converts an error to its status. `summary` runs only for the audit log.
    pub(crate) async fn end<R>(
        mut self,
        result: Result<R, Error>,
        summary: impl FnOnce(&R) -> Summary,
    ) -> Result<R, Status> {
        let receipt = match &result {
            Ok(reply) if self.line.is_some() => self.record(Outcome::Ok(&summary(reply))),
            Ok(_) => None,
            Err(error) => self.record(Outcome::of_error(error)),
        };
        let result = Receipt::wait(receipt).await.and(result);
        let result = result.map_err(|error| self.context.status(&error));
        self.tracker
            .end(result.as_ref().map_or_else(Status::code, |_| Code::Ok));
        result
    }

    /// Records the end of a failed call and returns its status.
    pub async fn refuse(mut self, error: &Error) -> Status {
        let status = self.context.status(error);
        self.tracker.end(status.code());
        // An error is returned even if its line is late.
        drop(Receipt::wait(self.record(Outcome::of_error(error))).await);
        status
    }

    /// Records that a stream opens, and returns the call's tracker, so that the stream can record its end later.
    pub async fn into_stream(mut self) -> Result<CallTracker, Status> {
        if let Err(error) = Receipt::wait(self.record(Outcome::Ok(&Summary::default()))).await {
            return Err(self.refuse(&error).await);
        }
        if self.request.rpc.audited() != Audited::Each {
            self.tracker.denial = self.new_line(Duty::DenialOnly);
        }
        Ok(self.tracker)
    }

    /// Decides whether the call must be recorded in the audit log, and fails if it must but cannot be.
    fn begin_audit(&mut self) -> Result<(), Error> {
        let Some(log) = self.context.member.audit_log() else {
            return Ok(());
        };
        let is_exempt = log.is_exempt(&self.context.audited_user(self.claimed_user()));
        let Envelope { rpc, message, .. } = self.request;
        let duty = Duty::of(rpc, message, is_exempt, self.caller.accepts_status_token);
        duty.admit(log)?;
        if duty != Duty::DenialOnly {
            self.line = self.new_line(duty);
        }
        Ok(())
    }

    fn claimed_user(&self) -> Bytes {
        match self.request.rpc {
            Rpc::Authenticate => details::login_name(self.request.message),
            _ => self.caller.principal.name.clone(),
        }
    }

    fn new_line(&self, duty: Duty) -> Option<Box<PendingLine>> {
        self.context.member.audit_log()?;
        let Envelope { rpc, metadata, message } = self.request;
        let mut user = self.claimed_user();
        if user.is_empty() {
            // A denied call has no principal, although its credentials may be valid.
            user = self.context.principal_of_call(rpc, metadata).unwrap_or_default().name;
        }
        let (requester, message) = (self.context.requester(user)?, message.clone());
        Some(Box::new(PendingLine {
            requester,
            rpc,
            duty,
            message,
        }))
    }

    /// Queues the call's line in the audit log, if it needs one.
    fn record(&mut self, outcome: Outcome<'_>) -> Option<Receipt> {
        let mut line = match (self.line.take(), outcome) {
            (Some(line), _) => line,
            (None, Outcome::Denied(_)) => self.new_line(Duty::DenialOnly)?,
            (None, _) => return None,
        };
        let view = self.context.member.view();
        let is_failed_login = line.rpc == Rpc::Authenticate && !matches!(outcome, Outcome::Ok(_));
        if is_failed_login && view.auth().user(&line.requester.user).is_none() {
            // The name could be a password that was typed in its place.
            line.requester.user = Bytes::new();
        }
        line.end(outcome, Some(view.revision()))
    }
}

/// Converts `error` to a gRPC status.
pub fn status_of(error: &Error) -> Status {
    Status::new(Code::from_i32(error.code() as i32), error.text())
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

/// Shortens a client timeout, so that the client receives the server's error before its own deadline expires.
fn with_response_margin(timeout: Duration) -> Duration {
    timeout.saturating_sub((timeout / 10).min(DEADLINE_MARGIN))
}
