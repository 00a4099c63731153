//! Replaces every member in turn with a machine that has an empty disk, while clients write.
//!
//! ```text
//!   members  0 1 2 | 3 4 5      0, 1 and 2 form the cluster; 3 replaces 0, 4 replaces 1, 5 replaces 2
//!   clients  have all 6 endpoints from the start, as if the operator had configured the new machines first
//! ```
//! Random membership changes with a check of every response are in `tests/cluster/members.rs`.

use std::{
    thread,
    time::{Duration, Instant},
};

use dipper_client::{Client, ConnectOptions, etcdserverpb::Member};

use super::failover::{Gaps, gaps};
use crate::{
    clients::writers::{MEMBERS, Write, Writers},
    cluster::{Cluster, member::System},
    os::{
        command::{Error, Result, failed},
        network::{CLIENT_PORT, PEER_PORT, client_address, peer_address},
    },
};

/// Number of clients. Together they send about 2,000 writes/s.
const CLIENTS: usize = 12;
const PAUSE: Duration = Duration::from_millis(3);
const REPLACE_TIMEOUT: Duration = Duration::from_secs(30);
/// Duration of the load before and after each replacement.
const CALM: Duration = Duration::from_secs(2);
const UNPLANNED_MS_MAX: f64 = 1000.0;
const PLANNED_MS_MAX: f64 = 100.0;

/// The impact of the replacements on clients.
pub struct ClientImpact {
    is_killed: bool,
    gaps: Gaps,
    puts_per_second: f64,
    /// How long each replacement took.
    took: Vec<Duration>,
}

pub fn measure(system: &System, is_killed: bool) -> Result<ClientImpact> {
    Cluster::run(system.clone(), 2 * MEMBERS, move |cluster| play(cluster, is_killed))
}

fn play(mut cluster: Cluster, is_killed: bool) -> Result<ClientImpact> {
    let founders: Vec<usize> = (0..MEMBERS).collect();
    for founder in &founders {
        cluster.members[*founder].start(&cluster.system, &founders, &cluster.footprint)?;
    }
    cluster.await_ready(Duration::from_secs(20))?;
    let began = cluster.clock.now();
    let writers = Writers::start_at(2 * MEMBERS, cluster.clock, false, CLIENTS, PAUSE);
    thread::sleep(CALM);
    let mut windows = Vec::new();
    let mut took = Vec::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for old in founders {
        let from = cluster.clock.now();
        took.push(replace(&mut cluster, &runtime, old, is_killed)?);
        thread::sleep(CALM);
        windows.push((from, cluster.clock.now()));
    }
    let seconds = (cluster.clock.now() - began) as f64 / 1e9;
    let writes = writers.stop()?;
    runtime.block_on(check_last(&writes))?;
    let acknowledged = writes.iter().filter(|write| write.is_acknowledged()).count();
    Ok(ClientImpact {
        is_killed,
        gaps: gaps(&writes, CLIENTS, &windows),
        puts_per_second: acknowledged as f64 / seconds,
        took,
    })
}

/// Replaces a member as an operator would: sends one request, then starts the new machine.
fn replace(cluster: &mut Cluster, runtime: &tokio::runtime::Runtime, old: usize, is_killed: bool) -> Result<Duration> {
    let began = Instant::now();
    let new = old + MEMBERS;
    if is_killed {
        cluster.members[old].kill()?;
    } else {
        cluster.may_exit.insert(old);
    }
    let stays: Vec<usize> = cluster.running().into_iter().filter(|member| *member != old).collect();
    let members = || runtime.block_on(members(&stays));
    let name = format!("m{old}");
    let Some(id) = members()?
        .iter()
        .find(|member| member.name == name)
        .map(|member| member.id)
    else {
        return failed(format!("{name} is not in the list of members"));
    };
    let url = format!("http://{}:{PEER_PORT}", peer_address(new));
    let added = runtime.block_on(async { client(&stays)?.member_replace(id, [url]).await.map_err(to_failure) })?;
    let added = added.member.map_or(0, |member| member.id);
    let all: Vec<usize> = stays.iter().copied().chain([new]).collect();
    cluster.members[new].joins = true;
    cluster.members[new].start(&cluster.system, &all, &cluster.footprint)?;
    loop {
        cluster.fail_on_unexpected_exit()?;
        let members = members()?;
        let has_vote = members.iter().any(|member| member.id == added && !member.is_learner);
        if has_vote && members.iter().all(|member| member.id != id) {
            break;
        }
        if began.elapsed() > REPLACE_TIMEOUT {
            return failed(format!("member {new} did not replace {old} in time: {members:?}"));
        }
        thread::sleep(Duration::from_millis(20));
    }
    let took = began.elapsed();
    if !is_killed {
        cluster.await_exit(old)?;
    }
    Ok(took)
}

fn client(members: &[usize]) -> Result<Client> {
    let endpoints = members
        .iter()
        .map(|member| format!("{}:{CLIENT_PORT}", client_address(*member)));
    Client::lazy(endpoints, ConnectOptions::default().for_dipper_only()).map_err(to_failure)
}

async fn members(asked: &[usize]) -> Result<Vec<Member>> {
    Ok(client(asked)?.member_list().await.map_err(to_failure)?.members)
}

#[allow(clippy::needless_pass_by_value)] // `map_err` passes the error by value.
fn to_failure(error: dipper_client::Error) -> Error {
    Error::Failed(error.to_string())
}

/// Checks that each client's key holds its last acknowledged write or a later one.
async fn check_last(writes: &[Write]) -> Result<()> {
    let new: Vec<usize> = (MEMBERS..2 * MEMBERS).collect();
    let client = client(&new)?;
    for number in 0..CLIENTS {
        let own = writes.iter().filter(|write| write.client == number);
        let last_acknowledged = own
            .enumerate()
            .filter(|(_, write)| write.is_acknowledged())
            .map(|(at, _)| at)
            .last();
        let found = client.get(format!("w{number}")).send().await.map_err(to_failure)?;
        let found = found
            .kvs
            .first()
            .and_then(|kv| std::str::from_utf8(&kv.value).ok()?.parse::<usize>().ok());
        if found < last_acknowledged {
            return failed(format!(
                "client {number}: write {last_acknowledged:?} was acknowledged, but the key holds {found:?}"
            ));
        }
    }
    Ok(())
}

impl ClientImpact {
    pub fn line(&self) -> String {
        let how = if self.is_killed { "killed" } else { "planned" };
        let took: Vec<String> = self
            .took
            .iter()
            .map(|took| format!("{:.1}", took.as_secs_f64()))
            .collect();
        let puts = self.puts_per_second;
        let took = took.join(", ");
        format!("{}   {puts:.0} puts a second   each took {took} s", self.gaps.line(how))
    }

    /// Fails if a write gap exceeded its limit, or if a write failed during a planned replacement.
    pub fn check(&self) -> Result<()> {
        let max = if self.is_killed {
            UNPLANNED_MS_MAX
        } else {
            PLANNED_MS_MAX
        };
        let longest = self.gaps.worst_client_ms.iter().copied().fold(0.0, f64::max);
        if longest > max {
            return failed(format!(
                "a client was not served for {longest:.0} ms (limit {max:.0} ms)"
            ));
        }
        let refused: usize = self.gaps.not_acknowledged.iter().sum();
        if refused > 0 && !self.is_killed {
            return failed(format!("{refused} writes failed: {:?}", self.gaps.errors));
        }
        Ok(())
    }
}
