//! Tests the Operations stream from the client's side.

use crate::fake::{OWN, Served, TERM, nested, row};
use api::limits::OPERATIONS_IN_FLIGHT_MAX;
use prost::Message as _;
use proto::{
    Error, TXN_DEPTH_MAX,
    etcdserverpb::ResponseHeader,
    operations::{
        Failure, Operation, OperationsRequest, OperationsResponse, Outcome, operation::Op,
        operations_client::OperationsClient, outcome::Result as Outcomes,
    },
};
use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};
use testkit::request::{self, IntoOp, RangeExt, get, put};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

struct Stream {
    requests: mpsc::Sender<OperationsRequest>,
    responses: Streaming<OperationsResponse>,
}

impl Stream {
    async fn open(served: &Served) -> Self {
        let (requests, messages) = mpsc::channel(16);
        let mut client = OperationsClient::new(served.channel.clone());
        let responses = client.stream(ReceiverStream::new(messages)).await.unwrap().into_inner();
        Self { requests, responses }
    }

    async fn send(&self, operations: Vec<Operation>) {
        let cancels = Vec::new();
        self.requests
            .send(OperationsRequest { operations, cancels })
            .await
            .unwrap();
    }

    async fn next(&mut self) -> Result<Option<OperationsResponse>, Status> {
        timeout(Duration::from_secs(10), self.responses.message())
            .await
            .unwrap()
    }

    /// Receives exactly `count` outcomes, keyed by operation ID.
    async fn outcomes(&mut self, count: usize) -> BTreeMap<u64, Outcomes> {
        let mut outcomes = BTreeMap::new();
        while outcomes.len() < count {
            for Outcome { id, result } in self.next().await.unwrap().unwrap().outcomes {
                assert!(
                    outcomes.insert(id, result.unwrap()).is_none(),
                    "duplicate outcome for operation {id}"
                );
            }
        }
        assert_eq!(outcomes.len(), count);
        outcomes
    }
}

fn operation(id: u64, op: Op) -> Operation {
    Operation {
        id,
        op: Some(op),
        ..Operation::default()
    }
}

fn refused(error: &Error, leader: &str) -> Outcomes {
    let (code, message) = row(error);
    Outcomes::Failure(Failure {
        code: code as i32,
        message,
        leader: leader.to_owned(),
    })
}

fn revision(header: Option<&ResponseHeader>) -> i64 {
    let header = header.unwrap();
    assert_eq!((header.member_id, header.raft_term), (OWN, TERM));
    header.revision
}

/// Waits until `count` writes have been submitted to the member.
async fn submitted(served: &Served, count: u64) {
    let given = async {
        while served.fake.submitted.load(Ordering::SeqCst) < count {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(Duration::from_secs(10), given).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_operation_of_a_request_has_its_own_outcome() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    stream
        .send(vec![
            operation(1, Op::Put(put("a", "1"))),
            operation(2, Op::Put(put("b", "2"))),
        ])
        .await;
    let written = stream.outcomes(2).await;
    for (id, at) in [(1, 2), (2, 3)] {
        let Outcomes::Put(reply) = &written[&id] else {
            panic!("{written:?}")
        };
        assert_eq!(revision(reply.header.as_ref()), at);
    }
    let read_only = request::txn(vec![get("b").into_op()]);
    let deletes = request::txn(vec![request::delete("b").into_op()]);
    stream
        .send(vec![
            operation(3, Op::Range(get("a"))),
            operation(4, Op::Txn(read_only.encode_to_vec().into())),
            operation(5, Op::Put(put("", "no key"))),
            operation(6, Op::Range(get(""))),
            Operation {
                id: 7,
                ..Operation::default()
            },
        ])
        .await;
    let read = stream.outcomes(5).await;
    let Outcomes::Range(range) = &read[&3] else {
        panic!("{read:?}")
    };
    assert_eq!(
        (revision(range.header.as_ref()), &range.kvs[0].value[..]),
        (3, &b"1"[..])
    );
    assert!(matches!(&read[&4], Outcomes::Txn(txn) if txn.succeeded && txn.responses.len() == 1));
    assert_eq!(read[&5], refused(&Error::EmptyKey, ""));
    assert_eq!(read[&6], refused(&Error::EmptyKey, ""));
    assert!(matches!(&read[&7], Outcomes::Failure(failure) if failure.code == Code::Unimplemented as i32));
    stream
        .send(vec![operation(8, Op::Txn(deletes.encode_to_vec().into()))])
        .await;
    assert!(matches!(&stream.outcomes(1).await[&8], Outcomes::Txn(txn) if revision(txn.header.as_ref()) == 4));
    // Closing the request stream also closes the response stream.
    drop(stream.requests);
    assert_eq!(stream.responses.message().await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn undecodable_transaction_does_not_fail_the_stream() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    let txn = |id, bytes: Vec<u8>| operation(id, Op::Txn(bytes.into()));
    stream
        .send(vec![
            txn(1, nested(TXN_DEPTH_MAX).encode_to_vec()),
            txn(2, nested(TXN_DEPTH_MAX + 1).encode_to_vec()),
            txn(3, nested(1000).encode_to_vec()),
            txn(4, b"\xff".to_vec()),
            operation(5, Op::Put(put("a", "1"))),
        ])
        .await;
    let read = stream.outcomes(5).await;
    assert!(
        matches!(&read[&1], Outcomes::Txn(txn) if txn.succeeded),
        "{:?}",
        read[&1]
    );
    for id in 2..=4 {
        assert!(
            matches!(&read[&id], Outcomes::Failure(failure) if failure.code == Code::InvalidArgument as i32),
            "{:?}",
            read[&id]
        );
    }
    assert!(matches!(&read[&5], Outcomes::Put(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_in_flight_id_is_rejected() {
    let served = Served::start();
    served.fake.silent.store(true, Ordering::SeqCst);
    let mut stream = Stream::open(&served).await;
    stream
        .send(vec![
            operation(1, Op::Put(put("a", "1"))),
            operation(1, Op::Put(put("b", "2"))),
        ])
        .await;
    let status = stream.next().await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(status.message().contains("operation 1 is in flight"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leaderless_member_rejects_operations_that_require_a_leader() {
    let served = Served::start();
    served.fake.leader.send_replace(0);
    let mut stream = Stream::open(&served).await;
    let mut needs = operation(1, Op::Put(put("a", "1")));
    needs.requires_leader = true;
    let local = get("a").serializable();
    stream.send(vec![needs, operation(2, Op::Range(local))]).await;
    let outcomes = stream.outcomes(2).await;
    assert_eq!(outcomes[&1], refused(&Error::NoLeader, ""));
    assert!(matches!(&outcomes[&2], Outcomes::Range(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn in_flight_limit_applies_backpressure() {
    let served = Served::start();
    served.fake.silent.store(true, Ordering::SeqCst);
    let mut stream = Stream::open(&served).await;
    let mut id = 0;
    // Send batches of 64 until the member stops reading and the flow-control windows are full.
    let full = loop {
        let operations = (0..64)
            .map(|i| operation(id + i, Op::Put(put("k", "v".repeat(512)))))
            .collect();
        let cancels = Vec::new();
        let request = OperationsRequest { operations, cancels };
        if timeout(Duration::from_secs(1), stream.requests.send(request))
            .await
            .is_err()
        {
            break id;
        }
        id += 64;
    };
    let taken = served.fake.submitted.load(Ordering::SeqCst) as usize;
    assert!(
        (OPERATIONS_IN_FLIGHT_MAX..OPERATIONS_IN_FLIGHT_MAX + 64).contains(&taken),
        "{taken}"
    );
    assert!(
        full as usize > taken,
        "some sent operations must still be waiting for the member"
    );
    // Once the member resumes, every operation completes.
    served.fake.release();
    assert_eq!(stream.outcomes(full as usize).await.len(), full as usize);
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_operations_get_no_outcome() {
    let served = Served::start();
    served.fake.silent.store(true, Ordering::SeqCst);
    let mut stream = Stream::open(&served).await;
    stream
        .send(vec![
            operation(1, Op::Put(put("a", "1"))),
            operation(2, Op::Put(put("a", "2"))),
        ])
        .await;
    submitted(&served, 2).await;
    let request = OperationsRequest {
        operations: vec![operation(3, Op::Put(put("a", "3")))],
        cancels: vec![1, 77],
    };
    stream.requests.send(request).await.unwrap();
    submitted(&served, 3).await;
    served.fake.release();
    let ids: Vec<u64> = stream.outcomes(2).await.into_keys().collect();
    assert_eq!(ids, [2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_notifies_the_client_of_its_shutdown_and_keeps_serving_the_open_stream() {
    let served = Served::start();
    let mut stream = Stream::open(&served).await;
    stream.send(vec![operation(1, Op::Put(put("a", "1")))]).await;
    stream.outcomes(1).await;
    served.fake.lifecycle.close();
    let notice = stream.next().await.unwrap().unwrap();
    assert!(notice.closing && notice.outcomes.is_empty());
    // Simulates a request that was sent before the client received the notice.
    stream.send(vec![operation(2, Op::Put(put("a", "2")))]).await;
    assert!(matches!(stream.outcomes(1).await[&2], Outcomes::Put(_)));
    drop(stream.requests);
    assert_eq!(stream.responses.message().await.unwrap(), None);
}
