//! The other commands on a cluster from which a prefix has moved.

use dipper_client::{
    Client,
    follow::{PrefixMove, Step},
};
use testkit::{Cluster, Kind, copies::State, process::all_text, text::assert_contains};

use super::{
    archive::await_revision,
    follow::Following,
    members::{DIPPERCTL, dipperctl, run, wait_for_async},
    move_in_use::{cluster_with, take},
    move_limits::Single,
};

const KEYS: [&str; 4] = ["r/nodes/a", "r/pods/a", "r/pods/b", "r/secrets/a"];

fn move_pods(source: &Single, destination: &Single, option: &str) {
    dipperctl(&[
        "--endpoints",
        &source.url,
        "move",
        "--prefix=r/pods/",
        option,
        "--yes",
        &destination.url,
    ]);
}

fn split(source: &Single) -> Single {
    let destination = Single::of(Cluster::start(Kind::Dipper, 1, &[]));
    move_pods(source, &destination, "--max-pause=1m");
    destination
}

/// Returns both output streams of a command that succeeds.
fn output(cluster: &Single, line: &str, input: &str) -> String {
    let output = run(DIPPERCTL, &cluster.url, &line.split(' ').collect::<Vec<_>>(), input);
    assert!(output.status.success(), "{line}: {}", all_text(&output));
    all_text(&output)
}

async fn keys(client: &Client) -> Vec<String> {
    let pairs = client.get("r/").prefix().await.unwrap().kvs;
    pairs.iter().map(|kv| kv.key.escape_ascii().to_string()).collect()
}

fn pods(id: u64) -> PrefixMove {
    PrefixMove {
        id,
        prefixes: vec!["r/pods/".into()],
        ..PrefixMove::default()
    }
}

fn now() -> String {
    format!("{:.3}", jiff::Timestamp::now())
}

#[tokio::test]
async fn commands_say_what_they_left_out_with_and_without_the_old_copy() {
    let source = cluster_with(&KEYS, &[]).await;
    let destination = split(&source);
    let note = format!("are in the cluster at {}", destination.url);
    let file = source.cluster.directory().join("snapshot").display().to_string();
    for round in 0..2 {
        let directory = source.cluster.directory().join(format!("restored-{round}"));
        for (line, input) in [
            ("get r/ --prefix", ""),
            ("get r/ --prefix --rev=5", ""),
            ("history r/ --prefix", ""),
            ("txn", "\nget r/ --prefix\n\n\n"),
            ("del r/p --prefix", ""),
            (&format!("snapshot save {file}"), ""),
            (
                &format!("snapshot restore {file} --data-dir {}", directory.display()),
                "",
            ),
        ] {
            let text = output(&source, line, input);
            assert_contains(&text, &note);
            assert!(!text.contains("r/pods/a"), "{line}: {text}");
        }
        assert!(!output(&source, "get r/nodes/ --prefix", "").contains("left out"));
        assert_eq!(keys(&source.client).await, ["r/nodes/a", "r/secrets/a"]);
        move_pods(&source, &destination, "--remove-copy");
    }
}

#[tokio::test]
async fn undo_restores_both_stores_for_times_before_and_after_the_move() {
    for (is_before, uses_archive) in [(true, true), (true, false), (false, true), (false, false)] {
        let directory = tempfile::tempdir().unwrap();
        let archive = directory.path().display().to_string();
        let source = cluster_with(&[], &[&format!("--backup-to={archive}")]).await;
        await_revision(&archive, 1);
        for key in KEYS {
            source.client.put(key, "1").await.unwrap();
        }
        let destination = source.standby(&[], &["--prefix=r/pods/"]);
        if !is_before {
            move_pods(&source, &destination, "--max-pause=1m");
            destination.client.put("r/pods/b", "1").await.unwrap();
        }
        let time = now();
        wait_for_async("a later time", async || now() > time).await;
        source.client.delete("r/secrets/a").await.unwrap();
        let holder = if is_before { &source } else { &destination };
        holder.client.delete("r/pods/a").await.unwrap();
        if is_before {
            move_pods(&source, &destination, "--max-pause=1m");
        }
        let mut line = format!("undo --prefix r/ --to {time} --deleted-only --yes");
        if uses_archive {
            move_pods(&source, &destination, "--remove-copy");
            source.client.put("r/nodes/a", "2").await.unwrap();
            let revision = source.revision().await;
            await_revision(&archive, revision);
            output(&source, &format!("compaction {revision}"), "");
            line = format!("{line} --from {archive}");
        }

        let text = output(&source, &line, "");
        assert_eq!(keys(&source.client).await, ["r/nodes/a", "r/secrets/a"], "{text}");
        let (_, after) = text.split_once("To undo their changes too, run:\n").expect(&text);
        let command = format!("{} --yes", after.lines().next().unwrap());
        let undone = std::process::Command::new("sh")
            .args(["-c", &command])
            .output()
            .unwrap();
        assert!(undone.status.success(), "{command}: {}", all_text(&undone));
        assert_eq!(keys(&destination.client).await, ["r/pods/a", "r/pods/b"], "{command}");
    }
}

#[tokio::test]
async fn undo_keeps_keys_that_have_arrived_since() {
    let source = cluster_with(&KEYS, &[]).await;
    let destination = cluster_with(&["r/events/a"], &[]).await;
    destination.client.delete("r/events/a").await.unwrap();
    move_pods(&source, &destination, "--max-pause=1m");
    let text = output(&destination, "undo --prefix r/ --revision 2 --yes", "");
    assert_contains(&text, "have moved into this cluster after revision 2");
    assert_eq!(keys(&destination.client).await, ["r/events/a", "r/pods/a", "r/pods/b"]);
}

#[tokio::test]
async fn standby_of_the_source_follows_a_move_its_removal_and_its_return() {
    let source = cluster_with(&KEYS, &[]).await;
    let lease = source.client.lease_grant(600).await.unwrap().id;
    source.client.put("r/pods/held", "1").lease(lease).await.unwrap();
    // The second standby's command runs only between the steps.
    let standbys = [source.standby(&[], &[]), source.standby(&[], &[])];
    let follow = |standby: &Single| Following::start(&["--endpoints", &source.url, &standby.url]);
    let mut running = follow(&standbys[0]);
    let mut assert_followed = async || {
        running.wait_for_catch_up(&source.client, &standbys[0].client).await;
        let mut restarted = follow(&standbys[1]);
        restarted.wait_for_catch_up(&source.client, &standbys[1].client).await;
        for standby in &standbys {
            let moves = async |cluster: &Single| cluster.client.move_list().await.unwrap();
            wait_for_async("the same moves", async || moves(standby).await == moves(&source).await).await;
            State::of(&standby.url).assert_copies(&State::of(&source.url));
        }
    };
    source.client.put("r/pods/a", "2").await.unwrap();
    let destination = split(&source);
    assert_followed().await;
    for standby in &standbys {
        assert_contains(
            &standby.client.get("r/pods/a").await.unwrap_err().to_string(),
            &destination.url,
        );
    }
    move_pods(&source, &destination, "--remove-copy");
    source.client.put("r/nodes/b", "1").await.unwrap();
    assert_followed().await;
    destination.client.put("r/pods/a", "3").await.unwrap();
    move_pods(&destination, &source, "--max-pause=1m");
    assert_followed().await;
    assert_eq!(standbys[0].client.get("r/pods/a").await.unwrap().kvs[0].value, "3");
}

#[tokio::test]
async fn standby_of_the_source_follows_a_move_that_is_abandoned() {
    let source = cluster_with(&KEYS, &[]).await;
    let standby = source.standby(&[], &[]);
    let mut following = Following::start(&["--endpoints", &source.url, &standby.url]);
    for id in 1..=3 {
        for (step, is_refused) in [(Step::Close as fn(_) -> _, true), (Step::Abandon, false)] {
            take(&source, step(pods(id))).await;
            let is_followed = async || standby.client.get("r/pods/a").await.is_err() == is_refused;
            wait_for_async("the standby to follow the step", is_followed).await;
        }
        source.client.put("r/pods/a", id.to_string()).await.unwrap();
        following.wait_for_catch_up(&source.client, &standby.client).await;
        State::of(&standby.url).assert_copies(&State::of(&source.url));
    }
}

#[tokio::test]
async fn archive_shows_the_past_of_a_prefix_that_has_left_or_returned() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().display().to_string();
    let source = cluster_with(&[], &[&format!("--backup-to={archive}")]).await;
    await_revision(&archive, 1);
    for key in KEYS {
        source.client.put(key, "1").await.unwrap();
    }
    source.client.delete("r/pods/a").await.unwrap();
    let destination = split(&source);
    for prefix in ["r/pods/", "r/"] {
        if prefix == "r/" {
            move_pods(&destination, &source, "--max-pause=1m");
        }
        source.client.put("r/nodes/a", "2").await.unwrap();
        await_revision(&archive, source.revision().await);
        for line in [
            format!("get --prefix {prefix} --rev 5 --from {archive}"),
            format!("history --prefix {prefix} --from {archive}"),
        ] {
            assert_contains(&output(&source, &line, ""), "r/pods/a");
        }
    }
    assert!(!output(&source, "history r/pods/b", "").contains("deleted"));
    output(
        &source,
        &format!("undo --prefix r/ --revision 5 --deleted-only --yes --from {archive}"),
        "",
    );
    assert_eq!(keys(&source.client).await, KEYS);
}

#[tokio::test]
async fn plan_of_a_restore_names_a_prefix_that_has_returned() {
    let source = cluster_with(&KEYS, &[]).await;
    let destination = split(&source);
    move_pods(&source, &destination, "--remove-copy");
    let file = source.cluster.directory().join("snapshot").display().to_string();
    output(&source, &format!("snapshot save {file}"), "");
    move_pods(&destination, &source, "--max-pause=1m");
    let plan = output(
        &source,
        &format!(
            "restore {file} --dry-run --undo-dir {}",
            source.cluster.directory().display()
        ),
        "",
    );
    assert_contains(&plan, "deletes 0 keys");
    assert_contains(&plan, "This cluster serves them now, and leaves them as they are");
}
