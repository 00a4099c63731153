//! A cache, registrations and 50 contending workers under seeded kills, partitions, compactions, a restore and wipes.
//!
//! The application reaches the members through proxies. The test's own client writes and checks without them. Set
//! `DIPPER_SEED` for another order of faults, other victims and other writes.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hasher},
    time::Duration,
};

use bytes::Bytes;
use dipper_client::{
    Cache, CacheChange, CacheEvent, CacheState, Client, ConnectOptions, Registration, RegistrationState, ServerError,
    Writes,
    mvccpb::{KeyValue, event::EventType},
};
use futures_util::{FutureExt, StreamExt, future::join_all, stream::BoxStream};
use testkit::{Cluster, Kind, proxy::Proxy};

use crate::{
    contenders::Contenders,
    local_server::{WAIT, await_key_count, connect, finish},
    restores::{restore, save, wipe},
};

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillLeader,
    KillAll,
    /// Cuts one member off from its peers and from the application.
    FreezeMember,
    /// Holds back the connections that peers have opened to one member. The application still reaches it.
    CutPeerLink,
    /// Cuts the application off until its leases have expired and the history that it needs is compacted.
    CutApplication,
    Compact,
    Restore,
    /// Founds the cluster again, and takes it past the cache's revision before the application reconnects.
    Wipe,
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_and_registrations_survive_seeded_faults() {
    run(Kind::Dipper).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-compat: needs etcd"]
async fn cache_and_registrations_survive_seeded_faults_on_etcd() {
    run(Kind::etcd_37()).await;
}

async fn run(kind: Kind) {
    use Fault::{Compact, CutApplication, CutPeerLink, FreezeMember, KillAll, KillLeader, Restore, Wipe};
    let seed = std::env::var("DIPPER_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut scenario = Scenario::start(kind, seed).await;
    let mut faults = vec![
        KillLeader,
        KillAll,
        FreezeMember,
        CutPeerLink,
        CutApplication,
        Compact,
        Restore,
        Wipe,
    ];
    // Only before the restore does a wipe keep the ID of a Dipper cluster.
    let mut order = vec![Wipe];
    while !faults.is_empty() {
        order.push(faults.swap_remove(scenario.random(faults.len())));
    }
    for (round, fault) in order.into_iter().enumerate() {
        println!("seed {seed}: {fault:?}");
        let application = scenario.application.clone();
        let start_contenders = || Contenders::start(&application, format!("app/round-{round}/"));
        // A fault that discards acknowledged writes would void the count, so the workers start after it.
        let early = (!matches!(fault, Restore | Wipe)).then(start_contenders);
        scenario.inject(fault).await;
        let contenders = early.unwrap_or_else(start_contenders);
        scenario.write_and_compare().await;
        contenders.check(&scenario.store).await;
        scenario.await_recovery().await;
    }
    println!("{} views compared, {} resets", scenario.compared, scenario.resets);
    assert!(
        scenario.resets >= 5,
        "the first list, the partition, the restore and both wipes"
    );
}

struct Scenario {
    kind: Kind,
    cluster: Cluster,
    peer_links: [Proxy; 3],
    client_links: [Proxy; 3],
    random: DefaultHasher,
    store: Client,
    application: Client,
    cache: Cache,
    registrations: Vec<Registration>,
    events: BoxStream<'static, CacheEvent>,
    /// The keys according to `events`.
    mirror: BTreeMap<Bytes, KeyValue>,
    changes: BoxStream<'static, CacheChange>,
    /// The keys and the state according to `changes`.
    changed: BTreeMap<Bytes, KeyValue>,
    state: CacheState,
    resets: usize,
    compared: usize,
}

impl Scenario {
    async fn start(kind: Kind, seed: u64) -> Self {
        let mut cluster = Cluster::prepare(&std::env::temp_dir(), &kind, 3, &["--grpc-keepalive-min-time=100ms"]);
        let peer_links = [0, 1, 2].map(|i| Proxy::for_member(&mut cluster, i, Duration::ZERO));
        cluster.start_all();
        let client_links = [0, 1, 2].map(|i| Proxy::start(cluster.address(i), Duration::ZERO));
        let options = ConnectOptions {
            keepalive_interval: Duration::from_millis(300),
            keepalive_timeout: Duration::from_millis(500),
            writes: Writes::ToEndpoints,
            ..ConnectOptions::default()
        };
        let application = Client::lazy(client_links.iter().map(Proxy::address), options).unwrap();
        let cache = application.cache("app/").page_size(3).await.unwrap();
        let store = connect(&cluster.endpoints()).await;
        // The backup has the first registration, but not the second.
        let first = application.register("app/service/0", "").ttl(2).await.unwrap();
        save(&cluster, &store).await;
        let second = application.register("app/service/1", "").ttl(2).await.unwrap();
        let mut random = DefaultHasher::new();
        random.write_u64(seed);
        let mut scenario = Self {
            kind,
            cluster,
            peer_links,
            client_links,
            random,
            store,
            application,
            changes: cache.changes().boxed(),
            changed: BTreeMap::new(),
            state: CacheState::Live,
            events: cache.subscribe().boxed(),
            cache,
            registrations: vec![first, second],
            mirror: BTreeMap::new(),
            resets: 0,
            compared: 0,
        };
        scenario.write_and_compare().await;
        scenario.await_recovery().await;
        scenario
    }

    fn random(&mut self, bound: usize) -> usize {
        self.random.write_u8(0);
        self.random.finish() as usize % bound
    }

    async fn inject(&mut self, fault: Fault) {
        let victim = self.random(3);
        match fault {
            Fault::KillLeader => {
                let leader = self.cluster.await_leader(Duration::from_mins(1));
                self.cluster.kill(leader);
                self.write_and_compare().await;
                self.cluster.restart_ready(leader);
            }
            Fault::KillAll => {
                (0..3).for_each(|i| self.cluster.kill(i));
                self.await_restoring().await;
                self.cluster.start_all();
            }
            Fault::FreezeMember => {
                self.cluster.pause(victim);
                self.write_and_compare().await;
                self.cluster.resume(victim);
            }
            Fault::CutPeerLink => {
                self.peer_links[victim].set_cut(true);
                self.write_and_compare().await;
                self.peer_links[victim].set_cut(false);
            }
            Fault::CutApplication => {
                self.client_links.iter().for_each(|link| link.set_cut(true));
                self.await_restoring().await;
                await_key_count(&self.store, "app/service/", 0).await;
                self.write_and_compare().await;
                self.compact().await;
                self.client_links.iter().for_each(|link| link.set_cut(false));
            }
            Fault::Compact => self.compact().await,
            Fault::Restore => {
                let undone = self.cache.revision();
                restore(&mut self.cluster, &self.kind);
                // Until then, the cache's revision names a state of the old cluster.
                WAIT.until_async("the restored keys", async || self.cache.revision() < undone)
                    .await;
            }
            Fault::Wipe => {
                let written = self.store.put("app/wiped", "").await.unwrap().header.unwrap();
                finish(self.cache.wait_for(written.revision)).await;
                self.client_links.iter().for_each(|link| link.set_cut(true));
                let passed = self.revision().await + 10;
                wipe(&mut self.cluster);
                while self.revision().await < passed {
                    join_all((0..20).map(|_| self.store.put("other", "").send())).await;
                }
                self.client_links.iter().for_each(|link| link.set_cut(false));
                WAIT.until_async("the new keys", async || self.cache.get("app/wiped").is_none())
                    .await;
            }
        }
    }

    async fn revision(&self) -> i64 {
        self.store.get("any").await.unwrap().header.unwrap().revision
    }

    async fn compact(&self) {
        let result = self.store.compact(self.revision().await).await;
        assert!(
            result
                .as_ref()
                .err()
                .is_none_or(dipper_client::Error::is_unknown_outcome),
            "{result:?}"
        );
    }

    /// Writes inside and outside the prefix, and compares the cache with the store after each write.
    async fn write_and_compare(&mut self) {
        let writer = self.store.with_deadline(Duration::from_millis(500));
        for _ in 0..15 {
            let [first, second] = ["a", "b"].map(|group| format!("app/{group}/{}", self.random(6)));
            let value = self.random(1000).to_string();
            let txn = match self.random(4) {
                0 => writer.txn().then_put("other", value),
                1 => writer.txn().then_put(first, value).then_delete(second),
                2 => writer.txn().then_delete(first).then_put(second, value),
                _ => writer.txn().then_put(first, &value).then_put(second, &value),
            };
            // The comparison holds whether or not the write was applied.
            drop(txn.await);
            self.compare().await;
        }
    }

    /// Returns false if the store no longer has the cache's revision.
    async fn compare(&mut self) -> bool {
        let view = self.cache.view();
        let stored = match self.store.get("app/").prefix().revision(view.revision()).await {
            Err(error) if error.row() == Some(&ServerError::Compacted) => return false,
            stored => stored.unwrap().kvs,
        };
        assert_eq!(view.entries().cloned().collect::<Vec<_>>(), stored, "{view:?}");
        self.compared += 1;
        true
    }

    async fn await_restoring(&self) {
        let is_restoring = |each: &Registration| matches!(each.state(), RegistrationState::Restoring(_));
        WAIT.until_async("a reported outage", async || {
            self.registrations.iter().all(is_restoring)
        })
        .await;
    }

    async fn await_recovery(&mut self) {
        WAIT.until_async("all registrations", async || {
            let keys = self.store.get("app/service/").prefix().await.unwrap().kvs;
            let stored = keys
                .iter()
                .map(|kv| RegistrationState::Registered { lease_id: kv.lease });
            stored.eq(self.registrations.iter().map(Registration::state))
        })
        .await;
        finish(self.cache.wait_for(self.revision().await)).await;
        assert!(self.compare().await);
        WAIT.until_async("an equal subscriber", async || {
            while let Some(event) = self.events.next().now_or_never().flatten() {
                self.apply(event);
            }
            while let Some(change) = self.changes.next().now_or_never().flatten() {
                self.apply_change(change);
            }
            let is_live = self.state == CacheState::Live;
            is_live && self.mirror == self.changed && self.mirror.values().eq(self.cache.view().entries())
        })
        .await;
    }

    fn apply_change(&mut self, change: CacheChange) {
        match change {
            CacheChange::Added(new) => assert_eq!(self.changed.insert(new.key.clone(), new), None),
            CacheChange::Modified { old, new } => assert_eq!(self.changed.insert(new.key.clone(), new), Some(old)),
            CacheChange::Removed(old) => assert_eq!(self.changed.remove(&old.key), Some(old)),
            CacheChange::State(state) => self.state = state,
            other => panic!("{other:?}"),
        }
    }

    fn apply(&mut self, event: CacheEvent) {
        match event {
            CacheEvent::Reset(view) => {
                self.resets += 1;
                self.mirror = view.entries().map(|kv| (kv.key.clone(), kv.clone())).collect();
            }
            CacheEvent::Changed(events) => {
                for event in &*events {
                    let kv = event.kv.clone().unwrap();
                    let version = self.mirror.remove(&kv.key).map_or(0, |old| old.version);
                    if event.r#type() == EventType::Put {
                        assert_eq!(kv.version, version + 1, "an event was skipped or repeated");
                        self.mirror.insert(kv.key.clone(), kv);
                    }
                }
            }
        }
    }
}
