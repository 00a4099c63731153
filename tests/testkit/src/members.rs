//! Common configurations of [`Cluster`], with `dipper-client` as their client.

use std::{path::Path, thread, time::Duration};

use dipper_client::{Client, etcdserverpb::alarm_request::AlarmAction};

use crate::{
    Cluster, Kind,
    copies::State,
    http::{Answer, ask},
    request,
    rpc::block_on,
};

/// A three-member cluster that is killed on drop.
pub struct Members {
    /// The members' client URLs.
    pub urls: Vec<String>,
    cluster: Cluster,
}

impl Members {
    pub fn start() -> Self {
        Self::start_with(|_| "--log-level=error")
    }

    /// Starts a cluster, passing the extra flag `flag(i)` to member `i`.
    pub fn start_with(flag: impl Fn(usize) -> &'static str) -> Self {
        Self::start_in(flag, &[])
    }

    /// Like [`Self::start_with`], with extra environment variables.
    pub fn start_in(flag: impl Fn(usize) -> &'static str, variables: &[(&str, String)]) -> Self {
        Self::launch(&Kind::Dipper, &[], flag, variables)
    }

    /// Starts a Dipper or etcd cluster. If `restore` is not empty, that command line is run first to create each
    /// member's data directory.
    pub fn of(kind: &Kind, restore: &[&str]) -> Self {
        Self::launch(kind, restore, |_| "--quota-backend-bytes=8589934592", &[])
    }

    fn launch(
        kind: &Kind,
        restore: &[&str],
        flag: impl Fn(usize) -> &'static str,
        variables: &[(&str, String)],
    ) -> Self {
        let mut cluster = Cluster::prepare(&std::env::temp_dir(), kind, 3, &["--metrics=extensive"]);
        for at in 0..cluster.len() {
            let member = cluster.member_mut(at);
            member.arguments.push(flag(at).to_owned());
            let variables = variables
                .iter()
                .map(|(name, value)| ((*name).to_owned(), value.clone()));
            member.variables.extend(variables);
        }
        if let [program, args @ ..] = restore {
            cluster.restore_all(Path::new(program), args);
        }
        // Older etcd versions have no `/readyz` route.
        let is_etcd = matches!(kind, Kind::Etcd { .. });
        cluster.start_all_and_probe(if is_etcd { "/health" } else { "/readyz" });
        let urls = cluster.client_urls();
        Self { urls, cluster }
    }

    pub fn endpoints(&self) -> String {
        self.cluster.endpoints()
    }

    pub fn client(&self) -> Client {
        Client::builder().endpoints(&self.urls).lazy().unwrap()
    }

    pub fn kill(&mut self, at: usize) {
        self.cluster.kill(at);
    }

    pub fn post(&self, path: &str, body: &str) -> Answer {
        ask(&self.urls[0], "POST", &format!("/v3/{path}"), "", body, 1)
    }
}

/// Starts a single Dipper member whose only flags are its URLs and `flags`, which must include `--data-dir`. The
/// returned client waits for the member to start.
pub fn start_member(flags: &[&str]) -> (Cluster, Client) {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let member = cluster.member_mut(0);
    member.arguments.retain(|flag| flag.contains("-urls="));
    member.arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
    member.spawn();
    let client = Client::builder().endpoints([cluster.client_url(0)]).lazy().unwrap();
    (cluster, client.with_deadline(Duration::from_mins(1)))
}

/// Starts a member on a restored data directory, and returns its state.
pub async fn restored(data_dir: &Path) -> State {
    let (member, client) = start_member(&["--data-dir", data_dir.to_str().unwrap()]);
    client.get("any").await.unwrap();
    State::of(member.client_url(0))
}

/// Clears all alarms of the cluster at `url`, including that of a move, so that a test can read the old state. `login`
/// is a user and a password. Blocks, and may be called from an async test.
pub fn reopen_moved(url: &str, login: Option<(&str, &str)>) {
    let reopen = async {
        let mut builder = Client::builder().endpoints([url]);
        if let Some((user, password)) = login {
            builder = builder.user(user, password);
        }
        let client = builder.lazy().unwrap().with_deadline(Duration::from_mins(1));
        for alarm in client.alarms().await.unwrap().alarms {
            let request = request::alarm(AlarmAction::Deactivate, alarm.member_id, alarm.alarm());
            client.alarm_with(request).await.unwrap();
        }
    };
    thread::scope(|scope| scope.spawn(|| block_on(reopen)).join().unwrap());
}
