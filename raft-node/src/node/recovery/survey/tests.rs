//! Tests of the survey, with scripted responses.

use proto::node::Lineage;

use super::*;

const CLUSTER: u64 = 7;

/// Returns the report of member `id`, whose table lists `voters` and whose log has `entries`.
fn report(id: u64, voters: &[u64], entries: u64) -> RunningMember {
    let member = |id: &u64| Member {
        id: *id,
        name: format!("m{id}"),
        peer_urls: vec![id.to_string()],
        ..Member::default()
    };
    RunningMember {
        cluster_id: CLUSTER,
        id,
        table: Some(Membership {
            members: voters.iter().map(member).collect(),
            ..Membership::default()
        }),
        applied: entries,
        lineage: Some(Lineage::ending_at(entries, 2)),
        ..RunningMember::default()
    }
}

/// Surveys from `own`. Each peer has its ID, its cluster, and its report unless it runs an earlier release.
fn survey(own: RunningMember, relayed: Vec<RunningMember>, peers: &[(u64, u64, Option<RunningMember>)]) -> Survey {
    let get = |url: &str, path: &str| {
        let (_, cluster_id, report) = peers.iter().find(|(id, ..)| id.to_string() == url).ok_or("refused")?;
        let body = match (path, report) {
            ("/members", _) => "[]".to_owned(),
            (PAGE, Some(report)) => page(report),
            _ => return Err("not found".to_owned()),
        };
        let cluster_id = *cluster_id;
        Ok(Page { cluster_id, body })
    };
    let ask = |url: String| (url.clone(), probe(CLUSTER, |path| get(&url, path)));
    Survey::gather_with(own, relayed, &[], |urls| urls.into_iter().map(ask).collect())
}

fn chosen(survey: &Survey, named: &str) -> Result<u64, String> {
    survey.choose(named).map(|report| report.id)
}

#[test]
fn member_that_only_a_newer_table_lists_is_found() {
    let (old, new) = ([1, 2, 3, 4, 5], [1, 2, 3, 4, 5, 6]);
    let peers = [
        (2, CLUSTER, Some(report(2, &new, 8))),
        (3, 9, Some(report(3, &old, 99))),
        (6, CLUSTER, Some(report(6, &new, 9))),
    ];
    let survey = survey(report(1, &old, 5), Vec::new(), &peers);
    let states: Vec<State> = survey.members.iter().map(SurveyedMember::state).collect();
    let (up, down) = (State::Running, State::Unreachable);
    assert_eq!(states, [up, up, State::OtherCluster, down, down, up]);
    let choices = ["", "m2", "1"].map(|named| chosen(&survey, named));
    assert_eq!(choices, [Ok(6), Ok(2), Ok(1)]);
    assert!(chosen(&survey, "m3").unwrap_err().contains("m3 is not running"));
    assert!(chosen(&survey, "m7").unwrap_err().contains("no member has the name"));
}

#[test]
fn undeclared_member_is_never_chosen() {
    let voters = [1, 2, 3, 4, 5];
    let mut survey = survey(
        report(1, &voters, 5),
        Vec::new(),
        &[(5, CLUSTER, Some(report(5, &voters, 9)))],
    );
    let declared = |id: u64| DeclaredMember {
        name: format!("m{id}"),
        peer_urls: vec![id.to_string()],
    };
    survey.declared = (1..=4).map(declared).collect();
    for named in ["", "m5"] {
        assert!(chosen(&survey, named).unwrap_err().starts_with("m5 is not declared"));
    }
    assert_eq!(chosen(&survey, "m1"), Ok(1));
    survey.declared.push(declared(5));
    assert_eq!(chosen(&survey, ""), Ok(5));
}

#[test]
fn member_that_only_the_client_reaches_counts_toward_the_quorum() {
    let survey = survey(report(1, &[1, 2, 3], 5), vec![report(2, &[1, 2, 3], 5)], &[]);
    assert!(chosen(&survey, "m1").unwrap_err().contains("a quorum is reachable"));
}

#[test]
fn member_without_a_report_counts_as_a_voter() {
    let peers = [(2, CLUSTER, None)];
    let of_3 = survey(report(1, &[1, 2, 3], 5), Vec::new(), &peers);
    assert!(chosen(&of_3, "m1").unwrap_err().contains("a quorum is reachable"));
    let of_5 = survey(report(1, &[1, 2, 3, 4, 5], 5), Vec::new(), &peers);
    assert!(chosen(&of_5, "").unwrap_err().contains("m2 may have the newest data"));
    assert_eq!(chosen(&of_5, "m1"), Ok(1));
}
