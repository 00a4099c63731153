//! Brings a cluster into a state, and out of it.
//!
//! The cluster has three voters in three zones, and runs every background job. Member 0 leads. The requests go to the
//! subject, which is member 2 or the learner. A subject that lags or is cut off lacks the newest writes.

use std::{
    fs,
    process::{Command, Stdio},
    sync::Mutex,
    time::Duration,
};

use dipper_client::{
    Client,
    restore::{RestoreClear, RestoreClose, RestoreStep, Step},
};
use proto::etcdserverpb::{AlarmType, alarm_request::AlarmAction};
use testkit::{
    Cluster, Kind,
    ca::replace,
    ctl::dipperctl_path,
    files,
    ports::Port,
    process::KillOnDrop,
    programs,
    proxy::Proxy,
    request,
    rpc::{Rpc, block_on, runtime},
    site::STEP,
    small_disk::SmallDisk,
    text::assert_lacks,
    values::noise,
    wait::Wait,
};

use super::{
    expectations::{Class, State},
    seed::{self, RETAINED_REVISIONS, SHORT_LEASE},
};

pub const WAIT: Wait = Wait::up_to(Duration::from_mins(1));
pub const VOTERS: usize = 3;
/// The shortest interval that a member accepts.
pub const BACKUP_INTERVAL: Duration = Duration::from_secs(10);
const QUOTA_BYTES: usize = 8 << 20;
/// The rate of each connection to a member that catches up. Its backlog then lasts for over 2 minutes.
const SLOW_BYTES_PER_S: u64 = 30_000;
const BACKLOG_VALUES: u64 = 80;
const BACKLOG_VALUE_BYTES: usize = 60_000;
const DISK_MEBIBYTES: u64 = 200;
/// Free space with which a member pauses beside a healthy quorum.
const PAUSING_BYTES: u64 = 12 << 20;

pub struct Scene {
    pub state: State,
    pub cluster: Cluster,
    pub subject: usize,
    /// The revisions of `seed::write_old` and `seed::write_new`.
    old_revision: i64,
    pub new_revision: i64,
    /// The IDs of the voters when the state began.
    pub voter_ids: Vec<u64>,
    /// The other clusters, and the ports of members that never start.
    others: Mutex<Vec<Cluster>>,
    ports: Mutex<Vec<Port>>,
    /// The link on which the subject receives from its peers.
    link: Option<Proxy>,
    disk: Option<SmallDisk>,
    /// The `dipperctl follow` process of a standby.
    following: Option<KillOnDrop>,
}

impl Scene {
    pub fn enter(state: State) -> Self {
        let mut scene = Self::start(state);
        let writer = match state {
            State::Following => scene.start_other(),
            _ => scene.cluster.client_url(0).to_owned(),
        };
        scene.old_revision = seed::write_old(&writer);
        let renewals = keep_alive(&writer);
        seed::run(&writer, &format!("snapshot save {}", scene.path("old.db")));
        scene.fall_behind(&writer);
        scene.new_revision = seed::write_new(&writer);
        if state != State::Following {
            let revision = scene.new_revision as f64;
            scene.await_metric(0, "dipper_archive_restorable_revision", |archived| archived >= revision);
        }
        scene.begin();
        drop(renewals);
        scene
    }

    fn start(state: State) -> Self {
        let mut scene = Self {
            state,
            cluster: Cluster::prepare_dipper(VOTERS, &[]),
            subject: if state == State::Learner { VOTERS } else { VOTERS - 1 },
            old_revision: 0,
            new_revision: 0,
            voter_ids: Vec::new(),
            others: Mutex::default(),
            ports: Mutex::default(),
            link: None,
            disk: None,
            following: None,
        };
        let subject = scene.subject;
        if matches!(state, State::CatchingUp | State::CutOff | State::NoQuorum) {
            scene.link = Some(Proxy::for_member(&mut scene.cluster, subject, Duration::ZERO));
        }
        fs::write(scene.path("secret"), "0123456789abcdef").unwrap();
        fs::create_dir(scene.path("archive")).unwrap();
        scene.declare("");
        (0..VOTERS).for_each(|i| scene.configure(i));
        if state == State::Paused {
            let disk = SmallDisk::mount(&scene.cluster.member(subject).data_dir, DISK_MEBIBYTES);
            disk.serve(scene.cluster.member_mut(subject));
            scene.disk = Some(disk);
        }
        if state == State::HalfUpgraded {
            scene.start_half_upgraded();
        } else {
            scene.cluster.start_all();
            scene.cluster.await_version();
        }
        scene.voter_ids = (0..VOTERS).map(|i| scene.cluster.member_id(i)).collect();
        WAIT.until("member 0 leads", || {
            let leader = scene.cluster.await_leader(Duration::from_mins(1));
            leader == 0 || scene.cluster.rpc(leader).move_leader(scene.voter_ids[0]).is_ok()
        });
        scene
    }

    fn configure(&mut self, i: usize) {
        let mut flags = vec![
            format!("--zone=z{i}"),
            "--drain-delay=100ms".to_owned(),
            "--bcrypt-cost=4".to_owned(),
            "--max-learners=10".to_owned(),
            // A loaded machine must not change the leader.
            "--election-timeout=2000".to_owned(),
            format!("--quota-backend-bytes={QUOTA_BYTES}"),
            format!("--backup-to={}", self.path("archive")),
            "--auto-compaction-mode=revision".to_owned(),
            format!("--auto-compaction-retention={RETAINED_REVISIONS}"),
            "--auto-compaction-interval=1s".to_owned(),
        ];
        if i == self.subject {
            flags.push(format!("--backup-dir={}", self.path("backups")));
            flags.push(format!("--backup-interval={BACKUP_INTERVAL:?}"));
        }
        if self.is_automatic() {
            let arguments = &mut self.cluster.member_mut(i).arguments;
            arguments.retain(|flag| !flag.starts_with("--initial-cluster="));
            flags.extend([
                "--initial-cluster-state=auto".to_owned(),
                format!("--initial-cluster-file={}", self.path("members")),
                format!("--join-secret-file={}", self.path("secret")),
            ]);
        }
        self.cluster.member_mut(i).arguments.extend(flags);
    }

    /// Returns whether membership is automatic. It would promote or remove a learner.
    pub fn is_automatic(&self) -> bool {
        self.state != State::Learner
    }

    /// Writes the list of members: the voters, followed by `more`.
    fn declare(&self, more: &str) {
        let voters = (0..VOTERS).map(|i| format!("m{i}={}", self.cluster.member(i).peer_url));
        let list = voters.collect::<Vec<_>>().join(",") + more;
        replace(self.path("members").as_ref(), list.as_bytes());
    }

    /// Founds the cluster with the last release, and upgrades every member but the first.
    fn start_half_upgraded(&mut self) {
        let last = programs::last_release();
        (0..VOTERS).for_each(|i| self.cluster.member_mut(i).binary.clone_from(&last));
        self.cluster.start_all();
        let version = f64::from(proto::OLDEST_PEER_VERSION);
        self.await_metric(0, "dipper_cluster_version", |reached| reached >= version);
        for i in 1..VOTERS {
            self.cluster.stop(i, Duration::from_mins(1));
            self.cluster.member_mut(i).binary = programs::dipper();
            self.cluster.restart_ready(i);
        }
    }

    /// Takes the steps that precede the newest writes.
    fn fall_behind(&mut self, writer: &str) {
        if self.state == State::Following {
            let source = format!("--endpoints={writer}");
            let mut command = Command::new(dipperctl_path());
            command.args(["follow", &source, &self.cluster.endpoints()]);
            self.following = Some(KillOnDrop(command.spawn().unwrap()));
        }
        self.await_at_last_voter(|contents| contents.contains(&format!("lease {SHORT_LEASE:x};")));
        match self.state {
            State::CatchingUp => {
                self.link().limit_connection_rate(SLOW_BYTES_PER_S);
                for number in 0..BACKLOG_VALUES {
                    self.peer()
                        .put(b"backlog", &noise(number, BACKLOG_VALUE_BYTES))
                        .unwrap();
                }
                self.await_gauge("dipper_catching_up");
            }
            State::CutOff | State::NoQuorum => {
                self.link().set_cut(true);
                self.await_metric(self.subject, "etcd_server_has_leader", |value| value < 1.0);
            }
            State::Paused => self.pause(),
            _ => {}
        }
    }

    /// Fills the subject's disk. It accepts clients for some more seconds, and must then not blame something else.
    fn pause(&self) {
        self.disk.as_ref().unwrap().fill(PAUSING_BYTES);
        self.await_gauge("dipper_paused");
        self.peer().put(b"padding", b"").unwrap();
        let read = request::with_timeout(request::get(seed::KEY), Duration::from_secs(1));
        let refusal = block_on(self.cluster.rpc(self.subject).kv.range(read)).unwrap_err();
        assert_lacks(refusal.message(), "applied index");
        WAIT.until("the member turns its clients away", || {
            self.cluster.member(self.subject).log_text().contains("still paused")
        });
    }

    /// Takes the steps that follow the newest writes.
    fn begin(&mut self) {
        let leader = self.cluster.client_url(0).to_owned();
        match self.state {
            State::Learner => self.add_learner(),
            State::NoQuorum => {
                self.cluster.kill(0);
                self.cluster.kill(1);
            }
            State::NoSpace => {
                let is_refused = |number: u64| {
                    let key = format!("filler/{number}");
                    self.peer().put(key.as_bytes(), &vec![b'x'; QUOTA_BYTES / 64]).is_err()
                };
                assert!((0..100).any(is_refused));
                self.await_alarm();
            }
            State::Corrupt => {
                let alarm = request::alarm(AlarmAction::Activate, 0, AlarmType::Corrupt);
                self.peer().alarm(alarm).unwrap();
                self.await_alarm();
            }
            State::Drained => drop(seed::run(&leader, "zone drain z2")),
            State::Following => self.await_at_last_voter(|contents| {
                let parts = ["user new-user has new-role", "key new-leased="];
                parts.iter().all(|part| contents.iter().any(|line| line == part))
            }),
            State::ClosedByMove => {
                seed::run(&leader, &format!("move --max-pause=30s {}", self.start_other()));
                self.await_alarm();
            }
            State::MovedPrefix => {
                let flags = "--max-pause=30s --yes --prefix app/moved/";
                seed::run(&leader, &format!("move {flags} {}", self.start_other()));
            }
            State::Restoring => self.begin_restore(),
            State::CatchingUp | State::CutOff | State::Paused | State::HalfUpgraded => {}
        }
    }

    fn add_learner(&mut self) {
        self.cluster.add_newcomer(true);
        self.configure(self.subject);
        self.cluster.restart(self.subject);
        self.await_gauge("dipper_ready");
    }

    /// Closes and clears the cluster, as a `dipperctl restore` does that is then killed.
    fn begin_restore(&self) {
        seed::run(
            self.cluster.client_url(0),
            &format!("snapshot save {}", self.path("new.db")),
        );
        let _inside = runtime().enter();
        let client = Client::builder()
            .endpoints([self.cluster.client_url(0)])
            .lazy()
            .unwrap();
        let close = Step::Close(RestoreClose {
            timeout_ms: 600_000,
            source: self.path("new.db"),
            ..RestoreClose::default()
        });
        let clear = Step::Clear(RestoreClear {
            revision: self.new_revision + STEP,
            ..RestoreClear::default()
        });
        for step in [close, clear] {
            let step = Some(step);
            block_on(client.restore_step(&RestoreStep { id: 1, step })).unwrap();
        }
        self.await_gauge("dipper_restore_cleared");
    }

    /// Keeps automatic membership from undoing the changes of the cells, by declaring a member that never starts.
    pub fn hold_membership(&self) {
        if self.is_automatic() && self.state != State::NoQuorum {
            self.declare(&format!(",absent={}", self.reserve_url()));
            self.await_metric(0, "dipper_membership_declared", |count| count > VOTERS as f64);
        }
    }

    /// Ends the state, and waits until the cluster serves reads.
    pub fn leave(&mut self) {
        self.declare("");
        if let Some(link) = &self.link {
            link.limit_connection_rate(0);
            link.set_cut(false);
        }
        match self.state {
            State::NoQuorum => (0..2).for_each(|i| self.cluster.restart(i)),
            State::Paused => self.disk.as_ref().unwrap().empty(),
            State::Restoring => {
                let line = format!("restore {} --yes --undo-dir {}", self.path("new.db"), self.path(""));
                seed::run(self.cluster.client_url(0), &line);
            }
            _ => {}
        }
        WAIT.until_ok(|| self.cluster.rpc(VOTERS - 1).get(b"any"));
    }

    /// Replaces the variables in `text`. Some of them start a cluster or add a learner.
    pub fn fill_in(&self, text: &str) -> String {
        let variables: [(&str, &dyn Fn() -> String); 11] = [
            ("$OLD_REVISION", &|| self.old_revision.to_string()),
            ("$NEW_REVISION", &|| self.new_revision.to_string()),
            ("$DIRECTORY", &|| self.cluster.directory().display().to_string()),
            ("$LEADER_URL", &|| self.cluster.client_url(self.witness()).to_owned()),
            ("$SUBJECT_NAME", &|| format!("m{}", self.subject)),
            ("$VOTER_ID", &|| self.voter_ids[1].to_string()),
            ("$VOTER_PEER_URL", &|| self.cluster.member(1).peer_url.clone()),
            ("$UNUSED_URL", &|| self.reserve_url()),
            ("$EMPTY_CLUSTER", &|| self.start_other()),
            ("$LEARNER_ID", &|| self.spare_learner().to_string()),
            ("$LEARNER_HEX", &|| format!("{:x}", self.spare_learner())),
        ];
        let used = variables.iter().filter(|(name, _)| text.contains(name));
        used.fold(text.to_owned(), |text, (name, value)| text.replace(name, &value()))
    }

    /// Adds a learner that never starts. Where changes must be refused, returns an ID that the subject cannot rule out.
    fn spare_learner(&self) -> u64 {
        if !self.state.serves(Class::Change) {
            return 1;
        }
        let url = self.reserve_url();
        WAIT.until_ok(|| self.peer().member_add(&url, true)).member.unwrap().id
    }

    /// Starts an empty cluster of one member, and returns its URL.
    fn start_other(&self) -> String {
        let other = Cluster::start(Kind::Dipper, 1, &["--bcrypt-cost=4"]);
        let url = other.client_url(0).to_owned();
        self.others.lock().unwrap().push(other);
        url
    }

    fn reserve_url(&self) -> String {
        let port = Port::reserve();
        let url = port.url();
        self.ports.lock().unwrap().push(port);
        url
    }

    pub fn subject_url(&self) -> &str {
        self.cluster.client_url(self.subject)
    }

    /// Returns the leader, or the only member that is left.
    pub fn witness(&self) -> usize {
        if self.state == State::NoQuorum { self.subject } else { 0 }
    }

    /// Connects to member 0, which is healthy unless the whole cluster is in the state.
    pub fn peer(&self) -> Rpc {
        self.cluster.rpc(0)
    }

    pub fn path(&self, name: &str) -> String {
        self.cluster.directory().join(name).display().to_string()
    }

    /// Returns a metric of member `i`, or `None` if that member is down or lacks it.
    pub fn metric(&self, i: usize, name: &str) -> Option<f64> {
        files::metric(&self.cluster.http(i, "/metrics").ok()?.1, name)
    }

    fn link(&self) -> &Proxy {
        self.link.as_ref().unwrap()
    }

    fn await_metric(&self, i: usize, name: &str, is_reached: impl Fn(f64) -> bool) {
        WAIT.every_ms(200)
            .until(name, || self.metric(i, name).is_some_and(&is_reached));
    }

    fn await_gauge(&self, name: &str) {
        self.await_metric(self.subject, name, |value| value > 0.0);
    }

    fn await_alarm(&self) {
        let rpc = self.cluster.rpc(self.subject);
        WAIT.until("an alarm", || !rpc.status().unwrap().errors.is_empty());
    }

    fn await_at_last_voter(&self, is_reached: impl Fn(&[String]) -> bool) {
        let rpc = self.cluster.rpc(VOTERS - 1);
        let has_keys = || rpc.get(seed::KEY.as_bytes()).is_ok_and(|found| found.count > 0);
        WAIT.every_ms(200).until("the data has arrived", || {
            has_keys() && is_reached(&seed::contents(&rpc))
        });
    }
}

fn keep_alive(url: &str) -> KillOnDrop {
    let mut command = Command::new(dipperctl_path());
    command.args(["--endpoints", url, "lease", "keep-alive", &format!("{SHORT_LEASE:x}")]);
    KillOnDrop(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
}
