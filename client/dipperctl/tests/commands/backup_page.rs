//! Runs every command of docs/backup.md and docs/move.md as written. One network namespace holds the addresses of all
//! hosts in docs/deploy.md. Only paths and systemd are replaced.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use testkit::programs;

const BACKUP: &str = include_str!("../../../../docs/backup.md");
const MOVE: &str = include_str!("../../../../docs/move.md");
const DEPLOY: &str = include_str!("../../../../docs/deploy.md");

/// Shell prelude that emulates the hosts. `$HOST` selects the host that a command runs on.
const HOSTS: &str = r#"
set -eu
ip link set lo up
for host in 1 2 3 4 5 6; do ip addr add 10.0.0.$host/32 dev lo; done
cd "$ROOT"
sudo() { "$@"; }
chown() { :; }
systemctl() {
    if [ "$1" = start ]; then
        (set -a; . "$ROOT/m$HOST.env"; set +a
            [ "${SERVER:-}" != etcd ] || ETCD_INITIAL_CLUSTER_STATE=new
            exec "${SERVER:-dipper}") >>"$ROOT/m$HOST.log" 2>&1 &
        echo $! >"$ROOT/m$HOST.pid"
    else
        kill "$(cat "$ROOT/m$HOST.pid")"; wait "$(cat "$ROOT/m$HOST.pid")" || true
    fi
}
trap 'status=$?; kill -9 $(jobs -p) 2>/dev/null || true; [ $status = 0 ] || tail -n 5 "$ROOT"/m?.log' EXIT
all() { for HOST in 1 2 3; do "$@"; done; }
serves() {
    for try in $(seq 300); do dipperctl --endpoints "$ENDPOINTS" endpoint health >/dev/null 2>&1 && return; sleep 0.1; done
    echo "the cluster does not serve"; return 1
}
holds() { [ "$(dipperctl --endpoints "$ENDPOINTS" get "$1" --print-value-only)" = "$2" ] || { echo "wrong value of $1"; return 1; }; }
ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
"#;

/// Returns the text between `heading` and the next heading.
fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    let (_, rest) = page
        .split_once(&format!("# {heading}\n"))
        .unwrap_or_else(|| panic!("no section {heading}"));
    rest.split("\n#").next().unwrap()
}

/// Returns the commands of a section, with paths moved into the test's directory.
fn commands(heading: &str) -> Vec<String> {
    commands_in(BACKUP, heading)
}

fn commands_in(page: &str, heading: &str) -> Vec<String> {
    let lines = section(page, heading)
        .lines()
        .filter_map(|line| line.strip_prefix("$ "));
    let lines: Vec<String> = lines.map(with_test_paths).collect();
    assert!(!lines.is_empty(), "no command in {heading}");
    lines
}

fn with_test_paths(line: &str) -> String {
    line.replace("/var/lib/", "$ROOT/m$HOST/")
        .replace("/etc/default/dipper", "$ROOT/m$HOST.env")
        .replace("/var/backups/", "$ROOT/backups/")
}

/// Returns the block of environment variables in a section.
fn variables(page: &str, heading: &str) -> String {
    let text = section(page, heading);
    text.split("```sh\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap()
        .to_owned()
}

/// Returns a host's environment file, derived from the first host's as the page describes.
fn environment(root: &Path, host: usize) -> String {
    let own = |line: &str| match line.split_once('=').unwrap() {
        ("ETCD_INITIAL_CLUSTER", _) if host > 3 => {
            let members = [4, 5, 6].map(|host| format!("m{host}=http://10.0.0.{host}:2380"));
            format!("ETCD_INITIAL_CLUSTER={}", members.join(","))
        }
        ("ETCD_INITIAL_CLUSTER", _) => line.to_owned(),
        // Real hosts each have their own 127.0.0.1, but the emulated hosts share it.
        _ => line
            .replace(",http://127.0.0.1:2379", "")
            .replace("10.0.0.1", &format!("10.0.0.{host}"))
            .replace("=m1", &format!("=m{host}")),
    };
    let lines: Vec<String> = variables(DEPLOY, "Configure").lines().map(own).collect();
    let place = format!("{}/m{host}/", root.display());
    let text = lines.join("\n").replace("/var/lib/", &place);
    text.replace("/etc/dipper", &root.to_string_lossy()) + "\n"
}

fn tools(root: &Path) -> PathBuf {
    let etcd = programs::etcd_37();
    let own = PathBuf::from(env!("CARGO_BIN_EXE_dipperctl"));
    let tools = root.join("bin");
    fs::create_dir(&tools).unwrap();
    for (beside, name) in [
        (&own, "dipper"),
        (&own, "dipperctl"),
        (&etcd, "etcd"),
        (&etcd, "etcdctl"),
        (&etcd, "etcdutl"),
    ] {
        let tool = beside.with_file_name(name);
        assert!(tool.is_file(), "{} is not built", tool.display());
        symlink(tool, tools.join(name)).unwrap();
    }
    tools
}

/// Returns a script that runs the first line (stop) on all hosts, then the middle lines host by host, then the last
/// line (start) on all hosts.
fn on_all(lines: &[String]) -> String {
    let [first, middle @ .., last] = lines else {
        panic!("a restore has more lines")
    };
    assert!(first.contains("systemctl stop") && last.contains("systemctl start"));
    format!(
        "NOW=$(date +%s)\nall {}\nfor HOST in 1 2 3; do\n{}\ndone\nall {}\nserves\n",
        first,
        middle.join("\n"),
        last
    )
}

/// Returns a script that archives to a directory, waits the documented 5 s, and restores to a separate member.
fn every_second() -> String {
    let heading = "Archive every change";
    let in_directory = |text: String| {
        text.replace("s3://bucket/prefix", "$ROOT/archive")
            .replace("\"2026-12-20 10:00:00Z\"", "now")
    };
    let variables = in_directory(variables(BACKUP, heading));
    let lines = in_directory(
        ["Check the archive", "Restore to a point in time"]
            .map(commands)
            .concat()
            .join("\n"),
    );
    format!(
        "for HOST in 1 2 3; do\ncat >>m$HOST.env <<END\n{variables}\nEND\ndone\nall systemctl stop\nall systemctl start\nserves\n\
         dipperctl put a archived\nsleep 5\n{lines}\nenv -i \"PATH=$PATH\" dipper --data-dir restored >restored.log 2>&1 &\nrestored=$!\n\
         (ENDPOINTS=127.0.0.1:2379; serves; holds a archived)\nkill $restored; wait $restored || true\n\
         sed -i /BACKUP/d m?.env\nHOST=1\n"
    )
}

#[test]
#[ignore = "make test-faults: needs a network namespace and etcd 3.7"]
fn documented_backup_and_restore_commands_work() {
    let restore = on_all(&commands("Restore a cluster"));
    let by_itself = with_test_paths(&variables(BACKUP, "Scheduled backups")).replace("6h", "10s");
    let script = [
        HOSTS,
        "HOST=1\nall systemctl start\nserves\ndipperctl --endpoints $ENDPOINTS put a before\n",
        &commands("Back up").join("\n"),
        "\ndipperctl put a after\n",
        &restore,
        "holds a before\n",
        "rm -r m?/dipper-old backup.db\ndipperctl put a offline\nHOST=1\n(ENDPOINTS=10.0.0.1:2379; holds a offline)\n",
        &commands("Without a quorum").join("\n"),
        "\nsystemctl start\nserves\n",
        &restore,
        "holds a offline\n",
        // The old directories would conflict with the next restore.
        "rm -r m?/dipper-old\n",
        &format!("HOST=1\ncat >>m1.env <<END\n{by_itself}\nEND\nsystemctl stop\nsystemctl start\nserves\n"),
        "for try in $(seq 300); do ls backups/dipper/*.db 2>/dev/null && break; sleep 0.1; done\nls backups/dipper/*.db\n",
        "sed -i /BACKUP/d m1.env\n",
        &every_second(),
        "dipperctl put a later\ndipperctl snapshot save backup.db\nall systemctl stop\n",
        &format!("for HOST in 1 2 3; do\n{}\ndone\n", commands("Move back to etcd").join("\n")),
        "sed -i 's,/dipper$,/etcd,' m?.env\nSERVER=etcd\nall systemctl start\nserves\nholds a later\n",
        // etcdctl rejects an environment variable that duplicates a flag, so unset it.
        "dipperctl put a etcd\nrm backup.db\nunset ETCDCTL_ENDPOINTS\n",
        &commands("Move from etcd").join("\n"),
        "\nall systemctl stop\nsed -i 's,/etcd$,/dipper,' m?.env\nSERVER=dipper\nall systemctl start\n",
        &restore,
        "holds a etcd\n",
    ]
    .concat();
    run(&script);
}

#[test]
#[ignore = "make test-faults: needs a network namespace and etcd 3.7"]
fn documented_move_and_follow_commands_work() {
    let lines = |heading| {
        commands_in(MOVE, heading)
            .join("\n")
            .replace("s3://bucket/prefix", "$ROOT/archive")
    };
    let make = commands_in(MOVE, "Make a following cluster");
    let (save, restore) = (make[..2].join("\n"), make[2..].join("\n"));
    let of_archive = restore.replace("source.db", "--from $ROOT/archive --at @$THEN");
    let [follow, switch, follow_archive, end] =
        ["Follow", "Switch", "Follow an archive", "When the source is lost"].map(lines);
    run(&format!(
        "{HOSTS}
        put() {{ dipperctl --endpoints $1 put a $2; }}
        gets() {{ for try in $(seq 300); do holds a $1 && return; sleep 0.1; done; return 1; }}
        SERVER=etcd; all systemctl start; serves; put $ENDPOINTS saved
        {save}
        for HOST in 4 5 6; do echo ETCD_BACKUP_TO=$ROOT/archive >>m$HOST.env; done
        SERVER=dipper; for HOST in 4 5 6; do {restore}; done
        ENDPOINTS=$DESTINATION; serves; holds a saved
        {follow} &
        put $SOURCE followed; gets followed; kill $!; put $SOURCE moved
        {switch}
        holds a moved; put $DESTINATION archived; kill -9 $(cat m[123].pid)

        # The first hosts now follow the archive of the others.
        DESTINATION=$SOURCE SOURCE=$ENDPOINTS; unset ETCD_BACKUP_TO
        for try in $(seq 300); do dipperctl snapshot list --from archive | grep ' to ' && break; sleep 0.1; done
        THEN=$(date +%s.%3N); sleep 5; rm -r m[123]/dipper
        for HOST in 1 2 3; do {of_archive}; done
        ENDPOINTS=$DESTINATION; serves
        {follow_archive} &
        put $SOURCE last; gets last; kill -9 $! $(cat m[456].pid)
        {end}
        put $DESTINATION open"
    ));
}

fn run(script: &str) {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let tools = tools(root);
    fs::write(root.join("join-secret"), "0123456789abcdef").unwrap();
    for host in 1..=6 {
        fs::create_dir(root.join(format!("m{host}"))).unwrap();
        fs::write(root.join(format!("m{host}.env")), environment(root, host)).unwrap();
    }
    let path = format!("{}:{}", tools.display(), std::env::var("PATH").unwrap());
    let is_root = rustix::process::getuid().is_root();
    let done = Command::new("unshare")
        .args([if is_root { "-n" } else { "-rn" }, "bash", "-c", script])
        .env("ROOT", root)
        .env("PATH", path)
        .output()
        .unwrap();
    let (out, error) = (
        String::from_utf8_lossy(&done.stdout),
        String::from_utf8_lossy(&done.stderr),
    );
    assert!(done.status.success(), "{out}\n{error}\n{script}");
}
