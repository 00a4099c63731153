//! Tests of the findings about an upgrade that is not finished.

use super::*;

fn metrics(version: u32, is_held: bool) -> String {
    let is_held = u8::from(is_held);
    format!("{DIPPER}dipper_cluster_version {version}\ndipper_cluster_version_held {is_held}\n")
}

#[test]
fn hold_is_noted_with_its_members_and_the_features_that_wait() {
    let held = metrics(proto::OLDEST_PEER_VERSION, true);
    let free = metrics(proto::OLDEST_PEER_VERSION, false);
    let partly = cluster(&[Some(&held), Some(&free), Some(&held)]);
    let (verdict, script) = find(&partly, "--hold-cluster-version on m1, m3 keeps a rollback to 0.7.0");
    assert!(
        verdict == Verdict::Advice && script.contains("Set it on m2 too"),
        "{script}"
    );
    for feature in proto::NEWEST_FEATURES {
        find(&partly, feature);
    }
    let unheld = format!("{:?}", all(&cluster(&[Some(&free)])));
    assert!(!unheld.contains("--hold"), "{unheld}");

    let late = metrics(proto::CLUSTER_VERSION, true);
    assert_eq!(find(&cluster(&[Some(&late)]), "on m1 has no effect").0, Verdict::Advice);
}

#[test]
fn member_before_the_last_release_gets_the_release_to_upgrade_through() {
    let mut cluster = cluster(&[Some(DIPPER); 2]);
    config_of(&mut cluster, 0).version = env!("CARGO_PKG_VERSION").to_owned();
    config_of(&mut cluster, 1).version = "0.6.0".to_owned();
    let (_, script) = find(&cluster, "m2 (http://m2:2380) runs an older release than 0.7.0");
    assert!(script.contains("Upgrade all such members to 0.7.0 first"), "{script}");
}
