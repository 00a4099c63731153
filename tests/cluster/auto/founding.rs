//! Founding, joining and resizing.

use testkit::{ca::Authority, files::Started};

use super::*;

#[test]
fn empty_members_wait_for_a_silent_founder() {
    let mut fleet = Fleet::prepare(3, 3, &[]);
    for i in 0..2 {
        fleet.cluster.restart(i);
    }
    fleet.await_log(0, "m2 does not respond, and may have data");
    let codes = ["/livez", "/readyz", "/health"].map(|path| fleet.probe(0, path));
    assert_eq!(codes, [200, 503, 503]);
    assert!(!testkit::http::connects(fleet.cluster.client_url(0)));
    assert!(!fleet.cluster.member(0).data_dir.join("FORMAT").exists());
    assert!(fleet.cluster.stop(1, WITHIN).success());

    fleet.cluster.restart(1);
    fleet.cluster.restart(2);
    fleet.await_whole(3);
    fleet.await_step("found");
    let ids = [0, 1, 2].map(|i| fleet.ids(i));
    // Stopping a member never removes it.
    fleet.cluster.stop(0, WITHIN);
    fleet.cluster.restart(0);
    fleet.await_whole(3);
    assert_eq!([0, 1, 2].map(|i| fleet.ids(i)), ids);
}

#[test]
fn wiped_majority_founds_no_second_cluster() {
    let mut fleet = Fleet::start(3, 3, &[]);
    fleet.cluster.kill(2);
    for i in 0..2 {
        fleet.wipe(i);
        fs::write(&fleet.cluster.member(i).log, "").unwrap();
    }
    for i in 0..2 {
        fleet.cluster.restart(i);
    }
    fleet.await_log(0, "m2 does not respond, and may have data");
    fleet.cluster.restart(2);
    fleet.await_log(0, "m2 has data but no leader");
    assert!(!fleet.cluster.member(0).data_dir.join("FORMAT").exists());

    // The operator accepts the loss of the quorum, and the empty members join again.
    let cluster_id = fleet.ids(2).unwrap().0;
    fleet.cluster.kill(2);
    fleet
        .cluster
        .member_mut(2)
        .arguments
        .push("--force-new-cluster".to_owned());
    fleet.cluster.restart(2);
    fleet.await_whole(3);
    assert_eq!(fleet.ids(0).unwrap().0, cluster_id);
}

#[test]
fn cluster_grows_shrinks_and_takes_old_volumes_back() {
    let mut fleet = Fleet::start(5, 3, &[]);
    let writers = fleet.write_through(&[0, 1]);
    fleet.cluster.restart(3);
    fleet.await_log(3, "its --name is not among the declared members");
    fleet.declare(5);
    fleet.cluster.restart(4);
    fleet.await_whole(5);
    let old = [3, 4].map(|i| fleet.ids(i).unwrap().1);

    // A broken list changes nothing.
    testkit::ca::replace(&fleet.list, b"m0");
    fleet.await_log(0, "keeping the previous list");

    // Member 4 is stopped before its removal, as Kubernetes does. Member 3 keeps running.
    fleet.cluster.stop(4, WITHIN);
    fleet.declare(3);
    fleet.await_whole(3);
    fleet.await_log(3, "keeps its data until a cluster with a leader declares it again");
    assert!(fleet.cluster.member(3).data_dir.join("kv").exists());

    fleet.declare(5);
    fleet.cluster.restart(4);
    fleet.await_whole(5);
    for i in 3..5 {
        assert!(!old.contains(&fleet.ids(i).unwrap().1));
        assert!(fleet.cluster.member(i).data_dir.join("set-aside/kv").exists());
    }
    fleet.assert_has_all(4, writers);
}

#[test]
fn member_with_another_secret_is_not_added() {
    let mut fleet = Fleet::start(2, 1, &[]);
    let other = fleet.cluster.directory().join("other");
    fs::write(&other, "fedcba9876543210").unwrap();
    let flag = format!("--join-secret-file={}", other.display());
    fleet.cluster.member_mut(1).arguments.push(flag);
    fleet.declare(2);
    fleet.cluster.restart(1);
    for i in 0..2 {
        fleet.await_log(i, "it does not have the same --join-secret-file");
    }
    assert_eq!(block_on(fleet.client(0).member_list()).unwrap().members.len(), 1);

    fleet.cluster.kill(1);
    fs::write(&other, "\u{feff}0123456789abcdef\r\n").unwrap();
    fleet.cluster.restart(1);
    fleet.await_whole(2);
}

#[test]
fn peer_certificates_replace_the_secret() {
    let mut fleet = Fleet::prepare(2, 1, &[]);
    let trusted = Authority::new(fleet.cluster.directory(), "trusted");
    let other = Authority::new(fleet.cluster.directory(), "other");
    let (own, joiner) = (trusted.certify("peer", 1), trusted.certify("joiner", 2));
    let (stranger, revoked) = (other.certify("stranger", 3), trusted.certify("revoked", 4));
    let crl = fleet.cluster.directory().join("crl");
    trusted.revoke(&crl, &[&revoked]);
    let flag = format!("--peer-crl-file={}", crl.display());
    fleet.cluster.member_mut(0).arguments.push(flag);
    for (i, certified) in [&own, &joiner].into_iter().enumerate() {
        let member = fleet.cluster.member_mut(i);
        let https = member.peer_url.replace("http:", "https:");
        member.arguments.retain(|flag| !flag.starts_with("--join-secret-file"));
        for flag in &mut member.arguments {
            *flag = flag.replace(&member.peer_url, &https);
        }
        member.peer_url = https;
        member.arguments.extend([
            format!("--peer-cert-file={}", certified.certificate.display()),
            format!("--peer-key-file={}", certified.key.display()),
            format!("--peer-trusted-ca-file={}", trusted.file().display()),
        ]);
    }
    fleet.declare(1);
    fleet.cluster.restart(0);
    fleet.await_whole(1);
    fleet.declare(2);
    for (certificate, refusal) in [(&stranger, "UnknownIssuer"), (&revoked, "revoked")] {
        joiner.become_like(certificate);
        fleet.cluster.restart(1);
        fleet.await_log(0, refusal);
        assert_eq!(block_on(fleet.client(0).member_list()).unwrap().members.len(), 1);
        fleet.cluster.kill(1);
    }
    joiner.become_like(&own);
    fleet.cluster.restart(1);
    fleet.await_whole(2);
}

#[test]
fn unsafe_or_mistyped_settings_are_refused() {
    let mut fleet = Fleet::prepare(1, 1, &[]);
    let short = fleet.cluster.directory().join("short");
    fs::write(&short, "secret\n").unwrap();
    let arguments = fleet.cluster.member(0).arguments.clone();
    for (flag, message) in [
        ("--join-secret-file=", "it must be authenticated"),
        (&format!("--join-secret-file={}", short.display()), "at least 16 bytes"),
        ("--initial-cluster-file=", "set either --initial-cluster or"),
        ("--initial-cluster-file=/no/such/file", "No such file"),
        ("--initial-cluster-state=new", "it needs --initial-cluster-state=auto"),
        ("--initial-cluster-state=atuo", "new, existing or auto is needed"),
        ("--auto-restore", "it needs --backup-to"),
    ] {
        let member = fleet.cluster.member_mut(0);
        member.arguments = [&arguments[..], &[flag.to_owned()]].concat();
        let started = files::start(member);
        assert!(
            matches!(&started, Started::Refused(log) if log.contains(message)),
            "{flag}: {started:?}"
        );
    }
}

#[test]
fn wiped_cluster_restores_its_archive_only_if_configured_to() {
    let archive = tempfile::tempdir().unwrap();
    let backup_to = format!("--backup-to={}", archive.path().display());
    let mut fleet = Fleet::start(3, 3, &[&backup_to, "--audit-log=stdout"]);
    for (round, bump) in [("first", 1_000_000_000), ("second", 2_000_000_000)] {
        fleet.until("a put", |fleet| fleet.rpc(0).put(round.as_bytes(), b"v").is_ok());
        testkit::copies::add_lease_and_user(fleet.cluster.client_url(0), round);
        let revision = fleet.rpc(0).put(b"last", b"v").unwrap().header.unwrap().revision;
        let expected = testkit::copies::State::of(fleet.cluster.client_url(0)).bumped(bump);
        fleet.until("the put is archived", |fleet| {
            let pages = (0..3).filter_map(|i| fleet.cluster.http(i, "/metrics").ok());
            let mut archived = pages.filter_map(|(_, page)| files::metric(&page, "dipper_archive_restorable_revision"));
            archived.any(|archived| archived >= revision as f64)
        });
        (0..3).for_each(|i| fleet.cluster.kill(i));
        (0..3).for_each(|i| fleet.wipe(i));
        if round == "second" {
            // A restored cluster was lost before its first snapshot.
            let claimed = archive.path().join("00000000000000ab");
            std::fs::create_dir(&claimed).unwrap();
            std::fs::write(claimed.join("claim"), "\n").unwrap();
        }
        if round == "first" {
            (0..3).for_each(|i| fleet.cluster.restart(i));
            (0..3).for_each(|i| fleet.await_metric(i, "dipper_restore_cleared", 1.0));
            (0..3).for_each(|i| fleet.cluster.kill(i));
            (0..3).for_each(|i| fleet.wipe(i));
            fleet.cluster.member_mut(0).arguments.push("--auto-restore".to_owned());
        }
        (0..3).for_each(|i| fleet.cluster.restart(i));
        fleet.await_whole(3);
        fleet.await_step("restore");
        // The second round chooses between two timelines.
        fleet.until("every member has the restored key", |fleet| {
            let read = |i| fleet.rpc(i).get(round.as_bytes());
            (0..3)
                .all(|i| read(i).is_ok_and(|read| read.count == 1 && read.header.unwrap().revision > revision + 1_000))
        });
        testkit::copies::State::of(fleet.cluster.client_url(0)).assert_copies(&expected);
    }
    let log = fleet.cluster.member(0).log_text();
    assert_eq!(log.matches(r#""operation":"Restore""#).count(), 2);
}

#[test]
fn empty_member_does_not_restore_the_timeline_of_another_cluster() {
    let archive = tempfile::tempdir().unwrap();
    let backup_to = format!("--backup-to={}", archive.path().display());
    let write_archived = |cluster: &Cluster, count: usize| {
        let put = |_| cluster.rpc(0).put(b"k", b"v").unwrap().header.unwrap().revision;
        let revision = (0..count).map(put).max().unwrap();
        testkit::wait::Wait::up_to(WITHIN).until("the put is archived", || {
            cluster.metric(0, "dipper_archive_restorable_revision") >= revision as f64
        });
    };
    let mut own = Fleet::start(1, 1, &[&backup_to, "--auto-restore"]);
    write_archived(&own.cluster, 1);

    let mut copied_settings = Fleet::prepare(1, 1, &[&backup_to, "--auto-restore"]);
    copied_settings.cluster.restart(0);
    let member = copied_settings.cluster.member_mut(0);
    member.await_log("If another cluster keeps writing it", WITHIN);
    drop(copied_settings);

    own.cluster.kill(0);
    own.wipe(0);
    let other = Cluster::start(testkit::Kind::Dipper, 1, &[&backup_to]);
    write_archived(&other, 5);
    drop(other);
    own.cluster.restart(0);
    let member = own.cluster.member_mut(0);
    assert_eq!(member.await_exit(WITHIN).code(), Some(1));
    assert!(
        member.log_text().contains("at other peer URLs"),
        "{}",
        member.log_tail()
    );
}

#[test]
fn founders_with_different_archives_start_no_empty_or_older_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let flag = |name: &str| format!("--backup-to={}", path(name).display());
    let mut fleet = Fleet::start(3, 3, &[&flag("new"), "--auto-restore"]);
    let write_and_stop = |fleet: &mut Fleet, value: &[u8]| {
        fleet.until("a put", |fleet| fleet.rpc(0).put(b"k", value).is_ok());
        fleet.until("the put is archived", |fleet| {
            let revision = fleet.rpc(0).get(b"k").unwrap().header.unwrap().revision;
            let pages = (0..3).filter_map(|i| fleet.cluster.http(i, "/metrics").ok());
            let mut archived = pages.filter_map(|(_, page)| files::metric(&page, "dipper_archive_restorable_revision"));
            archived.any(|archived| archived >= revision as f64)
        });
        (0..3).for_each(|i| fleet.cluster.kill(i));
    };
    write_and_stop(&mut fleet, b"old");
    let mut copy = std::process::Command::new("cp");
    assert!(
        copy.arg("-a")
            .args([path("new"), path("old")])
            .status()
            .unwrap()
            .success()
    );
    (0..3).for_each(|i| fleet.cluster.restart(i));
    fleet.await_whole(3);
    write_and_stop(&mut fleet, b"new");

    for (archives, why) in [
        (["mistyped", "new", "new"], "has founded an empty cluster"),
        (["new", "old", "old"], "It ends at revision"),
    ] {
        (0..3).for_each(|i| fleet.wipe(i));
        let earlier = [0, 1, 2].map(|i| fleet.cluster.member(i).log_text().len());
        for (i, name) in archives.into_iter().enumerate() {
            let arguments = &mut fleet.cluster.member_mut(i).arguments;
            let own = arguments.iter_mut().find(|given| given.starts_with("--backup-to="));
            *own.unwrap() = flag(name);
            fleet.cluster.restart(i);
        }
        for i in [1, 2] {
            let member = fleet.cluster.member_mut(i);
            assert_eq!(member.await_exit(WITHIN).code(), Some(1));
            assert!(member.log_text()[earlier[i]..].contains(why), "{}", member.log_tail());
        }
        fleet.cluster.kill(0);
    }
}

#[test]
fn cluster_founded_with_new_is_converted_by_a_rolling_restart() {
    let mut fleet = Fleet::prepare(3, 3, &[]);
    let automatic = [0, 1, 2].map(|i| fleet.cluster.member(i).arguments.clone());
    let list = fs::read_to_string(&fleet.list).unwrap().replace('\n', ",");
    for i in 0..3 {
        let arguments = &mut fleet.cluster.member_mut(i).arguments;
        arguments.truncate(arguments.len() - 3);
        arguments.push(format!("--initial-cluster={list}"));
    }
    fleet.cluster.start_all();
    let ids = [0, 1, 2].map(|i| fleet.ids(i));
    for (i, arguments) in automatic.into_iter().enumerate() {
        fleet.cluster.stop(i, WITHIN);
        fleet.cluster.member_mut(i).arguments = arguments;
        fleet.cluster.restart_ready(i);
    }
    assert_eq!([0, 1, 2].map(|i| fleet.ids(i)), ids);
    fleet.wipe(1);
    fleet.cluster.restart(1);
    fleet.await_whole(3);
}
