//! A cluster that is about to lose its quorum, and the operator's view of it.

use std::{fs, time::Duration};

use dipper_client::Client;
use proto::{
    node::RunningMember,
    recovery::{RecoverRequest, RecoverResponse, recover_request::Step},
};

use crate::{
    Cluster,
    ctl::{dipperctl, dipperctl_path, refusal},
    files,
    rpc::{block_on, runtime},
    state,
    wait::wait_for,
};

pub const PASSWORD: &str = "a-long-password";
/// Number of revisions that a recovery or a restore skips.
pub const STEP: i64 = 1_000_000_000;
pub const WITHIN: Duration = Duration::from_mins(1);

#[must_use]
pub struct Site {
    pub cluster: Cluster,
    has_auth: bool,
}

impl Site {
    /// Prepares `size` members with manual membership.
    pub fn new(size: usize, flags: &[&str]) -> Self {
        Self {
            cluster: Cluster::prepare_dipper(size, flags),
            has_auth: false,
        }
    }

    pub fn automatic(mut self) -> Self {
        let secret = self.file("secret", "0123456789abcdef\n");
        self.add_to_all("--initial-cluster-state=auto");
        self.add_to_all(&format!("--join-secret-file={secret}"));
        self
    }

    pub fn with_auth(mut self) -> Self {
        let password = self.file("password", PASSWORD);
        self.add_to_all(&format!("--initial-root-password-file={password}"));
        self.has_auth = true;
        self
    }

    /// Enables authentication on a running cluster.
    pub fn enable_auth(&mut self) {
        self.run(0, &format!("user add root:{PASSWORD}"));
        self.run(0, "auth enable");
        self.has_auth = true;
    }

    pub fn start(mut self) -> Self {
        self.cluster.start_all_and_probe("/readyz");
        self
    }

    fn file(&self, name: &str, text: &str) -> String {
        let path = self.cluster.directory().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    pub fn add_to_all(&mut self, flag: &str) {
        (0..self.cluster.len()).for_each(|i| self.add_flag(i, flag));
    }

    pub fn add_flag(&mut self, i: usize, flag: &str) {
        self.cluster.member_mut(i).arguments.push(flag.to_owned());
    }

    /// Runs `dipperctl` as root against member `i`, and asserts that it succeeds.
    pub fn run(&self, i: usize, line: &str) -> String {
        self.with_arguments(i, line, dipperctl)
    }

    /// Asserts that the command fails with `reason`.
    pub fn assert_fails(&self, i: usize, line: &str, reason: &str) -> String {
        let text = self.with_arguments(i, line, refusal);
        assert!(text.contains(reason), "{line}: {text}");
        text
    }

    fn with_arguments(&self, i: usize, line: &str, run: fn(&[&str]) -> String) -> String {
        let login = format!("--user=root:{PASSWORD}");
        let mut arguments = vec!["--endpoints", self.cluster.client_url(i), "--command-timeout=60s"];
        arguments.extend(self.has_auth.then_some(login.as_str()));
        arguments.extend(line.split(' '));
        run(&arguments)
    }

    pub fn client(&self, i: usize) -> Client {
        let _inside = runtime().enter();
        let builder = Client::builder().endpoints([self.cluster.client_url(i)]);
        let client = builder.user_for_status("root", PASSWORD).lazy().unwrap();
        client.with_deadline(WITHIN)
    }

    /// Writes keys with history, a large value and a lease through member `i`.
    pub fn fill(&self, i: usize, round: &'static str) {
        let client = self.client(i);
        block_on(async {
            let lease = client.lease_grant(1000).await.unwrap().id;
            client.put(format!("leased/{round}"), round).lease(lease).await.unwrap();
            client.put("large", round.repeat(10_000)).await.unwrap();
            for key in 0..4 {
                client.put(format!("key/{key}"), round).await.unwrap();
            }
            client.delete("key/0").await.unwrap();
        });
    }

    pub fn state(&self, i: usize) -> (i64, String) {
        state_at(self.cluster.client_url(i), &self.client(i))
    }

    /// Asserts that member `i` has `state`, apart from revisions that are raised one step above `revision`.
    pub fn assert_raised(&self, i: usize, revision: i64, state: &str) {
        const AUTH: &str = "authentication: enabled true, revision ";
        let (raised, found) = self.state(i);
        assert_eq!(raised, revision + STEP);
        let auth = format!("{AUTH}{raised}");
        let lines = state
            .lines()
            .map(|line| if line.starts_with(AUTH) { &auth } else { line });
        assert_eq!(found, lines.collect::<Vec<_>>().join("\n"));
    }

    /// Returns the path of the file `name` in the test's directory.
    pub fn path(&self, name: &str) -> String {
        self.cluster.directory().join(name).display().to_string()
    }

    /// Replaces the data of all members with `snapshot restore`, and leaves them stopped.
    pub fn restore(&mut self, arguments: &[&str]) {
        (0..self.cluster.len()).for_each(|i| self.wipe(i));
        self.cluster.restore_all(
            dipperctl_path().as_ref(),
            &[&["snapshot", "restore"], arguments].concat(),
        );
    }

    pub fn report(&self, i: usize) -> RunningMember {
        let response = block_on(self.client(i).recover(&RecoverRequest::default()));
        response.unwrap().report.unwrap()
    }

    /// Takes one step of a recovery at member `i`, as a command does that is interrupted afterwards.
    pub fn take(&self, i: usize, step: Step) -> RecoverResponse {
        let report = self.report(i);
        let request = RecoverRequest {
            cluster_id: report.cluster_id,
            member_id: report.id,
            step: Some(step),
        };
        block_on(self.client(i).recover(&request)).unwrap()
    }

    /// Kills the members `lost`, and waits until the `survivors` run without a leader.
    pub fn lose(&mut self, lost: &[usize], survivors: &[usize]) {
        for &i in lost {
            self.cluster.kill(i);
        }
        for &i in survivors {
            wait_for("a member without a leader", || {
                let page = self.cluster.http(i, "/metrics").map(|(_, page)| page);
                page.is_ok_and(|page| files::metric(&page, "etcd_server_has_leader") == Some(0.0))
                    && self.report(i).lineage.is_some()
            });
        }
    }

    pub fn wipe(&mut self, i: usize) {
        self.cluster.kill(i);
        fs::remove_dir_all(&self.cluster.member(i).data_dir).unwrap();
    }

    pub fn await_log(&self, i: usize, text: &str) {
        wait_for(text, || self.cluster.member(i).log_text().contains(text));
    }

    pub fn await_ready(&self, i: usize) {
        wait_for("a ready member", || {
            matches!(self.cluster.http(i, "/readyz"), Ok((200, _)))
        });
    }

    /// Waits until all members are ready, and are the voters.
    pub fn await_whole(&self) {
        let size = self.cluster.len();
        wait_for("all members to vote", || {
            let is_voting = |i| {
                self.await_ready(i);
                let report = self.report(i);
                let voters: Vec<u64> = report.table.unwrap().voters().map(|voter| voter.id).collect();
                voters.len() == size && voters.contains(&report.id)
            };
            (0..size).all(is_voting)
        });
    }

    /// Returns how often member `i` has made itself the only member.
    pub fn times_forced(&self, i: usize) -> usize {
        let log = self.cluster.member(i).log_text();
        log.matches("dipper: forcing a one-member cluster").count()
    }
}

/// Returns the revision at `url`, and the whole state apart from that revision and the history before it.
pub fn state_at(url: &str, client: &Client) -> (i64, String) {
    let revision = block_on(client.get("any").into_future())
        .unwrap()
        .header
        .unwrap()
        .revision;
    let dump = state::dump(url, revision, &[("root", PASSWORD)]);
    let lines = dump.lines().map(|line| match line.split_once(", count ") {
        Some((_, count)) => count,
        None => line,
    });
    (revision, lines.collect::<Vec<_>>().join("\n"))
}
