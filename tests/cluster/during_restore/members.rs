//! Changes of the members while a restore has cleared the cluster, and a cluster that is out of space.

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
    let (backup, saved) = (save(&site), site.state(0).1);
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
    site.assert_fails(0, &offline, "a restore has cleared this state");
    site.assert_fails(0, "doctor --watch=1s", "A restore has closed the cluster");
    site.run(0, "recover --yes");
    site.await_ready(0);
    assert_refuses_local_reads(&site.cluster, 0);
    site.assert_fails(0, "doctor --watch=1s", WAY_BACK);

    restore(&site, &backup);
    assert_eq!(site.state(0).1, saved);
}

fn assert_refuses_local_reads(cluster: &Cluster, i: usize) {
    let mut read = request::get_all();
    read.serializable = true;
    assert_eq!(cluster.rpc(i).range(read).unwrap_err().message(), NO_LEADER);
}

#[test]
fn restore_ends_the_nospace_alarm_of_a_full_cluster() {
    let site = Site::new(3, &["--quota-backend-bytes=2000000"]).start();
    fill(&site, 0, "saved");
    let (backup, saved) = (save(&site), site.state(0).1);
    let (rpc, mut count) = (site.cluster.rpc(0), 0);
    wait_for("the alarm", || {
        count += 1;
        drop(rpc.put(format!("filler/{count}").as_bytes(), &vec![0; 300_000]));
        site.run(0, "alarm list").contains("NOSPACE")
    });
    restore(&site, &backup);
    assert_eq!(site.state(0).1, saved);
    fill(&site, 0, "later");
}
