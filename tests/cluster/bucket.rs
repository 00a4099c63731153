//! Tests `--backup-to` against a real S3 server that is killed, paused and filled up during the run.
//!
//! `DIPPER_S3` is the path of the server binary (see `scripts/s3`). `DIPPER_RESTORES` is the number of restores to check;
//! `make suite NAME=archive` uses 50.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use dipper_client::{Client, Error};
use rustix::process::{Pid, Signal};
use testkit::{
    copies::{State, add_lease_and_user},
    ctl::dipperctl_path,
    members::{Members, start_member},
    ports::Port,
    process::all_text,
    wait::Wait,
};
use tokio::time::{interval, sleep};

const WRITERS: u64 = 40;
/// Interval between the puts of one writer. All writers together send 2,000 writes/s.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const LOAD_DURATION: Duration = Duration::from_mins(1);
const DATA_LOSS_MAX_MS: u64 = 5_000;
const DISK_MEBIBYTES: u64 = 400;

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// An S3 server that stores its data on a small private tmpfs. The data survives restarts of the server.
struct Bucket {
    program: PathBuf,
    port: Port,
    disk: Child,
    server: Option<Child>,
    directory: PathBuf,
}

impl Bucket {
    fn new(program: PathBuf, directory: &Path) -> Self {
        let script = format!(
            "mount -t tmpfs -o size={DISK_MEBIBYTES}m s3 \"$0\" && mkdir -p \"$0/data/backups\" \"$0/about\" && echo mounted && exec sleep 1800"
        );
        fs::create_dir(directory).unwrap();
        let mut disk = Command::new("unshare")
            .args(["--mount", "sh", "-c", &script])
            .arg(directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut printed = String::new();
        BufReader::new(disk.stdout.take().unwrap())
            .read_line(&mut printed)
            .unwrap();
        assert_eq!(printed, "mounted\n", "cannot mount a tmpfs: this test needs root");
        let mut bucket = Self {
            program,
            port: Port::reserve(),
            disk,
            server: None,
            directory: directory.to_owned(),
        };
        bucket.start();
        bucket
    }

    fn start(&mut self) {
        let server = Command::new("nsenter")
            .args(["--target", &self.disk.id().to_string(), "--mount", "--"])
            .arg(&self.program)
            .args([
                "--access",
                "user",
                "--secret",
                "password",
                "--region",
                "us-east-1",
                "--port",
            ])
            .arg(self.port.address())
            .args(["posix", "--sidecar"])
            .arg(self.directory.join("about"))
            .arg(self.directory.join("data"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        self.server = Some(server.unwrap());
        let wait = Wait::up_to(Duration::from_secs(30)).every_ms(20);
        wait.until("the S3 server listens", || testkit::http::connects(&self.port.url()));
    }

    fn kill(&mut self) {
        if let Some(mut server) = self.server.take() {
            drop(server.kill());
            drop(server.wait());
        }
    }

    fn signal(&self, signal: Signal) {
        testkit::member::signal_child(Pid::from_child(self.server.as_ref().unwrap()), signal);
    }

    /// Fills the server's disk if `is_full` is true, and frees that space otherwise.
    fn fill(&self, is_full: bool) {
        let root = PathBuf::from(format!("/proc/{}/root", self.disk.id()));
        let ballast = root.join(self.directory.strip_prefix("/").unwrap()).join("ballast");
        if is_full {
            let filled = fs::write(&ballast, vec![0; DISK_MEBIBYTES as usize * (1 << 20)]);
            assert!(filled.is_err(), "the write should have filled the disk");
        } else {
            fs::remove_file(ballast).unwrap();
        }
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        let text = str::to_owned;
        vec![
            ("AWS_ENDPOINT", self.port.url()),
            ("AWS_ALLOW_HTTP", text("true")),
            ("AWS_ACCESS_KEY_ID", text("user")),
            ("AWS_SECRET_ACCESS_KEY", text("password")),
            ("AWS_REGION", text("us-east-1")),
        ]
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        self.kill();
        drop(self.disk.kill());
        drop(self.disk.wait());
    }
}

/// An acknowledged write, with the times at which it was sent and acknowledged.
struct Write {
    revision: i64,
    key: String,
    value: String,
    begun_ms: u64,
    ended_ms: u64,
}

async fn write(client: Client, writer: u64, stop: Arc<AtomicBool>) -> Vec<Write> {
    let (mut writes, mut ticks) = (Vec::new(), interval(WRITE_INTERVAL));
    for number in 0_u64.. {
        ticks.tick().await;
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let (key, value) = (format!("{writer:02}/{}", number % 50), number.to_string());
        let begun_ms = now_ms();
        match client.put(key.clone(), value.clone()).await {
            Ok(response) => writes.push(Write {
                revision: response.header.unwrap().revision,
                key,
                value,
                begun_ms,
                ended_ms: now_ms(),
            }),
            // Expected once all members have been killed.
            Err(Error::UnknownOutcome { .. } | Error::Unavailable { .. } | Error::Timeout { .. }) => break,
            Err(error) => panic!("{error}"),
        }
    }
    writes
}

fn restore(bucket: &Bucket, data_dir: &Path, as_of: &[&str]) -> i64 {
    let output = Command::new(dipperctl_path())
        .envs(bucket.variables())
        .args(["snapshot", "restore", "--from", "s3://backups/of/it", "--data-dir"])
        .arg(data_dir)
        .args(["--bump-revision", "0"])
        .args(as_of)
        .output()
        .unwrap();
    let printed = all_text(&output);
    let revision = printed
        .split_once("at revision ")
        .and_then(|(_, rest)| rest.split_once(' '));
    let revision = revision.unwrap_or_else(|| panic!("{as_of:?}: {printed}")).0;
    revision.parse().unwrap()
}

fn add_state_without_keys(url: &str) -> State {
    add_lease_and_user(url, "app");
    State::of(url).without_keys()
}

/// Checks the revision and the keys in `data_dir`, and that the rest of its state is `initial`.
async fn assert_restored(data_dir: &Path, expected: (i64, BTreeMap<String, String>), initial: &State) {
    let (member, client) = start_member(&["--data-dir", data_dir.to_str().unwrap()]);
    let all = client.get("").from_key().await.unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let keys = all.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value)));
    assert_eq!((all.header.unwrap().revision, keys.collect()), expected);
    State::of(member.client_url(0)).without_keys().assert_copies(initial);
}

#[tokio::test]
#[ignore = "run by make suite NAME=archive: takes 1 minute and needs root and an S3 server"]
async fn point_in_time_restore_survives_s3_faults() {
    let program = std::env::var_os("DIPPER_S3").filter(|program| !program.is_empty());
    let program = program.expect("set DIPPER_S3 to an S3 server binary; make suite NAME=archive builds one");
    let restores = std::env::var("DIPPER_RESTORES").map_or(5, |count| count.parse().unwrap());
    let directory = tempfile::tempdir().unwrap();
    let mut bucket = Bucket::new(program.into(), &directory.path().join("s3"));
    let mut members = Members::start_in(|_| "--backup-to=s3://backups/of/it", &bucket.variables());
    let client = Client::builder().endpoints(&members.urls).connect().await.unwrap();
    let initial = add_state_without_keys(&members.urls[0]);
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| tokio::spawn(write(client.clone(), writer, Arc::clone(&stop))))
        .collect();
    let begun_ms = now_ms();
    // Run the first third without faults, so that the first snapshot is uploaded.
    sleep(LOAD_DURATION / 3).await;
    bucket.kill();
    sleep(Duration::from_secs(3)).await;
    bucket.start();
    sleep(Duration::from_secs(6)).await;
    bucket.signal(Signal::STOP);
    sleep(Duration::from_secs(3)).await;
    bucket.signal(Signal::CONT);
    sleep(Duration::from_secs(6)).await;
    bucket.fill(true);
    sleep(Duration::from_secs(3)).await;
    bucket.fill(false);
    sleep(LOAD_DURATION / 3).await;
    // Simulate the loss of all members and their disks.
    let lost_ms = now_ms();
    for member in 0..3 {
        members.kill(member);
    }
    drop(members);
    stop.store(true, Ordering::Relaxed);
    let mut writes = Vec::new();
    for writer in writers {
        writes.extend(writer.await.unwrap());
    }
    writes.sort_by_key(|write| write.revision);
    println!("{} writes in {} ms", writes.len(), lost_ms - begun_ms);

    let state = |revision: i64| -> BTreeMap<String, String> {
        let by_then = writes.iter().take_while(|write| write.revision <= revision);
        by_then.map(|write| (write.key.clone(), write.value.clone())).collect()
    };
    let data_dir = |name: String| directory.path().join(name);
    let last = restore(&bucket, &data_dir("last".into()), &[]);
    let safe = writes
        .iter()
        .filter(|write| write.ended_ms + DATA_LOSS_MAX_MS < lost_ms);
    let safe = safe.map(|write| write.revision).max().unwrap();
    assert!(
        last >= safe,
        "revision {safe} was acknowledged well before the cluster was lost, but the archive ends at {last}"
    );
    for number in 0..restores {
        let span = lost_ms - DATA_LOSS_MAX_MS - begun_ms - 2_000;
        // Spread the restore points over the whole run, without aligning them to any periodic activity.
        let at = begun_ms + 2_000 + span * (2 * number + 1) / (2 * restores);
        let restored_dir = data_dir(format!("{number}"));
        let revision = restore(
            &bucket,
            &restored_dir,
            &["--at", &format!("@{}.{:03}", at / 1000, at % 1000)],
        );
        let acknowledged = writes
            .iter()
            .filter(|write| write.ended_ms < at)
            .map(|write| write.revision);
        let begun_later = writes
            .iter()
            .filter(|write| write.begun_ms > at)
            .map(|write| write.revision);
        assert!(
            acknowledged.max() <= Some(revision) && begun_later.min().is_none_or(|later| revision < later),
            "revision {revision} was not current at {at}"
        );
        assert_restored(&restored_dir, (revision, state(revision)), &initial).await;
        fs::remove_dir_all(restored_dir).unwrap();
    }
}
