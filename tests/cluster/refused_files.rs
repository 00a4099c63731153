//! Operating system errors at startup must not be reported as corruption or suggest deleting data. The error names the
//! file, the cause and the fix, and the member starts once the cause is gone.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use kv::{
    RocksEngine, RocksOptions,
    engine::{Batch, Engine, Family, FileError},
};
use raft::eraftpb::{Entry, HardState};
use replica::log::{Log, LogWrite, rocks::RocksLog};
use rustix::process::{Resource, Rlimit, Uid, geteuid, setrlimit};

const NOBODY: u32 = 65_534;

/// Environment variable that tells the child process which error to trigger. `DIRECTORY` names the variable that holds
/// the directory to open.
const REFUSED: &str = "DIPPER_TEST_REFUSED";
const DIRECTORY: &str = "DIPPER_TEST_DIRECTORY";

/// Creates a Raft log and a key-value state database in `directory`, each with at least one SST.
fn build(directory: &Path) {
    for index in 1..=2 {
        let mut log = RocksLog::open(&directory.join("raft")).unwrap();
        log.write(&[LogWrite {
            entries: vec![Entry {
                index,
                term: 1,
                ..Entry::default()
            }],
            hard_state: Some(HardState {
                term: 1,
                ..HardState::default()
            }),
        }]);
        log.mark();
    }
    let engine = open_state(directory).unwrap();
    let mut batch = Batch::default();
    batch.put(Family::Cur, "key".into(), "value".into());
    engine.write(&batch);
    engine.flush();
}

fn open_state(directory: &Path) -> Result<RocksEngine, FileError> {
    let options = RocksOptions {
        block_cache_bytes: 8 << 20,
        ..RocksOptions::default()
    };
    RocksEngine::open(&directory.join("state"), &options)
}

/// Tries to open the Raft log and the key-value state in `directory`, and returns the error of each, if any.
fn errors(directory: &Path) -> [Option<FileError>; 2] {
    [
        RocksLog::open(&directory.join("raft")).err(),
        open_state(directory).err(),
    ]
}

fn assert_refused(errors: &[Option<FileError>], reason: &str, remedy: &str) {
    for error in errors {
        let Some(FileError::Refused(text)) = error else {
            panic!("{reason}: not refused, but {error:?}")
        };
        assert!(text.contains(reason) && text.contains('/'), "{text}");
        let advice = error.as_ref().unwrap().remedy();
        assert!(advice.contains(remedy), "{text}: {advice}");
    }
}

fn table(directory: &Path) -> PathBuf {
    let files = fs::read_dir(directory).unwrap().map(|file| file.unwrap().path());
    let mut tables = files.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
    tables.next().expect("a table file")
}

#[test]
fn missing_sst_is_reported_as_corruption_but_eisdir_error_is_not() {
    let directory = tempfile::tempdir().unwrap();
    build(directory.path());
    let places = ["raft", "state"].map(|part| directory.path().join(part));
    let (tables, pointers) = (
        places.clone().map(|place| table(&place)),
        places.map(|place| place.join("CURRENT")),
    );
    let aside = |file: &PathBuf| file.with_extension("aside");
    for table in &tables {
        fs::rename(table, aside(table)).unwrap();
    }
    for error in errors(directory.path()) {
        assert!(matches!(error, Some(FileError::Damaged(_))), "{error:?}");
    }
    for table in &tables {
        fs::rename(aside(table), table).unwrap();
    }
    for pointer in &pointers {
        fs::rename(pointer, aside(pointer)).unwrap();
        fs::create_dir(pointer).unwrap();
    }
    assert_refused(&errors(directory.path()), "Is a directory", "Put back the file");
    for pointer in &pointers {
        fs::remove_dir(pointer).unwrap();
        fs::rename(aside(pointer), pointer).unwrap();
    }
    assert_eq!(errors(directory.path()), [None, None]);
}

/// Helper that the tests below run as a child process. It opens the parent test's directory with either too few file
/// descriptors or no root privileges.
#[test]
#[ignore = "subprocess of another test"]
fn child_process_for_open_file_limit_and_permission_error_tests() {
    let Ok(refused) = std::env::var(REFUSED) else { return };
    let directory = PathBuf::from(std::env::var(DIRECTORY).unwrap());
    if refused == "files" {
        let few = Some(16);
        let limit = Rlimit {
            current: few,
            maximum: few,
        };
        setrlimit(Resource::Nofile, limit).unwrap();
        // The test runner already holds some descriptors. Use up a few more, so that RocksDB can open only its first
        // few files.
        let _taken: Vec<_> = (0..6).map_while(|_| fs::File::open("/dev/null").ok()).collect();
        assert_refused(
            &errors(&directory),
            "Too many open files",
            "Raise the limit of open files",
        );
    } else {
        // Drop root privileges, because root ignores file modes.
        if geteuid().is_root() {
            rustix::thread::set_thread_uid(Uid::from_raw(NOBODY)).unwrap();
        }
        assert_refused(&errors(&directory), "Permission denied", "Give the file to the user");
    }
}

fn assert_child_is_refused(what: &str, directory: &Path) {
    let child = Command::new(std::env::current_exe().unwrap())
        .args([
            "--ignored",
            "--exact",
            "refused_files::child_process_for_open_file_limit_and_permission_error_tests",
            "--nocapture",
        ])
        .env(REFUSED, what)
        .env(DIRECTORY, directory)
        .output()
        .unwrap();
    let output_text = String::from_utf8_lossy(&child.stdout) + String::from_utf8_lossy(&child.stderr);
    assert!(
        child.status.success() && output_text.contains("1 passed"),
        "{output_text}"
    );
}

#[test]
fn open_file_limit_is_not_reported_as_corruption() {
    let directory = tempfile::tempdir().unwrap();
    build(directory.path());
    assert_child_is_refused("files", directory.path());
    assert_eq!(errors(directory.path()), [None, None]);
}

#[test]
fn permission_error_is_not_reported_as_corruption() {
    let directory = tempfile::tempdir().unwrap();
    build(directory.path());
    // Make everything world-accessible, except for one SST in each database.
    let mut open = vec![directory.path().to_owned()];
    while let Some(path) = open.pop() {
        fs::set_permissions(&path, fs::Permissions::from_mode(0o777)).unwrap();
        if path.is_dir() {
            open.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        }
    }
    let tables = ["raft", "state"].map(|part| table(&directory.path().join(part)));
    let set_mode = |mode| {
        for table in &tables {
            fs::set_permissions(table, fs::Permissions::from_mode(mode)).unwrap();
        }
    };
    set_mode(0o000);
    assert_child_is_refused("user", directory.path());
    set_mode(0o600);
    assert_eq!(errors(directory.path()), [None, None]);
}
