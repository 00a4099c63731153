//! Source rules, run as ordinary tests: module summaries, names, import cycles, the independence of Jepsen's checkers
//! from the code under test, and test coverage of every client-visible error.
//!
//! This file reads the repository and prints violations. `rules` and `imports` define the rules, and `source` lexes
//! Rust. rustfmt and clippy check formatting and lints, and cargo-deny checks dependencies.

mod imports;
mod rules;
mod source;

use crate::root;
use source::{Source, is_test, words};
use std::{collections::BTreeMap, path::Path, process::Command};

/// Errors that no test triggers yet, as `(name, reason)`. The reason is usually a feature that Dipper lacks. Remove an
/// entry once a test triggers its error.
const PENDING: &[(&str, &str)] = &[
    ("ClusterIDMismatch", "etcd's peer protocol, which Dipper does not use"),
    (
        "TimeoutDueToConnectionLost",
        "etcd's guess at a timeout's cause, which only the client reads",
    ),
    ("WrongDowngradeVersionFormat", "downgrade"),
    ("InvalidDowngradeTargetVersion", "downgrade"),
    ("ClusterVersionUnavailable", "downgrade"),
    ("DowngradeInProcess", "downgrade"),
    ("NoInflightDowngrade", "downgrade"),
    (
        "WatchCanceled",
        "none: only etcd's Go client returns it, when its context is done",
    ),
    ("Canceled", "none: a client that has canceled receives no response"),
    (
        "DeadlineExceeded",
        "none: gRPC itself ends a call at its client's deadline, on both sides",
    ),
];

/// Modules whose own files may import each other. No cycle may include a file outside the module.
const CYCLIC_MODULES: &[&str] = &[
    "raft-node/api/src/metrics",
    "raft-node/api/src/rpc/admission",
    "raft-node/api/src/tls",
    "raft-node/api/src/watch/session",
    "raft-node/api/src/web/gateway",
    "raft-node/api/src/web/http",
    "raft-node/watch/src/index",
];

/// Returns the contents of all text files that Git tracks or does not ignore, keyed by relative path.
pub fn tree() -> BTreeMap<String, String> {
    let root = root();
    let git = Command::new("git")
        .args(["ls-files", "-co", "--exclude-standard", "-z"])
        .current_dir(&root)
        .output();
    let paths = match git {
        Ok(output) if output.status.success() => {
            let listed = String::from_utf8(output.stdout).expect("paths of this tree are UTF-8");
            listed.split_terminator('\0').map(str::to_owned).collect()
        }
        // Not a Git checkout, for example an unpacked archive.
        _ => walk(&root, &root),
    };
    let text = |path: String| Some((path.clone(), std::fs::read_to_string(root.join(&path)).ok()?));
    let tree: BTreeMap<_, _> = paths.into_iter().filter_map(text).collect();
    assert!(
        tree.contains_key("Cargo.toml") && tree.len() > 20,
        "{} is not the tree",
        root.display()
    );
    tree
}

fn walk(root: &Path, directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory)
        .expect("the tree can be read")
        .filter_map(Result::ok);
    let mut paths = Vec::new();
    for entry in entries {
        let (path, name) = (entry.path(), entry.file_name());
        if path.is_dir() && name != "target" && name != ".git" {
            paths.extend(walk(root, &path));
        } else if path.is_file() {
            let relative = path.strip_prefix(root).expect("it was found under it");
            paths.push(relative.to_string_lossy().into_owned());
        }
    }
    paths
}

fn ends_in(path: &str, wanted: &str) -> bool {
    Path::new(path).extension().is_some_and(|extension| extension == wanted)
}

fn rust_files() -> Vec<Source> {
    let is_rust = |path: &str| Path::new(path).extension().is_some_and(|extension| extension == "rs");
    tree()
        .iter()
        .filter(|(path, _)| is_rust(path))
        .map(|(path, text)| Source::new(path, text))
        .collect()
}

#[track_caller]
fn assert_none(broken: &[String]) {
    assert!(broken.is_empty(), "{} to tidy up:\n{}", broken.len(), broken.join("\n"));
}

#[test]
fn every_rust_file_passes_the_source_lints() {
    let broken: Vec<_> = rust_files().iter().flat_map(rules::broken_by).collect();
    assert_none(&broken);
}

#[test]
fn files_of_a_crate_have_no_import_cycle() {
    let sources = rust_files();
    let crates = [
        "client/dipperctl/src",
        "client/src",
        "client/transfer/src",
        "jepsen/checkers/src",
        "jepsen/messages/src",
        "jepsen/requests/src",
        "kv/src",
        "raft-node/api/src",
        "raft-node/archive/src",
        "raft-node/host/src",
        "raft-node/replica/src",
        "raft-node/src",
        "raft-node/watch/src",
    ];
    assert_none(
        &crates
            .map(|directory| imports::cycles(directory, &sources, CYCLIC_MODULES))
            .concat(),
    );
}

/// Returns the workspace's crates that a manifest depends on, without their `dipper-` prefix.
fn own_dependencies(manifest: &str) -> Vec<&str> {
    let lines = manifest
        .lines()
        .filter(|line| !line.starts_with('#') && !line.starts_with("name = "));
    lines
        .filter_map(|line| line.split_once("dipper-")?.1.split(['.', ' ', '"', ']']).next())
        .collect()
}

#[test]
fn checkers_and_process_backend_link_no_server_crate() {
    let tree = tree();
    assert_eq!(
        own_dependencies(&tree[&format!("{}Cargo.toml", rules::CHECKERS)]),
        [""; 0]
    );
    assert_eq!(
        own_dependencies(&tree["jepsen/messages/Cargo.toml"]),
        ["checkers", "proto"]
    );
    assert_eq!(
        own_dependencies(&tree["jepsen/requests/Cargo.toml"]),
        ["checkers", "client", "messages"]
    );
    for name in own_dependencies(&tree["jepsen/process/Cargo.toml"]) {
        let allowed = ["checkers", "client", "messages", "proto", "requests", "testkit"];
        assert!(allowed.contains(&name), "the process backend depends on dipper-{name}");
    }
}

#[test]
fn simulator_does_not_link_the_api() {
    let tree = tree();
    let names = own_dependencies(&tree["jepsen/sim/Cargo.toml"]);
    assert!(!names.contains(&"api") && !names.contains(&"raft-node"), "{names:?}");
}

#[test]
fn jepsen_libraries_without_a_test_target_have_no_inline_tests() {
    let directories = ["checkers", "messages", "model", "requests", "sim"].map(|name| format!("jepsen/{name}/src/"));
    let mut files = tree();
    files.retain(|path, text| {
        directories.iter().any(|directory| path.starts_with(directory)) && text.contains("#[test]")
    });
    // The checkers' integration test includes this file.
    files.remove("jepsen/checkers/src/linearizable/keyvalue/cells.rs");
    let broken = files
        .keys()
        .map(|path| format!("{path}: inline tests do not run here, so move them to tests/"));
    assert_none(&broken.collect::<Vec<_>>());
}

#[test]
fn only_the_replicas_consensus_module_names_raw_node() {
    let mut sources = rust_files();
    sources.retain(|source| words(&source.shipped).any(|word| word.text == "RawNode"));
    let outside = sources.iter().map(|source| &source.path).filter(|path| {
        path.starts_with("raft-node/replica/src/") && !path.starts_with("raft-node/replica/src/consensus/")
    });
    let broken = outside.map(|path| format!("{path}: use raft-rs's `RawNode` through the `consensus` module"));
    assert_none(&broken.collect::<Vec<_>>());
}

#[test]
fn repository_has_no_hardcoded_paths_or_hosts_and_no_proto_map_fields() {
    let mut broken = Vec::new();
    for (path, text) in tree() {
        broken.extend(rules::machine_facts(&path, &text));
        if ends_in(&path, "proto") {
            broken.extend(rules::proto_maps(&path, &text));
        }
    }
    assert_none(&broken);
}

#[test]
fn every_api_error_is_triggered_by_a_test_or_listed_as_not_yet_tested() {
    let tests: String = tree()
        .iter()
        // Exclude files that name errors without triggering them: `PENDING`, the error table itself, and the HTTP
        // tests, whose fake member can return any error.
        .filter(|(path, _)| {
            !path.starts_with("tests/rules/")
                && *path != "proto/src/error.rs"
                && !path.starts_with("raft-node/api/src/web/http/")
        })
        .map(|(path, text)| {
            if ends_in(path, "rs") && !is_test(path) {
                Source::new(path, text).test_text()
            } else {
                test_script(path, text)
            }
        })
        .collect();
    let mut broken = Vec::new();
    for error in proto::Error::TABLE {
        let name = error.name();
        let waits_for = PENDING
            .iter()
            .find(|(pending, _)| *pending == name)
            .map(|(_, capability)| *capability);
        match (rules::is_provoked(name, error.text(), &tests), waits_for) {
            (false, None) => broken.push(format!("{name}: no test provokes \"{}\"", error.text())),
            (true, Some(capability)) => {
                broken.push(format!("{name} is now tested: remove it from PENDING ({capability})"));
            }
            _ => {}
        }
    }
    for (name, _) in PENDING {
        if !proto::Error::TABLE.iter().any(|error| error.name() == *name) {
            broken.push(format!("{name} is not in the error table"));
        }
    }
    assert_none(&broken);
}

/// Returns `text` if the file belongs to a test, including scripts and transcripts, and an empty string otherwise.
fn test_script(path: &str, text: &str) -> String {
    if is_test(path) {
        format!("{text}\n")
    } else {
        String::new()
    }
}
