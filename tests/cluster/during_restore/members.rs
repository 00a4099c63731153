//! Failures and changes of the members while a restore has closed the cluster, and a cluster that is out of space.

use testkit::{Cluster, request};

use super::*;

#[test]
fn members_that_join_or_recover_while_cleared_stay_closed() {
    let flags = [
        "--snapshot-count=10",
        "--snapshot-catchup-entries=1",
        "--zone=m0=a,m1=b,m2=c",
    ];
    let mut site = Site::new(3, &flags).start();
    fill(&site, 0, "saved");
    let (backup, saved) = (save(&site), restorable(&site, 0));
    fill(&site, 0, "lost");
    Stalled::close(&site).clear();

    let newcomer = site.cluster.add_newcomer(true);
    site.cluster.restart(newcomer);
    await_metric(&site, newcomer, "dipper_snapshots_installed_total", |count| count > 0.0);
    await_metric(&site, newcomer, "dipper_restore_cleared", |value| value == 1.0);
    assert_refuses_local_reads(&site.cluster, newcomer);
    site.run(0, "zone drain b");
    site.run(0, "zone undrain b");

    site.lose(&[1, 2, newcomer], &[0]);
    let (data_dir, partial) = (site.cluster.member(1).data_dir.display(), site.path("partial.db"));
    let offline = format!("snapshot save {partial} --data-dir {data_dir}");
    site.assert_fails(0, &offline, "a restore is replacing this state");
    site.assert_fails(0, "doctor --watch=1s", "A restore has closed the cluster");
    site.run(0, "recover --yes");
    site.await_ready(0);
    assert_refuses_local_reads(&site.cluster, 0);
    site.assert_fails(0, "doctor --watch=1s", WAY_BACK);

    restore(&site, &backup);
    restorable(&site, 0).assert_copies(&saved);
}

fn assert_refuses_local_reads(cluster: &Cluster, i: usize) {
    let mut read = request::get_all();
    read.serializable = true;
    assert_eq!(cluster.rpc(i).range(read).unwrap_err().message(), NO_LEADER);
}

#[test]
fn committed_restore_is_finished_without_its_command_and_after_all_members_crash() {
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=1"];
    let mut site = Site::new(3, &flags).start();
    fill(&site, 0, "saved");
    let (backup, saved) = (save(&site), restorable(&site, 0));
    site.lose(&[2], &[]);
    (0..10).for_each(|_| fill(&site, 0, "lost"));
    // The restore must outlast a doctor that waits for the missing member.
    drop(restore_slowly(&site, &backup, 20));
    site.assert_fails(0, "doctor --watch=1s", "is committed");
    (0..2).for_each(|i| site.cluster.kill(i));
    site = site.start();
    await_metric(&site, 2, "dipper_restore_unfinished", |value| value == 1.0);
    assert_refuses_local_reads(&site.cluster, 2);
    release_slow_lock(&site, 0);
    (0..3).for_each(|i| restorable(&site, i).assert_copies(&saved));
}

#[test]
fn survivor_of_a_recovery_finishes_the_restore_and_the_command_prints_its_revision() {
    let mut site = Site::new(3, &[]).start();
    fill(&site, 0, "saved");
    let (backup, saved) = (save(&site), restorable(&site, 0));
    fill(&site, 0, "lost");
    let mut command = restore_slowly(&site, &backup, 8);
    site.lose(&[1, 2], &[0]);
    site.run(0, "recover --yes");
    let printed = std::io::read_to_string(command.0.stdout.take().unwrap()).unwrap();
    let revision = site.state(0).0;
    assert!(revision > STEP);
    assert_contains(&printed, &format!("at revision {revision},"));
    release_slow_lock(&site, 0);
    restorable(&site, 0).assert_copies(&saved);
}

#[test]
fn full_cluster_is_restored_and_goes_back() {
    let site = Site::new(3, &["--quota-backend-bytes=2000000"]).start();
    fill(&site, 0, "saved");
    let (backup, saved) = (save(&site), restorable(&site, 0));
    let (rpc, mut count) = (site.cluster.rpc(0), 0);
    wait_for("the alarm", || {
        count += 1;
        drop(rpc.put(format!("filler/{count}").as_bytes(), &vec![0; 300_000]));
        site.run(0, "alarm list").contains("NOSPACE")
    });
    let full = restorable(&site, 0);
    restore(&site, &backup);
    wait_for("the end of the alarm", || site.run(0, "alarm list").is_empty());
    restorable(&site, 0).assert_copies(&saved);
    fill(&site, 0, "later");
    let record = block_on(site.client(0).restores()).unwrap().remove(0);
    restore(&site, &record.way_back);
    wait_for("the alarm", || {
        drop(rpc.put(b"key", &vec![0; 300_000]));
        site.run(0, "alarm list").contains("NOSPACE")
    });
    restorable(&site, 0).assert_copies(&full);
}
