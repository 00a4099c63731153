//! `--initial-cluster-state auto`: members found, join, repair and resize their cluster without an operator.

mod damage;
mod founding;
mod healing;
mod histories;
mod repair;
mod secret;
mod volumes;

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use dipper_client::{Client, ConnectOptions};
use testkit::{
    Cluster, Kind, files,
    load::{self, Writers},
    ports::Port,
    rpc::{Rpc, block_on, runtime},
    small_disk::SmallDisk,
    wait::Wait,
};

const WITHIN: Duration = Duration::from_mins(2);
const WAIT: Wait = Wait::up_to(WITHIN);

/// Machines that share a secret and a list of declared members.
struct Fleet {
    cluster: Cluster,
    list: PathBuf,
    metrics_ports: Vec<Port>,
}

impl Fleet {
    /// Prepares `machines` members, and declares the first `declared` of them.
    fn prepare(machines: usize, declared: usize, flags: &[&str]) -> Self {
        let mut cluster = Cluster::prepare_dipper(machines, flags);
        let (list, secret) = (cluster.directory().join("members"), cluster.directory().join("secret"));
        fs::write(&secret, "0123456789abcdef\n").unwrap();
        let metrics_ports: Vec<Port> = (0..machines).map(|_| Port::reserve()).collect();
        for (i, port) in metrics_ports.iter().enumerate() {
            let arguments = &mut cluster.member_mut(i).arguments;
            arguments.retain(|flag| !flag.starts_with("--initial-cluster=") && !flag.contains("cluster-state"));
            arguments.extend([
                format!("--listen-metrics-urls={}", port.url()),
                "--initial-cluster-state=auto".to_owned(),
                format!("--initial-cluster-file={}", list.display()),
                format!("--join-secret-file={}", secret.display()),
            ]);
        }
        let fleet = Self {
            cluster,
            list,
            metrics_ports,
        };
        fleet.declare(declared);
        fleet
    }

    fn start(machines: usize, declared: usize, flags: &[&str]) -> Self {
        let mut fleet = Self::prepare(machines, declared, flags);
        fleet.found(declared);
        fleet
    }

    /// Like [`Self::start`], with a `--wal-dir` for each member.
    fn with_wal_dirs(machines: usize, declared: usize) -> Self {
        let mut fleet = Self::prepare(machines, declared, &[]);
        for i in 0..machines {
            let flag = format!("--wal-dir={}", wal_dir(&fleet.cluster, i).display());
            fleet.cluster.member_mut(i).arguments.push(flag);
        }
        fleet.found(declared);
        fleet
    }

    /// Starts three members, of which member `i` has a small disk.
    fn with_small_disk(i: usize) -> (Self, SmallDisk) {
        let mut fleet = Self::prepare(3, 3, &[]);
        let disk = SmallDisk::mount(&fleet.cluster.member(i).data_dir, 200);
        disk.serve(fleet.cluster.member_mut(i));
        fleet.cluster.start_all();
        (fleet, disk)
    }

    /// Starts the first `count` machines, and waits until they are a cluster that uses this release's formats.
    fn found(&mut self, count: usize) {
        (0..count).for_each(|i| self.cluster.restart(i));
        self.await_whole(count);
        self.cluster.await_version();
    }

    fn declare(&self, count: usize) {
        let lines = (0..count).map(|i| format!("m{i}={}\n", self.cluster.member(i).peer_url));
        testkit::ca::replace(&self.list, lines.collect::<String>().as_bytes());
    }

    fn client(&self, i: usize) -> Client {
        let _inside = runtime().enter();
        Client::lazy([self.cluster.client_url(i)], ConnectOptions::default()).unwrap()
    }

    fn rpc(&self, i: usize) -> Rpc {
        self.cluster.rpc(i)
    }

    /// Returns the cluster and member IDs of a running member.
    fn ids(&self, i: usize) -> Option<(u64, u64)> {
        let header = self.rpc(i).status().ok()?.header?;
        Some((header.cluster_id, header.member_id))
    }

    /// Waits for `condition`, and fails if a member exits meanwhile.
    fn until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + WITHIN;
        while !condition(self) {
            for i in 0..self.cluster.len() {
                let exit = self.cluster.member_mut(i).exited();
                assert_eq!(exit, None, "{what}: member {i}\n{}", self.cluster.member(i).log_tail());
            }
            assert!(Instant::now() < deadline, "timed out: {what}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Waits until the first `count` machines, and no others, are voters that serve requests.
    fn await_whole(&mut self, count: usize) {
        self.until("all declared members are voters", |fleet| {
            let ids: Option<Vec<_>> = (0..count).map(|i| fleet.ids(i)).collect();
            let Some(ids) = ids.filter(|_| (0..count).all(|i| fleet.rpc(i).serves())) else {
                return false;
            };
            block_on(fleet.client(0).member_list()).is_ok_and(|list| {
                let is_voter = |(_, id): &(u64, u64)| list.members.iter().any(|one| one.id == *id && !one.is_learner);
                list.members.len() == count && ids.iter().all(is_voter)
            })
        });
    }

    /// Waits until member `i` is a voter under another ID than `old`.
    fn await_replaced(&mut self, i: usize, old: u64) {
        self.until("a new ID", |fleet| fleet.ids(i).is_some_and(|(_, id)| id != old));
        self.await_whole(self.cluster.len());
    }

    /// Waits for a value at `--listen-metrics-urls`, which responds even while the member waits.
    fn await_metric(&mut self, i: usize, series: &str, value: f64) {
        self.until(&format!("{series} is {value}"), |fleet| {
            let page = testkit::http_get(&fleet.metrics_ports[i].address(), "/metrics");
            page.is_ok_and(|(_, page)| files::metric(&page, series) == Some(value))
        });
    }

    fn await_problem(&mut self, i: usize, kind: &str, value: f64) {
        self.await_metric(i, &format!("dipper_membership_problem{{kind=\"{kind}\"}}"), value);
    }

    fn dump(&self, i: usize) -> String {
        let revision = self.rpc(i).get(b"any").unwrap().header.unwrap().revision;
        testkit::state::dump(self.cluster.client_url(i), revision, &[])
    }

    fn await_log(&mut self, i: usize, text: &str) {
        self.until(text, |fleet| fleet.cluster.member(i).log_text().contains(text));
    }

    /// Waits until the members have counted `step` at least once.
    fn await_step(&mut self, step: &str) {
        let series = format!("dipper_membership_steps_total{{step=\"{step}\"}}");
        self.until(&series, |fleet| {
            let pages = (0..fleet.cluster.len()).filter_map(|i| fleet.cluster.http(i, "/metrics").ok());
            pages.filter_map(|(_, page)| files::metric(&page, &series)).sum::<f64>() >= 1.0
        });
    }

    /// Returns the status code of a health endpoint, which responds even while the member waits.
    fn probe(&self, i: usize, path: &str) -> u16 {
        testkit::http_get(&self.metrics_ports[i].address(), path).unwrap().0
    }

    fn wipe(&mut self, i: usize) {
        self.cluster.kill(i);
        fs::remove_dir_all(&self.cluster.member(i).data_dir).unwrap();
    }

    fn write_through(&self, members: &[usize]) -> Writers {
        let urls: Vec<String> = members.iter().map(|i| self.cluster.client_url(*i).to_owned()).collect();
        Writers::start(&urls, members.len())
    }

    /// Stops the writers, and checks that member `i` has every acknowledged write.
    fn assert_has_all(&self, i: usize, writers: Writers) {
        let writes = writers.stop();
        let deadline = Instant::now() + WITHIN;
        let revision = loop {
            match self.rpc(i).get(b"any") {
                Ok(read) => break read.header.unwrap().revision,
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
        };
        let tally = load::judge(&writes, &load::history(self.cluster.client_url(i), 2, revision));
        assert!(tally.acked > 0, "{tally:?}");
    }
}

fn wal_dir(cluster: &Cluster, i: usize) -> PathBuf {
    cluster.member(i).data_dir.with_extension("wal")
}

/// Writes 10 keys below `prefix` through member `i`, and returns the last revision.
fn write(cluster: &Cluster, i: usize, prefix: &str) -> i64 {
    let rpc = cluster.rpc(i);
    WAIT.until("a leader", || rpc.serves());
    for key in 0..10 {
        WAIT.until("a put", || {
            rpc.put(format!("{prefix}/{key}").as_bytes(), b"value").is_ok()
        });
    }
    rpc.get(b"any").unwrap().header.unwrap().revision
}
