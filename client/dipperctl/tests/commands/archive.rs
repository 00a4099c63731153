//! Point-in-time restore with `--backup-to` and `snapshot restore --from`.

use std::{
    collections::BTreeMap,
    path::Path,
    thread::sleep,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use dipper_client::Client;
use serde_json::Value;

use super::members::{Members, dipperctl, start_member};

const ROUNDS: usize = 6;
/// Time to wait for a change to be archived. The documented limit is 5 s, and the rest is slack for a busy machine.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// A revision, and all keys and values at that revision.
pub type State = (i64, BTreeMap<String, String>);

async fn state(client: &Client) -> State {
    let all = client.get("").from_key().await.unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let keys = all.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value)));
    (all.header.unwrap().revision, keys.collect())
}

/// Starts a member on a restored data directory and returns its state.
pub async fn restored_state(data_dir: &Path) -> State {
    let (_member, client) = start_member(&["--data-dir", data_dir.to_str().unwrap()]);
    state(&client).await
}

/// Waits until the archive covers everything up to `revision` without a gap.
pub fn await_revision(archive: &str, revision: i64) {
    let deadline = Instant::now() + ARCHIVE_TIMEOUT;
    loop {
        let listed = dipperctl(&["-w", "json", "snapshot", "list", "--from", archive]);
        let spans: Vec<Value> = serde_json::from_str(&listed).unwrap_or_default();
        assert!(spans.len() <= 1, "the archive has a gap: {listed}");
        // The first snapshot alone does not count: the leader has yet to record it in a change object.
        let has_started = |span: &&Value| revision > 1 || span["to"] != span["from"];
        if spans
            .iter()
            .filter(has_started)
            .any(|span| span["to_revision"].as_i64() >= Some(revision))
        {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "revision {revision} was not archived: {listed}"
        );
        sleep(Duration::from_millis(200));
    }
}

#[tokio::test]
async fn restores_to_any_time_or_revision() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("archive").display().to_string();
    let flag: &'static str = format!("--backup-to={archive}").leak();
    let mut members = Members::start_with(|_| flag);
    let client = Client::builder().endpoints(&members.urls).connect().await.unwrap();
    await_revision(&archive, 1);
    let mut checkpoints = Vec::new();
    for round in 0..ROUNDS {
        let lease = client.lease_grant(1000).await.unwrap().id;
        for key in 0..20 {
            let put = client.put(format!("key/{}", key * (round + 3) % 31), format!("{round}"));
            put.lease(if key % 4 == 0 { lease } else { 0 }).await.unwrap();
        }
        client.delete(format!("key/1{round}")).prefix().await.unwrap();
        if round == 2 {
            // Kill the leader. The new leader must continue the archive.
            let leader = client.status().await.unwrap().leader;
            let list = client.member_list().await.unwrap().members;
            let name = &list.iter().find(|member| member.id == leader).unwrap().name;
            members.kill(name.trim_start_matches('m').parse().unwrap());
        }
        sleep(Duration::from_millis(300));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        checkpoints.push((
            format!("@{}.{:03}", now.as_secs(), now.subsec_millis()),
            state(&client).await,
        ));
        sleep(Duration::from_millis(300));
    }
    await_revision(&archive, checkpoints.last().unwrap().1.0);
    for (round, (time, expected)) in checkpoints.iter().enumerate() {
        let data_dir = directory.path().join(format!("restored-{round}"));
        let to = data_dir.display().to_string();
        let by_revision = expected.0.to_string();
        let as_of = if round % 2 == 0 {
            ["--at", time]
        } else {
            ["--revision", &by_revision]
        };
        let restore = ["snapshot", "restore", "--from", &archive, "--data-dir", &to];
        let text = dipperctl(&[&restore[..], &as_of].concat());
        assert!(text.contains(&format!("at revision {} of 20", expected.0)), "{text}");
        assert_eq!(restored_state(&data_dir).await, *expected, "as of {as_of:?}");
    }
}
