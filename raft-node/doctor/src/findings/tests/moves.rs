//! Tests of the `moves` check.

use proto::node::{PrefixMove, Transfer};

use super::*;

const DAY_MS: u64 = 86_400_000;

/// Returns a cluster whose reports arrive `age_ms` after the time of [`record`].
fn cluster_after(age_ms: u64) -> Cluster {
    let mut cluster = cluster(&[Some(DIPPER)]);
    report_of(&mut cluster, 0).received_ms = (DAY_MS + age_ms).cast_signed();
    cluster
}

fn record(prefixes: &[&'static str]) -> Transfer {
    Transfer {
        prefixes: prefixes.iter().map(|&prefix| prefix.into()).collect(),
        other_endpoints: "other".to_owned(),
        time_ms: DAY_MS + 500,
        revision: 7,
        ..Transfer::default()
    }
}

fn moved(prefix: &'static str) -> PrefixMove {
    PrefixMove {
        prefixes: vec![prefix.into()],
        destination: "other".to_owned(),
        revision: 7,
        ..PrefixMove::default()
    }
}

#[test]
fn moved_cluster_names_its_destination_revision_and_time() {
    let mut cluster = cluster_after(0);
    cluster.transfers.departures = vec![record(&[])];
    let text = "The move to other closed this cluster at revision 7, at 1970-01-02T00:00:00Z";
    let (_, script) = find(&cluster, text);
    assert!(
        script.contains("--resume other") && script.contains("--abandon other"),
        "{script}"
    );
}

#[test]
fn source_of_a_prefix_names_the_destination_time_and_outcome() {
    let mut cluster = cluster_after(0);
    cluster.transfers.departures = vec![record(&["pods/"])];
    cluster.moves = vec![moved("pods/")];
    let text = "has not finished, so no cluster accepts their writes. They were closed here at 1970-01-02T00:00:00Z";
    assert_eq!(find(&cluster, text).0, Verdict::Bad);
    cluster.moves[0].is_confirmed = true;
    cluster.moves[0].is_finished = true;
    cluster.moves[0].removed_at = 9;
    let text = "moved to other at revision 7, at 1970-01-02T00:00:00Z. The move has finished";
    assert_eq!(find(&cluster, text).0, Verdict::Advice);
}

#[test]
fn destination_notes_a_move_for_a_day() {
    for (age_ms, verdict) in [(DAY_MS, Verdict::Advice), (2 * DAY_MS, Verdict::Ok)] {
        let mut cluster = cluster_after(age_ms);
        cluster.transfers.receipts = vec![record(&[]), record(&["pods/"])];
        for keys in ["all keys", "\"pods/\""] {
            let text = format!("The move of {keys} from other into this cluster finished at 1970-01-02T00:00:00Z");
            assert_eq!(find(&cluster, &text).0, verdict);
        }
    }
}

#[test]
fn arrival_is_not_reported_once_its_keys_have_left_again() {
    let mut cluster = cluster_after(0);
    let arrivals = |cluster: &Cluster| {
        let findings = all(cluster).into_iter();
        findings
            .filter(|finding| finding.text.contains("into this cluster"))
            .count()
    };
    cluster.transfers.receipts = vec![record(&[]), record(&["pods/a/"]), record(&["events/"])];
    cluster.moves = vec![moved("pods/")];
    assert_eq!(arrivals(&cluster), 2);
    cluster.transfers.departures = vec![record(&[])];
    assert_eq!(arrivals(&cluster), 0);
}
