//! Routes each request by its path: to the RPC table, the console, the JSON gateway, or a router for everything else.

use super::{
    charged::{Charged, LargeFrames},
    connection::Connection,
    incoming::Incoming,
};
use crate::{
    client_limits::Limit,
    connections::{Charge, Purpose, Use},
    dispatch::{ResponseFuture, dispatch},
    history_mark,
    lifecycle::{library::is_dipper_client, steering::Steering},
    limits::{FOLLOW_REQUEST_BYTES_MAX, GRPC_OVERHEAD_BYTES, HEADER_OVERHEAD_BYTES, OPEN_REQUEST_BYTES},
    member::Admin,
    rpc::{
        admission::ConnectionMemory,
        audit::Via,
        call::Context,
        grpc_go_errors,
        metadata::token_of,
        request::Request,
        response_body::{HttpResponse, ResponseBody},
        table::Rpc,
    },
    services::overview,
    usage,
    web::{
        console, gateway,
        origin_checks::{self, Web},
    },
};
use bytes::Bytes;
use hyper::service::Service;
use proto::Error;
use std::{future::pending, sync::Arc, time::Instant};
use tonic::{
    body::Body,
    codegen::{Service as _, http},
    metadata::MetadataMap,
    service::Routes,
};
use tonic_health::{pb::health_server::HealthServer, server::HealthService};

/// The header with which a member marks its responses while clients should use other members, as `dipper-client` then does.
const DRAINED: http::HeaderName = http::HeaderName::from_static("dipper-drained");

/// Everything that the client port serves.
pub(super) struct RequestRouter<M: Admin> {
    context: Context<M>,
    request_bytes_max: usize,
    others: axum::Router,
    web: Arc<Web>,
    /// Whether the connection is plaintext. The `Host` header is checked only on plaintext connections (see
    /// `web/origin_checks.rs`).
    is_plain: bool,
}

impl<M: Admin> Clone for RequestRouter<M> {
    fn clone(&self) -> Self {
        Self {
            context: self.context.clone(),
            request_bytes_max: self.request_bytes_max,
            others: self.others.clone(),
            web: Arc::clone(&self.web),
            is_plain: self.is_plain,
        }
    }
}

impl<M: Admin> RequestRouter<M> {
    /// Combines the RPC table, the gRPC health service and the `http` routes. `http` must not have a fallback.
    pub(super) fn new(context: &Context<M>, health: HealthService, http: axum::Router, web: Web) -> Self {
        let others = Routes::default().add_service(HealthServer::new(health));
        Self {
            context: context.clone(),
            request_bytes_max: context.member.limits().max_request_bytes + GRPC_OVERHEAD_BYTES,
            others: others
                .into_axum_router()
                .fallback(grpc_go_errors::unknown_path)
                .merge(http),
            web: Arc::new(web),
            is_plain: true,
        }
    }
}

impl<M: Admin> RequestRouter<M> {
    /// Returns the router for one connection. `user` is the name from the client certificate, if any.
    pub(super) fn for_client(
        mut self,
        connection: &Connection,
        user: Option<Bytes>,
        is_plain: bool,
        steering: Option<Arc<Steering>>,
    ) -> Self {
        let client = connection.client();
        self.context.connection = connection.slot();
        (self.context.client, self.context.certificate, self.is_plain) = (client, user, is_plain);
        self.context.client_name = usage::client_label(client).into();
        self.context.steering = steering;
        self.context.memory = self.context.memory.admission.connect();
        self
    }

    pub(super) fn memory(&self) -> Arc<ConnectionMemory> {
        Arc::clone(&self.context.memory)
    }

    pub(super) fn member(&self) -> &Arc<M> {
        &self.context.member
    }

    fn mark_client(&self, rpc: Rpc) {
        if let Some(steering) = &self.context.steering
            && rpc.is_client_traffic()
        {
            steering.count_request();
        }
    }

    /// Handles a non-gRPC request.
    async fn handle_http(mut self, request: http::Request<Incoming>) -> HttpResponse {
        if self.is_plain
            && let Some(refusal) = self.web.reject_unlisted_host(&request)
        {
            return refusal;
        }
        if self.web.has_console && console::matches(request.uri().path()) {
            // An operator who opens the console of a drained member wants to see that member.
            self.context.steering = None;
            self.context.via = Via::Console;
            // Console responses get no CORS headers.
            return console::reply(
                self.context,
                request,
                (&self.web, self.is_plain),
                self.request_bytes_max,
            )
            .await;
        }
        if let Some(redirect) = console::redirect_from_root(&request).filter(|_| self.web.has_console) {
            return redirect;
        }
        if let Some(refusal) = self.web.reject_cross_origin(&request) {
            return refusal;
        }
        if let Some(host) = self.web.rebindable_host(&request, self.is_plain)
            && let Some(refusal) = console::reject_unknown_host(&self.context, host, &self.web)
        {
            return refusal;
        }
        if request.uri().path() == doctor::MEMBERS_PAGE && request.method() == http::Method::GET {
            return overview::members_page(&self.context, request.into_parts().0.headers).await;
        }
        if request.uri().path() == proto::STATE_PAGE && is_dipper_client(request.headers()) {
            return overview::state_page(&*self.context.member);
        }
        let origin = self.web.allowed_origin(&request);
        let mut reply = if request.method() == http::Method::OPTIONS {
            origin_checks::preflight()
        } else if self.web.has_gateway && gateway::matches(request.uri().path()) {
            self.context.via = Via::Gateway;
            if let Some(rpc) = gateway::rpc_of(request.uri().path()) {
                self.mark_client(rpc);
            }
            gateway::reply(self.context, request, self.request_bytes_max).await
        } else {
            let Ok(reply) = self.others.call(request).await;
            reply.map(|body| ResponseBody::Other(Body::new(body)))
        };
        if let Some(origin) = origin {
            origin_checks::add_cors_headers(&mut reply, origin);
        }
        reply
    }
}

impl<M: Admin, B: Into<Incoming>> Service<http::Request<B>> for RequestRouter<M> {
    type Response = http::Response<Charged<ResponseBody>>;
    type Error = h2::Error;
    type Future = Charged<ResponseFuture>;

    fn call(&self, request: http::Request<B>) -> Self::Future {
        let request: http::Request<Incoming> = request.map(Into::into);
        let path = request.uri().path();
        let rpc = Rpc::of(path);
        let large_frames = match rpc {
            Some(Rpc::Watch) => LargeFrames::Shared,
            None if !gateway::matches(path) && !console::matches(path) => LargeFrames::Unclaimed,
            _ => LargeFrames::Claimed,
        };
        let (inner, charge) = match self.admit(rpc, &request) {
            Ok(charge) => {
                let respond = |request| self.respond(rpc, request);
                (history_mark::attach(self.member(), request, respond), Some(charge))
            }
            Err(error) => (self.refuse(rpc, &request, &error), None),
        };
        Charged {
            inner,
            charge,
            large_frames,
        }
    }
}

impl<M: Admin> RequestRouter<M> {
    /// Applies the limits on connections and open requests. `rpc` is the RPC that has the request's gRPC path.
    fn admit(&self, rpc: Option<Rpc>, request: &http::Request<Incoming>) -> Result<Charge, Error> {
        let (slot, path) = (&self.context.connection, request.uri().path());
        if !slot.has_owner() {
            self.find_owner(request.headers());
        }
        let rpc = rpc.or_else(|| gateway::rpc_of(path)).or_else(|| console::rpc_of(path));
        // A client needs a login to claim its user's share of the connections.
        // An operator's RPCs are served even if the connection stays a guest.
        if let Some(rpc) = rpc.filter(|rpc| !slot.is_admitted() && *rpc != Rpc::Authenticate)
            && let Err(error) = slot.admit(Instant::now())
            && rpc.is_client_traffic()
        {
            Limit::CONNECTIONS.record();
            return Err(error);
        }
        let headers = request.headers().iter();
        let headers = headers.map(|(name, value)| HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len());
        let target_bytes = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
        let bytes = OPEN_REQUEST_BYTES + target_bytes + headers.sum::<usize>();
        let is_lasting = rpc.is_some_and(|rpc| matches!(rpc, Rpc::Lock | Rpc::Campaign) || rpc.has_response_stream());
        slot.charge(if is_lasting { Use::Streams } else { Use::Requests }, bytes)
    }

    /// Assigns the connection to its user, or to its host while authentication is disabled.
    fn find_owner(&self, headers: &http::HeaderMap) {
        let context = &self.context;
        if !context.member.view().auth().is_enabled() {
            let host = context.client.map(|client| client.ip().to_string());
            return context.connection.set_owner(host.unwrap_or_default().as_bytes());
        }
        let principal = context.principal(token_of(&MetadataMap::from_headers(headers.clone())));
        if let Some(user) = principal.ok().filter(|user| !user.name.is_empty()) {
            context.connection.set_owner(&user.name);
        }
    }

    fn refuse(&self, rpc: Option<Rpc>, request: &http::Request<Incoming>, error: &Error) -> ResponseFuture {
        let status = self.context.status(error);
        if let Some(rpc) = rpc {
            let (mut tracker, _) = self.context.counters.start(rpc, &MetadataMap::new());
            tracker.end(status.code());
        }
        let response = if is_grpc(request) {
            status.into_http()
        } else {
            gateway::error_response(&status)
        };
        Box::pin(async { Ok(response) })
    }

    /// Routes the request, and adds the headers by which `dipper-client` chooses its member.
    fn respond(&self, rpc: Option<Rpc>, request: http::Request<Incoming>) -> ResponseFuture {
        let is_avoided = self.context.member.lifecycle().is_avoided();
        let term_id = matches!(rpc, Some(Rpc::Status | Rpc::MemberList));
        let term_id = term_id.then(|| self.context.member.cluster_status().term_id);
        let term_id = term_id.filter(|id| *id != 0);
        if !is_avoided && term_id.is_none() {
            return self.route(rpc, request);
        }
        let is_http1 = request.version() < http::Version::HTTP_2;
        let response = self.route(rpc, request);
        Box::pin(async move {
            let Ok(mut response) = response.await;
            // HTTP/1.1 has no GOAWAY, and closing an idle connection later could race with the client's next request.
            let closes = is_avoided && is_http1 && response.status() != http::StatusCode::SWITCHING_PROTOCOLS;
            let headers = response.headers_mut();
            if let Some(term_id) = term_id {
                headers.insert(proto::TERM_ID_KEY, term_id.into());
            }
            if is_avoided {
                headers.insert(DRAINED, http::HeaderValue::from_static("true"));
            }
            if closes {
                headers.insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
            }
            Ok(response)
        })
    }

    /// Returns the response of a member that is down to an application's request, or `None` if it serves the request.
    fn fail_if_down(&self, rpc: Option<Rpc>, request: &http::Request<Incoming>) -> Option<ResponseFuture> {
        let purpose = match rpc.or_else(|| gateway::rpc_of(request.uri().path())) {
            Some(rpc) if rpc.is_client_traffic() => Purpose::Application,
            None | Some(Rpc::Status) => Purpose::Operator,
            Some(_) if is_dipper_client(request.headers()) => Purpose::Operator,
            // A login or a member list must not keep an application here either.
            Some(_) => Purpose::Application,
        };
        self.context.connection.record_purpose(purpose);
        if !matches!(purpose, Purpose::Application) || !self.context.member.lifecycle().is_down() {
            return None;
        }
        // `dipper-client` moves on after an error too, and `dipperctl` prints the reason.
        if is_dipper_client(request.headers()) {
            return Some(self.refuse(rpc, request, &self.context.member.pause_error()));
        }
        self.context.connection.close();
        Some(Box::pin(pending()))
    }

    fn route(&self, rpc: Option<Rpc>, request: http::Request<Incoming>) -> ResponseFuture {
        if let Some(failure) = self.fail_if_down(rpc, &request) {
            return failure;
        }
        if let Some(rpc) = rpc {
            // This response must not come from `handle_http`, which would approve a CORS preflight.
            if !is_grpc(&request) {
                return Box::pin(async { Ok(origin_checks::not_grpc()) });
            }
            self.mark_client(rpc);
            let bytes_max = if rpc.carries_copied_data(self.context.member.view().membership()) {
                self.request_bytes_max.max(FOLLOW_REQUEST_BYTES_MAX)
            } else {
                self.request_bytes_max
            };
            let request = |context| Request::new(rpc, context, request, bytes_max);
            return dispatch(rpc, self.context.clone(), request);
        }
        if !is_grpc(&request) {
            let handle_http = self.clone().handle_http(request);
            return Box::pin(async move { Ok(handle_http.await) });
        }
        let routed = self.others.clone().call(request);
        Box::pin(async move { Ok(routed.await?.map(|body| ResponseBody::Other(Body::new(body)))) })
    }
}

/// Returns whether the request is one that no web page can send, so that it needs no origin or host check. A page can
/// send a gRPC content type only after a CORS preflight, or to its own origin through DNS rebinding. That works only in
/// plaintext, where browsers do not speak HTTP/2.
fn is_grpc(request: &http::Request<Incoming>) -> bool {
    request.version() == http::Version::HTTP_2 && grpc_go_errors::is_grpc(request.headers())
}
