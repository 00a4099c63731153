//! `undo`, `get --at` and `history` after a member has written with a wrong wall clock.

use std::time::Duration;

use testkit::Kind;

use super::{Fixture, assert_contains, await_revision, json_lines, now};

/// Restarts the member with its wall clock off by `skew_s`.
fn restart(member: &mut Fixture, skew_s: i64) {
    member.cluster.stop(0, Duration::from_mins(1));
    member.cluster.member_mut(0).skew_clock(skew_s);
    member.cluster.restart_ready(0);
}

/// Writes on a new connection, because a restart may have broken the client's, and a write is not retried.
fn put(member: &Fixture, arguments: &str) -> i64 {
    let (response, _) = member.run(0, &format!("dipperctl -w json put {arguments}"));
    json_lines(&response)[0]["header"]["revision"].as_i64().unwrap()
}

#[tokio::test]
#[ignore = "make test-faults: needs libfaketime"]
async fn time_is_refused_and_history_is_complete_where_the_clock_was_behind() {
    let mut member = Fixture::with_archive();
    let id = member.client.status().await.unwrap().header.unwrap().cluster_id;
    put(&member, "k good");
    let good = put(&member, "other 1");
    await_revision(&member.archive(), good);
    let time = now();
    restart(&mut member, -300);
    let (first_bad, bad) = (put(&member, "k bad"), put(&member, "k worse"));
    restart(&mut member, 0);
    let last = put(&member, "other 2");
    await_revision(&member.archive(), last);

    let from = format!("--from {}", member.archive());
    for source in ["", &from] {
        for line in [format!("get k --at {time}"), format!("undo k --to {time} --yes")] {
            let (_, stderr) = member.run(1, &format!("dipperctl {line} {source}"));
            assert_contains(&stderr, &format!("any revision from {good} to {bad}"));
        }
    }
    for source in ["", &from, &format!("{from} --cluster {id:016x}")] {
        for keys in ["k", "--prefix k"] {
            let (changes, _) = member.run(0, &format!("dipperctl -w json history {keys} --since {time} {source}"));
            let changes = json_lines(&changes);
            let revisions: Vec<_> = changes
                .iter()
                .map(|change| change["revision"].as_i64().unwrap())
                .collect();
            assert_eq!(revisions, [first_bad, bad], "{keys} {source}");
        }
    }
    assert_eq!(
        member.run(0, &format!("dipperctl get k --at {}", now())).0,
        "k\nworse\n"
    );

    // A user who may not read the other keys is protected by the times of this one.
    member.run(
        0,
        "for line in 'user add root:pw' 'user grant-role root root' 'user add ann:pw' 'role add k' \
         'role grant-permission k read k' 'user grant-role ann k' 'auth enable'; do dipperctl $line || exit; done",
    );
    let get = "dipperctl --user ann:pw get k --at";
    assert_contains(&member.run(1, &format!("{get} {time}")).1, "any revision from");
    assert_eq!(member.run(0, &format!("{get} {}", now())).0, "k\nworse\n");
}

#[tokio::test]
#[ignore = "make test-faults: needs libfaketime"]
async fn change_that_is_dated_in_the_future_leaves_later_times_usable() {
    let mut member = Fixture::start(Kind::Dipper, &[]);
    restart(&mut member, 86_400);
    put(&member, "k ahead");
    restart(&mut member, 0);
    put(&member, "k wanted");
    let time = now();
    put(&member, "k later");
    assert_eq!(member.run(0, &format!("dipperctl get k --at {time}")).0, "k\nwanted\n");
}
