//! Tests the lease, lock, bank, set and payment checkers on a short example of each anomaly.
//!
//! Each test runs a script on the model and then falsifies part of the result.

use checkers::{
    Anomaly,
    canonical::Log,
    expectations::{Expectations, Promise},
    history::{Operation, Outcome, Put, Range, RangeReply, Record, Reply, Request},
    lease,
    model::{Etcd, execute},
    promises, revision,
    workload::txn,
};

const MS: u64 = 1_000_000;

/// A history builder. Each operation returns 4 ms after its call.
#[derive(Default)]
struct Script {
    etcd: Etcd,
    history: Vec<Record>,
    process: u32,
}

impl Script {
    /// Applies a request to the model and records it as called at `at_ms`.
    fn call(&mut self, at_ms: u64, request: Request) -> &mut Operation {
        let outcome = match self.etcd.apply(&request) {
            Ok((reply, _)) => Outcome::Ok(reply),
            Err(refusal) => Outcome::Failed(refusal.text().to_owned()),
        };
        self.record(at_ms, request, outcome)
    }

    /// Records an operation without applying it to the model.
    fn record(&mut self, at_ms: u64, request: Request, outcome: Outcome) -> &mut Operation {
        self.process += 1;
        self.history.push(Record::Operation(Operation {
            process: self.process,
            member: 0,
            incarnation: 0,
            invoked: at_ms * MS,
            returned: (at_ms + 4) * MS,
            request,
            outcome,
        }));
        match self.history.last_mut() {
            Some(Record::Operation(operation)) => operation,
            _ => unreachable!(),
        }
    }

    /// Applies a request to the model without recording it.
    fn apply_unrecorded(&mut self, request: &Request) {
        self.etcd.apply(request).unwrap();
    }

    fn check(&self, expectations: &Expectations) -> Vec<String> {
        let log = Log::new(self.etcd.log.clone());
        let (claims, mut anomalies): (_, Vec<Anomaly>) = revision::check(&self.history, &log, expectations);
        anomalies.extend(lease::check(&self.history, &log, &claims, expectations));
        anomalies.extend(promises::check(&self.history, &log, &claims, expectations));
        let mut names: Vec<_> = anomalies.into_iter().map(|anomaly| anomaly.name).collect();
        names.dedup();
        names
    }

    #[track_caller]
    fn assert_anomalies(&self, expectations: &Expectations, expected: &[&str]) {
        assert_eq!(self.check(expectations), expected, "{:#?}", self.history);
    }
}

fn put(key: &str, value: &str, lease: i64) -> Request {
    Request::Put(Put {
        key: key.to_owned(),
        value: value.to_owned(),
        lease,
        ..Put::default()
    })
}

fn get(key: &str, range_end: &str) -> Request {
    Request::Range(Range {
        key: key.to_owned(),
        range_end: range_end.to_owned(),
        ..Range::default()
    })
}

fn promising(promise: Promise) -> Expectations {
    Expectations {
        promises: vec![promise],
        ..Expectations::default()
    }
}

/// Returns a script that grants a 5 s lease, attaches a key, and renews the lease at 3 s.
fn leased() -> Script {
    let mut script = Script::default();
    script.call(0, Request::LeaseGrant { id: 1, ttl_s: 5 });
    script.call(10, put("k", "v", 1));
    script.call(3000, Request::LeaseKeepAlive { id: 1 });
    script
}

#[test]
fn timely_lease_expiry_is_accepted() {
    let mut script = leased();
    script.apply_unrecorded(&Request::LeaseRevoke { id: 1 });
    script.call(8100, get("k", ""));
    script.call(8200, Request::LeaseKeepAlive { id: 1 });
    let with_deadline = Expectations {
        lease_late_ms: Some(1000),
        ..Expectations::default()
    };
    script.assert_anomalies(&with_deadline, &[]);
}

#[test]
fn early_lease_expiry_beyond_the_tolerance_is_detected() {
    // The lease is renewed for 5 s at 3000 ms, so it must live until 8000 ms. A read at `seen_at` finds its key gone.
    for (seen_at, expected) in [
        (7900, &["lease expired early"][..]),
        (7940, &["lease expired early"]),
        (7960, &[]),
    ] {
        let mut script = leased();
        script.apply_unrecorded(&Request::LeaseRevoke { id: 1 });
        script.call(seen_at, get("k", ""));
        script.assert_anomalies(&Expectations::default(), expected);
    }
}

#[test]
fn overdue_lease_is_detected() {
    let mut script = leased();
    script.call(10_000, get("k", ""));
    script.assert_anomalies(&Expectations::default(), &[]);
    let with_deadline = |late| Expectations {
        lease_late_ms: Some(late),
        ..Expectations::default()
    };
    script.assert_anomalies(&with_deadline(1000), &["lease outlived its TTL"]);
    script.assert_anomalies(&with_deadline(3000), &[]);
}

#[test]
fn use_of_a_revoked_lease_is_detected() {
    let mut script = leased();
    script.call(4000, Request::LeaseRevoke { id: 1 });
    let alive = Outcome::Ok(Reply::LeaseKeepAlive { revision: 3, ttl_s: 5 });
    script.record(5000, Request::LeaseKeepAlive { id: 1 }, alive);
    script.assert_anomalies(&Expectations::default(), &["dead lease renewed"]);

    let mut script = leased();
    script.call(4000, Request::LeaseRevoke { id: 1 });
    // Simulate a server that has forgotten the revocation.
    script.etcd.leases.insert(1, 5);
    script.call(5000, put("other", "v", 1));
    script.assert_anomalies(&Expectations::default(), &["write on a dead lease"]);
}

#[test]
fn live_lease_reported_as_expired_is_detected() {
    for (at_ms, expected) in [(4000, &["live lease reported dead"][..]), (7990, &[])] {
        let mut script = leased();
        let dead = Outcome::Ok(Reply::LeaseKeepAlive { revision: 2, ttl_s: 0 });
        script.record(at_ms, Request::LeaseKeepAlive { id: 1 }, dead);
        script.assert_anomalies(&Expectations::default(), expected);
    }
    let mut script = leased();
    let not_found = Outcome::Failed("etcdserver: requested lease not found".to_owned());
    script.record(4000, put("other", "v", 1), not_found);
    script.assert_anomalies(&Expectations::default(), &["live lease reported dead"]);
}

#[test]
fn missing_or_wrong_lease_grants_are_detected() {
    let mut script = Script::default();
    script.apply_unrecorded(&Request::LeaseGrant { id: 9, ttl_s: 5 });
    script.call(0, put("k", "v", 9));
    script.assert_anomalies(&Expectations::default(), &["lease never granted"]);

    let mut script = Script::default();
    let exists = Outcome::Failed("etcdserver: lease already exists".to_owned());
    script.record(0, Request::LeaseGrant { id: 9, ttl_s: 5 }, exists);
    script.assert_anomalies(&Expectations::default(), &["refused without a reason"]);

    let mut script = Script::default();
    let less = Outcome::Ok(Reply::LeaseGrant {
        revision: 1,
        id: 9,
        ttl_s: 4,
    });
    script.record(0, Request::LeaseGrant { id: 9, ttl_s: 5 }, less);
    script.assert_anomalies(&Expectations::default(), &["granted TTL too short"]);
}

#[test]
fn key_that_survives_a_revocation_is_detected() {
    let mut script = leased();
    script.call(3100, put("k2", "v", 1));
    let revoked = Outcome::Ok(Reply::LeaseRevoke { revision: 4 });
    script.apply_unrecorded(&Request::DeleteRange(checkers::history::DeleteRange {
        key: "k".to_owned(),
        ..Default::default()
    }));
    script.record(4000, Request::LeaseRevoke { id: 1 }, revoked);
    script.assert_anomalies(
        &Expectations::default(),
        &["revoked lease keeps keys", "unexplained write"],
    );
}

fn bank() -> Expectations {
    promising(Promise::Bank {
        prefix: "bank/".to_owned(),
        total: 100,
    })
}

#[test]
fn wrong_bank_total_is_detected() {
    let mut script = Script::default();
    script.call(0, txn(vec![put("bank/a", "60", 0), put("bank/b", "40", 0)]));
    script.call(10, txn(vec![put("bank/a", "50", 0), put("bank/b", "50", 0)]));
    script.call(20, get("bank/", "bank0"));
    script.assert_anomalies(&bank(), &[]);
    // Half of a transfer is visible, both in the log and in a read.
    script.call(30, put("bank/a", "40", 0));
    script.call(40, get("bank/", "bank0"));
    script.assert_anomalies(&bank(), &["wrong total"]);
}

#[test]
fn lost_and_phantom_set_elements_are_detected() {
    let set = promising(Promise::Set {
        prefix: "set/".to_owned(),
    });
    let mut script = Script::default();
    script.call(0, put("set/1", "", 0));
    script.call(10, put("set/2", "", 0));
    script.call(20, get("set/", "set0"));
    script.assert_anomalies(&set, &[]);
    let without = |script: &Script, gone: &str, revision: i64| {
        let effect = execute(script.etcd.timeline.now(), &get("set/", "set0")).unwrap();
        let Reply::Range(mut reply) = effect.reply else {
            panic!()
        };
        reply.kvs.retain(|kv| kv.key != gone);
        Outcome::Ok(Reply::Range(RangeReply {
            count: reply.kvs.len() as i64,
            revision,
            ..reply
        }))
    };
    let stale = without(&script, "set/2", 2);
    script.record(30, get("set/", "set0"), stale);
    script.assert_anomalies(&set, &["stale read", "lost element"]);

    let mut script = Script::default();
    script.apply_unrecorded(&put("set/7", "", 0));
    script.call(10, get("set/", "set0"));
    script.assert_anomalies(&set, &["unexplained write", "phantom element"]);
}

fn payment(id: &str, from: &str, to: &str) -> Request {
    txn(vec![
        put(&format!("paid/{id}"), "a:b:30", 0),
        put("account/a", from, 0),
        put("account/b", to, 0),
    ])
}

#[test]
fn duplicate_wrong_and_lost_payments_are_detected() {
    let payments = promising(Promise::Payments {
        receipts: "paid/".to_owned(),
        accounts: "account/".to_owned(),
    });
    let opened = || {
        let mut script = Script::default();
        script.call(0, txn(vec![put("account/a", "100", 0), put("account/b", "0", 0)]));
        script.call(10, payment("1", "70", "30"));
        script
    };
    opened().assert_anomalies(&payments, &[]);

    let mut script = opened();
    script.call(20, payment("1", "40", "60"));
    assert!(script.check(&payments).contains(&"paid twice".to_owned()));

    let mut script = opened();
    script.call(20, payment("2", "40", "61"));
    script.assert_anomalies(&payments, &["wrong amount paid"]);

    let mut script = opened();
    script.call(20, put("account/a", "0", 0));
    script.assert_anomalies(&payments, &["paid without a receipt"]);

    let mut script = opened();
    let acknowledged = Outcome::Ok(Reply::Txn {
        revision: 3,
        succeeded: true,
        replies: Vec::new(),
    });
    script.record(20, payment("9", "40", "60"), acknowledged);
    assert!(script.check(&payments).contains(&"lost payment".to_owned()));
}

#[test]
fn lock_violations_are_detected() {
    let lock = promising(Promise::Lock {
        lock: "lock".to_owned(),
        resource: "list".to_owned(),
    });
    let mut script = Script::default();
    script.call(0, put("lock", "ann", 0));
    script.call(10, put("list", "ann:1", 0));
    script.call(20, put("list", "ann:1,ann:2", 0));
    script.call(30, put("lock", "bob", 0));
    script.call(40, put("list", "ann:1,ann:2,bob:1", 0));
    script.assert_anomalies(&lock, &[]);
    let mut paused = Script {
        etcd: script.etcd.clone(),
        ..Script::default()
    };
    paused.history = script.history.clone();
    paused.call(50, put("list", "ann:1,ann:2,bob:1,ann:3", 0));
    paused.assert_anomalies(&lock, &["write without the lock"]);
    script.call(50, put("list", "ann:1,ann:2,bob:2", 0));
    script.assert_anomalies(&lock, &["lost update"]);
}
