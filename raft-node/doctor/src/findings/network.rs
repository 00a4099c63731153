//! Checks the links between members: that they work, and their round trips, allowing for the distance.

use std::collections::BTreeSet;

use display::seconds;

use super::{Finding, ROLLING_RESTART, bad, ok};
use crate::{Cluster, Metrics, P99Bounds};

const CHECK: &str = "network";
const HISTOGRAM: &str = "etcd_network_peer_round_trip_time_seconds";
/// Threshold for the p99 between members that are close to each other.
const ROUND_TRIP_SECONDS_MAX: f64 = 0.1;

/// The round trips that one member has measured to another.
struct Link<'a> {
    /// The names of the measuring member and of its peer.
    ends: [&'a str; 2],
    p99: P99Bounds,
    /// The bounds of the fastest round trip since the member started. It shows the distance, without any queueing.
    fastest: (f64, f64),
    /// `None` for etcd and for releases that do not adapt their timing to the distance.
    election_timeout: Option<f64>,
    /// Whether the link leads from the leader to a voter. Only such links must fit the election timeout, because a
    /// follower derives its own from the distance to the leader alone.
    is_leader_to_voter: bool,
}

impl Link<'_> {
    fn is_slow(&self) -> bool {
        let explained_by_distance = self.election_timeout.map_or(0.0, |_| 2.0 * self.fastest.1);
        self.p99.lower >= ROUND_TRIP_SECONDS_MAX.max(explained_by_distance)
    }
}

pub fn network(cluster: &Cluster) -> Vec<Finding> {
    let links = links(cluster);
    let problems = [broken_links(cluster), slow_links(&links), short_timeout(&links)];
    let problems: Vec<_> = problems.into_iter().flatten().collect();
    match links.iter().map(|link| link.p99.upper).reduce(f64::max) {
        Some(p99) if problems.is_empty() => {
            vec![ok(
                CHECK,
                format!("Peer round-trip time p99 is at most {}", seconds(p99)),
            )]
        }
        _ => problems,
    }
}

fn links(cluster: &Cluster) -> Vec<Link<'_>> {
    let mut links = Vec::new();
    for (from, report) in cluster.reports() {
        links.extend(cluster.reports().filter_map(|(to, _)| {
            let labels = format!("To=\"{:x}\",", to.id);
            Some(Link {
                ends: [&from.name, &to.name],
                p99: report.now.sparse_p99(&report.before, HISTOGRAM, &labels)?,
                fastest: report.now.minimum(HISTOGRAM, &labels)?,
                election_timeout: report.now.get("dipper_election_timeout_seconds"),
                is_leader_to_voter: report.status.leader == from.id && !to.is_learner,
            })
        }));
    }
    links
}

/// Reports the pairs of running members of which one has had no connection to the other in both samples.
fn broken_links(cluster: &Cluster) -> Option<Finding> {
    let mut pairs = BTreeSet::new();
    for (from, report) in cluster.reports() {
        for (to, _) in cluster.reports() {
            let is_down = |metrics: &Metrics| metrics.peers().any(|peer| peer == (to.id, false));
            let is_refused = cluster.is_outdated(from) || cluster.is_outdated(to);
            if is_down(&report.before) && is_down(&report.now) && !is_refused {
                pairs.insert((from.name.as_str().min(&to.name), from.name.as_str().max(&to.name)));
            }
        }
    }
    let pairs: Vec<_> = pairs.iter().map(|(one, other)| format!("{one} and {other}")).collect();
    let text = format!(
        "The peer link is broken between these running members: {}",
        pairs.join("; ")
    );
    let step = "Check routes, firewalls and peer certificates between their peer URLs. Their logs show the error.";
    (!pairs.is_empty()).then(|| bad(CHECK, text).step(step))
}

/// Reports the slow links. If all of them involve one member, the finding names that member.
fn slow_links(links: &[Link]) -> Option<Finding> {
    let slow = || links.iter().filter(|link| link.is_slow());
    let shortest = slow().map(|link| link.p99.lower).reduce(f64::min)?;
    let names: BTreeSet<_> = slow().flat_map(|link| link.ends).collect();
    let is_common = |name: &&&str| names.len() > 2 && slow().all(|link| link.ends.contains(name));
    let between = match names.iter().find(is_common) {
        Some(name) => format!("{name} and its peers"),
        None => names.iter().copied().collect::<Vec<_>>().join(" and "),
    };
    let text = format!(
        "Peer round-trip time p99 is above {} between {between}",
        seconds(shortest)
    );
    Some(bad(CHECK, text).step("Check these hosts for packet loss, a saturated link and CPU contention."))
}

/// Reports an election timeout that is shorter than an election, which takes 2 round trips.
fn short_timeout(links: &[Link]) -> Option<Finding> {
    links.iter().filter(|link| link.is_leader_to_voter).find_map(|link| {
        let ([from, to], (round_trip, _)) = (link.ends, link.fastest);
        let timeout = link.election_timeout.filter(|timeout| *timeout < 2.0 * round_trip)?;
        let text = format!(
            "The election timeout of {from} is {}, but every round trip to {to} takes more than {}",
            seconds(timeout),
            seconds(round_trip)
        );
        let step = "Remove --election-timeout so that the timing follows the network, or set it to 4 round trips.";
        Some(bad(CHECK, text).step(step).step(ROLLING_RESTART))
    })
}
