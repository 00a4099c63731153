//! The concurrent attempts of one read.
//!
//! Hedging helps while a member is slow to respond. Once a large response is arriving, a second copy would only take
//! half of the client's bandwidth. The read then commits to that attempt for as long as its bytes keep coming.

use std::{cell::Cell, future::poll_fn, pin::Pin, sync::Arc, task::Poll, time::Duration};

use crate::transport::{attempt::DOWNLOADING, route::Endpoint};

/// Silence after which a download counts as stalled, in addition to one round trip. It allows for a retransmission.
const STALLED_AFTER: Duration = Duration::from_millis(300);

/// The attempts in flight, oldest first. There is at most one per endpoint.
pub(super) struct Hedges<F>(Vec<Hedge<F>>);

struct Hedge<F> {
    endpoint: Arc<Endpoint>,
    future: Pin<Box<F>>,
    is_downloading: bool,
}

impl<F: Future> Hedges<F> {
    pub fn new() -> Self {
        Self(Vec::new())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn push(&mut self, endpoint: Arc<Endpoint>, future: F) {
        self.0.push(Hedge {
            endpoint,
            future: Box::pin(future),
            is_downloading: false,
        });
    }

    /// Waits for an attempt to finish. This is cancel safe.
    pub async fn next(&mut self) -> (Arc<Endpoint>, F::Output) {
        poll_fn(|cx| {
            for (at, hedge) in self.0.iter_mut().enumerate() {
                let poll = DOWNLOADING.sync_scope(Cell::new(false), || {
                    let poll = hedge.future.as_mut().poll(cx);
                    hedge.is_downloading = DOWNLOADING.with(Cell::get);
                    poll
                });
                if let Poll::Ready(output) = poll {
                    return Poll::Ready((self.0.remove(at).endpoint, output));
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Returns whether a response is arriving. If so, cancels the other attempts and adds their endpoints to `idle`.
    pub fn commit(&mut self, idle: &mut impl Extend<Arc<Endpoint>>) -> bool {
        let is_arriving = |hedge: &Hedge<F>| {
            let health = hedge.endpoint.health();
            hedge.is_downloading && health.last_heard().elapsed() < STALLED_AFTER + health.round_trip()
        };
        let Some(at) = self.0.iter().position(is_arriving) else {
            return false;
        };
        self.0.swap(0, at);
        idle.extend(self.0.drain(1..).map(|hedge| hedge.endpoint));
        true
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::{
        net::TcpListener,
        time::{sleep, timeout},
    };

    use super::*;
    use crate::transport::attempt::Attempt;

    #[tokio::test]
    async fn unary_response_counts_as_arriving_after_its_headers() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
            let (_request, mut respond) = connection.accept().await.unwrap().unwrap();
            let _body = respond.send_response(tonic::codegen::http::Response::new(()), false);
            connection.accept().await;
        });
        let transport = crate::Client::builder().endpoints([address]).lazy().unwrap().transport;
        let endpoint = transport.route.first();
        let attempt = Attempt {
            deadline: transport.deadline(),
            requires_leader: false,
        };
        let mut hedges = Hedges::new();
        hedges.push(
            Arc::clone(&endpoint),
            endpoint.wire.unary::<(), ()>("/any", &(), attempt),
        );
        let headers = async {
            while !hedges.0[0].is_downloading {
                assert!(hedges.next().now_or_never().is_none());
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_secs(30), headers).await.unwrap();
    }
}
