//! Exercises every API of the `etcd-client` crate against the members in `ENDPOINTS`.

mod cluster;
mod coordination;
mod keys;

use etcd_client::{Client, ConnectOptions, Error, KeyValue, ResponseHeader};
use std::{fmt::Debug, time::Duration};

const PART_TIME: Duration = Duration::from_secs(30);

pub type Outcome = Result<(), Box<dyn std::error::Error>>;

pub fn urls() -> Vec<String> {
    let given = std::env::var("ENDPOINTS").expect("ENDPOINTS has the URLs of the members");
    given.split(',').map(str::to_owned).collect()
}

pub async fn connect(options: Option<ConnectOptions>) -> Result<Client, Error> {
    Client::connect(urls(), options).await
}

pub fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.expect("every answer has a header").revision()
}

/// Formats key-values as `key=value`.
pub fn pairs(rows: &[KeyValue]) -> Vec<String> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    rows.iter()
        .map(|row| text(row.key()) + "=" + &text(row.value()))
        .collect()
}

#[track_caller]
pub fn assert_refused<T: Debug>(answer: Result<T, Error>, text: &str) {
    match answer {
        Err(Error::GRpcStatus(status)) => assert_eq!(status.message(), text),
        other => panic!("{other:?} instead of \"{text}\""),
    }
}

macro_rules! run {
    ($($part:path),* $(,)?) => {
        $(
            tokio::time::timeout(PART_TIME, $part(connect(None).await?)).await??;
            println!("ok {}", stringify!($part).replace("::", ": ").replace('_', " "));
        )*
    };
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    run!(
        keys::put_and_get,
        keys::ranges,
        keys::transactions,
        keys::compaction,
        keys::namespaces,
        coordination::leases,
        coordination::leases_end,
        coordination::watches,
        coordination::many_watches_on_a_stream,
        coordination::locks,
        coordination::elections,
        cluster::status_and_hashes,
        cluster::alarms,
        cluster::snapshot,
        cluster::another_leader,
        cluster::members,
        cluster::users,
    );
    Ok(())
}
