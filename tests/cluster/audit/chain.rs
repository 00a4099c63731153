//! The audit log's chain through kills, restarts and rotation, and `dipperctl audit verify`.

use std::{
    collections::HashSet,
    fs::{self, OpenOptions},
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use dipper_client::Client;
use serde_json::{Value, json};
use testkit::{
    Cluster,
    ctl::{dipperctl, dipperctl_path, refusal, run},
    load::{Outcome, Writers},
    rpc::{block_on, runtime},
    text::assert_contains,
    wait::wait_for,
};

use super::harness::{head, lines, log_of, options, parse, post, prepare, start, verify};

/// Puts keys over gRPC and the Operations stream until `action` returns. Returns the key and revision of each
/// acknowledged put.
fn puts_during(cluster: &mut Cluster, action: impl FnOnce(&mut Cluster)) -> Vec<(String, i64)> {
    let urls = [cluster.client_url(0).to_owned()];
    let options = options(true);
    let client = Client::lazy(&urls, options).unwrap();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let streamed = runtime().spawn(async move {
        let mut acknowledged = Vec::new();
        while !*stopped.borrow() {
            let Ok(response) = client.put("streamed", "v").await else {
                break;
            };
            acknowledged.push(("streamed".to_owned(), response.header.unwrap().revision));
        }
        acknowledged
    });
    let writers = Writers::start(&urls, 16);
    action(cluster);
    stop.send_replace(true);
    let unary = writers.stop().into_iter().filter_map(|write| match write.outcome {
        Outcome::Acked(revision) => Some((write.key(), revision)),
        _ => None,
    });
    unary.chain(block_on(streamed).unwrap()).collect()
}

fn await_more_lines(cluster: &Cluster) {
    let before = cluster.metric(0, "dipper_audit_last_seq");
    wait_for("more lines", || {
        cluster.metric(0, "dipper_audit_last_seq") > before + 200.0
    });
}

#[track_caller]
fn assert_recorded(puts: &[(String, i64)], lines: &[Value]) {
    let done = lines
        .iter()
        .filter(|line| line["operation"] == "Put" && line["result"] == "ok");
    let recorded: HashSet<_> = done
        .map(|line| {
            (
                line["key"].as_str().unwrap().to_owned(),
                line["revision"].as_i64().unwrap(),
            )
        })
        .collect();
    let lost: Vec<_> = puts.iter().filter(|put| !recorded.contains(put)).collect();
    assert!(
        puts.len() > 100 && lost.is_empty(),
        "{} puts, without lines: {lost:?}",
        puts.len()
    );
}

fn puts_through_kills(cluster: &mut Cluster) -> Vec<(String, i64)> {
    let mut puts = Vec::new();
    for _ in 0..3 {
        cluster.start_all_and_probe("/readyz");
        puts.extend(puts_during(cluster, |cluster| {
            await_more_lines(cluster);
            cluster.kill(0);
        }));
    }
    puts
}

#[test]
fn kill_loses_no_line_of_an_acknowledged_request() {
    let mut cluster = prepare(1, &[]);
    let (puts, log) = (puts_through_kills(&mut cluster), log_of(&cluster, 0));
    // A kill can also interrupt a write, and the data directory may be replaced meanwhile.
    let mut file = OpenOptions::new().append(true).open(&log).unwrap();
    file.write_all(br#"{"seq":99999,"time":"20"#).unwrap();
    fs::remove_dir_all(&cluster.member(0).data_dir).unwrap();
    cluster.start_all_and_probe("/readyz");
    await_put(&cluster);
    assert_recorded(&puts, &lines(&log));
    assert!(verify(&[&log]).starts_with("Seq 1 to "));
}

#[test]
fn chain_on_stdout_continues_through_kills() {
    let mut cluster = prepare(1, &[]);
    cluster.member_mut(0).arguments.push("--audit-log=stdout".to_owned());
    let puts = puts_through_kills(&mut cluster);
    fs::remove_dir_all(&cluster.member(0).data_dir).unwrap();
    cluster.start_all_and_probe("/readyz");
    await_put(&cluster);
    // The member's own log is in the same file, as it is in a container's.
    let mixed = cluster.member(0).log_text();
    let text: String = mixed
        .split_inclusive('\n')
        .filter(|line| line.starts_with("{\"seq\":"))
        .collect();
    assert_recorded(&puts, &parse(&text));
    let verified = run(dipperctl_path(), "", &["audit", "verify", "-"], &text);
    assert!(
        String::from_utf8_lossy(&verified.stdout).contains("Seq 1 to "),
        "{verified:?}"
    );
    assert_eq!(
        String::from_utf8_lossy(&verified.stdout)
            .matches("note: a new chain")
            .count(),
        1
    );
    assert!(!mixed.contains("unrelated files"), "{mixed}");
}

fn await_put(cluster: &Cluster) {
    assert_eq!(post(cluster, "", "kv/put", &json!({"key": "YQ=="})).0, 200);
}

/// Returns the files of the log in the order of their names, which is not that of their lines.
fn files(log: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(log.parent().unwrap()).unwrap();
    let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

fn verify_all(log: &Path) -> String {
    verify(&files(log).iter().map(PathBuf::as_path).collect::<Vec<_>>())
}

#[test]
fn rotation_under_load_and_while_stopped_keeps_the_chain() {
    let mut cluster = start(1, &[]);
    let log = log_of(&cluster, 0);
    let puts = puts_during(&mut cluster, |cluster| {
        for number in (2..6).rev() {
            await_more_lines(cluster);
            fs::rename(&log, log.with_extension(format!("log.{number}"))).unwrap();
            wait_for("a new file", || log.exists());
        }
    });
    assert!(cluster.stop(0, Duration::from_mins(1)).success());
    fs::rename(&log, log.with_extension("log.1")).unwrap();
    cluster.start_all_and_probe("/readyz");
    await_put(&cluster);
    assert_recorded(
        &puts,
        &files(&log).iter().flat_map(|file| lines(file)).collect::<Vec<_>>(),
    );
    assert!(verify_all(&log).starts_with("Seq 1 to "));
}

#[test]
#[ignore = "make test-compat: needs logrotate"]
fn logrotate_with_the_settings_of_the_manual_keeps_the_chain() {
    let mut cluster = start(1, &[]);
    let (log, settings) = (log_of(&cluster, 0), cluster.directory().join("logrotate"));
    let manual = testkit::manual::read("operate/secure.md");
    let block = manual
        .split("```text\n")
        .find_map(|block| block.strip_prefix("/var/log/dipper/audit.log {"));
    let rules = block.unwrap().split("```").next().unwrap();
    fs::write(&settings, format!("{} {{{rules}", log.display())).unwrap();
    let state = format!("--state={}.state", settings.display());
    puts_during(&mut cluster, |cluster| {
        for _ in 0..4 {
            await_more_lines(cluster);
            let rotated = Command::new("/usr/sbin/logrotate")
                .args(["--force", &state])
                .arg(&settings)
                .output();
            assert!(rotated.as_ref().unwrap().status.success(), "{rotated:?}");
        }
    });
    await_put(&cluster);
    assert!(log.with_extension("log.4.gz").exists());
    assert!(verify_all(&log).starts_with("Seq 1 to "));
}

#[test]
fn verify_names_each_edit_and_gap() {
    let cluster = start(1, &[]);
    await_put(&cluster);
    let early = head(&cluster);
    (0..8).for_each(|_| await_put(&cluster));
    let (head, text) = (head(&cluster), fs::read_to_string(log_of(&cluster, 0)).unwrap());
    let seq: usize = head.split(':').next().unwrap().parse().unwrap();
    let lines: Vec<_> = text.split_inclusive('\n').take(seq).collect();
    let copy = cluster.directory().join("copy");
    let heads = cluster.directory().join("heads");
    fs::write(&heads, format!("\u{feff}{early}\r\n\n\"{head}\"\n")).unwrap();
    let arguments = [
        "audit",
        "verify",
        "--heads",
        heads.to_str().unwrap(),
        copy.to_str().unwrap(),
    ];

    for intact in [
        lines.concat(),
        format!("\u{feff}{}", lines.concat().replace('\n', "\r\n")),
    ] {
        fs::write(&copy, intact).unwrap();
        assert_eq!(
            dipperctl(&arguments),
            format!("Seq 1 to {seq} are intact. Head: {head}\nCollected heads that match: all 2.\n")
        );
    }
    let edited = lines[seq - 2].replace(r#""user":"""#, r#""user":"bob""#);
    let utf16 = [0xff, 0xfe].into_iter().chain(text.bytes().flat_map(|byte| [byte, 0]));
    let cases: [(Vec<u8>, String); 6] = [
        (
            [&lines[..3], &lines[5..]].concat().concat().into(),
            "copy:4: seq 4 to 5 are missing".to_owned(),
        ),
        (
            lines.concat().replace(lines[seq - 2], &edited).into(),
            format!("copy:{}: the line was edited", seq - 1),
        ),
        (lines[..seq - 1].concat().into(), "later lines are missing".to_owned()),
        (Vec::new(), "found no line of an audit log".to_owned()),
        (
            cluster.member(0).log_text().into(),
            "copy:1: this is not a line of an audit log".to_owned(),
        ),
        (utf16.collect(), "converted to UTF-16".to_owned()),
    ];
    for (content, expected) in cases {
        fs::write(&copy, content).unwrap();
        let output = refusal(&arguments);
        assert!(output.contains(&expected), "{expected}: {output}");
    }

    fs::write(&copy, lines[seq - 1]).unwrap();
    assert!(dipperctl(&arguments).ends_with("match: 1. Older than these files: 1.\n"));

    fs::write(&copy, lines.concat()).unwrap();
    fs::write(&heads, &early).unwrap();
    assert_contains(&dipperctl(&arguments), "No collected head covers the lines after seq");

    // Another chain stands for a rewritten one, from which the latest head was collected.
    let other = start(1, &[]);
    (0..12).for_each(|_| await_put(&other));
    fs::write(&heads, format!("{early}\n{}\n", super::harness::head(&other))).unwrap();
    fs::copy(log_of(&other, 0), &copy).unwrap();
    assert!(refusal(&arguments).contains(&format!("{early}: lines were rewritten")));
    fs::write(&heads, "null\n").unwrap();
    assert!(refusal(&arguments).contains("ran without --audit-log"));
}

#[test]
fn start_line_reports_lost_lines_and_a_run_without_the_log() {
    let mut cluster = start(1, &[]);
    let (log, moved) = (log_of(&cluster, 0), cluster.directory().join("moved"));
    await_put(&cluster);
    let mut run_with = |flag: &str, before_stop: &dyn Fn()| {
        before_stop();
        assert!(cluster.stop(0, Duration::from_mins(1)).success());
        cluster.member_mut(0).arguments.push(format!("--audit-log={flag}"));
        cluster.start_all_and_probe("/readyz");
        await_put(&cluster);
    };
    run_with("", &|| fs::rename(log.parent().unwrap(), &moved).unwrap());
    run_with("", &|| fs::rename(&moved, log.parent().unwrap()).unwrap());
    run_with(log.to_str().unwrap(), &|| ());
    run_with(log.to_str().unwrap(), &|| ());
    assert_contains(&cluster.member(0).log_text(), "the audit log is off, but was on before");
    let starts = lines(&log).into_iter().filter(|line| line["operation"] == "Start");
    let omissions = ["lines lost at a stop: at most 1", "the member ran without --audit-log"];
    assert_eq!(
        starts.map(|line| line["omissions"].clone()).collect::<Value>(),
        json!([null, omissions, null])
    );
    assert_eq!(verify(&[&log]).matches("were not recorded").count(), 1);
}
