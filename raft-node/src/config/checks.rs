//! Validates flag values and their combinations, after they have been parsed.
//!
//! Each error names the flags involved. If etcd has the same error, the message uses etcd's wording.

use std::time::Duration;

use host::{Cause, StartError};
use replica::limits::TICK;

use super::given::Value;
use crate::limits::ELECTION_TIMEOUT_MAX;

/// Minimum number of heartbeat intervals in an election timeout, as in etcd.
pub const ELECTION_HEARTBEATS_MIN: u64 = 5;

/// Returns the error for an invalid flag value.
pub fn bad_value(value: &Value, why: &str) -> StartError {
    StartError::bad_value(&value.text, &value.origin, why)
}

/// Rejects a number outside `min..=max`.
pub fn within(value: &Value, number: u64, min: u64, max: u64) -> Result<(), StartError> {
    if (min..=max).contains(&number) {
        return Ok(());
    }
    let text = format!(
        "{}[{number}] is out of bounds: from {min} to {max} is allowed",
        value.origin
    );
    Err(StartError::new(Cause::OutOfBounds, text))
}

/// Rejects an interval below `min`.
pub fn at_least(value: &Value, interval: Duration, min: Duration) -> Result<(), StartError> {
    if interval >= min {
        return Ok(());
    }
    let text = format!(
        "{}[{interval:?}] is out of bounds: the minimum is {min:?}",
        value.origin
    );
    Err(StartError::new(Cause::OutOfBounds, text))
}

/// Rejects an empty list of URLs.
pub fn not_empty<T>(value: &Value, urls: Vec<T>) -> Result<Vec<T>, StartError> {
    if urls.is_empty() {
        Err(bad_value(value, "at least one URL is needed"))
    } else {
        Ok(urls)
    }
}

/// Returns the error for `--listen-client-urls` without `--advertise-client-urls`, which etcd also rejects.
pub fn advertise_missing() -> StartError {
    let text = "--advertise-client-urls is required when --listen-client-urls is set explicitly: these URLs are advertised to \
     clients, and dipper cannot guess which of its addresses they can reach";
    StartError::new(Cause::AdvertiseMissing, text)
}

/// Returns the error for setting both `--initial-cluster` and `--discovery-srv`.
pub fn two_clusters() -> StartError {
    let text = "multiple discovery or bootstrap flags are set. Choose one of --initial-cluster or --discovery-srv";
    StartError::new(Cause::TwoClusters, text)
}

/// Rejects heartbeat intervals and election timeouts that would make leadership unstable.
pub fn intervals(heartbeat_ms: u64, election_ms: u64) -> Result<(), StartError> {
    let tick_ms = TICK.as_millis() as u64;
    let max_ms = ELECTION_TIMEOUT_MAX.as_millis() as u64;
    if heartbeat_ms < tick_ms {
        let text = format!("--heartbeat-interval[{heartbeat_ms}ms] is shorter than one tick ({tick_ms}ms)");
        return Err(StartError::new(Cause::HeartbeatTooShort, text));
    }
    if election_ms / ELECTION_HEARTBEATS_MIN < heartbeat_ms {
        let text = format!(
            "--election-timeout[{election_ms}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat_ms}ms]"
        );
        return Err(StartError::new(Cause::ElectionTooShort, text));
    }
    if election_ms > max_ms {
        let text = format!("--election-timeout[{election_ms}ms] is too long, and should be set less than {max_ms}ms");
        return Err(StartError::new(Cause::ElectionTooLong, text));
    }
    Ok(())
}
