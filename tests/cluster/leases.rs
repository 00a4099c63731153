//! Leases across a leader change: their expiry, and many renewals over one stream, as clientv3 sends them.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, MoveLeaderRequest,
    PutRequest, StatusRequest,
};
use testkit::{
    Cluster, Kind, request,
    rpc::{Rpc, block_on},
    wait::Wait,
};
use tokio_stream::wrappers::ReceiverStream;

/// Number of leases. It is so high that the leases would expire if each renewal needed its own consensus round.
const LEASES: i64 = 20_000;
const TTL_S: i64 = 5;
const KEPT_FOR: Duration = Duration::from_secs(3 * TTL_S as u64);
const GRANTS_AT_ONCE: usize = 500;

async fn grant(rpc: &Rpc) {
    let grants = (1..=LEASES).map(|id| {
        let mut lease = rpc.lease.clone();
        async move { lease.lease_grant(LeaseGrantRequest { ttl: TTL_S, id }).await }
    });
    let granted = stream::iter(grants).buffer_unordered(GRANTS_AT_ONCE);
    granted.try_for_each(|_| async { Ok(()) }).await.unwrap();
}

/// Renews all leases repeatedly on one stream. Each round sends all renewals and then reads all responses.
async fn keep_alive(rpc: &Rpc, until: Instant) {
    let (requests, receive) = tokio::sync::mpsc::channel(LEASES as usize);
    let mut lease = rpc.lease.clone();
    let answers = lease.lease_keep_alive(ReceiverStream::new(receive)).await.unwrap();
    let mut answers = answers.into_inner();
    while Instant::now() < until {
        let round = Instant::now();
        for id in 1..=LEASES {
            requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
        }
        for id in 1..=LEASES {
            let answer = answers.message().await.unwrap().unwrap();
            assert_eq!((answer.id, answer.ttl), (id, TTL_S), "the lease expired");
        }
        tokio::time::sleep(Duration::from_secs(1).saturating_sub(round.elapsed())).await;
    }
}

/// Moves leadership to a member other than the first. Looks up the leader, because a slow disk may have moved it already.
async fn move_leader(members: &[Rpc]) {
    let (mut leader, mut target_id) = (None, 0);
    for member in members {
        let status = member
            .maintenance
            .clone()
            .status(StatusRequest {})
            .await
            .unwrap()
            .into_inner();
        match status.header.unwrap().member_id {
            id if id == status.leader => leader = Some(member.maintenance.clone()),
            id => target_id = id,
        }
    }
    leader
        .unwrap()
        .move_leader(MoveLeaderRequest { target_id })
        .await
        .unwrap();
}

#[test]
#[ignore = "make test-faults, alone: needs to grant and renew 20,000 leases within their 5 s TTL"]
fn many_leases_on_one_stream_survive_a_leader_change() {
    let cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let leader = cluster.await_leader(Duration::from_secs(20));
    // Open the stream on a follower. It must survive the leader change.
    let members: Vec<_> = (1..=3).map(|offset| cluster.rpc((leader + offset) % 3)).collect();
    let rpc = &members[0];
    let granted_at = Instant::now();
    block_on(grant(rpc));
    println!("granted {LEASES} leases in {:?}", granted_at.elapsed());
    block_on(async {
        let moved = async {
            tokio::time::sleep(KEPT_FOR / 2).await;
            move_leader(&members).await;
        };
        tokio::join!(keep_alive(rpc, Instant::now() + KEPT_FOR), moved);
        let leases = rpc.lease.clone().lease_leases(LeaseLeasesRequest {}).await.unwrap();
        assert_eq!(leases.into_inner().leases.len() as i64, LEASES);
    });
}

#[test]
fn new_leader_expires_only_the_lease_that_ran_out() {
    const WAIT: Wait = Wait::up_to(Duration::from_mins(1));
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let leader = cluster.await_leader(Duration::from_secs(20));
    let rpc = cluster.rpc(leader);
    for (key, ttl) in [("long", 600), ("short", TTL_S)] {
        let lease = rpc.lease_grant(LeaseGrantRequest { ttl, id: 0 }).unwrap().id;
        let put = request::put(key, "v");
        rpc.put_with(PutRequest { lease, ..put }).unwrap();
    }
    cluster.kill(leader);
    for rpc in [1, 2].map(|offset| cluster.rpc((leader + offset) % 3)) {
        WAIT.until("the expiry", || rpc.get(b"short").is_ok_and(|found| found.count == 0));
        let kept = rpc.get(b"long").unwrap().kvs[0].lease;
        let leases = rpc.lease_leases().unwrap().leases;
        assert_eq!(leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), [kept]);
    }
}

#[test]
fn long_lease_keeps_its_age_and_its_renewal_through_a_failover_and_a_restart_of_all_members() {
    const WAIT: Wait = Wait::up_to(Duration::from_mins(1));
    const LONG_TTL_S: i64 = 3_600;
    const ABANDONED: i64 = 1;
    const RENEWED: i64 = 2;
    let remaining = |rpc: &Rpc, id| {
        let mut seconds = None;
        WAIT.until("a leader", || {
            let response = rpc.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false });
            seconds = response.ok().map(|response| response.ttl);
            seconds.is_some()
        });
        seconds.unwrap()
    };
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let (rpc, granted_at) = (cluster.rpc(0), Instant::now());
    for id in [ABANDONED, RENEWED] {
        rpc.lease_grant(LeaseGrantRequest { ttl: LONG_TTL_S, id }).unwrap();
    }
    WAIT.until("the lease to age", || remaining(&rpc, ABANDONED) < LONG_TTL_S - 20);

    let leader = cluster.await_leader(Duration::from_secs(20));
    let (follower, renewed_at) = ((leader + 1) % 3, Instant::now());
    let mut lease = cluster.rpc(follower).lease;
    let renewal = block_on(async {
        let requests = stream::iter([LeaseKeepAliveRequest { id: RENEWED }]).chain(stream::pending());
        let responses = lease.lease_keep_alive(requests).await;
        responses.unwrap().into_inner().message().await.unwrap().unwrap()
    });
    assert_eq!(renewal.ttl, LONG_TTL_S);
    let check = |rpc: &Rpc| {
        for (id, since) in [(ABANDONED, granted_at), (RENEWED, renewed_at)] {
            let seconds = remaining(rpc, id);
            let promised = LONG_TTL_S - since.elapsed().as_secs() as i64 - 1;
            assert!(seconds >= promised, "lease {id} has {seconds} s of {promised} s");
        }
        let seconds = remaining(rpc, ABANDONED);
        assert!(seconds <= LONG_TTL_S - 10, "the TTL has restarted: {seconds} s");
    };
    cluster.kill(leader);
    check(&cluster.rpc(follower));

    for member in [follower, (follower + 1) % 3] {
        cluster.kill(member);
    }
    cluster.start_all();
    check(&cluster.rpc(leader));
}
