//! `dipperctl recover` on clusters that have lost their quorum.

mod access;
mod disasters;
mod flag;
mod releases;
mod revisions;
mod running;

use std::path::Path;

use dipper_client::{
    Error,
    etcdserverpb::{AlarmType, alarm_request::AlarmAction},
};
use proto::recovery::{ContinueAlone, RecordChoice, recover_request::Step};
use serde_json::Value;
use testkit::{
    request,
    rpc::block_on,
    site::{Site, WITHIN, state_at},
};

use super::{
    follow::follower_of,
    members::{DIPPERCTL, dipperctl, run, start_member, wait_for},
};

#[test]
fn survivor_keeps_the_whole_state_and_automatic_members_rejoin() {
    let mut site = Site::new(3, &[]).automatic().with_auth().start();
    site.fill(0, "before");
    site.run(0, "user add app:secret");
    let ((revision, state), cluster_id) = (site.state(0), site.report(0).cluster_id);
    site.assert_fails(0, "recover --yes", "the cluster has a leader");
    site.lose(&[1, 2], &[0]);
    site.wipe(2);
    site.cluster.restart(2);
    site.await_log(2, "m0 has data but no leader");

    let text = site.assert_fails(0, "recover", "standard input is not a terminal");
    for part in [
        "unreachable: ",
        "waiting: it has no data",
        "Plan: m0 becomes the only member",
        &format!("all writes up to revision {revision},"),
        "later writes that m1, m2 acknowledged",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    site.assert_fails(0, "recover --yes --member m1", "m1 is not running with data");
    assert_eq!((site.times_forced(0), site.report(0).chosen), (0, 0));

    let text = site.run(0, "recover --yes -w json");
    let lines: Vec<Value> = text
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect();
    assert_eq!(lines[0]["chosen"]["name"], "m0", "{text}");
    assert_eq!(lines[0]["kept_revision"], revision, "{text}");
    assert_eq!(lines[1]["recovered"]["revision"], site.state(0).0, "{text}");
    assert_eq!(site.cluster.member_mut(0).exited(), None, "the process is the same");
    site.assert_fails(0, "recover --yes", "the cluster has a leader");

    site.cluster.restart(1);
    site.await_whole();
    for i in 0..3 {
        site.assert_raised(i, revision, &state);
        assert_eq!(site.report(i).cluster_id, cluster_id);
        let client = site.client(i);
        let watched = block_on(async {
            let mut watcher = client.watch("key/").prefix().start_revision(revision + 1).await?;
            watcher.next().await.unwrap()
        });
        assert!(matches!(watched, Err(Error::Compacted { .. })), "{watched:?}");
    }
    site.fill(1, "after");
    let after = site.state(1);
    site.cluster.kill(0);
    site.cluster.restart(0);
    site.await_whole();
    assert_eq!((site.state(0), site.state(2)), (after.clone(), after));
    assert_eq!(site.times_forced(0), 1);
}

#[test]
fn newest_member_is_chosen_through_a_lagging_one_which_then_exits() {
    let mut site = Site::new(4, &[]).start();
    site.fill(1, "first");
    let lost_id = site.report(3).id;
    site.cluster.kill(3);
    site.await_ready(1);
    site.fill(1, "second");
    let (revision, state) = site.state(1);
    // Only the lost member itself would clear its alarm.
    let alarm = request::alarm(AlarmAction::Activate, lost_id, AlarmType::Nospace);
    block_on(site.client(1).alarm_with(alarm)).unwrap();
    site.lose(&[0, 2], &[1]);
    site.cluster.restart(3);
    site.lose(&[], &[1, 3]);

    let text = site.run(3, "recover --yes");
    assert!(text.contains("Recovered: m1 serves"), "{text}");
    assert!(text.contains("dipperctl member add"), "{text}");
    site.assert_raised(1, revision, &state);
    site.cluster.member_mut(3).await_exit(WITHIN);
    assert!(site.cluster.member(3).data_dir.join("FORMAT").exists());
    // It remembers its removal, so it cannot form its old quorum again while the recovered member is down.
    site.cluster.kill(1);
    site.cluster.restart(3);
    assert!(site.cluster.member_mut(3).await_exit(WITHIN).success());
    site.cluster.restart_ready(1);

    site.fill(1, "third");
    site.wipe(3);
    let urls = [1, 3].map(|i| site.cluster.member(i).peer_url.clone());
    site.run(1, &format!("member add m3 --peer-urls {}", urls[1]));
    site.add_flag(3, &format!("--initial-cluster=m1={},m3={}", urls[0], urls[1]));
    site.add_flag(3, "--initial-cluster-state=existing");
    site.cluster.restart_ready(3);
    assert_eq!(site.state(3), site.state(1));
}

#[test]
fn interrupted_recovery_is_repeated_and_never_chooses_two_members() {
    let mut site = Site::new(4, &[]).start();
    site.fill(0, "before");
    let (revision, state) = site.state(1);
    let chosen = site.report(1).id;
    let choice = || Step::Choice(RecordChoice { chosen, replaces: 0 });
    assert_ne!(site.take(0, choice()).refusal, "", "it has a leader");

    // A choice lapses when the quorum returns.
    site.lose(&[2, 3], &[0, 1]);
    assert_eq!(site.take(0, choice()).report.unwrap().chosen, chosen);
    site.cluster.restart_ready(2);
    wait_for("the choice to lapse", || site.report(0).chosen == 0);
    site.await_ready(1);

    // The command ends after its announcement, and then the chosen member and the other survivor crash.
    site.lose(&[2], &[0, 1]);
    for i in 0..2 {
        assert_eq!(site.take(i, choice()).refusal, "");
    }
    let rival = RecordChoice {
        chosen: site.report(0).id,
        replaces: 0,
    };
    assert_ne!(site.take(0, Step::Choice(rival)).refusal, "");
    site.lose(&[0, 1], &[]);
    site.cluster.restart(0);
    site.lose(&[], &[0]);
    site.assert_fails(0, "recover --yes", "an earlier recovery chose m1");

    site.cluster.restart(1);
    site.lose(&[], &[1]);
    let (last_term, last_index) = site.report(1).lineage.unwrap().end();
    let order = |last_index| {
        Step::ContinueAlone(ContinueAlone {
            last_term,
            last_index,
            highest_revision: revision,
            is_named: true,
        })
    };
    assert!(site.take(1, order(last_index - 1)).refusal.contains("has changed"));
    assert!(site.take(0, order(last_index)).refusal.contains("has changed"));
    // The chosen member crashes before or after it has used its order.
    assert!(site.take(1, order(last_index)).is_restarting);
    site.cluster.kill(1);
    site.cluster.restart(1);
    wait_for("the repeated command to finish the recovery", || {
        run(
            DIPPERCTL,
            site.cluster.client_url(1),
            &["recover", "--yes", "--member=m1"],
            "",
        );
        site.report(1).is_healthy
    });
    site.assert_raised(1, revision, &state);
    assert_eq!(site.times_forced(0), 0);
}

#[test]
fn order_of_another_process_is_ignored() {
    let mut site = Site::new(2, &[]).start();
    site.lose(&[1], &[0]);
    let (term, index) = site.report(0).lineage.unwrap().end();
    let format = std::fs::read_to_string(site.cluster.member(0).data_dir.join("FORMAT")).unwrap();
    let incarnation = format.lines().find_map(|line| line.strip_prefix("incarnation: "));
    let order = format!("{}/{}/{term}/{index} 1", site.cluster.pid(0), incarnation.unwrap());
    site.cluster.stop(0, WITHIN);
    let variable = ("DIPPER_RECOVERY_ORDER".to_owned(), order);
    site.cluster.member_mut(0).variables.push(variable);
    site.cluster.restart(0);
    site.await_log(0, "ignoring the order of dipperctl recover");
    site.lose(&[], &[0]);
    assert_eq!(site.times_forced(0), 0);
}

/// Restores `revision` from `archive`, and returns the state.
fn restored(archive: &str, revision: i64, to: &Path) -> (i64, String) {
    let (to, revision) = (to.to_str().unwrap(), revision.to_string());
    dipperctl(&[
        "snapshot",
        "restore",
        "--from",
        archive,
        "--revision",
        &revision,
        "--data-dir",
        to,
        "--bump-revision=0",
    ]);
    let (member, client) = {
        let _inside = testkit::rpc::runtime().enter();
        start_member(&["--data-dir", to])
    };
    state_at(member.client_url(0), &client)
}

/// Waits until a span of `archive` ends at `revision`.
fn await_archived(archive: &str, revision: i64) {
    wait_for("the archive", || {
        let listed = dipperctl(&["-w", "json", "snapshot", "list", "--from", archive]);
        let spans: Vec<Value> = serde_json::from_str(&listed).unwrap_or_default();
        let is_last = |span: &Value| span["to_revision"] == revision && (revision > 1 || span["to"] != span["from"]);
        spans.iter().any(is_last)
    });
}

#[test]
fn archive_restores_the_state_from_before_and_after_a_recovery() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("archive").display().to_string();
    let mut site = Site::new(2, &[&format!("--backup-to={archive}")]).start();
    await_archived(&archive, 1);
    site.fill(0, "before");
    let before = site.state(0);
    await_archived(&archive, before.0);
    site.fill(0, "during");
    site.lose(&[1], &[0]);
    site.run(0, "recover --yes");
    site.fill(0, "after");
    await_archived(&archive, site.state(0).0);
    site.fill(0, "later");
    let after = site.state(0);
    await_archived(&archive, after.0);
    for state in [before, after] {
        assert_eq!(
            restored(&archive, state.0, &directory.path().join(state.0.to_string())),
            state
        );
    }
}

#[test]
fn recovered_standby_keeps_the_revisions_of_its_source() {
    let source = Site::new(1, &[]).start();
    source.fill(0, "before");
    let mut standby = follower_of(&["--endpoints", source.cluster.client_url(0)]);
    standby.kill(1);
    standby.kill(2);
    let url = &standby.urls[0];
    wait_for("a plan", || {
        let plan = run(DIPPERCTL, url, &["recover"], "").stdout;
        String::from_utf8_lossy(&plan).contains("The revision stays")
    });
    dipperctl(&["--endpoints", url, "recover", "--yes"]);
    source.fill(0, "after");
    let state = source.state(0);
    source.run(0, &format!("move {url}"));
    let client = {
        let _inside = testkit::rpc::runtime().enter();
        standby.client()
    };
    assert_eq!(state_at(url, &client), state);
}
