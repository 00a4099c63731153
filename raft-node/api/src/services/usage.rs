//! The Usage service: streams the request statistics that `crate::usage` collects, from one member or from all. See
//! `proto/dipper/usage.proto`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use kv::Principal;
use proto::{
    Error,
    usage::{Order, TopRequest, TopResponse},
};
use tonic::Status;

use crate::{
    limits::{USAGE_INTERVAL, USAGE_INTERVAL_MIN, USAGE_PEER_ROWS, USAGE_ROWS, USAGE_ROWS_MAX},
    member::Admin,
    rpc::{
        call::Context,
        counters::CallTracker,
        lazy_stream::Source,
        request::{Request, decoded},
        response_body::ResponseBody,
        stream_shutdown::StreamShutdown,
        table::Rpc,
    },
    usage::{self, Subscription},
};

/// Handles Usage.Top.
pub(crate) async fn handle<M: Admin>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let mut request: TopRequest = decoded(message)?;
    if !request.method.is_empty() {
        let mut methods = Rpc::ALL.iter().map(|rpc| rpc.method());
        let known = methods.find(|method| method.eq_ignore_ascii_case(&request.method));
        let unknown = || Status::invalid_argument("dipper: unknown method: name an RPC, such as Range, Put or Txn");
        known.ok_or_else(unknown)?.clone_into(&mut request.method);
    }
    let call = head.begin().await?;
    let principal = call.caller.principal.clone();
    let tracker = call.into_stream().await?;
    let interval = match request.interval_ms {
        0 => USAGE_INTERVAL,
        given => Duration::from_millis(given.into()).max(USAGE_INTERVAL_MIN),
    };
    Ok(ResponseBody::stream(Top {
        shutdown: StreamShutdown::new(&head.context, head.rpc, false),
        tracker,
        principal,
        interval,
        rows: match request.rows {
            0 => USAGE_ROWS,
            given => (given as usize).min(USAGE_ROWS_MAX),
        },
        order: request.order(),
        everyone: request.everyone,
        subscriber: Subscription::new(Arc::clone(head.context.counters.usage()), request),
        context: head.context,
        since: Instant::now(),
    }))
}

struct Top<M: Admin> {
    context: Context<M>,
    tracker: CallTracker,
    principal: Principal,
    shutdown: StreamShutdown,
    subscriber: Subscription,
    interval: Duration,
    rows: usize,
    order: Order,
    everyone: bool,
    since: Instant,
}

impl<M: Admin> Source for Top<M> {
    type Item = TopResponse;

    async fn next(&mut self) -> Option<Result<TopResponse, Status>> {
        let report = self.report().await.map_err(|error| self.context.status(&error));
        match &report {
            Ok(_) => self.tracker.sent(1, 0),
            Err(status) => self.tracker.end(status.code()),
        }
        Some(report)
    }
}

impl<M: Admin> Top<M> {
    /// Waits for the next report. Reports name the keys of all users, so each one needs the root role.
    async fn report(&mut self) -> Result<TopResponse, Error> {
        let due = self.since + self.interval;
        tokio::select! {
            error = self.shutdown.wait() => return Err(error),
            () = tokio::time::sleep_until(due.into()) => {}
        }
        let report = self.sample().await;
        self.context.member.view().auth().may_administer(&self.principal)?;
        Ok(report)
    }

    async fn sample(&mut self) -> TopResponse {
        let lists = self.subscriber.take();
        let now = Instant::now();
        let micros = (now - std::mem::replace(&mut self.since, now)).as_micros() as u64;
        let member = &self.context.member;
        // A row can rank high for the cluster without ranking high on any one member, so collect extra rows before
        // merging.
        let rows = if self.everyone { USAGE_PEER_ROWS } else { self.rows };
        let own = TopResponse {
            leases: member.view().leases_total() as u64,
            ..usage::report(lists, member.watchers(), micros, (rows, self.order))
        };
        if !self.everyone {
            return own;
        }
        let others = member.peer_usage(self.subscriber.number(), self.order).await;
        TopResponse::sum(others.into_iter().chain([own]), self.order, self.rows)
    }
}
