//! Seeded restores into a running cluster, under writes and reads, with kills of the command, the leader and all members.
//!
//! The operator only repeats the command. No read may see a mixed, partial or empty state, every member must end with the
//! backup's whole state, and going back must return every acknowledged write. A seed fixes the choices, but not the
//! timing.

use std::{
    collections::BTreeMap,
    fs::File,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use dipper_client::{Client, Code, Error};
use testkit::{process::KillOnDrop, proxy::Proxy};
use tokio::time::sleep;

use super::{
    members::{DIPPERCTL, dipperctl, wait_for_async},
    move_seeds::{Dice, crash_members, seeds},
    restore::Site,
};

/// Number of keys, enough for several chunks.
const KEYS: usize = 12_000;
/// Number of attempts that get a fault. Later ones run undisturbed.
const FAULTS: usize = 3;
/// One-way delay between the command and the cluster, which stretches the restore to about `RESTORE_MS`.
const DELAY: Duration = Duration::from_millis(25);
const RESTORE_MS: u64 = 900;

#[test]
#[ignore = "make test-faults: runs seeds that the commit selects"]
fn interrupted_restores_show_no_partial_state_and_can_be_undone() {
    for seed in seeds("DIPPER_RESTORE_SEEDS", 1) {
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(Box::pin(run_seed(seed)));
    }
}

async fn run_seed(seed: u64) {
    let mut dice = Dice::new(seed);
    let mut site = Site::start(3, &[]);
    site.write(1, KEYS).await;
    let saved = site.state(0).without_numbering();
    let backup = site.save("backup.db");
    let saved_count = count(&site.client).await.unwrap().1;
    site.write(3, KEYS).await;
    let counts = [count(&site.client).await.unwrap().1, saved_count];
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn(write(site.client.clone(), Arc::clone(&stop)));
    let reader = tokio::spawn(read(site.client.clone(), Arc::clone(&stop)));
    // In half of the seeds, a member misses the whole restore.
    let absent = (dice.below(2) == 0).then(|| dice.below(3) as usize);
    absent.inspect(|member| site.cluster.kill(*member));
    let proxies: Vec<Proxy> = site
        .cluster
        .addresses()
        .iter()
        .map(|to| Proxy::start(to, DELAY))
        .collect();
    let endpoints = proxies.iter().map(Proxy::url).collect::<Vec<_>>().join(",");
    for attempt in 0.. {
        let fault = (attempt < FAULTS).then(|| dice.below(3));
        let (has_succeeded, output) = restore(&mut site, &endpoints, &backup, fault, absent, &mut dice).await;
        assert!(
            has_succeeded || fault == Some(0),
            "only its own kill stops the command: {output}"
        );
        if has_succeeded && attempt + 1 >= FAULTS {
            break;
        }
    }
    stop.store(true, Relaxed);
    let (acknowledged, reads) = (writer.await.unwrap(), reader.await.unwrap());
    assert!(!reads.is_empty() && !acknowledged.is_empty());
    absent.inspect(|member| site.cluster.restart_ready(*member));
    site.client.delete("written/").prefix().await.unwrap();
    for member in 0..3 {
        site.state(member).without_numbering().assert_copies(&saved);
    }

    let first = site.client.restores().await.unwrap().remove(0);
    for (revision, count) in reads {
        assert!(revision <= first.replaced_revision || revision >= first.revision);
        assert_eq!(count, counts[usize::from(revision >= first.revision)], "at {revision}");
    }
    site.restore(dipperctl, &Vec::from_iter(first.way_back.split(' ')));
    assert_eq!(count(&site.client).await.unwrap().1, counts[0]);
    let found = site.client.get("written/").prefix().await.unwrap().kvs;
    let found: BTreeMap<_, _> = found.into_iter().map(|kv| (kv.key, kv.create_revision)).collect();
    for (key, revision) in acknowledged.iter().filter(|(_, revision)| *revision < first.revision) {
        assert_eq!(found.get(key.as_bytes()), Some(revision), "{key}");
    }
}

/// Runs the command, and once it stages kills it (`fault` 0), the leader (1) or all members (2). Returns whether it
/// succeeded, and its output.
async fn restore(
    site: &mut Site,
    endpoints: &str,
    backup: &str,
    fault: Option<u64>,
    absent: Option<usize>,
    dice: &mut Dice,
) -> (bool, String) {
    let (log, undo) = (site.path("output"), site.path("undo"));
    let file = File::create(&log).unwrap();
    let output = || std::fs::read_to_string(&log).unwrap();
    let mut command = Command::new(DIPPERCTL);
    command.args([
        "--endpoints",
        endpoints,
        "restore",
        "--yes",
        "--undo-dir",
        &undo,
        backup,
    ]);
    // A killed command leaves its scratch data behind.
    command.env("TMPDIR", site.cluster.directory());
    let mut child = KillOnDrop(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap());
    if let Some(fault) = fault {
        let has_begun = async || output().contains("Saving the present") || child.0.try_wait().unwrap().is_some();
        wait_for_async("the staging", has_begun).await;
        sleep(Duration::from_millis(dice.below(RESTORE_MS))).await;
        let mut victims: Vec<usize> = match fault {
            0 => Vec::new(),
            1 => site.cluster.leader().into_iter().collect(),
            _ => (0..3).collect(),
        };
        victims.retain(|member| Some(*member) != absent);
        if fault == 0 {
            child.0.kill().unwrap();
        }
        crash_members(&mut site.cluster, &victims, Duration::from_millis(dice.below(1_500))).await;
    }
    wait_for_async("the command's end", async || child.0.try_wait().unwrap().is_some()).await;
    wait_for_async("a quorum", async || site.client.alarms().await.is_ok()).await;
    println!("fault {fault:?}:\n{}", output());
    (child.0.wait().unwrap().success(), output())
}

/// Returns the revision, and the number of keys below `key/`.
async fn count(client: &Client) -> Result<(i64, i64), Error> {
    let range = client.get("key/").prefix().count_only().await?;
    Ok((range.header.unwrap().revision, range.count))
}

/// Reads until `stop` is set, and returns the results of [`count`].
async fn read(client: Client, stop: Arc<AtomicBool>) -> Vec<(i64, i64)> {
    let client = client.with_deadline(Duration::from_secs(2));
    let mut reads: Vec<(i64, i64)> = Vec::new();
    while !stop.load(Relaxed) {
        match count(&client).await {
            Ok(read) => {
                assert!(reads.last().is_none_or(|last| last.0 <= read.0), "{read:?}");
                reads.push(read);
            }
            Err(error) => assert_transient(&error),
        }
        sleep(Duration::from_millis(5)).await;
    }
    reads
}

/// Writes new keys until `stop` is set, and returns the acknowledged ones with their revisions.
async fn write(client: Client, stop: Arc<AtomicBool>) -> Vec<(String, i64)> {
    let client = client.with_deadline(Duration::from_secs(2));
    let mut acknowledged: Vec<(String, i64)> = Vec::new();
    for number in (0..100_000).take_while(|_| !stop.load(Relaxed)) {
        let key = format!("written/{number}");
        match client.put(key.clone(), "v").await {
            Ok(put) => {
                let revision = put.header.unwrap().revision;
                assert!(acknowledged.last().is_none_or(|(_, last)| *last < revision));
                acknowledged.push((key, revision));
            }
            Err(error) => assert_transient(&error),
        }
        sleep(Duration::from_millis(5)).await;
    }
    acknowledged
}

fn assert_transient(error: &Error) {
    if let Error::Server { code, .. } = error {
        assert!(matches!(code, Code::Unavailable | Code::DeadlineExceeded), "{error}");
    }
}
