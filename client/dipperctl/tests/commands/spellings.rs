//! dipperctl accepts the spellings of flags and `ETCDCTL_*` variables that etcdctl accepts.
//!
//! Every run names the test's own member, so that no spelling can reach the default endpoint.

use std::{
    path::Path,
    process::{Command, Output, Stdio},
};

use testkit::{Cluster, Kind, programs};

use super::members::{DIPPERCTL, dipperctl, start};

/// A variable, and a command line whose words are separated by `|`. `ADDRESS` and `PORT` are those of the member.
#[derive(Debug)]
struct Spelling {
    variable: Option<(String, String)>,
    line: String,
}

impl Spelling {
    /// Parses `NAME=value;word|word` or `word|word`.
    fn new(text: &str) -> Self {
        let (variable, line) = text.split_once(';').unwrap_or(("", text));
        let variable = variable.split_once('=');
        Self {
            variable: variable.map(|(name, value)| (format!("ETCDCTL_{name}"), value.to_owned())),
            line: line.to_owned(),
        }
    }

    fn run(&self, program: &Path, cluster: &Cluster, timeout: &str) -> Output {
        let address = cluster.address(0);
        let port = address.rsplit(':').next().unwrap();
        let expand = |text: &str| text.replace("ADDRESS", address).replace("PORT", port);
        let mut command = Command::new(program);
        command.env_clear().stdin(Stdio::null());
        // etcdctl refuses a setting that is both a flag and a variable.
        let text = format!("{self:?}").to_lowercase().replace('_', "-");
        for (flag, value) in [("endpoints", address), ("command-timeout", timeout)] {
            if !text.contains(flag) {
                command.arg(format!("--{flag}={value}"));
            }
        }
        command.envs(self.variable.iter().map(|(name, value)| (name, expand(value))));
        command.args(expand(&self.line).split('|')).output().unwrap()
    }
}

fn start_with_key() -> Cluster {
    let cluster = start(&Kind::Dipper, 1);
    dipperctl(&[
        "--endpoints",
        cluster.address(0),
        "--command-timeout=1m",
        "put",
        "k",
        "v",
    ]);
    cluster
}

#[test]
fn etcdctl_spellings_are_accepted() {
    let cluster = start_with_key();
    let run = |text: &str| Spelling::new(text).run(Path::new(DIPPERCTL), &cluster, "1m");
    for (text, warning) in [
        ("ENDPOINTS=ADDRESS, http://ADDRESS;get|k", ""),
        ("ENDPOINTS=http://ADDRESS\r;get|k", ""),
        ("ENDPOINTS=\"ADDRESS,ADDRESS\";get|k", ""),
        ("--endpoints|ADDRESS,|get|k", ""),
        ("--endpoints|:PORT|get|k", ""),
        ("WRITE_OUT=;get|k", ""),
        ("DIAL_TIMEOUT=;get|k", ""),
        ("INSECURE_TRANSPORT=;get|k", ""),
        ("INSECURE_TRANSPORT=1;get|k", ""),
        ("HEX=true;get|k|--hex=false", ""),
        ("DIAL_TIMEOUT=3;get|k", "ignoring ETCDCTL_DIAL_TIMEOUT"),
        ("HEX=yes;get|k", "reading ETCDCTL_HEX as false"),
        ("--max-recv-bytes|0x1000|--dial-timeout|-1s|get|k", ""),
        ("--command-timeout=1d|--password|-x|get|k", ""),
        ("--limit|1|g|k|--rev|-1", "a negative --rev"),
    ] {
        let output = run(text);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.stdout, b"k\nv\n", "{text:?}: {stderr}");
        assert!(stderr.contains(warning), "{text:?}: {stderr}");
        assert_eq!(stderr.is_empty(), warning.is_empty(), "{text:?}: {stderr}");
    }
    // The member has no TLS, so these fail unless they send plaintext.
    for text in [
        "INSECURE_TRANSPORT=no;--command-timeout=300ms|get|k",
        "--insecure-skip-tls-verify|--command-timeout=300ms|get|k",
    ] {
        assert_eq!(run(text).status.code(), Some(1), "{text}");
    }
    for (text, error) in [
        ("follow| ADDRESS,\r", "the same cluster"),
        ("move|, ", "the destination names no endpoint"),
    ] {
        let stderr = String::from_utf8(run(text).stderr).unwrap();
        assert!(stderr.contains(error), "{text:?}: {stderr}");
    }
}

/// Returns each value of each flag as `--flag=value`, as `--flag value` and as a variable.
fn generated() -> Vec<Spelling> {
    let mut texts = Vec::new();
    let mut add = |flag: &str, value: &str, is_bool: bool| {
        texts.push(format!("get|k|--{flag}={value}"));
        texts.push(format!("{}={value};get|k", flag.to_uppercase().replace('-', "_")));
        texts.extend((!is_bool).then(|| format!("--{flag}|{value}|get|k")));
    };
    for url in ["ADDRESS", "http://ADDRESS", "HTTP://ADDRESS/", ":PORT", "http://:PORT"] {
        for list in [
            "U",
            " U ",
            "U\r",
            "\nU\n",
            "\"U\"",
            "U,",
            ",U",
            "U, U",
            "\"U\",\"U\"",
            "U\nU",
        ] {
            add("endpoints", &list.replace('U', url), false);
        }
    }
    for flag in ["hex", "debug", "insecure-discovery"] {
        for value in ["", "1", "t", "TRUE", "True", "0", "F", "false", "yes", "true\r"] {
            add(flag, value, true);
        }
    }
    for value in ["", "1", "T", "True"] {
        add("insecure-transport", value, true);
    }
    for flag in ["dial-timeout", "keepalive-time", "keepalive-timeout"] {
        for value in ["", "0", "1m30s", "+.5m", "-1s", "9", "9S", "9s\r"] {
            add(flag, value, false);
        }
    }
    for value in ["", "1m", "60000000µs"] {
        add("command-timeout", value, false);
    }
    for flag in ["max-request-bytes", "max-recv-bytes"] {
        for value in ["", "0", "-1", "+4096", "4_096", "0x1000", "0O10000", "010000", "4k"] {
            add(flag, value, false);
        }
    }
    for value in ["", "simple", "json", "fields", "protobuf", "JSON"] {
        add("write-out", value, false);
    }
    for flag in [
        "user",
        "password",
        "auth-jwt-token",
        "cacert",
        "cert",
        "key",
        "discovery-srv-name",
    ] {
        add(flag, "", false);
    }
    let lines = [
        "-wjson|get|k",
        "-w=json|get|k",
        "--limit|1|get|k",
        "--keys-only=1|ge|k",
        "get|k|--rev|-1",
        "mem|l",
        "get||--prefix|--keys-only|--keys-only=false",
    ];
    texts
        .iter()
        .map(String::as_str)
        .chain(lines)
        .map(Spelling::new)
        .collect()
}

#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn generated_spellings_that_etcdctl_accepts_print_the_same() {
    let (cluster, etcdctl) = (start_with_key(), programs::etcd_37().with_file_name("etcdctl"));
    let (spellings, mut accepted, mut differences) = (generated(), 0, Vec::new());
    for spelling in &spellings {
        let theirs = spelling.run(&etcdctl, &cluster, "5s");
        if theirs.status.success() {
            accepted += 1;
            let ours = spelling.run(Path::new(DIPPERCTL), &cluster, "1m");
            if !ours.status.success() || ours.stdout != theirs.stdout {
                differences.push(format!("{spelling:?}\n  {theirs:?}\n  {ours:?}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    assert!(accepted > spellings.len() * 3 / 4, "etcdctl accepted only {accepted}");
}
