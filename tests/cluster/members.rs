//! Membership changes in a running cluster: adding, promoting, removing and replacing members.

use std::{
    thread,
    time::{Duration, Instant},
};

use proto::{
    cluster::{MemberReplaceRequest, cluster_client::ClusterClient},
    etcdserverpb::Member,
};
use testkit::{
    Cluster, Kind,
    load::{Writers, assert_dense, assert_final_state, assert_hashes_equal, history, judge},
    request::{self, RangeExt},
    rpc::{Rpc, call},
    text::assert_contains,
    wait::Wait,
};
use tonic::{Code, Status, transport::Endpoint};

/// Time to wait before a membership change. As in etcd, members must have been connected for 5 s first.
const SETTLED: Duration = Duration::from_millis(5_500);
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(30);

fn add(rpc: &Rpc, url: &str, is_learner: bool) -> Result<Member, Status> {
    Ok(rpc.member_add(url, is_learner)?.member.unwrap())
}

pub fn remove(rpc: &Rpc, id: u64) -> Result<Vec<Member>, Status> {
    Ok(rpc.member_remove(id)?.members)
}

fn promote(rpc: &Rpc, id: u64) -> Result<Vec<Member>, Status> {
    Ok(rpc.member_promote(id)?.members)
}

fn members(rpc: &Rpc) -> Vec<Member> {
    rpc.member_list().unwrap().members
}

fn replace(url: &str, id: u64, with: &str) -> Result<Member, Status> {
    let channel = Endpoint::from_shared(url.to_owned()).unwrap();
    let request = MemberReplaceRequest {
        id,
        peer_ur_ls: vec![with.to_owned()],
    };
    call(async move { ClusterClient::new(channel.connect_lazy()).member_replace(request).await })
        .map(|added| added.member.unwrap())
}

/// Waits until the member list satisfies `is_so`.
fn await_members(rpc: &Rpc, what: &str, is_so: impl Fn(&[Member]) -> bool) {
    let began = Instant::now();
    loop {
        let found = members(rpc);
        if is_so(&found) {
            return;
        }
        assert!(began.elapsed() < CATCHES_UP_WITHIN, "{what}: {found:?}");
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn learner_is_added_and_promoted_and_a_voter_is_removed() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &["--snapshot-count=100"]);
    let rpc = cluster.rpc(0);
    let unhealthy = add(&rpc, "http://127.0.0.1:9", true).unwrap_err();
    assert_eq!(
        unhealthy.message(),
        "etcdserver: unhealthy cluster",
        "the members have only just connected"
    );
    for i in 0..300 {
        rpc.put(format!("k{i}").as_bytes(), b"v").unwrap();
    }
    thread::sleep(SETTLED);

    let new = cluster.lay_out_newcomer();
    let url = cluster.member(new).peer_url.clone();
    for (refused, code, text) in [
        (
            add(&rpc, &cluster.member(1).peer_url, true),
            Code::FailedPrecondition,
            "etcdserver: Peer URLs already exists",
        ),
        (
            add(&rpc, "nowhere", true),
            Code::InvalidArgument,
            "etcdserver: given member URLs are invalid",
        ),
    ] {
        let status = refused.unwrap_err();
        assert_eq!((status.code(), status.message()), (code, text));
    }
    let learner = add(&rpc, &url, true).unwrap();
    assert_eq!((learner.peer_ur_ls, learner.is_learner), (vec![url], true));
    let too_many = add(&rpc, "http://127.0.0.1:9", true).unwrap_err();
    assert_eq!(too_many.message(), "etcdserver: too many learner members in cluster");
    let early = promote(&rpc, learner.id).unwrap_err();
    assert_eq!(
        early.message(),
        "etcdserver: can only promote a learner member which is in sync with leader"
    );

    cluster.member_mut(new).spawn();
    await_members(&rpc, "the learner does not start", |all| {
        all.iter()
            .any(|member| member.id == learner.id && !member.client_ur_ls.is_empty())
    });
    let on_learner = cluster.rpc(new);
    assert!(on_learner.status().unwrap().is_learner);
    let serializable = request::get("k299").serializable();
    assert_eq!(on_learner.range(serializable).unwrap().kvs.len(), 1);
    for refused in [on_learner.get(b"k299").map(drop), on_learner.put(b"k", b"v").map(drop)] {
        let status = refused.unwrap_err();
        assert_eq!(
            (status.code(), status.message()),
            (Code::FailedPrecondition, "etcdserver: rpc not supported for learner")
        );
    }
    let voters = promote(&rpc, learner.id).unwrap();
    assert!(voters.len() == 4 && voters.iter().all(|member| !member.is_learner));
    // Once the promotion has returned, the member must not reject requests as a learner.
    assert_eq!(on_learner.get(b"k299").unwrap().kvs.len(), 1);
    on_learner.put(b"from the new one", b"v").unwrap();

    let gone = cluster.member_id(2);
    let left = remove(&rpc, gone).unwrap();
    assert!(left.len() == 3 && left.iter().all(|member| member.id != gone));
    let exit = cluster.member_mut(2).await_exit(Duration::from_secs(10));
    let output_text = cluster.member(2).log_text();
    assert!(
        exit.success() && output_text.contains("was removed from the cluster"),
        "{exit}: {output_text}"
    );
    // After a restart, the removed member exits again.
    cluster.member_mut(2).spawn();
    let exit = cluster.member_mut(2).await_exit(Duration::from_secs(10));
    assert!(exit.success(), "{exit}: {}", cluster.member(2).log_tail());
    assert_eq!(
        remove(&rpc, gone).unwrap_err().message(),
        "etcdserver: member not found"
    );
    let revision = rpc.get(b"k0").unwrap().header.unwrap().revision;
    let urls = [0, 1, new].map(|i| cluster.client_url(i).to_owned());
    assert_hashes_equal(&urls, revision);
}

/// A cluster whose members are being replaced. `here` holds the `Cluster` indexes of the current members.
struct Changes {
    cluster: Cluster,
    here: Vec<usize>,
}

impl Changes {
    /// Replaces member `old` with a new one, killing it first if `is_killed`.
    fn replace(&mut self, old: usize, is_killed: bool) {
        let id = self.cluster.member_id(old);
        if is_killed {
            self.cluster.kill(old);
        }
        let asked = *self.here.iter().find(|member| **member != old).unwrap();
        let asked = self.cluster.client_url(asked).to_owned();
        let rpc = Rpc::connect(&asked);
        // Wait until `asked` has noticed that the killed leader is gone. A membership change that is forwarded to a
        // dead leader has an unknown outcome, whereas a change sent during an election waits for the new leader.
        let until = Instant::now() + Duration::from_secs(5);
        while is_killed && rpc.status().unwrap().leader == id {
            assert!(Instant::now() < until, "the dead member still counts as the leader");
        }
        let new = self.cluster.lay_out_newcomer();
        let url = self.cluster.member(new).peer_url.clone();
        let added = replace(&asked, id, &url).unwrap();
        assert_eq!(
            replace(&asked, id, &url).unwrap().id,
            added.id,
            "a repeated request is idempotent"
        );
        self.cluster.member_mut(new).spawn();
        await_members(&rpc, "the new member has not replaced the old one", |all| {
            let is_voter = |member: &Member| member.id == added.id && !member.is_learner;
            assert!(
                all.iter().filter(|member| !member.is_learner).count() <= 3,
                "more than three voters: {all:?}"
            );
            all.iter().any(is_voter) && all.iter().all(|member| member.id != id)
        });
        self.here.retain(|member| *member != old);
        self.here.push(new);
        if !is_killed {
            let exit = self.cluster.member_mut(old).await_exit(Duration::from_secs(15));
            assert!(exit.success(), "{exit}: {}", self.cluster.member(old).log_tail());
        }
    }

    fn urls(&self) -> Vec<String> {
        self.here
            .iter()
            .map(|i| self.cluster.client_url(*i).to_owned())
            .collect()
    }
}

/// Replaces 30 randomly chosen members, including leaders and members that were just killed, while clients write to all
/// members. Every acknowledged write must survive, whichever member acknowledged it.
#[test]
#[ignore = "make test-faults: long run"]
fn thirty_member_replacements_under_load_lose_no_acknowledged_write() {
    let cluster = Cluster::start(Kind::Dipper, 3, &["--snapshot-count=500"]);
    let mut changes = Changes {
        cluster,
        here: vec![0, 1, 2],
    };
    let (mut writes, mut first) = (Vec::new(), 0);
    let began = Instant::now();
    let mut random = 7_u64;
    for round in 0..30 {
        // A fixed-seed generator makes the same choices in every run.
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let old = changes.here[(random >> 33) as usize % 3];
        let writers = Writers::start_from(&changes.urls(), 6, first);
        first += 6;
        changes.replace(old, (random >> 40).is_multiple_of(2));
        writes.extend(writers.stop());
        println!("{round}: {:?}", began.elapsed());
    }
    let urls = changes.urls();
    let last = Rpc::connect(&urls[0]).get(b"\0").unwrap().header.unwrap().revision;
    let events = history(&urls[1], 2, last);
    assert_dense(&events, 2, last, "the history");
    let tally = judge(&writes, &events);
    println!("{tally:?}, revision {last}");
    assert!(tally.acked > 10_000, "too little load to prove anything: {tally:?}");
    for url in &urls {
        assert_final_state(&Rpc::connect(url), &events);
    }
    assert_hashes_equal(&urls, last);
}

#[test]
fn force_new_cluster_recovers_a_survivor_and_rejects_former_members() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    for i in 0..50 {
        cluster.rpc(i % 3).put(format!("k{i}").as_bytes(), b"v").unwrap();
    }
    let survivor = cluster.rpc(0);
    survivor.get(b"k0").unwrap();
    let force = "--force-new-cluster".to_owned();
    cluster.stop(0, Duration::from_secs(10));
    cluster.member_mut(0).arguments.push(force);
    cluster.member_mut(0).spawn();
    let exit = cluster.member_mut(0).await_exit(Duration::from_secs(20));
    let output_text = cluster.member(0).log_text();
    assert!(
        !exit.success() && output_text.contains("a quorum is still reachable"),
        "{exit}: {output_text}"
    );

    cluster.kill(1);
    cluster.kill(2);
    cluster.restart_ready(0);
    let output_text = cluster.member(0).log_text();
    assert_contains(
        &output_text,
        "Any later writes that other members acknowledged are lost",
    );
    for i in 0..50 {
        assert_eq!(survivor.get(format!("k{i}").as_bytes()).unwrap().kvs.len(), 1, "k{i}");
    }
    survivor.put(b"alone", b"v").unwrap();
    assert_eq!(members(&survivor).len(), 1);
    cluster.restart(1);
    let exit = cluster.member_mut(1).await_exit(Duration::from_secs(20));
    assert!(exit.success(), "{exit}: {}", cluster.member(1).log_tail());

    // Add a new member and restart the survivor. `--force-new-cluster` is still set, but it must not remove the new
    // member.
    let new = cluster.lay_out_newcomer();
    let url = cluster.member(new).peer_url.clone();
    let known = ["m0", "m3"]
        .into_iter()
        .zip([cluster.member(0).peer_url.clone(), url.clone()]);
    let known: Vec<String> = known.map(|(name, url)| format!("{name}={url}")).collect();
    cluster
        .member_mut(new)
        .arguments
        .push(format!("--initial-cluster={}", known.join(",")));
    add(&survivor, &url, false).unwrap();
    cluster.restart_ready(new);
    cluster.kill(0);
    cluster.restart_ready(0);
    assert!(cluster.member(0).log_text().contains("is now ignored"));
    assert_eq!(members(&survivor).len(), 2);
    assert_eq!(cluster.rpc(new).get(b"alone").unwrap().kvs.len(), 1);
}

/// Retries a membership change until the leader accepts it. The leader rejects changes while its safety checks fail,
/// for example until a learner has caught up.
pub fn when_accepted<T>(change: impl Fn() -> Result<T, Status>) -> T {
    Wait::up_to(CATCHES_UP_WITHIN).every_ms(100).until_ok(change)
}

#[test]
fn restarted_member_forms_quorum_with_member_added_while_it_was_down() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    cluster.stop(0, CATCHES_UP_WITHIN);
    let old = cluster.rpc(2);
    let new = cluster.lay_out_newcomer();
    let id = when_accepted(|| add(&old, &cluster.member(new).peer_url, true)).id;
    cluster.restart(new);
    when_accepted(|| promote(&old, id));
    let rpc = cluster.rpc(new);
    // A member ignores a leadership transfer until it has applied its promotion. It then serves linearizable reads.
    when_accepted(|| rpc.get(b"key"));
    let leader = cluster.await_leader(CATCHES_UP_WITHIN);
    cluster.rpc(leader).move_leader(id).unwrap();
    let leaving = cluster.member_id(1);
    when_accepted(|| remove(&rpc, leaving));
    rpc.put(b"key", b"value").unwrap();

    // With member 2 down, the new member needs the vote of member 0, which was stopped before the new member joined.
    cluster.kill(2);
    cluster.kill(new);
    cluster.restart(new);
    cluster.restart_ready(0);
    let returned = cluster.rpc(0);
    assert_eq!(returned.get(b"key").unwrap().kvs.len(), 1);
    returned.put(b"other", b"value").unwrap();
    assert!(members(&returned).iter().any(|member| member.id == id));
}

#[test]
fn cluster_keeps_serving_if_member_is_killed_right_after_removing_itself() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let leader = cluster.await_leader(CATCHES_UP_WITHIN);
    let (follower, last) = ((leader + 1) % 3, (leader + 2) % 3);
    let survivor = cluster.rpc(last);
    for leaving in [follower, leader] {
        let (id, rpc) = (cluster.member_id(leaving), cluster.rpc(leaving));
        thread::sleep(SETTLED);
        remove(&rpc, id).unwrap();
        cluster.kill(leaving);
        assert!(members(&survivor).iter().all(|member| member.id != id));
        survivor.put(b"key", b"value").unwrap();
    }
}
