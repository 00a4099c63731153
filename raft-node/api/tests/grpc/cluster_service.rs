//! The Cluster service: membership changes, etcd-compatible errors, and the requests that a learner serves.

use crate::fake::{OTHER, OWN, Served, refusal, row};
use api::member::Member as _;
use proto::{
    Error,
    cluster::{MemberReplaceRequest, cluster_client::ClusterClient as ReplaceClient},
    etcdserverpb::{
        AlarmType, LeaseGrantRequest, Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
        MemberRemoveRequest, MemberUpdateRequest, StatusRequest, alarm_request::AlarmAction,
        cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient,
    },
};
use std::sync::atomic::Ordering;
use testkit::request::{self, RangeExt, get, put};
use tonic::{Status, transport::Channel};

const UNKNOWN_ID: u64 = 0xdead;

struct Operator(ClusterClient<Channel>, ReplaceClient<Channel>);

impl Operator {
    fn of(served: &Served) -> Self {
        Self(
            ClusterClient::new(served.channel.clone()),
            ReplaceClient::new(served.channel.clone()),
        )
    }

    async fn add(&mut self, urls: &[&str], is_learner: bool) -> Result<Member, Status> {
        let request = MemberAddRequest {
            peer_ur_ls: owned(urls),
            is_learner,
        };
        let added = self.0.member_add(request).await?.into_inner();
        let member = added.member.unwrap();
        assert!(added.members.contains(&member));
        Ok(member)
    }

    async fn replace(&mut self, id: u64, urls: &[&str]) -> Result<Member, Status> {
        let request = MemberReplaceRequest {
            id,
            peer_ur_ls: owned(urls),
        };
        let added = self.1.member_replace(request).await?.into_inner();
        Ok(added.member.unwrap())
    }

    async fn update(&mut self, id: u64, urls: &[&str]) -> Result<Vec<Member>, Status> {
        let request = MemberUpdateRequest {
            id,
            peer_ur_ls: owned(urls),
        };
        Ok(self.0.member_update(request).await?.into_inner().members)
    }

    async fn promote(&mut self, id: u64) -> Result<Vec<Member>, Status> {
        let request = MemberPromoteRequest { id };
        Ok(self.0.member_promote(request).await?.into_inner().members)
    }

    async fn remove(&mut self, id: u64) -> Result<Vec<Member>, Status> {
        let request = MemberRemoveRequest { id };
        Ok(self.0.member_remove(request).await?.into_inner().members)
    }
}

fn owned(urls: &[&str]) -> Vec<String> {
    urls.iter().map(|url| (*url).to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn members_can_be_added_updated_promoted_and_removed() {
    let served = Served::start();
    let mut operator = Operator::of(&served);
    let new = operator.add(&["http://c:2", "http://c:1"], true).await.unwrap();
    assert_eq!(
        (&new.name[..], new.is_learner, &new.peer_ur_ls[..]),
        ("", true, &owned(&["http://c:1", "http://c:2"])[..]),
        "URLs are sorted, and the name is empty until the member starts"
    );
    let members = operator.update(new.id, &["http://d:1"]).await.unwrap();
    let changed = members.iter().find(|member| member.id == new.id).unwrap();
    assert_eq!(changed.peer_ur_ls, ["http://d:1"]);
    let members = operator.promote(new.id).await.unwrap();
    assert!(members.len() == 3 && members.iter().all(|member| !member.is_learner));
    let members = operator.remove(OTHER).await.unwrap();
    assert!(members.len() == 2 && members.iter().all(|member| member.id != OTHER));
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_membership_changes_return_etcd_errors() {
    let served = Served::start();
    let mut operator = Operator::of(&served);
    for urls in [
        &[][..],
        &["c:1"],
        &["http://c"],
        &["http://c:1/path"],
        &["http://c:1", ""],
    ] {
        assert_eq!(
            refusal(operator.add(urls, false).await),
            row(&Error::MemberBadURLs),
            "{urls:?}"
        );
    }
    let taken = format!("http://peer-{OTHER:x}:1");
    operator.update(OTHER, &[&taken]).await.unwrap();
    assert_eq!(refusal(operator.add(&[&taken], false).await), row(&Error::PeerURLExist));
    assert_eq!(
        refusal(operator.update(OWN, &[&taken]).await),
        row(&Error::PeerURLExist)
    );
    let missing = row(&Error::MemberNotFound);
    assert_eq!(refusal(operator.update(UNKNOWN_ID, &["http://c:1"]).await), missing);
    assert_eq!(refusal(operator.promote(UNKNOWN_ID).await), missing);
    assert_eq!(refusal(operator.remove(UNKNOWN_ID).await), missing);
    assert_eq!(refusal(operator.replace(UNKNOWN_ID, &["http://c:1"]).await), missing);
    assert_eq!(refusal(operator.promote(OWN).await), row(&Error::MemberNotLearner));
    operator.add(&["http://c:1"], true).await.unwrap();
    assert_eq!(
        refusal(operator.add(&["http://d:1"], true).await),
        row(&Error::TooManyLearners)
    );
    served.fake.leader.send_replace(0);
    assert_eq!(refusal(operator.promote(OWN).await), row(&Error::Timeout));
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_a_member_is_idempotent_and_keeps_its_peer_url_by_default() {
    let served = Served::start();
    let mut operator = Operator::of(&served);
    let new = operator.replace(OTHER, &[]).await.unwrap();
    assert_eq!((new.is_learner, &new.peer_ur_ls[0][..]), (true, "http://peer-b2"));
    assert_eq!(
        operator.replace(OTHER, &["http://c:1"]).await.unwrap(),
        new,
        "a repeated request is idempotent"
    );
    assert_eq!(
        refusal(operator.replace(new.id, &["http://c:1"]).await),
        row(&Error::MemberNotFound),
        "a learner cannot be replaced"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_serves_only_serializable_reads_and_status() {
    let served = Served::start();
    let mut kv = KvClient::new(served.channel.clone());
    kv.put(put("a", "1")).await.unwrap();
    served.fake.set_learner(true);
    let refused = row(&Error::NotSupportedForLearner);
    assert_eq!(refusal(kv.range(get("a")).await), refused);
    assert_eq!(refusal(kv.put(put("a", "2")).await), refused);
    let grant = LeaseGrantRequest { ttl: 60, id: 0 };
    assert_eq!(
        refusal(LeaseClient::new(served.channel.clone()).lease_grant(grant).await),
        refused
    );
    let list = MemberListRequest { linearizable: true };
    assert_eq!(
        refusal(ClusterClient::new(served.channel.clone()).member_list(list).await),
        refused
    );
    let serializable = get("a").serializable();
    assert_eq!(kv.range(serializable).await.unwrap().into_inner().kvs[0].value, "1");
    let status = MaintenanceClient::new(served.channel.clone())
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert!(status.is_learner);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_a_quorum_does_not_queue_the_clearing_of_an_alarm() {
    let served = Served::start();
    let mut client = MaintenanceClient::new(served.channel.clone());
    let request = |action: AlarmAction| request::alarm(action, 0, AlarmType::Corrupt);
    client.alarm(request(AlarmAction::Activate)).await.unwrap();
    served.fake.read_index_times_out.store(true, Ordering::SeqCst);
    assert!(client.alarm(request(AlarmAction::Deactivate)).await.is_err());
    assert_eq!(served.fake.view().alarms().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_never_leaves_is_removed_within_the_deadline() {
    let served = Served::start();
    served.fake.is_reachable.store(true, Ordering::SeqCst);
    let mut request = tonic::Request::new(MemberRemoveRequest { id: OTHER });
    request.set_timeout(std::time::Duration::from_secs(4));
    let response = ClusterClient::new(served.channel.clone()).member_remove(request).await;
    assert!(
        response
            .unwrap()
            .get_ref()
            .members
            .iter()
            .all(|member| member.id != OTHER)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_dipper_client_clears_the_alarm_of_a_move() {
    let served = Served::start();
    let of_move = proto::move_alarm::id(7, 0);
    let mut foreign = MaintenanceClient::new(served.channel.clone());
    for (id, cleared) in [(of_move, 0), (UNKNOWN_ID, 1)] {
        let request = |action| request::alarm(action, id, AlarmType::Corrupt);
        foreign.alarm(request(AlarmAction::Activate)).await.unwrap();
        let response = foreign.alarm(request(AlarmAction::Deactivate)).await.unwrap();
        assert_eq!(response.into_inner().alarms.len(), cleared);
        assert_eq!(served.fake.view().alarms().len(), 1);
    }
    let mut own = MaintenanceClient::new(served.dipper_client_channel());
    let request = request::alarm(AlarmAction::Deactivate, of_move, AlarmType::Corrupt);
    own.alarm(request).await.unwrap();
    assert!(served.fake.view().alarms().is_empty());
}
