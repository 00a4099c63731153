//! Encrypted archives and scheduled backups: `--backup-recipients`, `--identity`, `snapshot keygen` and `snapshot
//! decrypt`.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use dipper_client::Client;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    files::{Fault, damage, files_below},
    process::stdout,
    programs,
};

use super::{
    archive::await_revision,
    members::{DIPPERCTL, Members, dipperctl, refusal, restored, run, wait_for},
};

const TIMEOUT: Duration = Duration::from_mins(1);
/// A part of every key and value that the tests write.
const SECRET: &str = "confidential";

/// A directory for a test's keys, backups and restored data.
struct Scratch(TempDir);

struct Key {
    /// Path of the private key.
    file: String,
    public: String,
}

impl Scratch {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn files(&self) -> Vec<PathBuf> {
        files_below(self.0.path())
    }

    fn keygen(&self, name: &str, flags: &[&str]) -> Key {
        let file = self.path(name);
        let output = dipperctl(&[&["snapshot", "keygen", &file], flags].concat());
        assert!(!output.contains("AGE-SECRET-KEY"));
        let public = output.lines().next().unwrap().to_owned();
        Key { file, public }
    }

    /// Runs `snapshot restore` into a new directory, and returns the restored state.
    async fn restore(&self, name: &str, args: &[&str]) -> State {
        let data_dir = self.path(name);
        dipperctl(
            &[
                &["snapshot", "restore", "--data-dir", &data_dir, "--bump-revision=0"],
                args,
            ]
            .concat(),
        );
        restored(Path::new(&data_dir)).await
    }

    /// Asserts that `snapshot restore` fails for lack of the right key and leaves no data.
    fn assert_restore_needs_key(&self, args: &[&str]) {
        let parent = self.path("refused");
        fs::create_dir_all(&parent).unwrap();
        let text = refusal(&[&["snapshot", "restore", "--data-dir", &format!("{parent}/data")], args].concat());
        assert!(text.contains("--identity FILE"), "{text}");
        let is_data = |file: &PathBuf| has_plaintext(&Path::new(&parent).join(file));
        assert!(!files_below(Path::new(&parent)).iter().any(is_data));
    }
}

fn connect(cluster: &Cluster, member: usize) -> Client {
    let client = Client::builder().endpoints([cluster.client_url(member)]).lazy();
    client.unwrap().with_deadline(TIMEOUT)
}

/// Writes 200 KB, which span several encryption chunks, and returns the state afterwards.
async fn write(cluster: &Cluster, member: usize, round: &str) -> State {
    let client = connect(cluster, member);
    add_lease_and_user(cluster.client_url(member), round);
    for number in 0..10 {
        let value = format!("{SECRET} {round} {number} ").repeat(1000);
        client.put(format!("{SECRET}/{round}/{number}"), value).await.unwrap();
    }
    client.delete(format!("{SECRET}/{round}/3")).await.unwrap();
    State::of(cluster.client_url(member))
}

/// Restarts a single member with other flags for backups.
fn restart_with(cluster: &mut Cluster, flags: &[&str]) {
    cluster.stop(0, TIMEOUT);
    let arguments = &mut cluster.member_mut(0).arguments;
    arguments.retain(|flag| !flag.starts_with("--backup-"));
    arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
    cluster.start_all_and_probe("/readyz");
}

fn has_plaintext(file: &Path) -> bool {
    let bytes = fs::read(file).unwrap();
    bytes.windows(SECRET.len()).any(|window| window == SECRET.as_bytes())
}

fn assert_no_plaintext(directory: &str) {
    let files = files_below(Path::new(directory));
    assert!(!files.is_empty());
    for file in files {
        assert!(!has_plaintext(&Path::new(directory).join(&file)), "{}", file.display());
    }
}

fn mode(path: &str) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// Has a member write an encrypted backup that replaces an older plaintext one. Returns its path and its state.
async fn scheduled_backup(scratch: &Scratch, recipients: &str) -> (String, State) {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let expected = write(&cluster, 0, "scheduled").await;
    let directory = scratch.path("backups");
    let (to, keys) = (
        format!("--backup-dir={directory}"),
        format!("--backup-recipients={recipients}"),
    );
    let mut flags = vec!["--backup-interval=10s", "--backup-keep=1", &to];
    restart_with(&mut cluster, &flags);
    wait_for("a plaintext backup", || {
        cluster.member(0).log_text().contains("wrote a backup")
    });
    flags.push(&keys);
    restart_with(&mut cluster, &flags);
    let mut files = Vec::new();
    wait_for("an encrypted backup as the only visible file", || {
        files = files_below(Path::new(&directory));
        files.retain(|file| !file.to_string_lossy().starts_with('.'));
        matches!(&files[..], [only] if only.to_string_lossy().ends_with(".db.age"))
    });
    drop(cluster);
    assert_no_plaintext(&directory);
    (format!("{directory}/{}", files[0].display()), expected)
}

#[tokio::test]
async fn encrypted_archive_survives_failover_and_each_recipient_restores_it() {
    let scratch = Scratch::new();
    let [first, second, other] = ["first", "second", "other"].map(|name| scratch.keygen(name, &[]));
    let archive = scratch.path("archive");
    let to = format!("--backup-to={archive}");
    let keys = format!("--backup-recipients={},{}", first.public, second.public);
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[&to, &keys]);
    await_revision(&archive, 1);
    let leader = cluster.await_leader(TIMEOUT);
    let before = write(&cluster, leader, "before").await;
    await_revision(&archive, before.revision);
    cluster.kill(leader);
    let after = write(&cluster, cluster.await_leader(TIMEOUT), "after").await;
    await_revision(&archive, after.revision);
    drop(cluster);

    assert_no_plaintext(&archive);
    let newest = ["--from", &archive, "--identity", &first.file];
    scratch.restore("newest", &newest).await.assert_copies(&after);
    let revision = before.revision.to_string();
    let older = ["--from", &archive, "--identity", &second.file, "--revision", &revision];
    scratch.restore("older", &older).await.assert_copies(&before);
    let (data_dir, key) = (scratch.path("piped"), fs::read_to_string(&first.file).unwrap());
    let piped = ["--from", &archive, "--identity=/dev/stdin", "--data-dir", &data_dir];
    let output = run(
        DIPPERCTL,
        "",
        &[&["snapshot", "restore", "--bump-revision=0"][..], &piped].concat(),
        &key,
    );
    assert!(output.status.success(), "{output:?}");
    restored(Path::new(&data_dir)).await.assert_copies(&after);
    scratch.assert_restore_needs_key(&["--from", &archive]);
    scratch.assert_restore_needs_key(&["--from", &archive, "--identity", &other.file]);
}

#[tokio::test]
async fn restored_cluster_without_recipients_adds_no_plaintext_to_an_encrypted_archive() {
    let scratch = Scratch::new();
    let (key, archive) = (scratch.keygen("key", &[]), scratch.path("archive"));
    let (to, keys) = (
        format!("--backup-to={archive}"),
        format!("--backup-recipients={}", key.public),
    );
    let cluster = Cluster::start(Kind::Dipper, 1, &[&to, &keys]);
    await_revision(&archive, write(&cluster, 0, "old").await.revision);
    drop(cluster);

    let mut cluster = Cluster::prepare_dipper(1, &[&to, "--log-level=info"]);
    let restore = ["snapshot", "restore", "--from", &archive, "--identity", &key.file];
    cluster.restore_all(Path::new(DIPPERCTL), &restore);
    cluster.start_all_and_probe("/readyz");
    let has_logged = |cluster: &Cluster, text| cluster.member(0).log_text().contains(text);
    wait_for("the refusal", || {
        assert!(!has_logged(&cluster, "started a timeline"));
        has_logged(&cluster, "this member has no --backup-recipients")
    });
    restart_with(&mut cluster, &[&to, &keys]);
    wait_for("a snapshot", || has_logged(&cluster, "wrote a snapshot to the archive"));
    drop(cluster);
    assert_no_plaintext(&archive);
}

#[tokio::test]
async fn after_key_rotation_the_new_key_alone_restores_the_newest_state() {
    let scratch = Scratch::new();
    let (old, new) = (scratch.keygen("old", &[]), scratch.keygen("new", &["--post-quantum"]));
    let archive = scratch.path("archive");
    let to = format!("--backup-to={archive}");
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[&to, &format!("--backup-recipients={}", old.public)]);
    await_revision(&archive, 1);
    let early = write(&cluster, 0, "early").await;
    await_revision(&archive, write(&cluster, 0, "late").await.revision);

    let file = scratch.path("recipients.txt");
    fs::write(&file, format!("\u{feff}# rotated\r\n{} \r\n", new.public)).unwrap();
    restart_with(&mut cluster, &[&to, &format!("--backup-recipients-file={file}")]);
    let newest = write(&cluster, 0, "rotated").await;
    await_revision(&archive, newest.revision);
    let with_new = ["--from", &archive, "--identity", &new.file];
    wait_for("a snapshot for the new key", || {
        let attempt = tempfile::tempdir().unwrap();
        let mut restore = Command::new(DIPPERCTL);
        restore.args(["snapshot", "restore"]).args(with_new).arg("--data-dir");
        restore
            .arg(attempt.path().join("data"))
            .output()
            .unwrap()
            .status
            .success()
    });
    drop(cluster);

    assert_no_plaintext(&archive);
    scratch.restore("newest", &with_new).await.assert_copies(&newest);
    scratch.assert_restore_needs_key(&["--from", &archive, "--identity", &old.file]);
    let revision = early.revision.to_string();
    let early_with_new = [&with_new[..], &["--revision", &revision]].concat();
    scratch.assert_restore_needs_key(&early_with_new);
    let early_with_both = [&early_with_new[..], &["--identity", &old.file]].concat();
    scratch.restore("early", &early_with_both).await.assert_copies(&early);
}

#[tokio::test]
async fn encrypted_scheduled_backup_restores_directly_and_after_decryption() {
    let scratch = Scratch::new();
    let [key, other] = ["key", "other"].map(|name| scratch.keygen(name, &[]));
    let (backup, expected) = scheduled_backup(&scratch, &key.public).await;
    let plain = scratch.path("plain.db");
    dipperctl(&["snapshot", "decrypt", &backup, &plain, "--identity", &key.file]);
    assert!(has_plaintext(Path::new(&plain)));
    assert_eq!([mode(&plain), mode(&backup), mode(&key.file)], [0o600; 3]);
    assert_eq!(
        dipperctl(&["snapshot", "status", &backup, "--identity", &key.file]),
        dipperctl(&["snapshot", "status", &plain])
    );
    scratch.restore("decrypted", &[&plain]).await.assert_copies(&expected);
    scratch
        .restore("direct", &[&backup, "--identity", &key.file])
        .await
        .assert_copies(&expected);
    scratch.assert_restore_needs_key(&[&backup]);
    scratch.assert_restore_needs_key(&[&backup, "--skip-hash-check", "--identity", &other.file]);
    assert!(refusal(&["snapshot", "status", &backup]).contains("--identity FILE"));
}

#[tokio::test]
async fn failed_decryption_leaves_no_partial_output_and_overwrites_no_existing_file() {
    let scratch = Scratch::new();
    let [key, other] = ["key", "other"].map(|name| scratch.keygen(name, &[]));
    let (backup, _) = scheduled_backup(&scratch, &key.public).await;
    let ciphertext = fs::read(&backup).unwrap();
    let [flipped, truncated, pipe, output] = ["flipped", "cut", "pipe", "out.db"].map(|name| scratch.path(name));
    let last = ciphertext.len() as u64 - 1;
    for (path, fault) in [(&flipped, Fault::Flip(last)), (&truncated, Fault::Truncate(last))] {
        fs::write(path, &ciphertext).unwrap();
        damage(Path::new(path), fault);
    }
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let (files, private_key) = (scratch.files(), fs::read(&key.file).unwrap());
    for (input, output, identity, expected) in [
        (&backup, &output, &other.file, "none of the given private keys matches"),
        (&flipped, &output, &key.file, "is damaged"),
        (&truncated, &output, &key.file, "is damaged"),
        (&key.file, &output, &key.file, "is not an encrypted backup"),
        (&backup, &key.file, &key.file, "already exists"),
    ] {
        let text = refusal(&["snapshot", "decrypt", input, output, "--identity", identity]);
        assert!(text.contains(expected), "{text}");
    }
    assert!(refusal(&["snapshot", "decrypt", &backup, &output]).contains("--identity FILE"));
    assert!(refusal(&["snapshot", "keygen", &key.file]).contains("already exists"));
    assert_eq!(fs::read(&key.file).unwrap(), private_key);
    assert_eq!(scratch.files(), files);

    // The pipe withholds the last byte, so the signal arrives while the plaintext is incomplete.
    let mut decrypt = Command::new(DIPPERCTL);
    decrypt.args(["snapshot", "decrypt", &pipe, &output, "--identity", &key.file]);
    let mut child = decrypt.stderr(Stdio::null()).spawn().unwrap();
    let mut writer = File::options().write(true).open(&pipe).unwrap();
    writer.write_all(&ciphertext[..ciphertext.len() - 1]).unwrap();
    wait_for("the partial file", || scratch.files() != files);
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    wait_for("the exit", || child.try_wait().unwrap().is_some());
    assert_eq!(child.wait().unwrap().code(), Some(5));
    assert_eq!(scratch.files(), files);
}

#[test]
fn member_refuses_bad_recipients_without_printing_a_private_key() {
    let scratch = Scratch::new();
    let key = scratch.keygen("key", &[]);
    let identity = fs::read_to_string(&key.file).unwrap();
    let private = identity.lines().last().unwrap();
    let list = |keys: &str| format!("--backup-recipients={keys}");
    let file = |path: &str| format!("--backup-recipients-file={path}");
    for (flags, expected) in [
        (vec![list(private)], "found a private key"),
        // The flag accumulates, so the last value does not hide the first.
        (vec![list(private), list(&key.public)], "found a private key"),
        (vec![file(&key.file)], "found a private key"),
        (vec![file(private)], "found a private key"),
        (vec![list(&key.public[..40])], "key 1 is not a valid age public key"),
        (vec![file(&scratch.path("absent"))], "cannot read"),
        (vec![list(&key.public), file(&key.file)], "Use only one"),
    ] {
        for check in [&["--check"][..], &[]] {
            let mut cluster = Cluster::prepare(scratch.0.path(), &Kind::Dipper, 1, check);
            let member = cluster.member_mut(0);
            member.arguments.extend(flags.iter().cloned());
            member.spawn();
            assert_eq!(member.await_exit(TIMEOUT).code(), Some(1));
            let log = member.log_text();
            assert!(log.contains("--backup-recipients") && log.contains(expected), "{log}");
            assert!(!log.contains(&private[20..]), "{log}");
        }
    }
}

fn stdout_of(program: &Path, args: &[&str]) -> String {
    stdout(Command::new(program).args(args)).trim().to_owned()
}

#[tokio::test]
#[ignore = "make test-compat: needs age and etcd 3.7"]
async fn keys_and_backups_are_compatible_with_age_and_etcdutl() {
    let (age, etcd) = (programs::age(), programs::etcd_37());
    let (age_keygen, etcdutl) = (age.with_file_name("age-keygen"), etcd.with_file_name("etcdutl"));
    for (our_flags, their_flag) in [(&[][..], "-pq=false"), (&["--post-quantum"], "-pq")] {
        let scratch = Scratch::new();
        let (ours, theirs) = (scratch.keygen("ours", our_flags), scratch.path("theirs"));
        assert_eq!(stdout_of(&age_keygen, &["-y", &ours.file]), ours.public);
        stdout_of(&age_keygen, &[their_flag, "-o", &theirs]);
        let their_public = stdout_of(&age_keygen, &["-y", &theirs]);
        let (backup, expected) = scheduled_backup(&scratch, &format!("{},{their_public}", ours.public)).await;

        let [by_age, by_us, again] = ["age.db", "ours.db", "again.db.age"].map(|name| scratch.path(name));
        stdout_of(&age, &["--decrypt", "-i", &ours.file, "-o", &by_age, &backup]);
        dipperctl(&["snapshot", "decrypt", &backup, &by_us, "--identity", &theirs]);
        assert!(fs::read(&by_age).unwrap() == fs::read(&by_us).unwrap());
        stdout_of(&age, &["--encrypt", "-r", &ours.public, "-o", &again, &by_age]);
        scratch
            .restore("again", &[&again, "--identity", &ours.file])
            .await
            .assert_copies(&expected);

        let restore = [etcdutl.to_str().unwrap(), "snapshot", "restore", &by_age];
        let members = Members::of(&Kind::Etcd { binary: etcd.clone() }, &restore);
        State::of(&members.urls[0]).assert_copies(&expected);
    }
}
