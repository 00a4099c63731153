//! Routes each request by its path: to the RPC table, the console, the JSON gateway, or a router for everything else.

use crate::{
    dispatch::{ResponseFuture, dispatch},
    drain::{ClientMark, Generation},
    limits::{FOLLOW_REQUEST_BYTES_MAX, GRPC_OVERHEAD_BYTES},
    member::Member,
    rpc::{
        admission::ConnectionMemory,
        call::Context,
        grpc_go_errors,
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
use hyper::{body::Incoming, service::Service};
use std::{convert::Infallible, net::SocketAddr, sync::Arc};
use tonic::{
    body::Body,
    codegen::{Service as _, http},
    service::Routes,
};
use tonic_health::{pb::health_server::HealthServer, server::HealthService};

/// The header with which a drained member marks its responses. `dipper-client` then moves to another member.
const DRAINED: http::HeaderName = http::HeaderName::from_static("dipper-drained");

/// Everything that the client port serves.
pub(super) struct RequestRouter<M: Member> {
    context: Context<M>,
    request_bytes_max: usize,
    others: axum::Router,
    web: Arc<Web>,
    /// Whether the connection is plaintext. The `Host` header is checked only on plaintext connections (see
    /// `web/origin_checks.rs`).
    is_plain: bool,
    /// `None` if a drain does not wait for this connection.
    client_mark: Option<Arc<ClientMark>>,
}

impl<M: Member> Clone for RequestRouter<M> {
    fn clone(&self) -> Self {
        Self {
            context: self.context.clone(),
            request_bytes_max: self.request_bytes_max,
            others: self.others.clone(),
            web: Arc::clone(&self.web),
            is_plain: self.is_plain,
            client_mark: self.client_mark.clone(),
        }
    }
}

impl<M: Member> RequestRouter<M> {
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
            client_mark: None,
        }
    }
}

impl<M: Member> RequestRouter<M> {
    /// Returns the router for one connection. `user` is the name from the client certificate, if any.
    pub(super) fn for_client(
        mut self,
        client: Option<SocketAddr>,
        user: Option<Bytes>,
        is_plain: bool,
        (generation, client_mark): (Generation, Option<Arc<ClientMark>>),
    ) -> Self {
        (self.context.client, self.context.certificate_user, self.is_plain) = (client, user, is_plain);
        self.context.client_name = usage::client_label(client).into();
        (self.context.generation, self.client_mark) = (generation, client_mark);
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
        if let Some(mark) = &self.client_mark
            && rpc.is_client_traffic()
        {
            mark.set();
        }
    }

    /// Handles a non-gRPC request.
    async fn handle_http(mut self, request: http::Request<Incoming>) -> HttpResponse {
        let refusal = self.web.reject_unlisted_host(&request).filter(|_| self.is_plain);
        if let Some(refusal) = refusal.or_else(|| self.web.reject_cross_origin_websocket(&request)) {
            return refusal;
        }
        if self.web.has_console && console::matches(request.uri().path()) {
            // An operator who opens the console of a drained member wants to see that member.
            self.context.generation = Generation::EXEMPT;
            // Console responses get no CORS headers.
            return console::reply(
                self.context,
                request,
                (&self.web, self.is_plain),
                self.request_bytes_max,
            )
            .await;
        }
        if request.uri().path() == doctor::MEMBERS_PAGE && request.method() == http::Method::GET {
            return overview::members_page(&self.context, request.into_parts().0.headers).await;
        }
        let origin = self.web.allowed_origin(&request);
        let mut reply = if request.method() == http::Method::OPTIONS {
            origin_checks::preflight()
        } else if self.web.has_gateway && gateway::matches(request.uri().path()) {
            // Ignore the client certificate, which may belong to a proxy. Gateway users authenticate with tokens.
            self.context.certificate_user = None;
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

impl<M: Member> Service<http::Request<Incoming>> for RequestRouter<M> {
    type Response = HttpResponse;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, request: http::Request<Incoming>) -> Self::Future {
        if !self.context.member.drain().is_drained() {
            return self.route(request);
        }
        let is_http1 = request.version() < http::Version::HTTP_2;
        let response = self.route(request);
        Box::pin(async move {
            let Ok(mut response) = response.await;
            // HTTP/1.1 has no GOAWAY, and closing an idle connection later could race with the client's next request.
            let closes = is_http1 && response.status() != http::StatusCode::SWITCHING_PROTOCOLS;
            let headers = response.headers_mut();
            headers.insert(DRAINED, http::HeaderValue::from_static("true"));
            if closes {
                headers.insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
            }
            Ok(response)
        })
    }
}

impl<M: Member> RequestRouter<M> {
    fn route(&self, request: http::Request<Incoming>) -> ResponseFuture {
        if let Some(rpc) = Rpc::of(request.uri().path()) {
            // A web page can send a gRPC content type only after a CORS preflight, or to its own origin through DNS
            // rebinding, which works only in plaintext, where browsers do not speak HTTP/2. So this response must not
            // come from `handle_http`, which would approve the preflight.
            if request.version() != http::Version::HTTP_2 || !grpc_go_errors::is_grpc(request.headers()) {
                return Box::pin(async { Ok(origin_checks::not_grpc()) });
            }
            self.mark_client(rpc);
            let bytes_max = if rpc == Rpc::Follow && self.context.member.view().membership().follows {
                self.request_bytes_max.max(FOLLOW_REQUEST_BYTES_MAX)
            } else {
                self.request_bytes_max
            };
            let request = |context| Request::new(rpc, context, request, bytes_max);
            return dispatch(rpc, self.context.clone(), request);
        }
        if !grpc_go_errors::is_grpc(request.headers()) {
            let handle_http = self.clone().handle_http(request);
            return Box::pin(async move { Ok(handle_http.await) });
        }
        let routed = self.others.clone().call(request);
        Box::pin(async move { Ok(routed.await?.map(|body| ResponseBody::Other(Body::new(body)))) })
    }
}
