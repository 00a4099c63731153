//! Tests the checker of mutual exclusion and fencing tokens.

use checkers::promises::mutex::{Hold, check};

fn hold(name: &str, token: i64, acquired: u64, releasing: u64) -> Hold {
    Hold {
        name: name.to_owned(),
        key: format!("{name}/{token}"),
        token,
        acquired,
        releasing,
        key_existed: true,
    }
}

#[test]
fn mutex_checker_reports_overlapping_holders_repeated_fencing_tokens_and_lost_lock_keys() {
    let lost = Hold {
        key_existed: false,
        ..hold("a", 1, 0, 10)
    };
    let two = "two lock holders";
    let cases: [(Vec<Hold>, &[&str]); 6] = [
        (vec![hold("a", 2, 11, 20), hold("a", 1, 0, 10)], &[]),
        (vec![hold("a", 2, 0, 10), hold("b", 1, 5, 20)], &[]),
        (vec![hold("a", 1, 0, 10), hold("a", 2, 9, 20)], &[two]),
        (
            vec![hold("a", 1, 0, 50), hold("a", 2, 10, 20), hold("a", 3, 30, 40)],
            &[two, two],
        ),
        (
            vec![hold("a", 2, 0, 10), hold("a", 2, 11, 20)],
            &["fencing token did not increase"],
        ),
        (vec![lost], &["lock key lost"]),
    ];
    for (holds, expected) in cases {
        let found: Vec<String> = check(&holds).into_iter().map(|anomaly| anomaly.name).collect();
        assert_eq!(found, expected, "{holds:?}");
    }
}
