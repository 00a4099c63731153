//! A member with a mistyped, unsuitable or failing `--backup-to` storage.

use std::{process::Command, time::Duration};

use testkit::{
    Cluster,
    s3::{ConditionalPuts, Fault, S3},
};

const WITHIN: Duration = Duration::from_secs(30);

fn prepare(location: &str, s3: &S3, more: &[(&str, &str)]) -> Cluster {
    let flag = format!("--backup-to={location}");
    let mut cluster = Cluster::prepare_dipper(1, &[&flag]);
    let variables = &mut cluster.member_mut(0).variables;
    variables.extend(s3.variables());
    variables.extend(more.iter().map(|&(name, value)| (name.into(), value.into())));
    cluster
}

/// Runs `dipper --check` and returns its exit code and output.
fn check(cluster: &Cluster) -> (Option<i32>, String) {
    let member = cluster.member(0);
    let mut command = Command::new(&member.binary);
    command.args(&member.arguments).arg("--check");
    command.envs(member.variables.clone()).current_dir(cluster.directory());
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code(), text)
}

/// Asserts that `--check` and a start both fail with `part` in their output, and print no secret.
fn assert_refused(mut cluster: Cluster, part: &str) {
    let assert = |(code, text): (Option<i32>, String)| {
        assert_eq!(code, Some(1), "{text}");
        assert!(text.contains(part) && !text.contains("hunter2"), "{text}");
    };
    assert(check(&cluster));
    let member = cluster.member_mut(0);
    member.spawn();
    assert((member.await_exit(WITHIN).code(), member.log_text()));
    assert!(!member.data_dir.exists());
}

#[test]
fn member_refuses_to_start_with_invalid_s3_url_or_aws_variables() {
    let s3 = S3::start();
    let endpoint = s3.endpoint();
    for (name, value) in [
        ("AWS_ENDPOINT", endpoint.trim_start_matches("http://")),
        ("AWS_ACCESS_KEY_ID", "hunter2\n"),
        ("AWS_ALLOW_HTTP", "false"),
    ] {
        assert_refused(prepare(S3::LOCATION, &s3, &[(name, value)]), name);
    }
    assert_refused(prepare("s3:/bucket/prefix", &s3, &[]), "mistyped URL");
    assert_refused(
        prepare("s3://key:hunter2@bucket", &s3, &[]),
        "must not contain credentials",
    );
    assert!(s3.requests().is_empty());
}

#[test]
fn member_refuses_to_start_if_storage_ignores_conditional_writes() {
    let s3 = S3::start();
    s3.set_conditional_puts(ConditionalPuts::Ignored);
    assert_refused(prepare(S3::LOCATION, &s3, &[]), "ignores conditional writes");
}

#[test]
fn unavailable_storage_is_an_error_with_the_check_flag_but_member_still_starts() {
    let s3 = S3::start();
    let mut cluster = prepare(S3::LOCATION, &s3, &[]);
    let (code, text) = check(&cluster);
    assert!(code == Some(0) && text.contains("ok: backup storage: "), "{text}");
    s3.inject(|_| Some(Fault::Refuse(503)));
    let (code, text) = check(&cluster);
    assert!(code == Some(1) && text.contains("503"), "{text}");

    // Only an empty member needs its archive.
    s3.inject(|_| None);
    cluster.restart_ready(0);
    cluster.kill(0);
    s3.inject(|_| Some(Fault::Delay(2 * WITHIN)));
    cluster.restart_ready(0);
    cluster.rpc(0).put(b"a", b"b").unwrap();
    cluster.member_mut(0).await_log("did not respond within 3 s", WITHIN);
}

#[test]
fn panic_in_the_storage_client_does_not_stop_the_member() {
    let s3 = S3::start();
    let mut cluster = prepare(S3::LOCATION, &s3, &[]);
    cluster.member_mut(0).set_flag("backup-retention", "1s");
    cluster.restart_ready(0);
    cluster.member_mut(0).await_log("wrote a snapshot", WITHIN);
    // A new cluster deletes the timeline of this one. The client panics if a bulk delete reports an error for a key that
    // was not in the request.
    cluster.kill(0);
    std::fs::remove_dir_all(&cluster.member(0).data_dir).unwrap();
    let body = "<DeleteResult><Error><Key>other</Key><Code>c</Code><Message>m</Message></Error></DeleteResult>";
    s3.inject(|request| request.is_delete().then(|| Fault::Respond(200, body.to_owned())));
    cluster.member_mut(0).set_flag("initial-cluster-token", "second");
    cluster.restart_ready(0);
    cluster
        .member_mut(0)
        .await_log("the storage client failed on unexpected credentials", WITHIN);
    cluster.rpc(0).put(b"a", b"b").unwrap();
}
