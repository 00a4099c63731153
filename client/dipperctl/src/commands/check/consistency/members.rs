//! Finds the cluster's members, and attributes each response to the member that its header names.
//!
//! An endpoint says nothing about the member behind it: members may advertise the same URL, or share a load balancer.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use checkers::shared::{acknowledged_puts, final_read};
use dipper_client::{Client, Error, etcdserverpb::Member};
use doctor::MemberConfig;
use futures_util::future::join_all;

use super::session::{Recording, Survey};
use crate::{
    args::global::Global,
    failure::{Exit, Failure, explain},
    output::{print_note, terminal::escape},
};

/// Timeout for the page with Dipper's version, which other servers may never send.
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns an endpoint for each voter that any of `--endpoints` lists. The voters behind `--endpoints` come first and
/// in that order, because a fault command may pair the endpoints with a list of its own.
pub async fn voter_endpoints(global: &Global) -> Result<Vec<String>, Failure> {
    let given = member_lists(global, &global.endpoints).await?;
    if let Some(Err(error)) = given.first().filter(|_| given.iter().all(Result::is_err)) {
        let text = format!("cannot list the members: {}", explain(error));
        return Err(Failure::new(Exit::Error, text));
    }
    let mut voters = Vec::new();
    for member in given.iter().flatten().flat_map(|(_, members)| members) {
        if !member.is_learner && voters.iter().all(|known: &&Member| known.id != member.id) {
            voters.push(member);
        }
    }
    voters.sort_by_key(|voter| position(&given, voter.id).unwrap_or(usize::MAX));
    let advertised = voters
        .iter()
        .flat_map(|voter| global.usable_urls(&voter.client_ur_ls))
        .collect::<Vec<_>>();
    let is_unique = |url: &&String| advertised.iter().filter(|other| other == url).count() == 1;
    let unique = advertised.iter().filter(is_unique).cloned().collect::<Vec<_>>();
    let direct = member_lists(global, &unique).await?;

    let mut endpoints = Vec::new();
    for voter in voters {
        // One of `--endpoints` is the second choice, because it may be a load balancer.
        let endpoint = position(&direct, voter.id).map(|at| unique[at].clone());
        let endpoint = endpoint.or_else(|| position(&given, voter.id).map(|at| global.endpoints[at].clone()));
        let endpoint = endpoint.or_else(|| global.usable_urls(&voter.client_ur_ls).into_iter().next());
        endpoints.extend(endpoint.filter(|endpoint| !endpoints.contains(endpoint)));
    }
    Ok(endpoints)
}

/// The ID of the responding member, and the members that it lists.
type MemberList = Result<(u64, Vec<Member>), Error>;

async fn member_lists(global: &Global, endpoints: &[String]) -> Result<Vec<MemberList>, Failure> {
    let clients = endpoints.iter().map(|endpoint| global.client_of(&[endpoint]));
    let clients = clients.collect::<Result<Vec<_>, _>>()?;
    Ok(join_all(clients.iter().map(member_list)).await)
}

async fn member_list(client: &Client) -> MemberList {
    let response = client.member_list().await?;
    Ok((response.header.unwrap_or_default().member_id, response.members))
}

fn position(lists: &[MemberList], id: u64) -> Option<usize> {
    lists
        .iter()
        .position(|list| list.as_ref().is_ok_and(|(responder, _)| *responder == id))
}

/// Asks the member behind each client for its member list and its version.
pub async fn survey(clients: impl Iterator<Item = &Client>) -> Survey {
    let responses = clients.map(async |client| tokio::join!(member_list(client), version(client)));
    let mut survey = Survey::default();
    for (list, version) in join_all(responses).await {
        let Ok((responder, members)) = list else { continue };
        survey.responders.insert(responder, version);
        // etcd's gRPC proxy lists only itself, without an ID.
        for member in members.into_iter().filter(|member| member.id != 0) {
            let is_learner = member.is_learner;
            survey.members.entry(member.id).or_insert(member).is_learner &= is_learner;
        }
    }
    survey
}

/// Returns `None` if the user may not ask for the status.
async fn version(client: &Client) -> Option<String> {
    // In its status, Dipper reports the version of etcd that it is compatible with.
    let page = client.with_deadline(PAGE_TIMEOUT).page("/debug/vars").await;
    let page = page.ok().and_then(|page| serde_json::from_slice(&page).ok());
    match page.map(|page| MemberConfig::parse(&page, 0, 0).version) {
        Some(version) if !version.is_empty() => Some(format!("Dipper {version}")),
        _ => Some(format!("etcd API {}", client.status().await.ok()?.version)),
    }
}

/// Warns before the run of each voter that would make it inconclusive.
pub fn warn_of_unreached(survey: &Survey) {
    for voter in survey
        .voters()
        .filter(|voter| !survey.responders.contains_key(&voter.id))
    {
        print_note(&escape(&format!(
            "Warning: no connection leads to member {}, and a pass needs every voter. List its address in --endpoints",
            label(voter.id, &voter.name)
        )));
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    Voter,
    Learner,
    /// Not in the last member list: removed during the run, or behind a proxy that hides the list.
    #[default]
    Unlisted,
}

/// One member's part in a run.
#[derive(Default)]
pub struct Coverage {
    pub id: u64,
    pub name: String,
    pub role: Role,
    versions: BTreeSet<String>,
    pub requests: usize,
    pub puts: usize,
    pub has_served_final_read: bool,
}

impl Coverage {
    pub fn label(&self) -> String {
        label(self.id, &self.name)
    }

    pub fn role_name(&self) -> &'static str {
        match self.role {
            Role::Voter => "voter",
            Role::Learner => "learner",
            Role::Unlisted => "not listed",
        }
    }

    /// Returns both versions of a member that was upgraded during the run.
    pub fn version(&self) -> String {
        if self.versions.is_empty() {
            return "version unknown".to_owned();
        }
        self.versions.iter().cloned().collect::<Vec<_>>().join(" and ")
    }
}

fn label(id: u64, name: &str) -> String {
    match name {
        "" => format!("{id:x}"),
        _ => format!("{name} ({id:x})"),
    }
}

/// Returns every member that was listed or that responded, by name.
pub fn coverage(recording: &Recording) -> Vec<Coverage> {
    let mut members: BTreeMap<u64, Coverage> = BTreeMap::new();
    for survey in &recording.surveys {
        for (id, listed) in &survey.members {
            members.entry(*id).or_default().name.clone_from(&listed.name);
        }
        for (id, version) in &survey.responders {
            members.entry(*id).or_default().versions.extend(version.clone());
        }
    }
    let last_list = recording.surveys.iter().rfind(|survey| !survey.members.is_empty());
    for (id, listed) in last_list.iter().flat_map(|survey| &survey.members) {
        members.entry(*id).or_default().role = if listed.is_learner { Role::Learner } else { Role::Voter };
    }
    let final_read = final_read();
    for (operation, header) in recording.responses() {
        let member = members.entry(header.member_id).or_default();
        member.requests += 1;
        member.puts += acknowledged_puts(operation).count();
        member.has_served_final_read |= operation.request == final_read;
    }
    members.remove(&0);
    let mut members = members
        .into_iter()
        .map(|(id, member)| Coverage { id, ..member })
        .collect::<Vec<_>>();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}
