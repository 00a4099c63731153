//! Lists a prefix once with `RangeStream`.
//!
//! The benchmark counts each chunk and drops it. It avoids the client library, which collects all chunks, because the
//! full list may not fit in memory. A key's latency is the time from the request until the key's chunk arrives.

use std::time::Instant;

use clap::Args;
use dipper_client::prefix_end;
use indicatif::ProgressBar;
use proto::etcdserverpb::{RangeRequest, kv_client::KvClient};
use tonic::{Status, transport::Channel};

use super::{channel::connect, load::Outcome, processes::Usage, report::Measured};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
};

#[derive(Clone, Debug, Args)]
pub struct Settings {
    /// Key prefix to list
    pub prefix: String,
    /// Server process IDs, for measuring their CPU time per key
    #[arg(long, value_delimiter = ',')]
    pub server_pids: Vec<u32>,
}

pub fn run(settings: &Settings, global: &Global) -> Result<Measured, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let before = (Usage::of_self()?, Usage::of_all(&settings.server_pids)?);
    let outcome = runtime.block_on(async {
        let listed = list(connect(&global.endpoints, 0)?, &settings.prefix).await;
        listed.map_err(|status| {
            Failure::new(
                Exit::Error,
                format!("RangeStream at {}: {}", global.endpoints[0], status.message()),
            )
        })
    })?;
    let servers = Usage::of_all(&settings.server_pids)?.since(before.1);
    Ok((outcome, Usage::of_self()?.since(before.0), servers))
}

async fn list(channel: Channel, prefix: &str) -> Result<Outcome, Status> {
    let request = RangeRequest {
        key: if prefix.is_empty() { "\0" } else { prefix }.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()),
        ..RangeRequest::default()
    };
    let (mut outcome, began, progress) = (Outcome::new(), Instant::now(), ProgressBar::new_spinner());
    let mut client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut chunks = client.range_stream(request).await?.into_inner();
    while let Some(chunk) = chunks.message().await? {
        let keys = chunk.range_response.map_or(0, |range| range.kvs.len());
        outcome.elapsed = began.elapsed();
        outcome
            .latency
            .saturating_record_n(outcome.elapsed.as_micros() as u64, keys as u64);
        progress.set_message(format!("{} keys", outcome.done()));
    }
    progress.finish_and_clear();
    Ok(outcome)
}
