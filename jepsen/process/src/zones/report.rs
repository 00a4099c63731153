//! The results of the trials: their Markdown tables, and the conditions that Dipper must meet.

use std::{
    collections::{BTreeSet, HashMap},
    fmt,
    ops::Range,
    time::Duration,
};

use super::{
    Store,
    application::{Kind, Request},
    wan::Zone,
};

/// Targets for Dipper's time without writes in the surviving near zone. They are reported but not enforced, because
/// they depend on the machine.
const GAP_MEDIAN_TARGET_MS: f64 = 1000.0;
const GAP_WORST_TARGET_MS: f64 = 2000.0;

/// The result of one trial.
#[derive(Debug)]
pub struct Measurement {
    pub store: Store,
    pub far_delay: Duration,
    /// Ping times between the near zones, and to the far zone.
    pub round_trips_ms: (f64, f64),
    /// Number of new terms before the first loss.
    pub idle_elections: u64,
    /// The requests that began in this period count towards the latency.
    pub latency_window: Range<u64>,
    pub losses: Vec<Loss>,
    pub requests: Vec<Request>,
    /// The keys of the acknowledged writes that a member lacks.
    pub lost_writes: BTreeSet<String>,
}

/// One loss of the leader's zone.
#[derive(Debug)]
pub struct Loss {
    pub zone: Zone,
    /// The time without writes in the surviving near zone, in the far zone, and for the pinned client.
    pub gaps_ms: [f64; 3],
    pub first_leader: Zone,
    pub terms_to_first_leader: u64,
    /// Number of new terms until the zone returns, including leader transfers.
    pub terms_while_down: u64,
    pub leader_while_down: Zone,
    /// Dipper's first preference when the zone returns.
    pub preferred_after_return: Zone,
    pub leader_after_return: Zone,
    /// The time from the zone's restart until it leads again, if it is still the first preference.
    pub return_time: Option<Duration>,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [near, far, pinned] = self.gaps_ms;
        write!(
            f,
            "zone {}; no writes for {near:.0} ms (far {far:.0}, pinned {pinned:.0}); leader in {} at term +{}, \
             then in {} at term +{}, and in {} after the return",
            self.zone,
            self.first_leader,
            self.terms_to_first_leader,
            self.leader_while_down,
            self.terms_while_down,
            self.leader_after_return
        )
    }
}

/// Returns the keys of the acknowledged writes that `stored` does not hold at the acknowledged revision.
pub fn lost_writes(requests: &[Request], stored: &HashMap<String, i64>) -> Vec<String> {
    let is_lost = |write: &&Request| (write.outcome.as_ref()).is_ok_and(|at| stored.get(&write.key) != Some(at));
    let writes = requests.iter().filter(|request| request.kind.is_write());
    writes.filter(is_lost).map(|write| write.key.clone()).collect()
}

impl Measurement {
    /// Returns the conditions that Dipper failed to meet. etcd is measured only for comparison.
    pub fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        if self.store != Store::Dipper {
            return violations;
        }
        if let Some(key) = self.lost_writes.first() {
            let count = self.lost_writes.len();
            violations.push(format!("{count} acknowledged writes were lost, such as {key}"));
        }
        if let Some((read, error)) = self.failed_reads().next() {
            violations.push(format!(
                "{} reads failed, the first in zone {} after {:.1} s of the run: {error}",
                self.failed_reads().count(),
                read.zone,
                read.ended as f64 / 1e9
            ));
        }
        if self.idle_elections > 0 {
            violations.push(format!("{} elections without a fault", self.idle_elections));
        }
        for (loss, number) in self.losses.iter().zip(1..) {
            for (when, actual, best) in [
                ("during", loss.leader_while_down, loss.zone.fallback()),
                ("after", loss.leader_after_return, loss.preferred_after_return),
            ] {
                if actual != best {
                    violations.push(format!(
                        "{when} loss {number}, the leader was in zone {actual} instead of {best}"
                    ));
                }
            }
        }
        violations
    }

    fn reads(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(|request| !request.kind.is_write())
    }

    fn failed_reads(&self) -> impl Iterator<Item = (&Request, &String)> {
        self.reads()
            .filter_map(|read| Some((read, read.outcome.as_ref().err()?)))
    }

    fn acknowledged_writes(&self) -> usize {
        let is_acknowledged = |request: &&Request| request.kind.is_write() && request.outcome.is_ok();
        self.requests.iter().filter(is_acknowledged).count()
    }

    /// Formats p50 and p99. A failed request counts with the time that it took to fail.
    fn latency(&self, zone: Zone, kind: Kind) -> String {
        let measured = |request: &&Request| {
            (request.zone, request.kind) == (zone, kind) && self.latency_window.contains(&request.began)
        };
        let requests = self.requests.iter().filter(measured);
        let times: Vec<f64> = requests.map(|each| (each.ended - each.began) as f64 / 1e6).collect();
        let [p50, p99] = percentiles(times, [50, 99]).map(|ms| format!("{ms:.*}", usize::from(ms < 10.0)));
        format!("{p50} / {p99}")
    }

    fn median_and_worst(&self, value: impl Fn(&Loss) -> Option<f64>) -> [f64; 2] {
        percentiles(self.losses.iter().filter_map(value).collect(), [50, 100])
    }

    fn spread(&self, decimals: usize, value: impl Fn(&Loss) -> Option<f64>) -> String {
        match self.median_and_worst(value) {
            [median, _] if median.is_nan() => "n/a".to_owned(),
            [median, worst] => format!("{median:.decimals$} / {worst:.decimals$}"),
        }
    }

    fn gap(&self, probe: usize) -> String {
        self.spread(2, |loss| Some(loss.gaps_ms[probe] / 1000.0))
    }

    fn meets_gap_target(&self) -> String {
        let [median, worst] = self.median_and_worst(|loss| Some(loss.gaps_ms[0]));
        let is_met = median < GAP_MEDIAN_TARGET_MS && worst < GAP_WORST_TARGET_MS;
        if is_met { "yes" } else { "no" }.to_owned()
    }

    fn share(&self, holds: impl Fn(&Loss) -> bool) -> String {
        let count = self.losses.iter().filter(|loss| holds(loss)).count();
        format!("{count} of {}", self.losses.len())
    }

    fn placed_after_return(&self) -> String {
        match self.store {
            Store::Dipper => self.share(|loss| loss.leader_after_return == loss.preferred_after_return),
            Store::Etcd => "n/a".to_owned(),
        }
    }
}

/// Returns nearest-rank percentiles, or NaN if there are no values.
fn percentiles(mut values: Vec<f64>, percents: [usize; 2]) -> [f64; 2] {
    values.sort_by(f64::total_cmp);
    percents.map(|percent| {
        let rank = (values.len() * percent).div_ceil(100);
        rank.checked_sub(1).map_or(f64::NAN, |index| values[index])
    })
}

/// The rows of the table of losses, each with the function that formats its cells.
const LOSS_ROWS: &[(&str, fn(&Measurement) -> String)] = &[
    ("Seconds without writes, near zone", |m| m.gap(0)),
    ("Seconds without writes, far zone", |m| m.gap(1)),
    ("Seconds without writes, pinned client", |m| m.gap(2)),
    ("Near zone under 1 s / 2 s", Measurement::meets_gap_target),
    ("Terms until the first leader", |m| {
        m.spread(0, |loss| Some(loss.terms_to_first_leader as f64))
    }),
    ("Terms while the zone is down", |m| {
        m.spread(0, |loss| Some(loss.terms_while_down as f64))
    }),
    ("Acknowledged writes lost", |m| {
        format!("{} of {}", m.lost_writes.len(), m.acknowledged_writes())
    }),
    ("Failed reads", |m| {
        format!("{} of {}", m.failed_reads().count(), m.reads().count())
    }),
    ("Idle elections", |m| m.idle_elections.to_string()),
    ("First leader in a near zone", |m| {
        m.share(|loss| loss.first_leader != Zone::Far)
    }),
    ("Final leader in a near zone, zone down", |m| {
        m.share(|loss| loss.leader_while_down != Zone::Far)
    }),
    ("Final leader in a near zone, zone back", |m| {
        m.share(|loss| loss.leader_after_return != Zone::Far)
    }),
    ("Final leader in the preferred zone", Measurement::placed_after_return),
    ("Seconds until the returned zone leads", |m| {
        m.spread(1, |loss| Some(loss.return_time?.as_secs_f64()))
    }),
];

/// Formats the latency table and the table of losses, with one column per measurement.
pub fn markdown(measurements: &[Measurement]) -> String {
    let row = |title: &str, cell: &dyn Fn(&Measurement) -> String| {
        let cells: Vec<String> = measurements.iter().map(cell).collect();
        format!("| {title} | {} |\n", cells.join(" | "))
    };
    let header = |title: &str| {
        let names = row(title, &|m| format!("{}, {} ms", m.store, m.far_delay.as_millis()));
        format!("{names}|{}\n", "---|".repeat(measurements.len() + 1))
    };
    let mut text = header("Latency in ms (p50 / p99), leader in zone a");
    text += &row("Ping from a to b", &|m| format!("{:.1}", m.round_trips_ms.0));
    text += &row("Ping from a to far", &|m| format!("{:.0}", m.round_trips_ms.1));
    for (name, kind) in [
        ("Write", Kind::Write),
        ("Linearizable read", Kind::LinearizableRead),
        ("Serializable read", Kind::SerializableRead),
    ] {
        for zone in Zone::ALL {
            text += &row(&format!("{name} from {zone}"), &|m| m.latency(zone, kind));
        }
    }
    text += "\n";
    text += &header("Loss of the leader's zone (median / worst)");
    for (title, cell) in LOSS_ROWS {
        text += &row(title, cell);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(kind: Kind, key: &str, outcome: Result<i64, &str>) -> Request {
        Request {
            zone: Zone::B,
            kind,
            key: key.to_owned(),
            began: 0,
            ended: 3_000_000,
            outcome: outcome.map_err(str::to_owned),
        }
    }

    /// A slow failover with a failed write, in which the far zone led for a while. None of that is a violation.
    fn passing() -> Measurement {
        Measurement {
            store: Store::Dipper,
            far_delay: Duration::from_millis(15),
            round_trips_ms: (2.0, 30.0),
            idle_elections: 0,
            latency_window: 0..1,
            losses: vec![Loss {
                zone: Zone::A,
                gaps_ms: [2500.0, 2600.0, 700.0],
                first_leader: Zone::Far,
                terms_to_first_leader: 1,
                terms_while_down: 2,
                leader_while_down: Zone::B,
                preferred_after_return: Zone::A,
                leader_after_return: Zone::A,
                return_time: None,
            }],
            requests: vec![request(Kind::Write, "k", Err("timed out"))],
            lost_writes: BTreeSet::new(),
        }
    }

    #[test]
    fn each_violation_fails_dipper_but_not_etcd() {
        assert_eq!(passing().violations(), Vec::<String>::new());
        let cases: [(&str, fn(&mut Measurement)); 5] = [
            ("writes were lost", |m| m.lost_writes.extend(["k".to_owned()])),
            ("1 reads failed", |m| m.requests[0].kind = Kind::SerializableRead),
            ("without a fault", |m| m.idle_elections = 1),
            ("far instead of b", |m| m.losses[0].leader_while_down = Zone::Far),
            ("b instead of a", |m| m.losses[0].leader_after_return = Zone::B),
        ];
        for (expected, change) in cases {
            let mut measurement = passing();
            change(&mut measurement);
            let found = measurement.violations();
            assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
            measurement.store = Store::Etcd;
            assert_eq!(measurement.violations(), Vec::<String>::new());
        }
    }

    #[test]
    fn acknowledged_write_is_lost_if_missing_or_at_another_revision() {
        let requests = [
            request(Kind::Write, "kept", Ok(2)),
            request(Kind::Write, "moved", Ok(3)),
            request(Kind::PinnedWrite, "missing", Ok(4)),
            request(Kind::Write, "unacknowledged", Err("timed out")),
            request(Kind::LinearizableRead, "read", Ok(4)),
        ];
        let stored = HashMap::from([("kept".to_owned(), 2), ("moved".to_owned(), 5)]);
        assert_eq!(lost_writes(&requests, &stored), ["moved", "missing"]);
    }

    #[test]
    fn tables_show_percentiles_and_a_missed_target() {
        let mut measurement = passing();
        let lasting = |ms: u64| Request {
            ended: ms * 1_000_000,
            ..request(Kind::LinearizableRead, "k", Ok(1))
        };
        measurement.requests.extend((1..=200).rev().map(lasting));
        let text = markdown(&[measurement]);
        for row in [
            "| Linearizable read from b | 100 / 198 |",
            "| Seconds without writes, near zone | 2.50 / 2.50 |",
            "| Near zone under 1 s / 2 s | no |",
            "| First leader in a near zone | 0 of 1 |",
        ] {
            assert!(text.contains(row), "{row} is not in\n{text}");
        }
    }
}
