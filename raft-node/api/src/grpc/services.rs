//! What answers a request: the table of RPCs by its path, the JSON gateway, and a router for everything else.

use super::{
    call::Context,
    console, exact, gateway,
    member::Member,
    response_body::{HttpResponse, ResponseBody},
    rpcs::{self, Answer, Rpc},
    web::{self, Web},
};
use crate::{limits::GRPC_OVERHEAD_BYTES, usage};
use bytes::Bytes;
use hyper::{body::Incoming, service::Service};
use std::{convert::Infallible, net::SocketAddr, sync::Arc};
use tonic::{
    body::Body,
    codegen::{Service as _, http},
    service::Routes,
};
use tonic_health::{pb::health_server::HealthServer, server::HealthService};

/// Everything that the client port serves.
pub(super) struct Services<M: Member> {
    context: Context<M>,
    request_bytes_max: usize,
    others: axum::Router,
    web: Arc<Web>,
    /// Whether names of this member are looked at: see `web`.
    is_plain: bool,
}

impl<M: Member> Clone for Services<M> {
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

impl<M: Member> Services<M> {
    /// The RPCs, gRPC's health, and `http` beside them, which has no fallback.
    pub(super) fn new(context: &Context<M>, health: HealthService, http: axum::Router, web: Web) -> Self {
        let others = Routes::default().add_service(HealthServer::new(health));
        Self {
            context: context.clone(),
            request_bytes_max: context.member.limits().max_request_bytes + GRPC_OVERHEAD_BYTES,
            others: others.into_axum_router().fallback(exact::unknown_path).merge(http),
            web: Arc::new(web),
            is_plain: true,
        }
    }
}

impl<M: Member> Services<M> {
    /// For a connection, whose client may have proved to be somebody.
    pub(super) fn of_client(mut self, client: Option<SocketAddr>, user: Option<Bytes>, is_plain: bool) -> Self {
        (self.context.client, self.context.certified, self.is_plain) = (client, user, is_plain);
        self.context.client_name = usage::shown(client).into();
        self
    }

    /// The answer to what is not gRPC.
    async fn page(mut self, request: http::Request<Incoming>) -> HttpResponse {
        let refusal = self.web.refuse(&request).filter(|_| self.is_plain);
        if let Some(refusal) = refusal.or_else(|| self.web.refuse_script(&request)) {
            return refusal;
        }
        if self.web.has_console && console::has(request.uri().path()) {
            // Not shared with any other site.
            return console::reply(
                self.context,
                request,
                (&self.web, self.is_plain),
                self.request_bytes_max,
            )
            .await;
        }
        let origin = self.web.allowed(&request);
        let mut reply = if request.method() == http::Method::OPTIONS {
            web::preflight()
        } else if self.web.has_gateway && gateway::has(request.uri().path()) {
            // The certificate is that of the connection, which may be a proxy's: users of the gateway have tokens.
            self.context.certified = None;
            gateway::reply(self.context, request, self.request_bytes_max).await
        } else {
            let Ok(reply) = self.others.call(request).await;
            reply.map(|body| ResponseBody::Other(Body::new(body)))
        };
        if let Some(origin) = origin {
            web::share(&mut reply, origin);
        }
        reply
    }
}

impl<M: Member> Service<http::Request<Incoming>> for Services<M> {
    type Response = HttpResponse;
    type Error = Infallible;
    type Future = Answer;

    fn call(&self, request: http::Request<Incoming>) -> Self::Future {
        if let Some(rpc) = Rpc::of(request.uri().path()) {
            return rpcs::serve(rpc, self.context.clone(), request, self.request_bytes_max);
        }
        if !exact::is_grpc(request.headers()) {
            let page = self.clone().page(request);
            return Box::pin(async move { Ok(page.await) });
        }
        let routed = self.others.clone().call(request);
        Box::pin(async move { Ok(routed.await?.map(|body| ResponseBody::Other(Body::new(body)))) })
    }
}
