//! The server of `--listen-metrics`.

use std::future::pending;

use axum::Router;
use tokio::net::TcpListener;

use crate::{
    args::parse::ListenAddress,
    failure::{Exit, Failure},
};

/// Serves `routes` on `address`, if there is one. Returns only if that fails.
pub async fn serve(address: Option<ListenAddress>, routes: Router) -> Failure {
    if let Some(ListenAddress { text, candidates }) = address {
        let served = async { axum::serve(TcpListener::bind(&candidates[..]).await?, routes).await };
        if let Err(error) = served.await {
            let text = format!("cannot serve metrics on {text}: {error}. Change --listen-metrics");
            return Failure::new(Exit::Io, text);
        }
    }
    pending().await
}
