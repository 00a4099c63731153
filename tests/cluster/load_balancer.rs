//! A member behind a load balancer fails its readiness check, and keeps serving, before it closes its port.

use std::time::Duration;

use dipper_client::Client;
use rustix::process::Signal;
use testkit::{
    Cluster, Kind,
    rpc::{block_on, runtime},
    wait::Wait,
};

const WITHIN: Duration = Duration::from_mins(1);
const WAIT: Wait = Wait::up_to(WITHIN).every_ms(20);

/// Waits until `member` is unready, and checks that it gives up leadership and still serves new connections.
fn check_unready_but_serving(cluster: &Cluster, member: usize) {
    WAIT.until("the member is unready", || {
        cluster.http(member, "/readyz").unwrap().1.contains("[-]not_stopping")
    });
    WAIT.until("another member leads", || {
        cluster.leader().is_some_and(|leader| leader != member)
    });
    assert_eq!(cluster.http(member, "/livez").unwrap().0, 200);
    cluster.rpc(member).put(b"k", b"v").unwrap();
}

#[test]
fn sigterm_waits_for_the_drain_delay_or_a_second_signal() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &["--drain-delay=1h"]);
    let leader = cluster.await_leader(WITHIN);
    assert_eq!(cluster.http(leader, "/readyz").unwrap().0, 200);
    cluster.member(leader).signal(Signal::TERM);
    check_unready_but_serving(&cluster, leader);
    assert!(cluster.stop(leader, WITHIN).success());
}

#[test]
fn removal_waits_for_a_load_balancer_but_meets_its_deadline() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &["--strict-reconfig-check=false"]);
    let leader = cluster.await_leader(WITHIN);
    let id = cluster.rpc(leader).status().unwrap().leader;
    for _ in 0..2 {
        assert_eq!(cluster.http(leader, "/readyz").unwrap().0, 200);
    }
    let client = Client::builder().endpoints([cluster.client_url((leader + 1) % 3)]);
    let options = dipper_client::ConnectOptions {
        writes: dipper_client::Writes::ToEndpoints,
        // This is shorter than the default delay.
        call_deadline: Duration::from_secs(9),
        ..dipper_client::ConnectOptions::default()
    };
    let client = client.options(options);
    let removal = runtime().spawn(async move { client.lazy()?.member_remove(id).await });
    check_unready_but_serving(&cluster, leader);
    assert_eq!(block_on(removal).unwrap().unwrap().members.len(), 2);
    assert!(cluster.member_mut(leader).await_exit(WITHIN).success());
}
