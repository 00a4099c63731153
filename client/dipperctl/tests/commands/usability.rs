//! Help, error messages, closed pipes and terminal output.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::Shutdown,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::{Command, Stdio},
    time::Duration,
};

use testkit::{Cluster, Kind, ports::Port, proxy::Proxy, text::assert_contains};

use super::members::{DIPPERCTL, dipperctl, refusal, start, wait_for};

#[test]
fn help_shows_an_example_and_the_commands_flags_without_the_global_ones() {
    for (command, last_flag) in [("get", "--stream"), ("member add", "--learner")] {
        let args: Vec<_> = command.split(' ').chain(["--help"]).collect();
        let help = dipperctl(&args);
        let example = format!("Example: dipperctl {command} ");
        let parts = [&example, "\nOptions:", last_flag, "dipperctl options"];
        let positions = parts.map(|part| help.rfind(part));
        assert!(positions[0].is_some() && positions.is_sorted(), "{help}");
        assert!(!help.contains("--cacert"), "{help}");
    }
    for word in ["--help", "help", "options"] {
        assert_contains(&dipperctl(&[word]), "--cacert");
    }
}

#[test]
fn version_is_also_a_flag() {
    assert_eq!(dipperctl(&["--version"]), dipperctl(&["version"]));
}

#[test]
fn plaintext_to_a_tls_port_suggests_https() {
    let mut cluster = Cluster::prepare_dipper(1, &["--auto-tls"]);
    let plain = cluster.client_url(0).to_owned();
    let member = cluster.member_mut(0);
    member.set_flag("listen-client-urls", &plain.replace("http:", "https:"));
    member.spawn();
    member.await_log("ready to serve", Duration::from_mins(1));
    assert_contains(
        &refusal(&["--endpoints", &plain, "get", "k"]),
        "expects TLS, use https://",
    );
}

#[test]
fn members_are_selected_by_name() {
    let cluster = start(&Kind::Dipper, 3);
    let endpoints = format!("--endpoints={}", cluster.endpoints());
    let ctl = |run: fn(&[&str]) -> String, args: &[&str]| run(&[&[&endpoints, "--command-timeout=1m"], args].concat());
    let follower = (cluster.await_leader(Duration::from_mins(1)) + 1) % 3;
    let (id, list) = (
        format!("{:x}", cluster.member_id(follower)),
        ctl(dipperctl, &["member", "list"]),
    );
    let row = list.lines().find(|row| row.starts_with(&id)).unwrap();
    let name = row.split(", ").nth(2).unwrap();
    let update = [
        "member",
        "update",
        name,
        "--peer-urls",
        &cluster.member(follower).peer_url,
    ];
    assert_contains(&ctl(dipperctl, &update), &format!("{id} updated"));
    assert_contains(&ctl(dipperctl, &["move-leader", name]), &format!(" to {id}"));
    assert_contains(&ctl(refusal, &["member", "remove", "m9"]), "No member is named \"m9\"");
}

#[test]
fn log_names_members_in_hexadecimal() {
    let cluster = start(&Kind::Dipper, 3);
    let leader = cluster.member_id(cluster.await_leader(Duration::from_mins(1)));
    let logs = || (0..3).map(|at| cluster.member(at).log_text()).collect::<String>();
    wait_for("a vote in the log", || logs().contains("cast vote for "));
    let logs = logs();
    assert_contains(&logs, &format!(r#""raft_id":"{leader:x}""#));
    assert_contains(&logs, r#""config":"voters=("#);
    for at in 0..3 {
        assert!(!logs.contains(&cluster.member_id(at).to_string()), "{logs}");
    }
}

#[test]
fn root_password_drops_a_byte_order_mark_and_warns_about_a_space() {
    // The password has the maximum length.
    let (file, password) = (tempfile::NamedTempFile::new().unwrap(), "x".repeat(71) + " ");
    std::fs::write(&file, format!("\u{feff}{password}\r\n")).unwrap();
    let flag = format!("--initial-root-password-file={}", file.path().display());
    let mut cluster = Cluster::prepare_dipper(1, &[&flag, "--bcrypt-cost=4"]);
    cluster.start_all_and_probe("/readyz");
    let user = format!("--user=root:{password}");
    dipperctl(&[
        "--endpoints",
        cluster.client_url(0),
        "--command-timeout=1m",
        &user,
        "get",
        "k",
    ]);
    cluster
        .member_mut(0)
        .await_log("ends with a space", Duration::from_mins(1));
}

#[test]
fn usage_error_names_the_problem_and_the_next_step() {
    let port = Port::reserve();
    for (args, wanted) in [
        (
            &["membr"][..],
            "unknown command \"membr\" for \"dipperctl\"\nDid you mean member?",
        ),
        (&["lease", "grnt"], "Did you mean grant?"),
        (&["get", "--prefx"], "unknown flag: --prefx\nDid you mean --prefix?"),
        (&["undo", "k", "--at", "now"], "--at\nDid you mean --to?"),
        (
            &["member", "list", "--rev"],
            "--rev\nRun 'dipperctl member list --help'",
        ),
        (&["defrag", "m1"], "unexpected argument \"m1\" for \"dipperctl defrag\""),
        (&["member", "list", "m1"], "unexpected argument \"m1\""),
        (&["doctor", "--watch", "5"], "such as 500ms, 5s"),
    ] {
        let text = refusal(&[&["--endpoints", &port.url()], args].concat());
        assert!(text.contains(wanted), "{text}");
    }
}

#[test]
fn zero_keepalive_settings_do_not_close_the_connection() {
    let cluster = start(&Kind::Dipper, 1);
    // The put lasts long enough for a ping, and no ping gets its response within 1 ms.
    let link = Proxy::start(cluster.address(0), Duration::from_millis(50));
    for flags in [
        ["--keepalive-time=0", "--keepalive-timeout=1ms"],
        ["--keepalive-time=1ms", "--keepalive-timeout=0"],
    ] {
        let put = ["--endpoints", &link.url(), "--command-timeout=1m", "put", "k", "v"];
        assert_eq!(dipperctl(&[&put[..], &flags].concat()), "OK\n", "{flags:?}");
    }
}

#[test]
fn timeout_beyond_the_range_of_the_clock_is_accepted() {
    let cluster = start(&Kind::Dipper, 1);
    let timeout = "--command-timeout=5000000000000000h";
    let put = ["--endpoints", cluster.client_url(0), timeout, "put", "k", "v"];
    assert_eq!(dipperctl(&put), "OK\n");
}

#[test]
fn connection_error_names_the_endpoint_and_the_cause() {
    let (cluster, port) = (start(&Kind::Dipper, 1), Port::reserve());
    let (plain, closed) = (cluster.client_url(0), port.url());
    let not_tls = plain.replace("http:", "https:");
    let cases = [
        (&closed, format!("--endpoints {closed} get k")),
        (&closed, format!("--endpoints {closed} lease grant 60")),
        (&closed, format!("--endpoints {closed} watch k")),
        (&closed, format!("--endpoints {plain} make-mirror {closed}")),
        (&closed, format!("--endpoints {closed} move {plain}")),
        (
            &not_tls,
            format!("--endpoints {not_tls} --insecure-skip-tls-verify get k"),
        ),
    ];
    // Each command waits for its timeout, so they run concurrently.
    std::thread::scope(|scope| {
        for (endpoint, line) in &cases {
            let is_closed = *endpoint == &closed;
            scope.spawn(move || {
                let text = refusal(&line.split(' ').collect::<Vec<_>>());
                assert!(text.contains(endpoint.trim_start_matches("http://")), "{line}: {text}");
                assert_eq!(text.matches("(endpoint ").count(), 1, "{line}: {text}");
                assert_eq!(text.contains("Connection refused"), is_closed, "{line}: {text}");
            });
        }
    });
}

#[test]
fn closed_pipe_is_not_a_panic() {
    // A socket that is shut down fails like a closed pipe, even while another test's child process holds a copy of it.
    let closed = || {
        let (socket, _) = UnixStream::pair().unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        OwnedFd::from(socket)
    };
    for args in [&["version"][..], &["options"], &["completion", "bash"], &["txn", "-i"]] {
        let port = Port::reserve();
        let mut command = Command::new(DIPPERCTL);
        command.args(["--endpoints", &port.url()]).args(args).stdout(closed());
        let output = command.output().unwrap();
        assert_eq!(
            (output.status.code(), &output.stderr[..]),
            (Some(6), &[][..]),
            "{args:?}"
        );
    }
    let mut warns = Command::new(DIPPERCTL);
    warns.arg("version").env("ETCDCTL_TYPO", "1").stderr(closed());
    assert!(warns.output().unwrap().status.success());
}

#[test]
fn fields_format_reports_results_and_a_refused_format_changes_nothing() {
    let cluster = start(&Kind::Dipper, 1);
    let args = |line: &'static str| -> Vec<&str> {
        let flags = ["--endpoints", cluster.client_url(0), "--command-timeout=1m"];
        flags.into_iter().chain(line.split(' ')).collect()
    };
    assert_eq!(
        refusal(&args("lease grant 60 -w table")),
        "Error: table not supported as output format\n"
    );
    assert_eq!(dipperctl(&args("lease list")), "found 0 leases\n");
    assert!(dipperctl(&args("lease grant 60 -w fields")).ends_with("\"TTL\" : 60\n"));
    dipperctl(&args("put a 1"));
    assert!(dipperctl(&args("del a -w fields")).ends_with("\"Deleted\" : 1\n"));
    assert!(dipperctl(&args("member list -w json --hex")).contains("\"ID\":\""));
}

#[test]
fn history_escapes_terminal_controls_and_takes_short_durations() {
    let cluster = start(&Kind::Dipper, 1);
    let flags = ["--endpoints", cluster.client_url(0), "--command-timeout=1m"];
    let run = |args: &[&str]| dipperctl(&[&flags, args].concat());
    let key = "k\u{9b}2J\u{202e}";
    run(&["put", key, "v\u{9b}2J\u{202e}"]);
    for (args, escaped) in [
        (&["history", key][..], r"+ v\u{9b}2J\u{202e}"),
        (&["history", "--prefix", "k", "--since", "23h"], r#""k\u009b2J\u202e""#),
    ] {
        let text = run(args);
        assert!(text.contains(escaped) && text.is_ascii(), "{text}");
    }
    // The change has to be older than the duration.
    std::thread::sleep(std::time::Duration::from_millis(1100));
    assert!(!run(&["history", key, "--since", "1s"]).contains(" put "));
}

#[test]
fn q_quits_top_and_restores_the_terminal() {
    let cluster = start(&Kind::Dipper, 1);
    let endpoint = cluster.client_url(0);
    let line = format!("stty -g; \"$CTL\" --endpoints {endpoint} --command-timeout=1m top; echo \"exit $?\"; stty -g");
    // `script` runs the line on a pseudo-terminal.
    let mut script = Command::new("timeout")
        .args(["--kill-after=5", "120", "script", "-qec", &line, "/dev/null"])
        .envs([("CTL", DIPPERCTL), ("SHELL", "/bin/sh")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut keys, mut screen) = (
        script.stdin.take().unwrap(),
        BufReader::new(script.stdout.take().unwrap()),
    );
    let mut text = String::new();
    while !text.contains("OPS/S") && screen.read_line(&mut text).unwrap() > 0 {}
    keys.write_all(b"q").unwrap();
    screen.read_to_string(&mut text).unwrap();
    script.wait().unwrap();
    let settings = text.lines().next().unwrap();
    assert!(text.ends_with(&format!("exit 0\r\n{settings}\r\n")), "{text:?}");
}
