//! The workloads that `load` runs, and their flags.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;

use crate::args::parse::duration;

/// Default of `--reads`.
const READS_PERCENT: u64 = 50;

/// The type of operation in a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Put,
    Range,
    /// Reads and puts, in the ratio given by `--reads`.
    Mix,
    /// A Kubernetes-style compare-and-swap: put if the key is unchanged, otherwise read it. Each client has its own
    /// keys.
    Txn,
    /// A compare-and-swap on each key in turn, retried until it succeeds.
    Renew,
    /// One step of a pod's lifecycle.
    Pods,
}

#[derive(Clone, Debug, Default, Args)]
#[allow(clippy::struct_excessive_bools, reason = "these are command line flags")]
pub struct Settings {
    /// `range` only: key and optional range end (exclusive; "\0" for no end)
    pub range: Vec<String>,
    /// Number of closed-loop clients
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// Number of connections, spread over the endpoints; at most one per client
    #[arg(long, default_value_t = 16)]
    pub conns: usize,
    /// Number of threads shared by the clients
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
    /// Send operations over long-lived streams instead of unary RPCs, and writes to the leader, as dipper-client does.
    /// --conns is then the number of library clients, each with one stream per member that it uses
    #[arg(long)]
    pub stream: bool,
    /// Total number of operations
    #[arg(long, default_value_t = 10_000, conflicts_with = "seconds")]
    pub total: u64,
    /// Run for this duration instead of --total operations
    #[arg(long, value_parser = seconds)]
    pub seconds: Option<Duration>,
    /// Maximum operations/s across all clients (0: unlimited)
    #[arg(long, default_value_t = 0)]
    pub rate: u64,
    /// Key size in bytes, excluding --key-prefix
    #[arg(long, default_value_t = 32)]
    pub key_size: usize,
    /// Value size in bytes
    #[arg(long, default_value_t = 256)]
    pub val_size: usize,
    /// Number of distinct keys
    #[arg(long, default_value_t = 100_000)]
    pub key_space_size: u64,
    /// Prefix for all keys
    #[arg(long, default_value = "")]
    pub key_prefix: String,
    /// Use sequential instead of random keys; `txn`, `renew` and `pods` use their own order
    #[arg(long)]
    pub sequential_keys: bool,
    /// `range` only: maximum number of keys per response
    #[arg(long, default_value_t = 0)]
    pub limit: i64,
    /// `range` only: each client repeatedly reads the whole range in pages of --limit keys, at the first page's
    /// revision
    #[arg(long, requires = "limit", conflicts_with_all = ["revision", "stream"])]
    pub pages: bool,
    /// `range` only: Linearizable(l) or Serializable(s)
    #[arg(long, default_value = "l", value_parser = ["l", "s"])]
    pub consistency: String,
    /// `range` only: same as --consistency s
    #[arg(long)]
    pub serializable: bool,
    /// `range` only: get only the count
    #[arg(long)]
    pub count_only: bool,
    /// `range` only: get only the keys
    #[arg(long)]
    pub keys_only: bool,
    /// `range` only: read at this revision (0: latest)
    #[arg(long, default_value_t = 0)]
    pub revision: i64,
    /// `mix` only: percentage of operations that are reads
    #[arg(long, default_value_t = READS_PERCENT, value_parser = clap::value_parser!(u64).range(0..=100))]
    pub reads: u64,
    /// `txn` only: number of puts per transaction
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    pub ops: u64,
    /// Log operations slower than this to standard error, with their due, send and response times in Unix milliseconds
    #[arg(long, value_parser = duration)]
    pub slow: Option<Duration>,
    /// Server process IDs, for measuring their CPU time and writes per operation
    #[arg(long, value_delimiter = ',')]
    pub server_pids: Vec<u32>,
}

impl Settings {
    /// Returns the flags that were given but that the workload `kind` does not use.
    pub(super) fn unused_flags(&self, kind: Kind) -> Vec<&'static str> {
        let has_reads = matches!(kind, Kind::Range | Kind::Mix);
        let flags = [
            ("--limit", self.limit != 0, has_reads),
            ("--pages", self.pages, kind == Kind::Range),
            ("--consistency", self.consistency != "l", has_reads),
            ("--serializable", self.serializable, has_reads),
            ("--count-only", self.count_only, has_reads),
            ("--keys-only", self.keys_only, has_reads),
            ("--revision", self.revision != 0, has_reads),
            ("--reads", self.reads != READS_PERCENT, kind == Kind::Mix),
            ("--ops", self.ops != 1, kind == Kind::Txn),
            (
                "--sequential-keys",
                self.sequential_keys,
                has_reads || kind == Kind::Put,
            ),
        ];
        let unused = flags.into_iter().filter(|(_, is_given, is_used)| *is_given && !is_used);
        unused.map(|(flag, ..)| flag).collect()
    }

    /// Returns the key prefix followed by `index`, zero-padded to `key_size` bytes.
    pub(super) fn key(&self, index: u64) -> Bytes {
        // Avoid padding with `format!`, which writes one zero at a time and would take about 10% of the client's CPU
        // time per operation.
        let digits = index.to_string();
        let zeros = "0".repeat(self.key_size.saturating_sub(digits.len()));
        [&self.key_prefix[..], &zeros, &digits].concat().into()
    }
}

/// Parses a number of seconds such as `10`, or a duration such as `1m`.
pub fn seconds(text: &str) -> Result<Duration, String> {
    text.parse().map(Duration::from_secs).or_else(|_| duration(text))
}
