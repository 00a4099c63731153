//! Replaces out-of-range flag values wherever etcd does so, and logs each replacement. Dipper therefore accepts the
//! same out-of-range values as etcd.
//!
//! The `checks` module has the bounds that cause an error instead.

use replica::limits::TICK;

use super::{
    LogNote,
    checks::ELECTION_HEARTBEATS_MIN,
    given::{FlagMap, Value},
    table::FLAGS,
    values,
};
use crate::limits::{ELECTION_TIMEOUT_MAX, WATCH_PROGRESS_INTERVAL_MIN};

const PROGRESS: &str = "watch-progress-notify-interval";

/// The valid range of each flag, as (name, minimum, maximum). A value outside the range is replaced with the default.
const BOUNDS: &[(&str, u64, u64)] = &[
    ("snapshot-count", 1, u64::MAX),
    ("snapshot-catchup-entries", 1, u64::MAX),
    ("max-concurrent-streams", 1, u64::MAX),
    ("auth-token-ttl", 1, u64::MAX),
    ("self-signed-cert-validity", 1, u64::MAX),
    // The range that bcrypt supports.
    ("bcrypt-cost", 4, 31),
];

/// The durations that may be negative in etcd, where that has the effect of zero.
const MAY_BE_NEGATIVE: [&str; 5] = [
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    PROGRESS,
    "warning-apply-duration",
    "warning-unary-request-duration",
];

/// Replaces out-of-range values and returns a log note for each.
pub fn replace(values: &mut FlagMap) -> Vec<LogNote> {
    let mut notes = Vec::new();
    for (name, least, most) in BOUNDS {
        let Some(value) = values.get_mut(name) else { continue };
        if values::whole(&value.text).is_ok_and(|number| !(*least..=*most).contains(&number)) {
            notes.push(put(value, default(name)));
            // Treat the flag as unset, so that a default derived from other flags applies.
            value.given = false;
        }
    }
    for name in MAY_BE_NEGATIVE {
        let is_negative = |text: &str| {
            text.strip_prefix('-')
                .is_some_and(|rest| values::duration(rest).is_ok())
        };
        notes.extend(
            values
                .get_mut(name)
                .filter(|value| is_negative(&value.text))
                .map(|value| put(value, "0s")),
        );
    }
    if let Some(value) = values.get_mut("metrics")
        && !["basic", "extensive"].contains(&value.text.as_str())
    {
        notes.push(put(value, default("metrics")));
    }
    if let Some(value) = values.get_mut(PROGRESS)
        && let Ok(interval) = values::duration(&value.text)
        && interval < WATCH_PROGRESS_INTERVAL_MIN
    {
        let least = format!("{WATCH_PROGRESS_INTERVAL_MIN:?}");
        let used = if interval.is_zero() { default(PROGRESS) } else { &least };
        notes.push(put(value, used));
    }
    notes.extend(raise_to_one_tick(values));
    raise_default_election_timeout(values);
    notes
}

/// Raises a heartbeat interval that is valid in etcd but shorter than one tick, and the election timeout with it.
fn raise_to_one_tick(values: &mut FlagMap) -> Vec<LogNote> {
    let (names, tick_ms) = (["heartbeat-interval", "election-timeout"], TICK.as_millis() as u64);
    let given = names.map(|name| values.get(name).and_then(|value| values::whole(&value.text).ok()));
    let [Some(heartbeat_ms), Some(election_ms)] = given else {
        return Vec::new();
    };
    if heartbeat_ms == 0 || election_ms / ELECTION_HEARTBEATS_MIN < heartbeat_ms {
        return Vec::new();
    }
    let minimums = [
        (heartbeat_ms, tick_ms),
        (election_ms, tick_ms * ELECTION_HEARTBEATS_MIN),
    ];
    let too_short = names.into_iter().zip(minimums).filter(|(_, (ms, least))| ms < least);
    let raise = |(name, (_, least)): (&str, (u64, u64))| Some(put(values.get_mut(name)?, &least.to_string()));
    too_short.filter_map(raise).collect()
}

/// Raises an unset election timeout to the minimum that the heartbeat interval needs. etcd's default timeout is longer
/// than Dipper's, so a configuration written for etcd may set only the interval.
fn raise_default_election_timeout(values: &mut FlagMap) {
    let heartbeat = values.get("heartbeat-interval");
    let Some(heartbeat_ms) = heartbeat.and_then(|value| values::whole(&value.text).ok()) else {
        return;
    };
    let max_ms = ELECTION_TIMEOUT_MAX.as_millis() as u64;
    let needed_ms = heartbeat_ms.saturating_mul(ELECTION_HEARTBEATS_MIN).min(max_ms);
    if let Some(election) = values.get_mut("election-timeout")
        && !election.given
        && values::whole(&election.text).is_ok_and(|default_ms| default_ms < needed_ms)
    {
        election.text = needed_ms.to_string();
    }
}

fn default(name: &str) -> &'static str {
    let flag = FLAGS.iter().find(|flag| flag.name == name);
    flag.expect("the names above are those of flags").default
}

fn put(value: &mut Value, used: &str) -> LogNote {
    LogNote::Replaced {
        origin: value.origin.clone(),
        given: std::mem::replace(&mut value.text, used.to_owned()),
        used: used.to_owned(),
    }
}
