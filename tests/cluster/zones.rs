//! Zones in a running cluster: labels from `--zone`, the cluster version, preferred leader zones and drains.

use std::time::Duration;

use dipper_client::{
    Client, Error, ServerError,
    cluster::{ZoneListRequest, ZoneListResponse},
};
use host::data_dir::FORMAT_VERSION;
use kv::backup::Import;
use proto::CLUSTER_VERSION;
use testkit::{Cluster, Kind, files::metric, rpc::block_on, wait::Wait};

use crate::{
    backup::{restore_with, save},
    upgrade::format_of,
};

const ZONES: &str = "--zone=m0=a,m1=b,m2=c";
const SETTLES_WITHIN: Duration = Duration::from_mins(2);
const WAIT: Wait = Wait::up_to(SETTLES_WITHIN);
const STOPS_WITHIN: Duration = Duration::from_secs(30);
const CALL_WITHIN: Duration = Duration::from_secs(30);
const NO_QUORUM: &str = "would not be a quorum";
const UNKNOWN_ZONE: &str = "no member is in this zone";

fn client(cluster: &Cluster, member: usize) -> Client {
    client_as(cluster, member, None)
}

/// Returns a client of one member. A user's password is the user's name.
fn client_as(cluster: &Cluster, member: usize, user: Option<&str>) -> Client {
    let _inside = testkit::rpc::runtime().enter();
    let mut builder = Client::builder().endpoints([cluster.client_url(member)]);
    if let Some(user) = user {
        builder = builder.user(user, user);
    }
    builder.lazy().unwrap().with_deadline(CALL_WITHIN)
}

fn await_zones_of(client: &Client, is_wanted: impl Fn(&ZoneListResponse) -> bool) -> ZoneListResponse {
    WAIT.until_ok(|| match block_on(client.zone_list_with(ZoneListRequest::default())) {
        Ok(zones) if is_wanted(&zones) => Ok(zones),
        other => Err(format!("{other:?}")),
    })
}

/// Waits until the local state of `member` satisfies `is_wanted`.
pub fn await_zones(cluster: &Cluster, member: usize, is_wanted: impl Fn(&ZoneListResponse) -> bool) {
    await_zones_of(&client(cluster, member), is_wanted);
}

fn labels(zones: &ZoneListResponse) -> Vec<&str> {
    zones.members.iter().map(|member| &member.zone[..]).collect()
}

/// Waits until `member` knows the labels `wanted`, in the order of the members' names.
pub fn await_labels(cluster: &Cluster, member: usize, wanted: &[&str]) {
    await_zones(cluster, member, |zones| labels(zones) == wanted);
}

pub fn await_log(cluster: &Cluster, member: usize, words: &str) {
    let member = cluster.member(member);
    WAIT.until_ok(|| {
        member
            .log_text()
            .find(words)
            .ok_or_else(|| member.log_tail().to_string())
    });
}

/// Returns the message with which `member` refuses `call`.
pub fn refusal(
    cluster: &Cluster,
    member: usize,
    call: impl AsyncFnOnce(&Client) -> Result<ZoneListResponse, Error>,
) -> String {
    block_on(call(&client(cluster, member))).unwrap_err().to_string()
}

fn await_metric(cluster: &Cluster, member: usize, name: &str, wanted: f64) {
    WAIT.until_ok(|| match metric(&cluster.metrics(member), name) {
        found if found == Some(wanted) => Ok(()),
        found => Err(format!("{name} is {found:?}")),
    });
}

/// Starts members in the zones `a`, `b` and `c`, and waits for their labels.
fn three_zones() -> Cluster {
    let cluster = Cluster::start(Kind::Dipper, 3, &[ZONES]);
    (0..3).for_each(|member| await_labels(&cluster, member, &["a", "b", "c"]));
    cluster
}

fn restart_in(cluster: &mut Cluster, member: usize, zone: Option<&str>) {
    assert!(cluster.stop(member, STOPS_WITHIN).success());
    let arguments = &mut cluster.member_mut(member).arguments;
    arguments.retain(|flag| !flag.starts_with("--zone="));
    arguments.extend(zone.map(|zone| format!("--zone={zone}")));
    cluster.restart(member);
}

#[test]
fn label_is_replicated_and_follows_the_flag_across_restarts() {
    let mut cluster = three_zones();
    for (member, zone) in ["a", "b", "c"].into_iter().enumerate() {
        let info = format!("dipper_zone_info{{zone=\"{zone}\"}} 1\n");
        assert!(cluster.metrics(member).contains(&info), "no {info}");
        await_metric(&cluster, member, "dipper_cluster_version", CLUSTER_VERSION.into());
        assert_eq!(format_of(&cluster, member), FORMAT_VERSION);
    }
    restart_in(&mut cluster, 1, Some("moved"));
    await_labels(&cluster, 0, &["a", "moved", "c"]);
    restart_in(&mut cluster, 1, None);
    (0..3).for_each(|member| await_labels(&cluster, member, &["a", "", "c"]));
    assert_eq!(metric(&cluster.metrics(1), "dipper_zone_info"), None);
}

#[test]
fn first_label_enables_zones_even_while_a_member_is_down() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let refused = refusal(&cluster, 0, async |client| client.zone_prefer(["a"]).await);
    assert!(refused.contains("zones are not enabled"), "{refused}");
    await_zones(&cluster, 0, |zones| {
        zones.members.iter().all(|one| !one.client_ur_ls.is_empty())
    });

    assert!(cluster.stop(2, STOPS_WITHIN).success());
    restart_in(&mut cluster, 1, Some("b"));
    await_labels(&cluster, 0, &["", "b", ""]);
    assert_eq!(
        block_on(client(&cluster, 0).zone_prefer(["b"])).unwrap().preferred,
        ["b"]
    );
}

#[test]
fn initial_member_that_never_started_does_not_delay_the_labels() {
    let mut cluster = Cluster::prepare_dipper(3, &[ZONES]);
    cluster.restart(0);
    cluster.restart_ready(1);
    // A member has no name until its first start, so it is listed first.
    await_labels(&cluster, 1, &["", "a", "b"]);
    cluster.restart(2);
    await_labels(&cluster, 1, &["a", "b", "c"]);
}

#[test]
fn joining_learner_enables_zones_and_publishes_its_label() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let learner = cluster.lay_out_newcomer();
    block_on(client(&cluster, 0).member_add([&cluster.member(learner).peer_url], true)).unwrap();
    cluster
        .member_mut(learner)
        .variables
        .push(("ETCD_ZONE".to_owned(), "far".to_owned()));
    cluster.restart(learner);
    (0..2).for_each(|member| await_labels(&cluster, member, &["", "far"]));
    let zones = block_on(client(&cluster, 0).zone_drain("far")).unwrap();
    assert!(zones.members[1].is_learner && zones.drained == ["far"], "{zones:?}");
    await_metric(&cluster, learner, "dipper_zone_drained", 1.0);
}

#[test]
fn leader_moves_to_the_preferred_zone_and_returns_after_its_restart() {
    // On a loaded machine, the default timeout could cause elections, each of which doubles the placement delay.
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[ZONES, "--election-timeout=3000"]);
    let zones = ["a", "b", "c"];
    await_labels(&cluster, 0, &zones);
    let preferred = (cluster.await_leader(SETTLES_WITHIN) + 1) % 3;
    let await_placement = |cluster: &Cluster| {
        WAIT.until_ok(|| match cluster.leader() {
            Some(leader) if leader == preferred => Ok(()),
            other => Err(format!("the leader is {other:?}, not {preferred}")),
        });
    };
    block_on(client(&cluster, 0).zone_prefer([zones[preferred]])).unwrap();
    await_placement(&cluster);

    assert!(cluster.stop(preferred, STOPS_WITHIN).success());
    let successor = cluster.await_leader(SETTLES_WITHIN);
    await_metric(&cluster, successor, "dipper_leader_in_best_zone", 0.0);
    cluster.restart(preferred);
    await_placement(&cluster);
    await_metric(&cluster, successor, "dipper_leader_in_best_zone", 1.0);
}

#[test]
fn changes_that_name_an_unknown_zone_or_leave_no_quorum_are_refused() {
    let cluster = three_zones();
    let admin = client(&cluster, 0);
    assert_eq!(
        block_on(admin.zone_prefer(["a", "b", "a"])).unwrap().preferred,
        ["a", "b"]
    );
    for _ in 0..2 {
        assert_eq!(block_on(admin.zone_drain("c")).unwrap().drained, ["c"]);
    }
    for (refused, why) in [
        (block_on(admin.zone_drain("b")), NO_QUORUM),
        (block_on(admin.zone_drain("x")), UNKNOWN_ZONE),
        (block_on(admin.zone_drain("")), UNKNOWN_ZONE),
        (block_on(admin.zone_undrain("x")), UNKNOWN_ZONE),
        (block_on(admin.zone_prefer(["b", "x"])), UNKNOWN_ZONE),
    ] {
        let refused = refused.unwrap_err();
        assert!(
            refused.to_string().contains(why) && !refused.is_unknown_outcome(),
            "{refused}"
        );
    }
    let zones = block_on(client(&cluster, 1).zone_list()).unwrap();
    assert!(zones.preferred == ["a", "b"] && zones.drained == ["c"], "{zones:?}");
    assert!(block_on(admin.zone_undrain("c")).unwrap().drained.is_empty());
    assert_eq!(block_on(admin.zone_drain("b")).unwrap().drained, ["b"]);
}

#[test]
fn with_authentication_members_publish_labels_and_only_root_changes_zones() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &["--bcrypt-cost=4"]);
    let anonymous = client(&cluster, 0);
    block_on(async {
        anonymous.user_add("root", "root").await.unwrap();
        anonymous.user_add("app", "app").await.unwrap();
        anonymous.user_grant_role("root", "root").await.unwrap();
        anonymous.auth_enable().await.unwrap();
    });
    restart_in(&mut cluster, 0, Some("a"));
    let (root, app) = (
        client_as(&cluster, 0, Some("root")),
        client_as(&cluster, 0, Some("app")),
    );
    await_zones_of(&app, |zones| labels(zones) == ["a"]);
    let refused = block_on(client(&cluster, 0).zone_list()).unwrap_err();
    assert_eq!(refused.row(), Some(&ServerError::UserEmpty));
    for refused in [
        block_on(app.zone_prefer(["a"])),
        block_on(app.zone_drain("a")),
        block_on(app.zone_undrain("a")),
    ] {
        assert_eq!(refused.unwrap_err().row(), Some(&ServerError::PermissionDenied));
    }
    assert_eq!(block_on(root.zone_prefer(["a"])).unwrap().preferred, ["a"]);
}

#[test]
fn recovered_clusters_have_their_own_labels_and_no_drained_zone() {
    let mut source = three_zones();
    block_on(client(&source, 1).zone_prefer(["b"])).unwrap();
    block_on(client(&source, 1).zone_drain("a")).unwrap();
    let snapshot = source.directory().join("snapshot");
    save(&client(&source, 1), &snapshot);
    await_zones(&source, 0, |zones| zones.drained == ["a"]);
    (0..3).for_each(|member| source.kill(member));

    let mut restored = Cluster::prepare_dipper(1, &["--zone=a"]);
    restore_with(&restored, 0, &snapshot, Import::default()).unwrap();
    restored.restart_ready(0);
    let admin = client(&restored, 0);
    let zones = await_zones_of(&admin, |zones| labels(zones) == ["a"]);
    assert!(zones.preferred.is_empty() && zones.drained.is_empty(), "{zones:?}");
    assert_eq!(block_on(admin.zone_prefer(["a"])).unwrap().preferred, ["a"]);
    block_on(admin.put("k", "v").send()).unwrap();

    source.member_mut(0).arguments.push("--force-new-cluster".to_owned());
    source.restart_ready(0);
    let survivor = client(&source, 0);
    block_on(survivor.put("k", "v").send()).unwrap();
    let zones = block_on(survivor.zone_list()).unwrap();
    assert!(labels(&zones) == ["a"] && zones.drained.is_empty(), "{zones:?}");
    await_metric(&source, 0, "dipper_leader_in_best_zone", 1.0);
}
