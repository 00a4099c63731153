//! Detects a member whose state is corrupt, and makes it exit.
//!
//! ```text
//! each member        periodically reads all keys and compares them with the checksum that apply maintains
//! the leader         compares the members' state hashes at the same log index
//! culprit known      the CORRUPT alarm names it; it transfers leadership and exits, and the others continue
//! culprit unknown    the alarm names member 0, and all members stop serving
//! ```
//! Damaged file blocks are detected separately, by their checksums (`files`).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use host::{MemberId, resources::priority};
use kv::IndexedHash;
use proto::{
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
    node::{Command, command::Op},
};
use serde_json::{Value, json};
use slog::{error, warn};
use tokio::{sync::oneshot, time::sleep};

use crate::{driver::View, limits, node::Node};

/// Path of the state hashes on the peer port.
pub const PAGE: &str = "/hashes";
/// Version of the hashed content. Hashes of different versions are not comparable.
const HASH_VERSION: u64 = 1;

/// Returns this member's state hashes as JSON.
pub fn page(view: &View) -> String {
    let hashes = view.recent_state_hashes();
    let hashes: Vec<_> = hashes
        .iter()
        .map(|(index, hash)| json!([index, format!("{hash:x}")]))
        .collect();
    json!({"of": HASH_VERSION, "hashes": hashes}).to_string()
}

fn read_page(body: &str) -> Option<Vec<IndexedHash>> {
    let page: Value = serde_json::from_str(body).ok()?;
    if page["of"].as_u64() != Some(HASH_VERSION) {
        return None;
    }
    let read = |pair: &Value| Some((pair[0].as_u64()?, u64::from_str_radix(pair[1].as_str()?, 16).ok()?));
    page["hashes"].as_array()?.iter().map(read).collect()
}

/// The result of comparing the members' hashes.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// No mismatch was found.
    Same,
    /// The log index at which the hashes differ, and the members whose hash differs from the quorum's.
    Differ(u64, Vec<u64>),
    /// The log index at which the hashes differ. No hash has a quorum, so the corrupt member is unknown.
    Unclear(u64),
}

/// Compares the members' hashes at one log index: the index for which the most voters have reported a hash.
fn compare_hashes(reports: &BTreeMap<u64, Vec<IndexedHash>>, voters: &BTreeSet<u64>) -> Verdict {
    let mut by_index: BTreeMap<u64, BTreeMap<u64, u64>> = BTreeMap::new();
    for (member, hashes) in reports {
        for (index, hash) in hashes {
            by_index.entry(*index).or_default().insert(*member, *hash);
        }
    }
    let voter_count = |hashes: &BTreeMap<u64, u64>| hashes.keys().filter(|member| voters.contains(member)).count();
    let Some((index, hashes)) = by_index
        .iter()
        .max_by_key(|(index, hashes)| (voter_count(hashes), **index))
    else {
        return Verdict::Same;
    };
    let mut agreeing: BTreeMap<u64, usize> = BTreeMap::new();
    for (member, hash) in hashes {
        *agreeing.entry(*hash).or_default() += usize::from(voters.contains(member));
    }
    if agreeing.len() <= 1 {
        return Verdict::Same;
    }
    match agreeing.iter().find(|(_, count)| **count > voters.len() / 2) {
        None => Verdict::Unclear(*index),
        Some((right, _)) => {
            let wrong = hashes.iter().filter(|(_, hash)| *hash != right);
            Verdict::Differ(*index, wrong.map(|(member, _)| *member).collect())
        }
    }
}

/// Periodically compares the members' state hashes while this member is the leader.
pub async fn compare(node: Arc<Node>) {
    let mut unclear = 0;
    loop {
        sleep(limits::STATES_COMPARED_EVERY).await;
        let view = node.latest();
        if !node.published.status.load().is_leader() || view.is_stopped() {
            unclear = 0;
            continue;
        }
        let reports = ask_all(&node).await;
        let verdict = compare_hashes(&reports, &view.membership().voters().map(|voter| voter.id).collect());
        unclear = if matches!(verdict, Verdict::Unclear(_)) {
            unclear + 1
        } else {
            0
        };
        match verdict {
            Verdict::Same => {}
            Verdict::Differ(index, members) => {
                for member in members.into_iter().filter(|member| !view.is_marked_corrupt(*member)) {
                    error!(node.logger, "the state of a member differs from that of the others"; "index" => index,
                        "member" => %MemberId(member));
                    raise_alarm(&node, member).await;
                }
            }
            // An unreachable member may return soon and complete a quorum.
            Verdict::Unclear(index) if unclear < limits::INCONCLUSIVE_COMPARISONS_MAX => {
                warn!(node.logger, "the states of members differ, and no majority agrees"; "index" => index);
            }
            Verdict::Unclear(index) => {
                error!(node.logger, "the states of members differ, and no majority agrees: stopping all members"; "index" => index);
                raise_alarm(&node, 0).await;
            }
        }
    }
}

async fn ask_all(node: &Node) -> BTreeMap<u64, Vec<IndexedHash>> {
    let reports = node.request_from_peers(|other| {
        read_page(&other.page(PAGE)?).ok_or_else(|| "no hashes in a supported format".to_owned())
    });
    let reports = reports
        .await
        .into_iter()
        .filter_map(|(member, reports)| Some((member, reports.ok()?)));
    let own = (node.identity.member_id, node.latest().recent_state_hashes());
    reports.chain([own]).collect()
}

async fn raise_alarm(node: &Node, member: u64) {
    let alarm = AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: member,
        alarm: AlarmType::Corrupt as i32,
    };
    if let Err(error) = node.propose_own(Command::from(Op::Alarm(alarm))).await {
        warn!(node.logger, "cannot raise the CORRUPT alarm yet"; "error" => %error);
    }
}

/// Repeatedly verifies the checksums of all keys, at the interval `every`. If `every` is `None`, the interval is
/// `KEY_CHECK_SLEEP_RATIO` times the duration of a check, which keeps CPU usage low.
pub async fn check_rows(node: Arc<Node>, every: Option<Duration>) {
    if !node.wait_until_serving().await {
        return;
    }
    let reader = loop {
        match RowReader::start() {
            Ok(reader) => break reader,
            Err(error) => warn!(node.logger, "cannot start a thread to read all keys"; "error" => %error),
        }
        sleep(limits::KEY_CHECK_INTERVAL_MIN).await;
    };
    loop {
        let began = Instant::now();
        // Check twice: real corruption fails both passes, whereas a transient hardware error does not.
        if !reader.verify(node.latest()).await && !reader.verify(node.latest()).await {
            error!(
                node.logger,
                "the keys of this member differ from what was written: the cause is its disk, its memory or a bug in \
                 dipper"
            );
            while !node.latest().is_stopped() {
                raise_alarm(&node, node.identity.member_id).await;
                sleep(limits::ALARM_POLL_EVERY).await;
            }
            return;
        }
        let took = began.elapsed();
        node.published.note(|work| work.row_checks += 1);
        let next = every.unwrap_or((limits::KEY_CHECK_SLEEP_RATIO * took).max(limits::KEY_CHECK_INTERVAL_MIN));
        sleep(next.saturating_sub(took)).await;
    }
}

/// A handle to the thread that verifies all keys. The thread exits when the handle is dropped.
///
/// One thread runs all checks. The C library assigns its malloc arenas to new threads round-robin, and an arena retains
/// freed memory. With a thread per check, every arena would retain megabytes of readahead buffers.
struct RowReader(mpsc::SyncSender<(Arc<View>, oneshot::Sender<bool>)>);

impl RowReader {
    fn start() -> io::Result<Self> {
        // Only one check runs at a time, so a capacity of 1 is enough.
        let (checks, wanted) = mpsc::sync_channel(1);
        let reader = Self(checks);
        priority::run_low_priority("integrity", move || {
            for (view, verdict) in wanted {
                // The send fails if the member stopped during the check.
                let _ = verdict.send(read_rows(&view));
            }
        })?;
        Ok(reader)
    }

    async fn verify(&self, view: Arc<View>) -> bool {
        let (verdict, is_sound) = oneshot::channel();
        let asked = self.0.try_send((view, verdict));
        assert!(asked.is_ok(), "the previous check has finished");
        is_sound
            .await
            .expect("the thread replies, or its panic aborts the process")
    }
}

fn read_rows(view: &View) -> bool {
    let mut began = Instant::now();
    view.verify_rows(|| {
        // Sleep as long as the step took, to leave disk and CPU time for clients.
        thread::sleep(began.elapsed());
        began = Instant::now();
    })
}

/// Resolves when a CORRUPT alarm names this member as corrupt. The other members then continue without it.
pub async fn wait_until_corrupt(node: &Node) {
    while !node.latest().is_marked_corrupt(node.identity.member_id) {
        sleep(limits::ALARM_POLL_EVERY).await;
    }
}

/// Returns the error with which a corrupt member exits and refuses to restart.
pub fn corrupt_exit_reason() -> String {
    format!("the state of this member is damaged (alarm CORRUPT): the other members continue without it. {REMEDY}")
}

/// The advice to the operator of a corrupt member.
pub const REMEDY: &str = "Keep a copy of the directory for diagnosis, check memory and disk, and replace the member";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_considered_corrupt_if_its_hash_differs_from_the_quorums() {
        let compare_hashes = |reports: &[(u64, &[IndexedHash])], voters: &[u64]| {
            let reports = reports.iter().map(|(member, hashes)| (*member, hashes.to_vec()));
            compare_hashes(&reports.collect(), &voters.iter().copied().collect())
        };
        let three = [1, 2, 3];
        assert_eq!(compare_hashes(&[], &three), Verdict::Same);
        assert_eq!(compare_hashes(&[(1, &[(256, 7)])], &three), Verdict::Same);
        assert_eq!(
            compare_hashes(&[(1, &[(256, 7), (300, 1)]), (2, &[(256, 7), (310, 2)])], &three),
            Verdict::Same
        );
        let one_lags: [(u64, &[IndexedHash]); 3] =
            [(1, &[(256, 7), (512, 8)]), (2, &[(256, 7), (512, 9)]), (3, &[(256, 7)])];
        assert_eq!(
            compare_hashes(&one_lags, &three),
            Verdict::Same,
            "the index that most voters reported decides"
        );
        let all: [(u64, &[IndexedHash]); 4] = [(1, &[(256, 7)]), (2, &[(256, 8)]), (3, &[(256, 7)]), (4, &[(256, 9)])];
        assert_eq!(
            compare_hashes(&all, &three),
            Verdict::Differ(256, vec![2, 4]),
            "learners are compared too"
        );
        assert_eq!(compare_hashes(&all[..2], &three), Verdict::Unclear(256));
        assert_eq!(
            compare_hashes(&[(1, &[(5, 7)]), (4, &[(5, 8)])], &[1]),
            Verdict::Differ(5, vec![4])
        );
        assert_eq!(
            compare_hashes(&[(1, &[(5, 7)]), (2, &[(5, 8)])], &[1, 2]),
            Verdict::Unclear(5)
        );
    }

    #[test]
    fn peer_hashes_with_a_different_format_version_are_ignored() {
        assert_eq!(read_page(r#"{"of":1,"hashes":[[256,"ff"]]}"#), Some(vec![(256, 255)]));
        assert_eq!(read_page(r#"{"of":2,"hashes":[[256,"ff"]]}"#), None);
        assert_eq!(read_page("404"), None);
    }
}
