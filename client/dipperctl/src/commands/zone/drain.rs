//! `zone drain`: checks that the other zones are up, drains a zone, and waits until its leader and clients have left.
//!
//! Only a member knows how many clients it still has, so each member of the zone is polled directly. All other requests
//! go to members outside the drained zones.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use dipper_client::{
    Client,
    cluster::{ZoneListRequest, ZoneListResponse, ZoneMember},
};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{
    report::{self, name},
    request::{LOCAL, check_known, explain, list},
};
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::{go_format, print_note},
    support::member_clients::cause,
};

/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between progress lines. The number of clients can change at every check.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The flags of `zone drain`.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub timeout: Duration,
    pub force: bool,
}

pub async fn run(global: &Global, client: Client, zone: &str, options: Options) -> Result<(), Failure> {
    let before = list(&client, true).await?;
    check_known(&before, zone)?;
    let (inside, others): (Vec<_>, Vec<_>) = (Direct::all(global, &before).await?)
        .into_iter()
        .filter(|member| member.listed.zone == zone || member.is_voter_in_service(&before))
        .partition(|member| member.listed.zone == zone);
    let (up, down) = probe(&others).await;
    // Repeating the command only resumes the wait, so there is nothing to refuse.
    let is_resumed = before.drained.iter().any(|drained| drained == zone);
    // Without labels the cluster refuses the drain and says why.
    let has_labels = !report::labels(&before).is_empty();
    if !down.is_empty() && !options.force && !is_resumed && has_labels {
        let text = format!(
            "zone {zone} was not drained, because the cluster would depend on voters that are down: {}. Start them, or \
             use --force",
            down.join("; ")
        );
        return Err(Failure::new(Exit::Error, text));
    }
    let client = if up.is_empty() { client } else { global.client_of(&up)? };
    if let Err(error) = client.zone_drain(zone).await {
        return Err(explain(&client, error, &[zone.to_owned()]).await);
    }
    let after = wait(&client, &inside, zone, options.timeout).await?;
    report::change(global.output()?, &after, &format!("Zone {zone} is drained"))
}

/// A member and a client that is connected only to it.
struct Direct {
    listed: ZoneMember,
    endpoints: Vec<String>,
    /// `None` if the member has never started, and so has no client URL.
    client: Option<Client>,
}

impl Direct {
    /// Returns every member. A member that responds at one of `--endpoints` is contacted there, because its advertised
    /// URLs may work only on other machines.
    async fn all(global: &Global, zones: &ZoneListResponse) -> Result<Vec<Self>, Failure> {
        let identify = async |endpoint: &String| {
            let client = global.client_of(&[endpoint]).ok()?;
            let client = client.with_deadline(global.options().connect_timeout);
            Some((
                client.zone_list_with(LOCAL).await.ok()?.header?.member_id,
                endpoint.clone(),
            ))
        };
        let given = join_all(global.endpoints.iter().map(identify)).await;
        let given: BTreeMap<u64, String> = given.into_iter().flatten().collect();
        let members = zones.members.iter().map(|listed| {
            let endpoints = (given.get(&listed.id))
                .map_or_else(|| global.usable_urls(&listed.client_ur_ls), |url| vec![url.clone()]);
            let client = (!endpoints.is_empty()).then(|| global.client_of(&endpoints));
            Ok(Self {
                listed: listed.clone(),
                client: client.transpose()?,
                endpoints,
            })
        });
        members.collect()
    }

    fn is_voter_in_service(&self, zones: &ZoneListResponse) -> bool {
        !self.listed.is_learner && !zones.drained.contains(&self.listed.zone)
    }

    /// Returns this member's response, or a text that names the member and the failure.
    async fn zones(&self, request: ZoneListRequest) -> Result<ZoneListResponse, String> {
        let member = name(&self.listed);
        let client = (self.client.as_ref()).ok_or_else(|| format!("{member} has never started"))?;
        let failed = |why: String| format!("{member} at {} ({why})", self.endpoints.join(","));
        let zones = client
            .zone_list_with(request)
            .await
            .map_err(|error| failed(cause(error)))?;
        match zones.header {
            _ if zones.is_paused => Err(failed("it is paused, because its disk is full".to_owned())),
            Some(header) if header.member_id == self.listed.id => Ok(zones),
            _ => Err(failed("another member responds there".to_owned())),
        }
    }
}

/// Returns the endpoints of the `voters` that are up, and a text for each of the others. The read is linearizable, so a
/// voter that is cut off from the leader counts as down.
async fn probe(voters: &[Direct]) -> (Vec<String>, Vec<String>) {
    let requests = voters
        .iter()
        .map(|voter| voter.zones(ZoneListRequest { linearizable: true }));
    let (mut up, mut down) = (Vec::new(), Vec::new());
    for (voter, response) in voters.iter().zip(join_all(requests).await) {
        match response {
            Ok(_) => up.extend(voter.endpoints.iter().cloned()),
            Err(why) => down.push(why),
        }
    }
    (up, down)
}

/// Prints progress until the leader and the clients have left the zone. Interrupting dipperctl does not end the drain.
async fn wait(client: &Client, inside: &[Direct], zone: &str, timeout: Duration) -> Result<ZoneListResponse, Failure> {
    let began = Instant::now();
    let mut shown: Option<(String, Instant)> = None;
    loop {
        let responses = join_all(inside.iter().map(|member| member.zones(LOCAL))).await;
        // The leader is read last, because a member that is down delays the responses above.
        let zones = client.zone_list().await.map_err(cause);
        if (zones.as_ref()).is_ok_and(|zones| !zones.drained.iter().any(|drained| drained == zone)) {
            let text = format!("zone {zone} was undrained while this command was waiting");
            return Err(Failure::new(Exit::Error, text));
        }
        let clients = inside.iter().zip(&responses);
        let clients = clients.filter_map(|(member, own)| clients_left(&member.listed, own.as_ref().ok()?));
        let remaining: Vec<_> = leader_left(&zones, zone).into_iter().chain(clients).collect();
        if let (Ok(zones), true) = (zones, remaining.is_empty()) {
            for why in responses.iter().filter_map(|response| response.as_ref().err()) {
                print_note(&format!("Warning: cannot check for remaining clients: {why}"));
            }
            return Ok(zones);
        }
        let remaining = remaining.join("; ");
        if began.elapsed() >= timeout {
            let text = format!(
                "zone {zone} is not empty after {}: {remaining}.\n'dipperctl top' shows the clients; they may have \
                 no endpoint in another zone, wait for a lock, or use a library that cannot leave.\nThe zone stays drained: repeat this command to keep waiting, or cancel \
                 with 'dipperctl zone undrain {zone}'.",
                go_format::duration(timeout)
            );
            return Err(Failure::new(Exit::Error, text));
        }
        if (shown.as_ref()).is_none_or(|(last, at)| *last != remaining && at.elapsed() >= PROGRESS_INTERVAL) {
            print_note(&format!("Waiting: {remaining} ..."));
            shown = Some((remaining, Instant::now()));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns why the leader is not known to be outside `zone`, or `None` if it is.
fn leader_left(zones: &Result<ZoneListResponse, String>, zone: &str) -> Option<String> {
    let zones = match zones {
        Ok(zones) => zones,
        Err(why) => return Some(format!("the leader is unknown ({why})")),
    };
    match zones.members.iter().find(|member| member.id == zones.leader) {
        Some(leader) if leader.zone == zone => Some(format!("{} is still the leader", name(leader))),
        Some(_) => None,
        None => Some("there is no leader".to_owned()),
    }
}

/// Returns why `member` may still have clients according to its `own` response, or `None` if it has none.
fn clients_left(member: &ZoneMember, own: &ZoneListResponse) -> Option<String> {
    // A member counts its clients only once it knows that it is drained.
    if !own.drained.contains(&member.zone) {
        return Some(format!("{} has not applied the drain yet", name(member)));
    }
    match own.clients_remaining {
        0 => None,
        // A member also reports 1 while clients can still arrive.
        1 => Some(format!("{} may still have a client", name(member))),
        count => Some(format!("{} has {count} client connections", name(member))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zones(leader: u64, drained: &[&str], clients_remaining: u64) -> ZoneListResponse {
        let member = |id, zone: &str| ZoneMember {
            id,
            name: format!("m{id}"),
            zone: zone.to_owned(),
            ..ZoneMember::default()
        };
        ZoneListResponse {
            members: vec![member(1, "a"), member(2, "b")],
            drained: drained.iter().map(|&zone| zone.to_owned()).collect(),
            leader,
            clients_remaining,
            ..ZoneListResponse::default()
        }
    }

    #[test]
    fn drain_waits_for_a_leader_outside_the_zone() {
        for (response, wanted) in [
            (Ok(zones(1, &["a"], 0)), Some("m1 is still the leader")),
            (Ok(zones(0, &["a"], 0)), Some("there is no leader")),
            (Err("refused".to_owned()), Some("the leader is unknown (refused)")),
            (Ok(zones(2, &["a"], 0)), None),
        ] {
            assert_eq!(leader_left(&response, "a").as_deref(), wanted);
        }
    }

    #[test]
    fn zero_clients_count_only_after_the_member_has_applied_the_drain() {
        for (own, wanted) in [
            (zones(2, &[], 0), Some("m1 has not applied the drain yet")),
            (zones(2, &["a"], 3), Some("m1 has 3 client connections")),
            (zones(2, &["a"], 1), Some("m1 may still have a client")),
            (zones(2, &["a"], 0), None),
        ] {
            assert_eq!(clients_left(&own.members[0], &own).as_deref(), wanted);
        }
    }
}
