//! A `move` that loses the source, the destination or its own process, and the recovery commands of docs/operate/migrate.md.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc, LazyLock, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use dipper_client::{
    etcdserverpb::{AlarmType, alarm_request::AlarmAction},
    follow::FollowRequest,
};
use rustix::process::{Pid, Signal, kill_process};
use testkit::{
    Kind,
    copies::add_lease_and_user,
    manual,
    process::{KillOnDrop, all_text},
    request,
    text::assert_contains,
};

use super::{
    members::{DIPPERCTL, dipperctl, refusal, wait_for_async},
    move_limits::Single,
};

static PAGES: LazyLock<String> =
    LazyLock::new(|| manual::read("operate/migrate.md") + &manual::read("operate/standby.md"));

/// The starts of the gRPC messages that close the source, reopen it and open the destination.
const CLOSE_SOURCE: &[u8] = b"\0\0\0\0\x0e\x08\x01\x10";
const REOPEN_SOURCE: &[u8] = b"\0\0\0\0\x0e\x08\x02\x10";
const OPEN_DESTINATION: &[u8] = b"\x10\x01\x20\0\x32";

/// Maximum number of connections that a relay accepts.
const CONNECTIONS_MAX: usize = 10_000;

/// A fault trigger, which fires when a TCP relay sees `request` during `dipperctl move`.
#[derive(Clone)]
struct Trigger {
    request: &'static [u8],
    is_reached: Arc<AtomicBool>,
    released: Arc<OnceLock<()>>,
}

impl Trigger {
    fn at(request: &'static [u8]) -> Self {
        Self {
            request,
            is_reached: Arc::default(),
            released: Arc::default(),
        }
    }

    fn is_reached(&self) -> bool {
        self.is_reached.load(Ordering::SeqCst)
    }

    /// Starts a TCP relay to `member` that looks for the request, and returns its address.
    fn relay(&self, member: &Single, link: Link) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (trigger, upstream) = (self.clone(), member.cluster.address(0).to_owned());
        thread::spawn(move || {
            for client in listener.incoming().take(CONNECTIONS_MAX).flatten() {
                if link == Link::Breaks && trigger.is_reached() {
                    return;
                }
                let server = TcpStream::connect(&upstream).unwrap();
                let back = (server.try_clone().unwrap(), client.try_clone().unwrap());
                for (from, to) in [(client, server), back] {
                    let trigger = trigger.clone();
                    thread::spawn(move || trigger.forward(&from, &to, link));
                }
            }
        });
        address
    }

    fn forward(&self, mut from: &TcpStream, mut to: &TcpStream, link: Link) {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let data = &buffer[..length];
            if data.windows(self.request.len()).any(|window| window == self.request) {
                self.is_reached.store(true, Ordering::SeqCst);
            }
            if link == Link::Stalls && self.is_reached() {
                self.released.wait();
            }
            if (link == Link::Breaks && self.is_reached()) || to.write_all(data).is_err() {
                break;
            }
        }
        drop((from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both)));
    }
}

/// The relay's behavior once it has seen the triggering request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Link {
    Breaks,
    /// Delays everything until the trigger is released.
    Stalls,
    Works,
}

/// A `dipperctl move` process that is killed on drop.
struct Moving(KillOnDrop);

impl Moving {
    fn start(source: &str, destination: &str) -> Self {
        Self::with_pause(source, destination, "--max-pause=2m")
    }

    fn with_pause(source: &str, destination: &str, max_pause: &str) -> Self {
        let mut command = Command::new(DIPPERCTL);
        command.args(["--endpoints", source, "move", destination]);
        command.args([max_pause, "--command-timeout=1m"]);
        Self(KillOnDrop(command.stderr(Stdio::piped()).spawn().unwrap()))
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    /// Waits for the process to fail, and returns its stderr.
    async fn failure(&mut self) -> String {
        wait_for_async("move to exit", async || self.0.try_wait().unwrap().is_some()).await;
        let mut text = String::new();
        self.0.stderr.take().unwrap().read_to_string(&mut text).unwrap();
        assert!(!self.0.wait().unwrap().success(), "{text}");
        text
    }
}

struct Pair {
    source: Single,
    destination: Single,
}

impl Pair {
    /// Starts a source, and a destination that is one revision behind.
    async fn start() -> Self {
        Self::of(Kind::Dipper).await
    }

    async fn of(source: Kind) -> Self {
        let source = Single::start(source);
        source.client.put("a", "1").await.unwrap();
        add_lease_and_user(&source.url, "app");
        let destination = source.destination(&Kind::Dipper, &[]);
        source.client.put("a", "2").await.unwrap();
        assert_eq!(destination.revision().await, 2);
        Self { source, destination }
    }

    /// Closes the source, like a `move` that is killed after its first step.
    async fn close_source(&self) {
        let destination = self.destination.client.get("any").await.unwrap().header.unwrap();
        let alarm = proto::move_alarm::id(destination.cluster_id, 0);
        self.source.raise(AlarmType::Corrupt, alarm).await;
    }

    /// Returns the names of the clusters that accept a write. The write creates no revision.
    async fn open(&self) -> Vec<&'static str> {
        let mut open = Vec::new();
        for (name, cluster) in [("source", &self.source), ("destination", &self.destination)] {
            open.extend(cluster.client.delete("absent").await.ok().map(|_| name));
        }
        open
    }

    /// Runs the commands of a section of the page as written, checks their result, and returns their output.
    fn run(&self, heading: &str, succeeds: bool) -> String {
        let (_, commands) = sections().find(|(name, _)| *name == heading).unwrap();
        let tools = Path::new(DIPPERCTL).parent().unwrap().display();
        let output = Command::new("timeout")
            .args(["120", "bash", "-ec", &commands])
            .env("PATH", format!("{tools}:{}", std::env::var("PATH").unwrap()))
            .env("SOURCE", &self.source.url)
            .env("DESTINATION", &self.destination.url)
            .output()
            .unwrap();
        let text = all_text(&output);
        assert_eq!(output.status.success(), succeeds, "{commands}: {text}");
        text
    }
}

/// Returns the heading and the commands of each section of the pages that has any.
fn sections() -> impl Iterator<Item = (&'static str, String)> {
    PAGES.split("\n#").filter_map(|section| {
        let heading = section.lines().next()?.trim_start_matches(['#', ' ']);
        let lines = section.lines().map(str::trim_start);
        let commands: Vec<_> = lines.filter_map(|line| line.strip_prefix("$ ")).collect();
        (!commands.is_empty()).then(|| (heading, commands.join("\n")))
    })
}

#[test]
fn every_section_of_the_move_guide_that_has_commands_is_tested() {
    // tests/manual runs these, except for the push of an image.
    let elsewhere = [
        "Before you start",
        "Switch",
        "Migrate with downtime",
        "Replace etcd's image or package",
        "Move back to etcd",
        "Start a standby",
        "Follow an archive",
        "Fail over",
    ];
    let others = sections().map(|(heading, _)| heading);
    let others: Vec<_> = others.filter(|heading| !elsewhere.contains(heading)).collect();
    assert_eq!(
        others,
        ["Verify", "If the move stops", "Finish the move", "Reopen the source"]
    );
}

#[tokio::test]
async fn move_fails_but_can_be_resumed_if_the_destination_is_unreachable_during_promotion() {
    let pair = Pair::start().await;
    let relay = Trigger::at(OPEN_DESTINATION).relay(&pair.destination, Link::Breaks);
    let output = Moving::start(&pair.source.url, &relay).failure().await;
    assert_contains(&output, "The source is closed");
    assert_contains(&output, &format!("move --resume {relay}`"));
    assert!(pair.open().await.is_empty());

    assert_contains(&pair.run("Finish the move", true), "moved at revision 3");
    assert_eq!(pair.open().await, ["destination"]);
    pair.run("Verify", true);
    let alarms = dipperctl(&["--endpoints", &pair.source.url, "alarm", "list"]);
    assert_contains(&alarms, "alarm:CORRUPT");
    assert_contains(&pair.run("Finish the move", true), "already open");
    assert_contains(&pair.run("If the move stops", false), "the move finished at revision 3");
    assert_eq!(pair.open().await, ["destination"]);
    pair.source.assert_moved_to(&pair.destination);
}

#[tokio::test]
async fn source_stays_read_only_if_move_gets_sigint_or_sigkill_while_promoting_the_destination() {
    for (signal, words) in [(Signal::INT, "move --resume"), (Signal::KILL, "run it again")] {
        let (pair, trigger) = (Pair::start().await, Trigger::at(OPEN_DESTINATION));
        let mut moving = Moving::start(&pair.source.url, &trigger.relay(&pair.destination, Link::Breaks));
        wait_for_async("the triggering request", async || trigger.is_reached()).await;
        moving.signal(signal);
        assert_contains(&moving.failure().await, words);
        assert_contains(&pair.run("If the move stops", false), "move --resume");
        assert!(pair.open().await.is_empty());
    }
}

#[tokio::test]
async fn source_becomes_writable_again_if_move_gets_sighup_then_sigterm_while_writes_are_paused() {
    let (pair, trigger) = (Pair::start().await, Trigger::at(CLOSE_SOURCE));
    let source = trigger.relay(&pair.source, Link::Works);
    let mut moving = Moving::start(&source, &trigger.relay(&pair.destination, Link::Breaks));
    wait_for_async("the source to close", async || pair.open().await.is_empty()).await;
    moving.signal(Signal::HUP);
    moving.signal(Signal::TERM);
    assert_contains(&moving.failure().await, "the source accepts writes");
    assert_eq!(pair.open().await, ["source"]);
}

#[tokio::test]
async fn source_stays_read_only_if_another_command_promoted_the_destination() {
    let (pair, trigger) = (Pair::start().await, Trigger::at(CLOSE_SOURCE));
    let mut moving = Moving::start(&trigger.relay(&pair.source, Link::Stalls), &pair.destination.url);
    wait_for_async("the triggering request", async || trigger.is_reached()).await;
    assert_contains(&pair.run("Fail over", false), "is not lost");
    dipperctl(&["follow", "--end", "--force", &pair.destination.url]);
    pair.destination.client.put("b", "1").await.unwrap();
    trigger.released.set(()).unwrap();
    assert_contains(&moving.failure().await, "the source stays closed");
    assert_eq!(pair.open().await, ["destination"]);
}

#[tokio::test]
async fn late_request_to_open_the_destination_fails_once_the_move_is_abandoned() {
    let (pair, trigger) = (Pair::start().await, Trigger::at(OPEN_DESTINATION));
    let mut moving = Moving::start(&pair.source.url, &trigger.relay(&pair.destination, Link::Stalls));
    wait_for_async("the triggering request", async || trigger.is_reached()).await;
    pair.run("Reopen the source", true);
    pair.source.client.put("a", "3").await.unwrap();
    trigger.released.set(()).unwrap();
    moving.failure().await;
    let late = FollowRequest {
        ends: true,
        abandoned_moves: Some(0),
        ..FollowRequest::default()
    };
    pair.destination.client.follow(&late).await.unwrap_err();
    assert_eq!(pair.open().await, ["source"]);
    pair.run("Switch", true);
    assert_contains(&pair.run("Reopen the source", false), "the move finished");
    assert_eq!(pair.open().await, ["destination"]);
    pair.source.assert_moved_to(&pair.destination);
}

/// A first `move` aborts, but its request to reopen the source arrives only after another command has finished the move.
async fn assert_late_abort_leaves_the_source_closed(source: Kind, is_resumed: bool) {
    let (pair, trigger) = (Pair::of(source).await, Trigger::at(REOPEN_SOURCE));
    let source = trigger.relay(&pair.source, Link::Stalls);
    let mut first = Moving::with_pause(&source, &pair.destination.url, "--max-pause=0s");
    wait_for_async("the triggering request", async || trigger.is_reached()).await;
    // The command must not get a chance to close the source again.
    first.signal(Signal::STOP);
    let late = pair.source.client.alarms().await.unwrap().alarms[0];
    if is_resumed {
        pair.run("Finish the move", true);
    } else {
        pair.run("Reopen the source", true);
        pair.run("Switch", true);
    }
    first.0.kill().unwrap();
    trigger.released.set(()).unwrap();
    let request = request::alarm(AlarmAction::Deactivate, late.member_id, AlarmType::Corrupt);
    pair.source.client.alarm_with(request).await.unwrap();
    assert_eq!(pair.open().await, ["destination"]);
    pair.source.assert_moved_to(&pair.destination);
}

#[tokio::test]
async fn late_abort_of_a_move_does_not_reopen_the_source() {
    for is_resumed in [false, true] {
        assert_late_abort_leaves_the_source_closed(Kind::Dipper, is_resumed).await;
    }
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.4 and 3.7"]
async fn late_abort_of_a_move_does_not_reopen_an_etcd() {
    assert_late_abort_leaves_the_source_closed(Kind::etcd(), true).await;
    assert_late_abort_leaves_the_source_closed(Kind::etcd_37(), false).await;
}

#[tokio::test]
async fn source_moves_to_only_one_of_two_destinations() {
    let (pair, trigger) = (Pair::start().await, Trigger::at(CLOSE_SOURCE));
    let other = pair.source.destination(&Kind::Dipper, &[]);
    let mut moving = Moving::start(&trigger.relay(&pair.source, Link::Stalls), &other.url);
    wait_for_async("the triggering request", async || trigger.is_reached()).await;
    pair.run("Switch", true);
    trigger.released.set(()).unwrap();
    assert_contains(&moving.failure().await, "to a different cluster");
    for option in ["--resume", "--abandon"] {
        let output = refusal(&["--endpoints", &pair.source.url, "move", option, &other.url]);
        assert_contains(&output, "for another cluster than this destination");
    }
    other.client.put("a", "3").await.unwrap_err();
    assert_eq!(pair.open().await, ["destination"]);
}

#[tokio::test]
async fn resumed_move_copies_leases_that_the_destination_lacks() {
    let pair = Pair::start().await;
    assert_contains(&pair.run("Finish the move", false), "no move to resume");
    let destination = pair.source.destination(&Kind::Dipper, &[]);
    let pair = Pair { destination, ..pair };
    let lease = pair.source.client.lease_grant(600).await.unwrap().id;
    pair.close_source().await;
    pair.run("Finish the move", true);
    pair.source.assert_moved_to(&pair.destination);
    pair.destination.client.put("b", "1").lease(lease).await.unwrap();
}

#[tokio::test]
async fn move_refuses_to_resume_with_an_open_destination_that_has_other_data() {
    let pair = Pair::start().await;
    dipperctl(&["follow", "--end", "--force", "--bump-revision=0", &pair.destination.url]);
    pair.destination.client.put("b", "1").await.unwrap();
    pair.close_source().await;
    assert_contains(&pair.run("Finish the move", false), "it has no record of this move");
}

#[tokio::test]
async fn move_finishes_if_its_output_is_closed() {
    let pair = Pair::start().await;
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(DIPPERCTL);
    command.args(["--endpoints", &pair.source.url, "move", &pair.destination.url]);
    command
        .arg("--max-pause=2m")
        .stdout(writer.try_clone().unwrap())
        .stderr(writer);
    let mut moving = Moving(KillOnDrop(command.spawn().unwrap()));
    wait_for_async("move to exit", async || moving.0.try_wait().unwrap().is_some()).await;
    assert!(moving.0.wait().unwrap().success());
    assert_eq!(pair.open().await, ["destination"]);
    pair.source.assert_moved_to(&pair.destination);
}

#[tokio::test]
async fn move_refuses_to_resume_if_the_destination_lacks_revisions() {
    let pair = Pair::start().await;
    pair.close_source().await;
    for heading in ["If the move stops", "Finish the move"] {
        let output = pair.run(heading, false);
        assert_contains(&output, "neither accepts writes");
        assert_contains(
            &output,
            &format!(
                "--endpoints {} move --abandon {}`",
                pair.source.url, pair.destination.url
            ),
        );
    }
    assert!(pair.open().await.is_empty());
    pair.run("Reopen the source", true);
    assert_eq!(pair.open().await, ["source"]);
    assert_contains(&pair.run("Switch", true), "moved at revision 3");
    assert_eq!(pair.open().await, ["destination"]);
    pair.source.assert_moved_to(&pair.destination);
}

#[tokio::test]
#[ignore = "make test-faults: waits 30 s for the source"]
async fn destination_is_not_promoted_if_the_source_disconnects_while_being_made_read_only() {
    let pair = Pair::start().await;
    let source = Trigger::at(CLOSE_SOURCE).relay(&pair.source, Link::Breaks);
    let output = refusal(&["--endpoints", &source, "move", &pair.destination.url]);
    assert_contains(&output, "the destination was not opened");
    assert_contains(&output, &format!("`dipperctl --endpoints {source} move --abandon"));
    assert_eq!(pair.open().await, ["source"]);
}
