//! Asks the members of a cluster without a quorum what they hold, and explains the decisions of `replica::quorum_loss`.
//!
//! ```text
//!   GET /members       responds if the member runs, in every release
//!   GET /recovery      {"report": BASE64}, a RunningMember
//!   GET /membership/   tells why a member with automatic membership waits to start
//! ```

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use host::{ClusterId, MemberId, data_dir::Incarnation};
use prost::Message;
use proto::{
    node::{DeclaredMember, Member, Membership, MembershipReport, RunningMember, membership_report},
    recovery::{SurveyedMember, surveyed_member::State},
};
use replica::quorum_loss::{self, Refusal};
use serde_json::{Value, json};

use crate::{
    node::{auto, others::fan_out},
    peer::{Credentials, Page, http_get_within},
};

/// Path of a running member's report on the peer port.
pub const PAGE: &str = "/recovery";
/// Maximum number of rounds of requests. A later round asks the members that only a newer member table lists.
const ROUNDS_MAX: usize = 4;

/// This member's credentials, and the timeouts for connecting and for each read or write.
pub type Dialer = (Credentials, (Duration, Duration));

/// The result of probing a peer URL.
#[derive(Clone, Debug)]
enum Found {
    Running(Box<RunningMember>),
    Other(State, String),
}

/// The members of one cluster, as far as they respond.
#[derive(Debug)]
pub struct Survey {
    /// The reports of the running members. The first is that of the surveying member.
    pub survivors: Vec<RunningMember>,
    /// All known members, sorted by name.
    pub members: Vec<SurveyedMember>,
    /// The surveying member's list. It is empty without automatic membership.
    declared: Vec<DeclaredMember>,
}

/// Returns the response to a `GET` of [`PAGE`].
pub fn page(report: &RunningMember) -> String {
    json!({"report": STANDARD.encode(report.encode_to_vec())}).to_string()
}

impl Survey {
    /// Asks the `declared` members, and all members that any reachable member lists. The `relayed` reports count for
    /// members that do not respond. Blocks until each has responded or timed out.
    pub fn gather(
        own: RunningMember,
        relayed: Vec<RunningMember>,
        declared: &[DeclaredMember],
        dialer: Dialer,
    ) -> Self {
        let (cluster_id, dialer) = (own.cluster_id, Arc::new(dialer));
        Self::gather_with(own, relayed, declared, |urls| {
            let dialer = Arc::clone(&dialer);
            let ask = move |url: &String| probe(cluster_id, |path| http_get_within(url, path, &dialer.0, dialer.1));
            fan_out(urls, ask).collect()
        })
    }

    fn gather_with(
        own: RunningMember,
        mut relayed: Vec<RunningMember>,
        declared: &[DeclaredMember],
        ask: impl Fn(Vec<String>) -> BTreeMap<String, Found>,
    ) -> Self {
        relayed.retain(|report| report.cluster_id == own.cluster_id);
        let (mut found, mut survivors) = (BTreeMap::new(), vec![own]);
        // A member that is about to start has bound its own peer URLs, but does not respond there.
        let own_entry = tables(&survivors).find_map(|table| table.member(survivors[0].id));
        for url in own_entry.iter().flat_map(|own| &own.peer_urls) {
            found.insert(url.clone(), Found::Running(survivors[0].clone().into()));
        }
        for _ in 0..ROUNDS_MAX {
            let listed = tables(&survivors)
                .chain(tables(&relayed))
                .flat_map(|table| &table.members);
            let others = listed.filter(|member| member.id != survivors[0].id);
            let urls = (others.map(|member| &member.peer_urls)).chain(declared.iter().map(|member| &member.peer_urls));
            let urls: BTreeSet<&String> = urls.flatten().filter(|url| !found.contains_key(*url)).collect();
            for (url, response) in ask(urls.into_iter().cloned().collect()) {
                if let Found::Running(report) = &response {
                    add_if_new(&mut survivors, (**report).clone());
                }
                found.insert(url, response);
            }
        }
        for report in relayed {
            add_if_new(&mut survivors, report);
        }
        let members = known_members(&survivors, declared, &found).into_iter();
        let mut members: Vec<_> = members.map(|member| surveyed(member, &survivors, &found)).collect();
        members.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
        Self {
            survivors,
            members,
            declared: declared.to_vec(),
        }
    }

    /// Fails if the members have a leader or can elect one. A member that serves no report counts as a willing voter.
    pub fn check_quorum_is_lost(&self) -> Result<(), Refusal> {
        quorum_loss::check_quorum_is_lost(&self.survivors)?;
        let is_silent = |id: u64| self.without_report().any(|member| member.id == id);
        let is_unfenced = |id: u64| self.survivors.iter().any(|other| other.id == id && !other.is_fenced);
        for table in tables(&self.survivors) {
            let votes = table
                .voters()
                .filter(|voter| is_silent(voter.id) || is_unfenced(voter.id));
            if let Some(silent) = table.voters().find(|voter| is_silent(voter.id))
                && votes.count() > table.voters().count() / 2
            {
                return Err(Refusal::QuorumReachable(silent.id));
            }
        }
        Ok(())
    }

    /// Returns the report of the member that must continue alone, or else the reason and the operator's next step.
    /// `named` is the name or hexadecimal ID of the operator's choice, or empty.
    pub fn choose(&self, named: &str) -> Result<&RunningMember, String> {
        self.check_quorum_is_lost().map_err(|refusal| self.explain(refusal))?;
        let id = u64::from_str_radix(named, 16).ok();
        let matching = self.members.iter().filter(|m| m.name == named || Some(m.id) == id);
        // A replacement has the name of the member that it replaces.
        let matching = matching.max_by_key(|member| (member.report.is_some(), !member.is_learner));
        let named = match (named, matching, self.without_report().next()) {
            ("", _, None) => None,
            ("", _, Some(silent)) => {
                return Err(format!(
                    "{} may have the newest data, but does not say what it holds: it runs an earlier release, is \
                     still starting, or has lost its files. Upgrade it or follow 'dipperctl doctor', and try again, or \
                     give up its data by naming a member with --member",
                    self.name(silent.id)
                ));
            }
            (_, Some(member), _) => Some(member.id),
            (_, None, _) => return Err(format!("no member has the name or ID {named:?}. Check --member")),
        };
        let chosen = quorum_loss::choose_survivor(&self.survivors, named).map_err(|refusal| self.explain(refusal))?;
        let known = self.members.iter().find(|member| member.id == chosen);
        let known = known.expect("every survivor is known");
        let member = Member {
            id: chosen,
            name: known.name.clone(),
            peer_urls: known.peer_urls.clone(),
            ..Member::default()
        };
        quorum_loss::check_is_declared(&member, &self.declared).map_err(|refusal| self.explain(refusal))?;
        let report = self.survivors.iter().find(|survivor| survivor.id == chosen);
        Ok(report.expect("the chosen member is a survivor"))
    }

    /// Returns the peer URLs of the other members that run in this cluster.
    pub fn responding_urls(&self) -> Vec<String> {
        let others = self.members.iter().filter(|member| member.id != self.survivors[0].id);
        let running = others.filter(|member| [State::Running, State::NoReport].contains(&member.state()));
        running.filter_map(|member| member.peer_urls.first().cloned()).collect()
    }

    fn without_report(&self) -> impl Iterator<Item = &SurveyedMember> {
        self.members.iter().filter(|member| member.state() == State::NoReport)
    }

    fn name(&self, id: u64) -> String {
        let named = self.members.iter().find(|m| m.id == id && !m.name.is_empty());
        named.map_or_else(|| MemberId(id).to_string(), |member| member.name.clone())
    }

    fn explain(&self, refusal: Refusal) -> String {
        match refusal {
            Refusal::HasLeader(id) => format!(
                "the cluster has a leader, according to {}, so there is nothing to recover. If members failed only \
                 seconds ago, try again. Otherwise run 'dipperctl doctor'",
                self.name(id)
            ),
            Refusal::QuorumReachable(id) => format!(
                "a quorum is reachable: {} and the other running members can elect a leader. Wait for the election. If \
                 there is none, run 'dipperctl doctor' and check the network between the peer URLs, or stop the members \
                 whose data you give up",
                self.name(id)
            ),
            Refusal::NoData => {
                "no running member has data. Start a member that has its data, or restore a backup with \
                                'dipperctl snapshot restore'"
                    .to_owned()
            }
            Refusal::NotASurvivor(id) => format!(
                "{} is not running with data of this cluster. Start it, or name another member with --member",
                self.name(id)
            ),
            Refusal::Conflict(one, other) => format!(
                "{} and {} have different histories, and each may have acknowledged writes that the other lacks. Name \
                 the one to keep with --member",
                self.name(one),
                self.name(other)
            ),
            Refusal::Undeclared(id) => format!(
                "{} is not declared, so the other members would not find it. Add it to the list on all members and try \
                 again, or name a declared member with --member",
                self.name(id)
            ),
            Refusal::AlreadyChosen(id) => format!(
                "an earlier recovery chose {}, which is unreachable now and may be about to serve. Wait for it, or start \
                 it, and try again. If it is lost for good, name another member with --member",
                self.name(id)
            ),
        }
    }
}

/// Finds out what responds to `get`, the requests to one peer URL.
fn probe(cluster_id: u64, get: impl Fn(&str) -> Result<Page, String>) -> Found {
    let why = match get("/members") {
        Ok(page) if page.cluster_id == cluster_id => {
            let report = get(PAGE).ok().and_then(|page| decode::<RunningMember>(&page));
            // A member has no lineage until the first iteration of its Raft loop.
            let report = report.filter(|report| report.cluster_id == cluster_id && report.lineage.is_some());
            return report
                .map(Box::new)
                .map_or(Found::Other(State::NoReport, String::new()), Found::Running);
        }
        Ok(page) => return Found::Other(State::OtherCluster, ClusterId(page.cluster_id).to_string()),
        Err(why) if why == "timed out" => return Found::Other(State::Unreachable, why),
        Err(why) => why,
    };
    // The report's proof is not checked, because no decision depends on why a member waits.
    let waiting = get(&format!("{}{}", auto::PAGE, Incarnation::random())).ok();
    match waiting.and_then(|page| decode::<MembershipReport>(&page)?.state) {
        Some(membership_report::State::Empty(_)) => Found::Other(State::Empty, String::new()),
        Some(membership_report::State::Damaged(_)) => Found::Other(State::Damaged, String::new()),
        Some(membership_report::State::Removed(_)) => Found::Other(State::Removed, String::new()),
        Some(membership_report::State::Running(_)) => Found::Other(State::NoReport, String::new()),
        None => Found::Other(State::Unreachable, why),
    }
}

pub fn decode<M: Message + Default>(page: &Page) -> Option<M> {
    let body: Value = serde_json::from_str(&page.body).ok()?;
    M::decode(&STANDARD.decode(body["report"].as_str()?).ok()?[..]).ok()
}

fn tables(reports: &[RunningMember]) -> impl Iterator<Item = &Membership> {
    reports.iter().filter_map(|report| report.table.as_ref())
}

fn add_if_new(survivors: &mut Vec<RunningMember>, report: RunningMember) {
    if survivors.iter().all(|known| known.id != report.id) {
        survivors.push(report);
    }
}

/// Returns the members that run, those that a survivor lists and none has removed, and the other declared ones.
fn known_members(
    survivors: &[RunningMember],
    declared: &[DeclaredMember],
    found: &BTreeMap<String, Found>,
) -> Vec<Member> {
    let mut by_age: Vec<&RunningMember> = survivors.iter().collect();
    by_age.sort_by_key(|survivor| survivor.applied);
    let listed = by_age.iter().filter_map(|survivor| survivor.table.as_ref());
    // The entry of the newest table wins.
    let mut known: BTreeMap<u64, Member> = (listed.flat_map(|table| &table.members))
        .map(|member| (member.id, member.clone()))
        .collect();
    known.retain(|id, _| {
        survivors.iter().any(|survivor| survivor.id == *id)
            || !tables(survivors).any(|table| table.removed.contains(id))
    });
    for &RunningMember { id, .. } in survivors {
        known.entry(id).or_default().id = id;
    }
    // A disk may run on a new host, whose name and address no leader has recorded yet.
    for DeclaredMember { name, peer_urls } in declared {
        for response in peer_urls.iter().filter_map(|url| found.get(url)) {
            if let Found::Running(report) = response
                && let Some(member) = known.get_mut(&report.id)
            {
                (member.name, member.peer_urls) = (name.clone(), peer_urls.clone());
            }
        }
    }
    let mut known: Vec<Member> = known.into_values().collect();
    for DeclaredMember { name, peer_urls } in declared {
        let is_same = |member: &&mut Member| member.name == *name || member.peer_urls == *peer_urls;
        match known.iter_mut().find(is_same) {
            Some(member) => member.name.clone_from(name),
            None => known.push(Member {
                name: name.clone(),
                peer_urls: peer_urls.clone(),
                ..Member::default()
            }),
        }
    }
    known
}

fn surveyed(member: Member, survivors: &[RunningMember], found: &BTreeMap<String, Found>) -> SurveyedMember {
    let report = survivors.iter().find(|survivor| survivor.id == member.id).cloned();
    let at_urls = member.peer_urls.iter().filter_map(|url| found.get(url));
    let states = at_urls.map(|found| match found {
        Found::Running(other) => (State::Unreachable, format!("member {} has its URL", MemberId(other.id))),
        Found::Other(state, detail) => (*state, detail.clone()),
    });
    let (state, detail) = match report {
        Some(_) => (State::Running, String::new()),
        None => (states.max_by_key(|(state, _)| *state != State::Unreachable)).unwrap_or_default(),
    };
    SurveyedMember {
        id: member.id,
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        is_learner: member.is_learner,
        state: state.into(),
        detail,
        report,
    }
}
