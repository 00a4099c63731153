//! The peer port requires the join secret, which a rolling restart can introduce, change or drop.

use testkit::{member::Member, programs};

use super::*;

const REQUIRED: &str = "the peer port now requires it";
const PAGES: [&str; 6] = [
    "/members",
    "/recovery",
    "/looks",
    "/token-clocks/",
    "/usage/1/0/0",
    "/membership/0123456789abcdef0123456789abcdef",
];

impl Fleet {
    /// Returns the status code that a party without the secret gets from the peer port of member `i`.
    fn peer_status(&self, i: usize, path: &str) -> u16 {
        let address = self.cluster.member(i).peer_url.trim_start_matches("http://");
        testkit::http_get(address, path).map_or(0, |(status, _)| status)
    }

    /// Waits until the first three members respond to such a party with `status`.
    pub(super) fn await_peer_status(&mut self, status: u16) {
        self.until(&format!("the peer ports respond with {status}"), |fleet| {
            (0..3).all(|i| fleet.peer_status(i, "/members") == status)
        });
    }

    /// Restarts member `i` after a `change`, and writes through it.
    fn restart_with(&mut self, i: usize, change: impl Fn(&mut Member)) {
        assert!(self.cluster.stop(i, WITHIN).success());
        change(self.cluster.member_mut(i));
        self.cluster.restart_ready(i);
        write(&self.cluster, i, "restarted");
    }

    fn secret_file(&self, secret: &str) -> String {
        let file = self.cluster.directory().join(secret);
        fs::write(&file, secret).unwrap();
        file.display().to_string()
    }
}

#[test]
fn peer_port_stays_closed_to_strangers_after_a_restart_without_a_quorum() {
    let mut fleet = Fleet::start(3, 3, &[]);
    fleet.await_peer_status(403);
    (0..3).for_each(|i| fleet.cluster.kill(i));
    fleet.cluster.restart(0);
    fleet.until("the peer port responds", |fleet| {
        fleet.peer_status(0, "/version") == 200
    });
    assert_eq!(PAGES.map(|path| fleet.peer_status(0, path)), [403; 6]);
}

#[test]
fn restored_cluster_requires_the_secret_while_a_member_is_missing() {
    let source = Cluster::start(Kind::Dipper, 1, &[]);
    source.rpc(0).put(b"restored", b"v").unwrap();
    let backup = source.directory().join("backup.db").display().to_string();
    testkit::ctl::dipperctl(&["--endpoints", &source.endpoints(), "snapshot", "save", &backup]);
    let mut fleet = Fleet::prepare(3, 3, &[]);
    let list = fs::read_to_string(&fleet.list).unwrap().trim().replace('\n', ",");
    let restore = ["snapshot", "restore", &backup, "--initial-cluster", &list];
    fleet.cluster.restore_all(&programs::built("dipperctl"), &restore);
    for i in 0..2 {
        fleet.cluster.restart(i);
        fleet.until("the peer port responds", |fleet| {
            fleet.peer_status(i, "/version") == 200
        });
        assert_eq!(PAGES.map(|path| fleet.peer_status(i, path)), [403; 6]);
    }
    fleet.until("the two members serve", |fleet| fleet.rpc(0).serves());
    fleet.cluster.kill(0);
    fleet.cluster.restart_ready(0);
    assert_eq!(fleet.peer_status(0, "/members"), 403);
    fleet.cluster.restart(2);
    fleet.await_whole(3);
}

#[test]
fn rolling_restart_changes_the_secret_and_retires_the_old_one() {
    let mut fleet = Fleet::start(3, 3, &[]);
    fleet.await_peer_status(403);
    let (old, new) = (
        fleet.secret_file("0123456789abcdef"),
        fleet.secret_file("fedcba9876543210"),
    );
    let mut logged = Vec::new();
    for i in 0..3 {
        logged.push(fleet.cluster.member(i).log_text().len());
        fleet.restart_with(i, |member| member.set_flag("join-secret-file", &new));
        assert_eq!(fleet.peer_status(i, "/members"), 403);
    }
    fleet.until("all members require the new secret", |fleet| {
        (0..3).all(|i| files::log_from(fleet.cluster.member(i), logged[i]).contains(REQUIRED))
    });

    let id = fleet.ids(2).unwrap().1;
    fleet.wipe(2);
    fleet.cluster.member_mut(2).set_flag("join-secret-file", &old);
    let from = fleet.cluster.member(2).log_text().len();
    fleet.cluster.restart(2);
    fleet.until("the old secret is refused", |fleet| {
        files::log_from(fleet.cluster.member(2), from).contains("it does not have the same --join-secret-file")
    });
    fleet.cluster.kill(2);
    fleet.cluster.member_mut(2).set_flag("join-secret-file", &new);
    fleet.cluster.restart(2);
    fleet.await_replaced(2, id);
    assert_eq!(fleet.peer_status(2, "/members"), 403);
    assert_eq!(fleet.dump(2), fleet.dump(0));
}

#[test]
fn rolling_restart_converts_to_manual_membership_and_back() {
    let mut fleet = Fleet::start(3, 3, &[]);
    fleet.await_peer_status(403);
    let automatic: Vec<_> = (0..3).map(|i| fleet.cluster.member(i).arguments.clone()).collect();
    let list = fs::read_to_string(&fleet.list).unwrap().trim().replace('\n', ",");
    for i in 0..3 {
        fleet.restart_with(i, |member| {
            member.arguments.retain(|flag| !flag.contains("-file="));
            member.set_flag("initial-cluster-state", "new");
            member.set_flag("initial-cluster", &list);
        });
    }
    fleet.await_peer_status(200);
    fleet.until("all members have forgotten the secret", |fleet| {
        (0..3).all(|i| {
            fleet
                .cluster
                .member(i)
                .log_text()
                .contains("forgetting the earlier one")
        })
    });
    for (i, arguments) in automatic.iter().enumerate() {
        fleet.restart_with(i, |member| member.arguments.clone_from(arguments));
    }
    fleet.await_peer_status(403);
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn secret_stays_required_during_an_upgrade() {
    let mut fleet = Fleet::prepare(3, 3, &[]);
    (0..3).for_each(|i| fleet.cluster.member_mut(i).binary = programs::last_release());
    fleet.cluster.start_all();
    fleet.await_peer_status(403);
    let upgrade = |member: &mut Member| member.binary = programs::dipper();
    fleet.restart_with(0, upgrade);
    fleet.restart_with(1, upgrade);
    fleet.restart_with(0, |member| member.binary = programs::last_release());
    fleet.restart_with(2, upgrade);
    assert_eq!([0, 1, 2].map(|i| fleet.peer_status(i, "/members")), [403; 3]);
    fleet.restart_with(0, upgrade);
    fleet.await_peer_status(403);
    fleet.cluster.await_version();

    // A replacement with the last release gets no data until it is upgraded.
    let id = fleet.ids(2).unwrap().1;
    fleet.wipe(2);
    fleet.cluster.member_mut(2).binary = programs::last_release();
    fleet.cluster.restart(2);
    for dipperctl in [programs::built("dipperctl"), programs::last_dipperctl()] {
        fleet.until("doctor names the release", |fleet| {
            let mut doctor = std::process::Command::new(&dipperctl);
            let output = doctor
                .args(["doctor", "--endpoints", fleet.cluster.client_url(0)])
                .output();
            let finding = format!("({}) runs an older release", fleet.cluster.member(2).peer_url);
            testkit::process::all_text(&output.unwrap()).contains(&finding)
        });
    }
    fleet.cluster.kill(2);
    upgrade(fleet.cluster.member_mut(2));
    fleet.cluster.restart(2);
    fleet.await_replaced(2, id);
    assert_eq!(fleet.dump(2), fleet.dump(0));
}
