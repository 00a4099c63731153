//! The certificate of `--auto-tls`, which programs load from etcd's paths in the data directory.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use dipper_client::Tls;
use testkit::Cluster;

use super::{await_answer, https};

#[test]
fn auto_tls_certificate_is_stored_and_survives_a_restart() {
    let mut cluster = Cluster::prepare_dipper(1, &["--auto-tls"]);
    let member = cluster.member_mut(0);
    for argument in &mut member.arguments {
        if argument.contains("client-urls=") {
            *argument = https(argument);
        }
    }
    member.spawn();
    let url = https(&member.client_url);
    await_answer(&url, &Tls::trusting_anyone().unwrap());

    let directory = member.data_dir.join("fixtures/client");
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| fs::read(directory.join(name)).unwrap());
    let mode = fs::metadata(directory.join("key.pem")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let pinned = Tls::signed_by(&certificate).unwrap();
    let pinned = pinned.with_certificate(&certificate, &key).unwrap();
    await_answer(&url, &pinned);

    assert!(member.stop(Duration::from_secs(30)).success());
    member.spawn();
    await_answer(&url, &pinned);
    let log = member.log_text();
    assert!(!log.contains("unrelated files"), "{log}");
}
