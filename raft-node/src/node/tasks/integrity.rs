//! Finds a member whose state is wrong, and ends it.
//!
//! ```text
//!   each member      reads all of its keys now and then, and compares them with the sum that apply keeps
//!   the leader       asks the others for the hashes of their states behind the same entries
//!   who is wrong     the alarm CORRUPT names the member; it hands over and ends, and the others go on
//!   nobody knows     the alarm names member 0: all stop serving
//! ```
//! Not here: damaged blocks of files, which are found by their checksums (`tasks`).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use host::{MemberId, priority};
use kv::Agreed;
use proto::{
    INTEGRITY_FROM,
    etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
    node::{Command, command::Op},
};
use serde_json::{Value, json};
use slog::{error, warn};
use tokio::{sync::oneshot, time::sleep};

use super::serves;
use crate::{driver::View, limits, node::Node};

/// The page of the peer port that the leader asks for.
pub const PAGE: &str = "/hashes";
/// Of what is hashed: those of another one say nothing.
const HASHED: u64 = 1;

/// What this member has to say on that page.
pub fn page(view: &View) -> String {
    let hashes = view.agreed_hashes();
    let hashes: Vec<_> = hashes
        .iter()
        .map(|(index, hash)| json!([index, format!("{hash:x}")]))
        .collect();
    json!({"of": HASHED, "hashes": hashes}).to_string()
}

fn read_page(body: &str) -> Option<Vec<Agreed>> {
    let page: Value = serde_json::from_str(body).ok()?;
    if page["of"].as_u64() != Some(HASHED) {
        return None;
    }
    let read = |pair: &Value| Some((pair[0].as_u64()?, u64::from_str_radix(pair[1].as_str()?, 16).ok()?));
    page["hashes"].as_array()?.iter().map(read).collect()
}

/// What the hashes of all members say.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Nobody is known to differ.
    Same,
    /// These differ from a majority behind this entry.
    Differ(u64, Vec<u64>),
    /// No state is that of a majority.
    Unclear(u64),
}

/// Looks at the entry of which most voters have told.
fn judge(told: &BTreeMap<u64, Vec<Agreed>>, voters: &BTreeSet<u64>) -> Verdict {
    let mut behind: BTreeMap<u64, BTreeMap<u64, u64>> = BTreeMap::new();
    for (member, hashes) in told {
        for (index, hash) in hashes {
            behind.entry(*index).or_default().insert(*member, *hash);
        }
    }
    let told_by = |hashes: &BTreeMap<u64, u64>| hashes.keys().filter(|member| voters.contains(member)).count();
    let Some((index, hashes)) = behind.iter().max_by_key(|(index, hashes)| (told_by(hashes), **index)) else {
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

/// Compares the members' states as long as this one runs. Only the leader asks.
pub async fn compare(node: Arc<Node>) {
    let mut unclear = 0;
    loop {
        sleep(limits::STATES_COMPARED_EVERY).await;
        let view = node.latest();
        let is_due = node.published.status.load().is_leader() && view.membership().version >= INTEGRITY_FROM;
        if !is_due || view.is_stopped() {
            unclear = 0;
            continue;
        }
        let told = ask_all(&node).await;
        let verdict = judge(&told, &view.membership().voters().map(|voter| voter.id).collect());
        unclear = if matches!(verdict, Verdict::Unclear(_)) {
            unclear + 1
        } else {
            0
        };
        match verdict {
            Verdict::Same => {}
            Verdict::Differ(index, members) => {
                for member in members.into_iter().filter(|member| !view.is_given_up(*member)) {
                    error!(node.logger, "the state of a member differs from that of the others"; "index" => index,
                        "member" => %MemberId(member));
                    raise_alarm(&node, member).await;
                }
            }
            // Whoever is missing may be back in a moment, and make a majority.
            Verdict::Unclear(index) if unclear < limits::STATES_UNCLEAR_MAX => {
                warn!(node.logger, "the states of members differ, and no majority agrees"; "index" => index);
            }
            Verdict::Unclear(index) => {
                error!(node.logger, "the states of members differ, and no majority agrees: all stop"; "index" => index);
                raise_alarm(&node, 0).await;
            }
        }
    }
}

async fn ask_all(node: &Node) -> BTreeMap<u64, Vec<Agreed>> {
    let told =
        node.ask_others(|other| read_page(&other.page(PAGE)?).ok_or_else(|| "no hashes of this kind".to_owned()));
    let told = told
        .await
        .into_iter()
        .filter_map(|(member, told)| Some((member, told.ok()?)));
    let own = (node.identity.member_id, node.latest().agreed_hashes());
    told.chain([own]).collect()
}

async fn raise_alarm(node: &Node, member: u64) {
    let alarm = AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: member,
        alarm: AlarmType::Corrupt as i32,
    };
    if let Err(error) = node.propose_own(Command::from(Op::Alarm(alarm))).await {
        warn!(node.logger, "cannot raise the alarm CORRUPT yet"; "error" => %error);
    }
}

/// Reads all keys again and again: as often as asked for, or as a small part of a processor allows.
pub async fn check_rows(node: Arc<Node>, every: Option<Duration>) {
    if !serves(&node).await {
        return;
    }
    let reader = loop {
        match RowReader::start() {
            Ok(reader) => break reader,
            Err(error) => warn!(node.logger, "cannot start a thread to read all keys"; "error" => %error),
        }
        sleep(limits::ROWS_CHECKED_EVERY_MIN).await;
    };
    loop {
        let began = Instant::now();
        // What is wrong stays wrong: a second look tells a state from a slip of the machine.
        if !reader.are_sound(node.latest()).await && !reader.are_sound(node.latest()).await {
            error!(
                node.logger,
                "the keys of this member are not what was written: its disk or its memory has changed them, or \
                dipper has a fault"
            );
            while !node.latest().is_stopped() {
                raise_alarm(&node, node.identity.member_id).await;
                sleep(limits::ALARM_ASK_EVERY).await;
            }
            return;
        }
        let took = began.elapsed();
        node.published.note(|work| work.row_checks += 1);
        let next = every.unwrap_or((limits::ROWS_CHECK_RESTS * took).max(limits::ROWS_CHECKED_EVERY_MIN));
        sleep(next.saturating_sub(took)).await;
    }
}

/// The thread that reads all keys; it ends when this is dropped.
///
/// One thread does all checks. The C library gives new threads its heaps in turn, and a heap keeps what was freed in it: with a
/// thread for each check, every heap would come to keep the megabytes that a check reads ahead.
struct RowReader(mpsc::SyncSender<(Arc<View>, oneshot::Sender<bool>)>);

impl RowReader {
    fn start() -> io::Result<Self> {
        // One check at a time.
        let (checks, wanted) = mpsc::sync_channel(1);
        let reader = Self(checks);
        priority::run_behind("integrity", move || {
            for (view, verdict) in wanted {
                // The member may have stopped meanwhile.
                let _ = verdict.send(read_rows(&view));
            }
        })?;
        Ok(reader)
    }

    async fn are_sound(&self, view: Arc<View>) -> bool {
        let (verdict, is_sound) = oneshot::channel();
        let asked = self.0.try_send((view, verdict));
        assert!(asked.is_ok(), "the thread has taken the last check, and waits for more");
        is_sound.await.expect("the thread answers: a panic ends the process")
    }
}

fn read_rows(view: &View) -> bool {
    let mut began = Instant::now();
    view.are_rows_sound(|| {
        // The disk and the processor are for clients.
        thread::sleep(began.elapsed());
        began = Instant::now();
    })
}

/// Resolves when the others go on without this member's state.
pub async fn is_given_up(node: &Node) {
    while !node.latest().is_given_up(node.identity.member_id) {
        sleep(limits::ALARM_ASK_EVERY).await;
    }
}

/// What such a member says when it ends, and when it is started again.
pub fn given_up() -> String {
    format!("the state of this member is damaged (alarm CORRUPT): the others go on without it. {REMEDY}")
}

/// What is left to do for a member whose state is wrong.
pub const REMEDY: &str =
    "Keep a copy of the directory if you want to know why, check memory and disk, and replace the member";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_majority_is_right() {
        let judge = |told: &[(u64, &[Agreed])], voters: &[u64]| {
            let told = told.iter().map(|(member, hashes)| (*member, hashes.to_vec()));
            judge(&told.collect(), &voters.iter().copied().collect())
        };
        let three = [1, 2, 3];
        assert_eq!(judge(&[], &three), Verdict::Same);
        assert_eq!(judge(&[(1, &[(256, 7)])], &three), Verdict::Same);
        assert_eq!(
            judge(&[(1, &[(256, 7), (300, 1)]), (2, &[(256, 7), (310, 2)])], &three),
            Verdict::Same
        );
        let one_lags: [(u64, &[Agreed]); 3] =
            [(1, &[(256, 7), (512, 8)]), (2, &[(256, 7), (512, 9)]), (3, &[(256, 7)])];
        assert_eq!(judge(&one_lags, &three), Verdict::Same, "what all know counts");
        let all: [(u64, &[Agreed]); 4] = [(1, &[(256, 7)]), (2, &[(256, 8)]), (3, &[(256, 7)]), (4, &[(256, 9)])];
        assert_eq!(judge(&all, &three), Verdict::Differ(256, vec![2, 4]), "a learner, too");
        assert_eq!(judge(&all[..2], &three), Verdict::Unclear(256));
        assert_eq!(
            judge(&[(1, &[(5, 7)]), (4, &[(5, 8)])], &[1]),
            Verdict::Differ(5, vec![4])
        );
        assert_eq!(judge(&[(1, &[(5, 7)]), (2, &[(5, 8)])], &[1, 2]), Verdict::Unclear(5));
    }

    #[test]
    fn hashes_of_another_kind_say_nothing() {
        assert_eq!(read_page(r#"{"of":1,"hashes":[[256,"ff"]]}"#), Some(vec![(256, 255)]));
        assert_eq!(read_page(r#"{"of":2,"hashes":[[256,"ff"]]}"#), None);
        assert_eq!(read_page("404"), None);
    }
}
