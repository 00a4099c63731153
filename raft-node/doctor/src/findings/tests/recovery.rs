//! Tests of the findings about accidents: second clusters, waiting and rolled-back members, and leftovers.

use super::*;
use crate::{Endpoint, KeptCopy, Notices};

const CURRENT: &str = "dipper_ready 1\ndipper_cluster_version 7\ndipper_diverged_copies 0\netcd_server_has_leader 1\n";
const FENCED: &str = "dipper_ready 1\ndipper_diverged_copies 0\ndipper_rolled_back 1\ndipper_rollbacks_total 1\n\
                      etcd_server_has_leader 0\n";
const RECOVER: &str = "#   dipperctl recover";

fn without_leader(metrics: &[Option<&str>]) -> Cluster {
    let mut cluster = cluster(metrics);
    for report in cluster.members.iter_mut().flat_map(|member| &mut member.report) {
        report.status.leader = 0;
    }
    cluster
}

/// Returns the steady report of member `id` of cluster 0xc1, which knows `peers` and follows `leader`.
fn member(id: u64, peers: &[u64], leader: u64, started: u32) -> MemberReport {
    let peers = peers
        .iter()
        .map(|peer| format!("etcd_network_active_peers{{Remote=\"{peer}\"}} 1\n"));
    let mut report = report(&format!(
        "{CURRENT}{}etcd_server_id{{server_id=\"{id}\"}} 1\netcd_server_leader_changes_seen_total 1\n\
         process_start_time_seconds {started}\netcd_debugging_mvcc_current_revision {id}0",
        peers.collect::<Vec<_>>().concat()
    ));
    (report.before, report.cluster_id, report.status.leader) = (report.now.clone(), 0xc1, leader);
    report
}

/// Returns a healthy cluster of 3 members, and one more endpoint.
fn with_endpoint(report: Result<MemberReport, NoReport>) -> Cluster {
    let mut cluster = cluster(&[None; 3]);
    for listed in &mut cluster.members {
        listed.report = Ok(member(listed.id, &[1, 2, 3], 1, 100));
    }
    let url = "http://x:2379".to_owned();
    cluster.endpoints.push(Endpoint { url, report });
    cluster
}

fn no_report(cause: &str) -> NoReport {
    NoReport {
        url: "http://x:2379".to_owned(),
        cause: cause.to_owned(),
    }
}

#[test]
fn endpoint_of_another_cluster_is_a_problem() {
    let other = MemberReport {
        cluster_id: 0xc2,
        ..member(1, &[], 1, 100)
    };
    let text = "The endpoints belong to 2 clusters: cluster c1 (revision 30, 0 keys) has m1 at http://m1:2379, m2 at \
                http://m2:2379, m3 at http://m3:2379; cluster c2 (revision 10, 0 keys) has a member at http://x:2379";
    assert_eq!(problems(&with_endpoint(Ok(other))), [text]);
    assert_eq!(problems(&with_endpoint(Ok(member(1, &[2, 3], 1, 100)))), [""; 0]);
}

#[test]
fn two_leaders_are_two_histories_unless_an_election_explains_them() {
    let problems = |third: MemberReport| {
        let mut cluster = with_endpoint(Err(no_report("timed out")));
        cluster.members[2].report = Ok(third);
        problems(&cluster)
    };
    for forked in [
        member(3, &[], 3, 100),
        member(3, &[1, 2], 3, 100),
        member(3, &[4], 4, 100),
    ] {
        assert!(problems(forked)[0].starts_with("2 clusters with the same cluster ID accept different writes"));
    }
    assert_eq!(problems(member(3, &[1, 2], 2, 100)), [""; 0]);
    let just_elected = MemberReport {
        before: Metrics::parse(b"etcd_server_has_leader 1\netcd_server_leader_changes_seen_total 0"),
        ..member(3, &[1, 2], 3, 100)
    };
    assert_eq!(problems(just_elected), [""; 0]);
}

#[test]
fn second_process_of_a_member_is_reported() {
    let mut cluster = with_endpoint(Ok(member(2, &[1, 3], 1, 200)));
    assert_eq!(
        problems(&cluster),
        ["Two processes run as m2: at http://m2:2379 and at http://x:2379"]
    );
    for index in [0, 2] {
        config_of(&mut cluster, index).notices.duplicates = [(2, "10.0.0.9".to_owned())].into();
    }
    assert_eq!(find(&cluster, "at 10.0.0.9 uses the identity of m2").0, Verdict::Advice);
}

#[test]
fn waiting_member_is_reported_once_with_its_reason() {
    let mut cluster = with_endpoint(Err(no_report("waiting: why")));
    assert_eq!(
        problems(&cluster),
        ["The member at http://x:2379 is waiting to start: why"]
    );
    assert_eq!(without_members(&cluster.endpoints)[0].text, problems(&cluster)[0]);
    cluster.members[2].report = Err(no_report("waiting: why"));
    assert_eq!(problems(&cluster), ["m3 is waiting to start: why"]);
}

#[test]
fn lost_quorum_gets_the_recovery_that_the_members_support() {
    for (metrics, step) in [(CURRENT, RECOVER), (ETCD, "--force-new-cluster")] {
        let (_, script) = find(&without_leader(&[Some(metrics), None, None]), "No quorum");
        assert!(
            script.starts_with("# Start the members that are down") && script.contains(step),
            "{script}"
        );
    }
}

#[test]
fn running_quorum_that_elects_no_leader_gets_a_recovery_as_the_last_resort() {
    let leaderless = "dipper_ready 0\netcd_server_has_leader 0\n";
    let script = |cluster: &Cluster| find(cluster, "m1 has no leader").1;
    let mut cluster = without_leader(&[Some(leaderless); 2]);
    assert!(script(&cluster).starts_with("# Check that a quorum") && script(&cluster).ends_with(RECOVER));
    report_of(&mut cluster, 1).status.leader = 2;
    assert_eq!(script(&cluster).lines().count(), 1);
    assert_eq!(script(&without_leader(&[Some(ETCD); 2])).lines().count(), 1);
}

#[test]
fn fenced_members_name_what_they_wait_for() {
    let one_down = without_leader(&[Some(CURRENT), Some(FENCED), None]);
    assert!(find(&one_down, "It waits for m3").1.starts_with("# Start m3"));
    assert!(find(&one_down, "No quorum: 2 of 3").1.ends_with(RECOVER));

    let all_running = without_leader(&[Some(CURRENT), Some(FENCED), Some(FENCED)]);
    assert!(
        find(&all_running, "of m2 is an old copy")
            .1
            .contains("elect the one with the newest copy")
    );
    assert!(!problems(&all_running).concat().contains("No quorum"));
}

#[test]
fn only_a_rolled_back_quorum_warns_about_the_revision() {
    let recovered = format!("{CURRENT}dipper_rollbacks_total 1");
    let two = cluster(&[Some(CURRENT), Some(&recovered), Some(&recovered)]);
    assert!(
        find(&two, "the revision may have gone back")
            .1
            .contains("Kubernetes API servers")
    );
    let one = cluster(&[Some(CURRENT), Some(CURRENT), Some(&recovered)]);
    assert!(all(&one).iter().all(|finding| !finding.text.contains("gone back")));
}

#[test]
fn each_membership_problem_is_reported_once_for_all_members() {
    let kinds = [
        ("invalid_list", Verdict::Bad, "--initial-cluster-file"),
        ("join_secret", Verdict::Bad, "--join-secret-file"),
        ("stuck", Verdict::Bad, "disk space"),
        ("not_as_declared", Verdict::Advice, "resize"),
        ("of_a_later_release", Verdict::Bad, ""),
    ];
    for (kind, verdict, step) in kinds {
        let mut cluster = cluster(&[Some(CURRENT); 3]);
        for index in [0, 2] {
            config_of(&mut cluster, index).notices.problems = [(kind.to_owned(), "why".to_owned())].into();
        }
        let (found, script) = find(&cluster, "according to m1, m3: why");
        assert!(found == verdict && script.contains(step), "{kind}: {script}");
    }
}

#[test]
fn diverged_copy_comes_with_the_commands_that_save_and_delete_it() {
    let mut cluster = cluster(&[Some(CURRENT); 3]);
    config_of(&mut cluster, 1).notices = Notices {
        diverged_copies: vec![KeptCopy {
            path: "/my data/diverged/t".to_owned(),
            wal_path: Some("/wal/diverged/t".to_owned()),
            revision: 26,
        }],
        ..Notices::default()
    };
    let (verdict, script) = find(&cluster, "up to revision 26, in /my data/diverged/t");
    assert_eq!(verdict, Verdict::Bad);
    assert!(
        script.contains("snapshot save --data-dir '/my data/diverged/t' --wal-dir /wal/diverged/t diverged-m2-t.db")
    );
    assert!(script.contains("rm -r '/my data/diverged/t' /wal/diverged/t"));
}

#[test]
fn leftover_force_flag_is_a_problem() {
    for (value, count) in [("true", 1), ("1", 1), ("false", 0)] {
        let mut cluster = cluster(&[Some(CURRENT); 3]);
        config_of(&mut cluster, 0).flags = [("force-new-cluster".to_owned(), value.to_owned())].into();
        assert_eq!(problems(&cluster).len(), count);
    }
}

#[test]
fn revision_of_more_than_14_digits_is_a_note() {
    let at = |revision: i64| {
        let metrics = format!("{CURRENT}etcd_debugging_mvcc_current_revision {revision}\n");
        cluster(&[Some(metrics.as_str()); 3])
    };
    let findings = all(&at(crate::LUA_REVISION_MAX));
    assert!(findings.iter().all(|finding| finding.check != "revision"));
    let (verdict, _) = find(&at(crate::LUA_REVISION_MAX + 1), "more than 14 digits");
    assert_eq!(verdict, Verdict::Advice);
}
