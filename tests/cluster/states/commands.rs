//! A row for each `dipperctl` command that contacts a cluster.

use std::{
    fs,
    io::Write as _,
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use testkit::{ctl::dipperctl_path, manual, process::KillOnDrop};

use super::{
    cell::{Action, Ending, HUNG_AFTER, Outcome, Row},
    expectations::Class::{self, *},
    scene::Scene,
    seed::{MOVED_VALUE, NEW_VALUE, OLD_VALUE},
};

/// The commands that contact no cluster.
const OFFLINE: [&str; 12] = [
    "audit verify",
    "completion",
    "hashkv",
    "migrate",
    "options",
    "snapshot decrypt",
    "snapshot keygen",
    "snapshot list",
    "snapshot restore",
    "snapshot status",
    "snapshot verify",
    "version",
];

/// Returns a row for `line`. Any text after ` <<< ` is the command's input.
fn row(class: Class, line: &str) -> Row {
    Row::new(class, Action::Command(line.to_owned()))
}

/// Returns all rows. The slow ones come first, and the exclusive ones run in this order.
pub fn rows() -> Vec<Row> {
    [copies(), loads(), keys(), users(), members()]
        .into_iter()
        .flatten()
        .collect()
}

fn copies() -> Vec<Row> {
    vec![
        row(Backup, "snapshot save $DIRECTORY/saved.db").shows("Snapshot saved"),
        row(Read, "make-mirror --prefix listed/ $EMPTY_CLUSTER")
            .endless()
            .shows(": 1. Mirroring"),
        row(Read, "follow $EMPTY_CLUSTER")
            .endless()
            .shows("0 behind the source"),
        row(Restore, "restore $DIRECTORY/old.db --undo-dir $DIRECTORY").fails_with("--yes"),
        row(Move, "move --yes --max-pause=20s --prefix departing/ $EMPTY_CLUSTER")
            .removes("key departing/")
            .exclusive(),
    ]
}

fn loads() -> Vec<Row> {
    let bench = |class, workload| {
        row(
            class,
            &format!("bench {workload} --key-prefix bench/ --clients 1 --total 1"),
        )
    };
    vec![
        row(Put, "check perf").slow(),
        row(Put, "check datascale").slow(),
        row(
            Put,
            "check consistency --duration 1s --rate 50 --output-dir $DIRECTORY/check",
        )
        .slow(),
        bench(Put, "put").adds("key bench/"),
        bench(Read, "range"),
        bench(Put, "mix --reads 0"),
        bench(Put, "txn"),
        bench(Put, "renew --key-space-size 3"),
        bench(Put, "pods"),
        row(Read, "bench list listed/"),
        row(Put, "bench lease --leases 2 --clients 1 --ttl 4"),
        row(Put, "bench keep-alive --clients 1 --seconds 1"),
        row(Put, "bench watch --watchers 1 --streams 1 --conns 1 --total 2"),
    ]
}

fn keys() -> Vec<Row> {
    vec![
        row(Put, "put command/put v").adds("key command/put=v"),
        row(PutMoved, "put app/moved/command v").adds("key app/moved/command"),
        row(Read, "get --prefix app/").shows(NEW_VALUE),
        row(Read, "get --prefix app/ --rev $NEW_REVISION --stream").shows(NEW_VALUE),
        row(ReadMoved, "get app/moved/key").shows(MOVED_VALUE),
        row(LocalRead, "get listed/key --consistency s").shows(OLD_VALUE),
        row(Delete, "del doomed/command").removes("key doomed/command"),
        row(Put, "txn <<< \nget app/key\nput command/txn v\n\n\n")
            .shows(NEW_VALUE)
            .adds("key command/txn=v"),
        row(Watch, "watch app/key --rev $NEW_REVISION")
            .endless()
            .shows(NEW_VALUE),
        row(Read, "history --prefix app/").shows("app/key"),
        row(Read, "history app/key").shows(NEW_VALUE),
        row(Put, "undo undone --revision $OLD_REVISION --yes").adds("key undone=old-value"),
        // The RPC's row has compacted this revision.
        row(Compact, "compaction $NEW_REVISION")
            .fails_with("has been compacted")
            .exclusive(),
        row(Put, "lease grant 600").shows("granted with TTL(600s)"),
        row(Delete, "lease revoke 102").removes("lease 102;"),
        row(CurrentLeases, "lease timetolive 103 --keys").shows("new-leased"),
        row(CurrentLeases, "lease list").shows("0000000000000103"),
        row(Renew, "lease keep-alive 100").endless().shows("TTL(3600)"),
        row(Put, "lock command/lock -- echo locked").shows("locked\n"),
        row(Put, "elect command/vote proposal").endless().shows("proposal"),
        row(Read, "elect vote --listen").endless().shows(NEW_VALUE),
    ]
}

fn users() -> Vec<Row> {
    let change = |line| row(UserChange, line);
    vec![
        row(Change, "auth enable").fails_with("root user does not exist"),
        row(Change, "auth disable"),
        row(Settings, "auth status").shows("Authentication Status: false"),
        change("user add command-added:password").adds("user command-added"),
        change("user delete command-doomed").removes("user command-doomed"),
        row(Settings, "user get new-user").shows("new-role"),
        row(Settings, "user list").shows("new-user"),
        change("user passwd command-user --interactive=false <<< other\n").shows("Password updated"),
        change("user grant-role command-user command-role").adds("user command-user has command-role"),
        change("user revoke-role command-user command-revoked").removes("user command-user has command-revoked"),
        change("role add command-added").adds("role command-added"),
        change("role delete command-doomed").removes("role command-doomed"),
        row(Settings, "role get new-role").shows("Role new-role"),
        row(Settings, "role list").shows("new-role"),
        change("role grant-permission command-role read granted").adds("role command-role permits granted"),
        change("role revoke-permission command-role revoked").removes("role command-role permits revoked"),
    ]
}

fn members() -> Vec<Row> {
    let change = |line| row(Change, line).exclusive();
    let downgrade = |line| row(VoterStatus, line).fails_with("does not use the downgrade API");
    vec![
        row(Diagnosis, "doctor --watch 1s"),
        row(Diagnosis, "doctor --watch 1s --endpoints $LEADER_URL"),
        row(Health, "endpoint health").shows("is healthy"),
        row(Status, "endpoint status").shows(proto::ETCD_VERSION),
        row(Hash, "endpoint hashkv"),
        row(Settings, "alarm list"),
        row(VoterStatus, "defrag"),
        downgrade("downgrade validate 3.6"),
        downgrade("downgrade enable 3.6"),
        downgrade("downgrade cancel"),
        row(Settings, "guard").endless().shows("guarding"),
        row(Status, "recover").fails_with("nothing was changed"),
        row(VoterStatus, "top --reports 1 --interval 200ms"),
        row(Settings, "member list").shows("m1"),
        row(Settings, "zone list").shows("z1"),
        change("member add added --learner --peer-urls $UNUSED_URL").shows("added as learner"),
        change("member update $LEARNER_HEX --peer-urls $UNUSED_URL").shows("updated in cluster"),
        change("member promote $LEARNER_HEX").fails_with("in sync with leader"),
        change("member remove $LEARNER_HEX").shows("removed from cluster"),
        change("member replace m1 --no-wait --peer-urls $UNUSED_URL").shows("will replace m1"),
        change("zone prefer --none"),
        change("zone drain z2 --timeout 10s"),
        change("zone undrain z2"),
        row(Handover, "move-leader $SUBJECT_NAME --endpoints $LEADER_URL")
            .shows("Leadership transferred")
            .exclusive(),
        row(RemoveVoter, "member remove m1 --endpoints $LEADER_URL")
            .shows("removed from cluster")
            .exclusive(),
        change("alarm disarm"),
    ]
}

/// Runs `line` against the subject, until it exits, has shown its result or says that it retries.
pub fn run(scene: &Scene, row: &Row, line: &str) -> Outcome {
    let (line, input) = line.split_once(" <<< ").unwrap_or((line, ""));
    let output = tempfile::NamedTempFile::new_in(scene.cluster.directory()).unwrap();
    let mut command = Command::new(dipperctl_path());
    command
        .args(
            ["--endpoints", scene.subject_url()]
                .iter()
                .filter(|_| !line.contains("--endpoints")),
        )
        .args(line.split(' '))
        .env("TMPDIR", scene.cluster.directory())
        .stdin(Stdio::piped())
        .stdout(output.as_file().try_clone().unwrap())
        .stderr(output.as_file().try_clone().unwrap());
    let mut child = KillOnDrop(command.spawn().unwrap());
    // The command may exit without reading its input.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let began = Instant::now();
    loop {
        let exit = child.try_wait().unwrap();
        let text = String::from_utf8_lossy(&fs::read(output.path()).unwrap()).into_owned();
        let is_named = scene.state.names().iter().any(|name| text.contains(name));
        let ending = match exit {
            Some(status) if status.success() => Ending::Succeeded,
            Some(_) => Ending::Failed,
            None if text.contains("retrying") && is_named => Ending::Retries,
            None if row.is_endless && row.is_shown_by(&text) && !text.contains("retrying") => Ending::Succeeded,
            None if began.elapsed() > HUNG_AFTER => Ending::Hung,
            None => {
                sleep(Duration::from_millis(50));
                continue;
            }
        };
        return Outcome { ending, text };
    }
}

/// Reads the commands from their page of the manual, which another test generates from `--help`.
#[test]
fn every_command_has_a_row() {
    let page = manual::read("reference/commands.md");
    let mut names = Vec::new();
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let (command, rest) = row.trim_start_matches("| `").split_once("` |").unwrap();
        names.push(command.to_owned());
        let (subcommands, _) = rest.split_once('|').unwrap();
        let subcommands = subcommands.split('`').skip(1).step_by(2);
        names.extend(subcommands.map(|subcommand| format!("{command} {subcommand}")));
    }
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    assert!(names.contains(&"lease grant"), "{names:?}");
    let begins_with = |line: &str, name: &str| format!("{line} ").starts_with(&format!("{name} "));
    let rows = rows();
    let has_row = |name| {
        let mut actions = rows.iter().map(|row| &row.action);
        actions.any(|action| matches!(action, Action::Command(line) if begins_with(line, name)))
    };
    let is_offline = |name| OFFLINE.iter().any(|offline| begins_with(offline, name));
    let missing: Vec<_> = names
        .iter()
        .filter(|name| !has_row(name) && !is_offline(name))
        .collect();
    assert!(missing.is_empty(), "add a row for {missing:?}");
}
