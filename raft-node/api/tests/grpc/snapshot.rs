//! Tests Maintenance.Snapshot over the wire: message contents, learners, and clients that disconnect.

use super::fake::{Served, refusal, row};
use api::rpc::Rpc;
use host::{
    limits::{BACKUP_CHUNK_BYTES, BACKUPS_MAX},
    snapshots::CHECKSUM_BYTES,
};
use proto::{
    Error,
    etcdserverpb::{
        AlarmType, LeaseTimeToLiveRequest, SnapshotRequest, SnapshotResponse, alarm_request::AlarmAction,
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    },
};
use std::{sync::atomic::Ordering, time::Duration};
use testkit::request::{alarm, put};
use tonic::{Code, Streaming};

async fn pieces(served: &Served) -> Streaming<SnapshotResponse> {
    let mut client = MaintenanceClient::new(served.channel.clone());
    client.snapshot(SnapshotRequest {}).await.unwrap().into_inner()
}

async fn fill(served: &Served) {
    let mut kv = KvClient::new(served.channel.clone());
    for key in 0..40 {
        kv.put(put(format!("k{key}"), "v".repeat(100_000))).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn remaining_bytes_field_counts_down_to_zero_and_excludes_the_trailing_checksum() {
    let served = Served::start();
    fill(&served).await;
    // Learners serve snapshots too.
    served.fake.set_learner(true);
    let mut stream = pieces(&served).await;
    let (mut file, mut left) = (0, None);
    let mut last = 0;
    while let Some(piece) = stream.message().await.unwrap() {
        assert_eq!((piece.header, &piece.version[..]), (None, "3.7.0"));
        last = piece.blob.len();
        assert!(last <= BACKUP_CHUNK_BYTES);
        file += last as u64;
        let expected = left.map_or(piece.remaining_bytes, |left: u64| left.saturating_sub(last as u64));
        assert_eq!(piece.remaining_bytes, expected);
        left = Some(piece.remaining_bytes);
    }
    assert_eq!((left, last), (Some(0), CHECKSUM_BYTES));
    assert_eq!(
        file % 512,
        CHECKSUM_BYTES as u64,
        "etcd detects the checksum by this remainder"
    );
    assert!(file > 4_000_000);
    assert_eq!(served.counters.handled(Rpc::Snapshot, Code::Ok), 1);
}

/// Each snapshot stream holds a permit and a view of the state machine, and must release both when its client
/// disconnects.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_permit_is_released_when_client_disconnects() {
    let served = Served::start();
    fill(&served).await;
    for _ in 0..3 * BACKUPS_MAX {
        let mut stream = pieces(&served).await;
        let first = tokio::time::timeout(Duration::from_secs(10), stream.message()).await;
        assert!(
            first
                .expect("a snapshot permit must become available")
                .unwrap()
                .is_some()
        );
    }
}

/// A snapshot from such a member could silently lack acknowledged writes.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_fails_if_member_cannot_catch_up_with_its_leader() {
    let served = Served::start();
    served.fake.read_index_times_out.store(true, Ordering::SeqCst);
    let mut stream = pieces(&served).await;
    assert_eq!(refusal(stream.message().await.map(drop)), row(&Error::Timeout));
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_that_requires_a_leader_is_never_taken_from_unconfirmed_state() {
    let served = Served::start();
    served.fake.read_index_times_out.store(true, Ordering::SeqCst);
    served.fake.leader.send_replace(0);
    assert!(pieces(&served).await.message().await.unwrap().is_some());
    let mut request = tonic::Request::new(SnapshotRequest {});
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let mut client = MaintenanceClient::new(served.channel.clone());
    assert!(
        async { client.snapshot(request).await?.into_inner().message().await }
            .await
            .is_err()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_cluster_shows_its_frozen_state_only_to_dipper_client() {
    let served = Served::start();
    let mut own = MaintenanceClient::new(served.dipper_client_channel());
    let close = alarm(AlarmAction::Activate, proto::move_alarm::id(7, 0), AlarmType::Corrupt);
    own.alarm(close).await.unwrap();
    assert_eq!(refusal(pieces(&served).await.message().await), row(&Error::Corrupt));
    let request = LeaseTimeToLiveRequest { id: 1, keys: false };
    let refused = LeaseClient::new(served.channel.clone())
        .lease_time_to_live(request)
        .await;
    assert_eq!(refusal(refused), row(&Error::Corrupt));
    let mut stream = own.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().is_some());
}
