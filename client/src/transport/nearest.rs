//! Chooses the members that serve reads, from a periodic survey of their round-trip times and health.
//!
//! A serializable read costs one round trip, so it goes to the nearest healthy member. A linearizable read at a
//! follower also costs that follower's round trip to the leader. The detour adds at most two round trips between the
//! client and the follower, so the follower gets these reads only if that is negligible. It then keeps the responses
//! off the long link and the load off the leader.
//!
//! A survey contacts no other member while the preferred one is healthy and local, as in a single data centre.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::time::Instant;

use crate::{
    Writes,
    transport::{
        Transport,
        health::ROUND_TRIP_SAMPLES,
        probe::{Job, Report, probe},
        route::{Endpoint, Route},
    },
};

/// Interval between surveys, while the client is in use.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
/// The same after a response from a member that is drained or has no leader.
const URGENT_SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// Largest round-trip time within a data centre, and the smallest gain for which reads move.
const LOCAL: Duration = Duration::from_millis(1);

/// A healthy member.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    /// The index of the member's endpoint in the survey. The preferred endpoint has 0.
    at: usize,
    round_trip: Duration,
    is_leader: bool,
}

/// The indexes of the endpoints that get reads.
#[derive(Debug, PartialEq, Eq)]
struct Choice {
    nearest: usize,
    /// The leader, if linearizable reads go there and not to the nearest member.
    leader: Option<usize>,
}

/// The member that gets linearizable reads before a survey.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Linearizable {
    AtNearest,
    AtLeader,
}

/// Starts a survey if one is due. `served` has just responded to a call that began at `now`.
pub(crate) fn survey_if_due(transport: &Transport, served: &Endpoint, now: Instant) {
    let interval = if is_unwell(served) {
        URGENT_SURVEY_INTERVAL
    } else {
        SURVEY_INTERVAL
    };
    if transport.route.begin_survey(now, interval) {
        let (route, writes) = (Arc::clone(&transport.route), transport.options.writes);
        transport.probes.start(Job::Survey, async move {
            if writes == Writes::ToLeader {
                tokio::join!(survey(&route), notice_undrain(&route));
            } else {
                notice_undrain(&route).await;
            }
        });
    }
}

/// Probes the drained endpoints. They get no calls, so no other response would show that the drain has ended.
async fn notice_undrain(route: &Route) {
    let endpoints = route.endpoints();
    let drained = endpoints.iter().filter(|endpoint| endpoint.health().is_drained());
    join_all(drained.map(|endpoint| probe(endpoint))).await;
}

async fn survey(route: &Route) {
    let endpoints = route.survey_order();
    let is_settled = || endpoints[0].health().round_trip() <= LOCAL && !is_unwell(&endpoints[0]);
    if is_settled() {
        return route.set_read_leader(None);
    }
    let Some(first) = measure(&endpoints[0]).await else {
        return;
    };
    route.record_term(first.cluster_id, first.term);
    if is_settled() {
        return route.set_read_leader(None);
    }
    let before = match route.read_leader() {
        Some(_) => Linearizable::AtLeader,
        None => Linearizable::AtNearest,
    };
    let candidate = |at: usize, report: Report| {
        let endpoint = &endpoints[at];
        (report.is_healthy && report.cluster_id == first.cluster_id && !route.avoids(endpoint)).then(|| Candidate {
            at,
            round_trip: endpoint.health().round_trip(),
            is_leader: report.is_from_leader(),
        })
    };
    let mut candidates = Vec::from_iter(candidate(0, first));
    let others = endpoints.iter().enumerate().skip(1);
    let mut reports: FuturesUnordered<_> = others
        .map(|(at, endpoint)| async move { (at, measure(endpoint).await) })
        .collect();
    let mut preferred = 0;
    // Act on each report, so that a distant or unreachable member does not hold up the move to a near one.
    while let Some((at, report)) = reports.next().await {
        candidates.extend(report.and_then(|report| candidate(at, report)));
        let Some(choice) = choose(&candidates, preferred, before) else {
            continue;
        };
        if choice.nearest != preferred {
            preferred = choice.nearest;
            route.prefer(&endpoints[preferred]);
        }
        if reports.is_empty() || candidates.iter().any(|candidate| candidate.is_leader) {
            route.set_read_leader(choice.leader.map(|at| Arc::clone(&endpoints[at])));
        }
    }
}

/// Probes `endpoint` until there are enough round trips for an estimate, and returns the last report.
async fn measure(endpoint: &Endpoint) -> Option<Report> {
    let mut report = probe(endpoint).await?;
    for _ in endpoint.health().round_trip_count()..ROUND_TRIP_SAMPLES {
        if endpoint.health().round_trip() <= LOCAL {
            break;
        }
        report = probe(endpoint).await?;
    }
    Some(report)
}

fn is_unwell(endpoint: &Endpoint) -> bool {
    endpoint.health().is_drained() || endpoint.health().is_leaderless.load(Relaxed)
}

fn choose(candidates: &[Candidate], preferred: usize, before: Linearizable) -> Option<Choice> {
    let least = candidates.iter().map(|candidate| candidate.round_trip).min()?;
    // The margin keeps jitter from moving reads, and keeps clients spread over members that are equally near.
    let is_near = |candidate: &&Candidate| candidate.round_trip <= least + least / 4 + LOCAL;
    let near = candidates.iter().filter(is_near);
    let nearest = near.min_by_key(|candidate| (candidate.at != preferred, candidate.at))?;
    let is_one_site = candidates.iter().all(|candidate| is_near(&candidate));
    // The detour through the nearest member costs at most 25%. Reads return to it only once that is down to 17%.
    let ratio = match before {
        Linearizable::AtNearest => 8,
        Linearizable::AtLeader => 12,
    };
    let is_detour_cheap = |leader: &Candidate| nearest.round_trip <= LOCAL.max(leader.round_trip / ratio);
    let leader = candidates.iter().find(|candidate| candidate.is_leader);
    let leader = leader.filter(|leader| !is_one_site && leader.at != nearest.at && !is_detour_cheap(leader));
    Some(Choice {
        nearest: nearest.at,
        leader: leader.map(|leader| leader.at),
    })
}

#[cfg(test)]
mod tests {
    use super::{Linearizable::*, *};

    #[test]
    fn reads_move_only_for_a_clear_gain() {
        // The round trips are in microseconds. The first member is the preferred one, and the last is the leader.
        for (round_trips, before, nearest, leader) in [
            ([900, 100, 300], AtNearest, 0, None),
            ([50_000, 45_000, 48_000], AtNearest, 0, None),
            ([2_000, 200, 30_000], AtNearest, 1, None),
            ([30_000, 2_000, 200], AtNearest, 2, None),
            ([36_000, 30_000, 90_000], AtNearest, 0, Some(2)),
            ([40_000, 30_000, 90_000], AtNearest, 1, Some(2)),
            ([2_000, 30_000, 2_100], AtNearest, 0, Some(2)),
            ([10_000, 90_000, 100_000], AtNearest, 0, None),
            ([10_000, 90_000, 100_000], AtLeader, 0, Some(2)),
            ([8_000, 90_000, 100_000], AtLeader, 0, None),
        ] {
            let candidates = [0, 1, 2].map(|at| Candidate {
                at,
                round_trip: Duration::from_micros(round_trips[at]),
                is_leader: at == 2,
            });
            let choice = choose(&candidates, 0, before);
            assert_eq!(choice, Some(Choice { nearest, leader }), "{round_trips:?} {before:?}");
        }
    }
}
