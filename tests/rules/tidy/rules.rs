//! The source rules. Each is a function that returns violations as `path:line: message`.
//!
//! Only rules that Cargo and clippy cannot express are here. `Cargo.toml` controls dependencies between crates, and
//! `clippy.toml` restricts what `kv` and `replica` may use. The tests at the end show that each rule can fail.

use super::source::{Source, Word, words};

/// Jepsen's checkers and their dependencies. They must not share code with Dipper, or a shared bug would go unnoticed.
pub const CHECKERS: &str = "jepsen/checkers/";

/// The crates under test and the backends that link them, by their names in `use` and in `Cargo.toml`.
const CRATES_UNDER_TEST: &[&str] = &[
    "kv",
    "replica",
    "host",
    "api",
    "raft_node",
    "proto",
    "client",
    "dipper_kv",
    "dipper_raft_node",
    "dipper_proto",
    "dipper_client",
    "dipper_watch",
    "dipper_process",
    "messages",
    "sim",
];

/// Words that are banned in type names, because they say nothing about what a type is for.
const EMPTY_NAMES: &[&str] = &[
    "Manager", "Helper", "Util", "Utils", "Impl", "Data", "Info", "Base", "Common",
];

/// Returns all rule violations in a Rust file.
pub fn broken_by(source: &Source) -> Vec<String> {
    let rules = [
        checkers_are_independent,
        has_module_summary,
        has_descriptive_names,
        is_written_by_hand,
    ];
    rules.iter().flat_map(|rule| rule(source)).collect()
}

fn at(source: &Source, word: &Word, message: &str) -> String {
    format!("{}:{}: `{}`: {message}", source.path, word.line, word.text)
}

fn checkers_are_independent(source: &Source) -> Vec<String> {
    if !source.path.starts_with(CHECKERS) {
        return Vec::new();
    }
    let shared = words(&source.shipped).filter(|word| {
        // Distinguish a crate from a field or variable of the same name, such as `kv`. A crate name comes first in a
        // path or directly after `use`.
        let is_first = !word.is_preceded_by("::") || [" ::", "(::"].iter().any(|root| word.is_preceded_by(root));
        let is_used = ["use", "crate"].iter().any(|keyword| word.is_preceded_by(keyword));
        CRATES_UNDER_TEST.contains(&word.text) && (is_used || (is_first && word.is_followed_by("::")))
    });
    shared
        .map(|word| at(source, &word, "checkers must not share code with the system under test"))
        .collect()
}

fn has_module_summary(source: &Source) -> Vec<String> {
    if source.text.starts_with("//! ") {
        return Vec::new();
    }
    vec![format!(
        "{}:1: the file must start with a `//!` summary of its purpose",
        source.path
    )]
}

fn has_descriptive_names(source: &Source) -> Vec<String> {
    let mut broken = Vec::new();
    let stem = source
        .path
        .rsplit('/')
        .next()
        .unwrap_or_default()
        .trim_end_matches(".rs");
    if ["util", "utils", "helper", "helpers", "common", "misc"].contains(&stem) {
        broken.push(format!(
            "{}: name the file after the one idea that it contains",
            source.path
        ));
    }
    for name in words(&source.shipped) {
        let is_declared = ["struct", "enum", "trait"].iter().any(|kind| {
            let before = name.text.as_ptr() as usize - source.shipped.as_ptr() as usize;
            source.shipped[..before]
                .trim_end()
                .rsplit(|c: char| c.is_whitespace())
                .next()
                == Some(kind)
        });
        let starts_word = |at: usize| name.text[at..].starts_with(|letter: char| letter.is_ascii_uppercase());
        let ends_word = |at: usize| at == name.text.len() || starts_word(at);
        let empty = |part: &&&str| {
            name.text
                .match_indices(**part)
                .any(|(at, _)| ends_word(at + part.len()))
        };
        // "Data directory" is etcd's term, so it is allowed.
        let is_etcds = name.text.starts_with("DataDir");
        if is_declared
            && !is_etcds
            && let Some(part) = EMPTY_NAMES.iter().find(empty)
        {
            broken.push(at(
                source,
                &name,
                &format!("\"{part}\" says nothing about what it is for"),
            ));
        }
    }
    broken
}

fn is_written_by_hand(source: &Source) -> Vec<String> {
    // The markers are built with `concat!`, so that this file does not match its own rule.
    let marks = [concat!("@gene", "rated"), concat!("DO NOT ", "EDIT")];
    let found = marks.iter().find(|mark| source.text.contains(**mark));
    found
        .map(|mark| format!("{}: \"{mark}\": generated code belongs in OUT_DIR", source.path))
        .into_iter()
        .collect()
}

/// Reports protobuf map fields. They are unordered, and messages must encode to the same bytes on every member.
pub fn proto_maps(path: &str, text: &str) -> Vec<String> {
    let lines = text.lines().enumerate();
    let maps = lines.filter(|(_, line)| {
        line.split("//")
            .next()
            .is_some_and(|code| code.replace(' ', "").contains("map<"))
    });
    maps.map(|(line, _)| format!("{path}:{}: a map field has no order", line + 1))
        .collect()
}

/// Reports machine-specific paths, and unknown hosts in build files and scripts.
pub fn machine_facts(path: &str, text: &str) -> Vec<String> {
    let directories = [
        concat!("/wo", "rk/"),
        concat!("/ro", "ot/"),
        concat!("/ho", "me/"),
        concat!("/Us", "ers/"),
    ];
    let mut broken = Vec::new();
    for (line, content) in text.lines().enumerate() {
        let found = directories.iter().find(|directory| content.contains(**directory));
        broken.extend(found.map(|directory| format!("{path}:{}: {directory} exists on one machine", line + 1)));
        if is_build_file(path) || text.starts_with("#!") {
            // An XML namespace looks like a URL but is never fetched.
            let content = content.replace(concat!("xmlns=\"http", "://"), "");
            let strange = hosts(&content).find(|host| !is_known_host(host));
            broken.extend(strange.map(|host| format!("{path}:{}: {host} may not be reachable elsewhere", line + 1)));
        }
    }
    broken
}

fn is_build_file(path: &str) -> bool {
    // In these files of a suite, a URL is test data or metadata.
    let has_sample_urls = ["parts.py", ".rs", ".go", ".js", ".json", ".xml", ".txt", ".md"]
        .iter()
        .any(|end| path.ends_with(end));
    [".ci/", ".github/", "bench/", "deploy/packaging/", "scripts/"]
        .iter()
        .any(|directory| path.starts_with(directory))
        || path.starts_with(".cargo/")
        || (path.starts_with("tests/") && !has_sample_urls)
        || path.ends_with("Makefile")
        || [".toml", ".lock", ".sh"].iter().any(|end| path.ends_with(end))
}

fn hosts(line: &str) -> impl Iterator<Item = &str> {
    line.split("://").skip(1).map(|rest| {
        let end = rest.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.' && letter != '-');
        &rest[..end.unwrap_or(rest.len())]
    })
}

fn is_known_host(host: &str) -> bool {
    // An empty host comes from a variable in a script.
    [
        "",
        "localhost",
        "127.0.0.1",
        "0.0.0.0",
        "github.com",
        "crates.io",
        "sh.rustup.rs",
        "static.rust-lang.org",
        "etcd.io",
    ]
    .contains(&host)
}

/// Returns whether `tests` mention the error by name or by its message.
pub fn is_provoked(name: &str, text: &str, tests: &str) -> bool {
    let named = format!("Error::{name}");
    let names = tests.match_indices(&named).any(|(at, _)| {
        !tests[at + named.len()..].starts_with(|letter: char| letter.is_ascii_alphanumeric() || letter == '_')
    });
    // One error message may be a prefix of another, so reject a match that is followed by more message text.
    let spelled = tests.match_indices(text).any(|(at, _)| {
        !tests[at + text.len()..]
            .starts_with(|letter: char| letter.is_ascii_alphanumeric() || letter == ',' || letter == ' ')
    });
    names || spelled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn fails(path: &str, text: &str, with: &str) {
        let broken = broken_by(&Source::new(path, &format!("//! Essay.\n{text}")));
        assert!(
            broken.iter().any(|line| line.contains(with)),
            "{text} must break a rule with `{with}`, broke {broken:?}"
        );
    }

    #[track_caller]
    fn holds(path: &str, text: &str) {
        let broken = broken_by(&Source::new(path, &format!("//! Essay.\n{text}")));
        assert!(broken.is_empty(), "{text}: {broken:?}");
    }

    #[test]
    fn lint_reports_jepsen_checker_that_imports_the_code_under_test() {
        let judges = [
            "jepsen/checkers/src/canonical.rs",
            "jepsen/checkers/src/model/execute.rs",
            "jepsen/checkers/src/history.rs",
            "jepsen/checkers/src/expectations.rs",
        ];
        for path in judges {
            fails(path, "use kv::Store;", "must not share code");
        }
        let path = judges[0];
        fails(path, "use dipper_kv::Store;", "must not share code");
        fails(path, "let x = ::raft_node::replica::f();", "must not share code");
        fails(path, "use proto::KeyRange;", "must not share code");
        fails(path, "use client as other;", "must not share code");
        fails(path, "extern crate kv;", "must not share code");
        fails(path, "f(replica::f());", "must not share code");
        fails(path, "use sim::run;", "must not share code");
        fails(path, "use {crate::history, sim::run};", "must not share code");
        holds(
            path,
            "// unlike kv::Store\nlet kv = event.kv.key; x::kv(kv); crate::history::client();",
        );
        holds("jepsen/sim/src/lib.rs", "use kv::Store;");
    }

    #[test]
    fn lint_reports_missing_module_docs_and_vague_names() {
        assert!(
            !broken_by(&Source::new("kv/src/x.rs", "use a;\n")).is_empty(),
            "a missing summary is not reported"
        );
        fails("client/src/x.rs", "struct LeaseManager;", "says nothing");
        fails("client/src/x.rs", "pub enum RangeData {}", "says nothing");
        fails("client/src/utils.rs", "", "one idea");
        holds(
            "client/src/x.rs",
            "struct Database; struct Information; fn data() -> PeerInfo {}",
        );
    }

    #[test]
    fn lints_apply_to_external_suites() {
        let vague = "struct LeaseManager;";
        fails("tests/clients/rust/src/x.rs", vague, "says nothing");
        holds("tests/cluster/x.rs", vague);
        holds("tests/testkit/src/x.rs", vague);
        for (path, first_line) in [("tests/helm/x.py", ""), ("deploy/x", "#!/bin/sh")] {
            let text = format!("{first_line}\nhttps://registry.example.org/x");
            assert_eq!(machine_facts(path, &text).len(), 1, "{path}");
        }
    }

    #[test]
    fn lint_reports_checked_in_generated_code() {
        fails("client/src/x.rs", concat!("// @gene", "rated by prost"), "OUT_DIR");
    }

    #[test]
    fn lint_reports_proto_map_fields_and_hardcoded_paths_and_hosts() {
        assert_eq!(
            proto_maps("a.proto", "// map<a, b>\n  map <string, bytes> x = 1;\n").len(),
            1
        );
        let machine = machine_facts("README.md", concat!("see /ro", "ot/x\nand /rooted\n"));
        assert_eq!(machine.len(), 1, "{machine:?}");
        assert_eq!(
            machine_facts("Makefile", "curl https://registry.example.org/x http://localhost:1").len(),
            1
        );
        assert_eq!(machine_facts("README.md", "http://10.0.0.1:2379"), [""; 0]);
    }

    #[test]
    fn error_counts_as_tested_only_if_a_test_contains_its_exact_name_or_message() {
        let text = "etcdserver: request timed out";
        assert!(is_provoked("Timeout", text, "== Err(Error::Timeout)"));
        assert!(is_provoked("Timeout", text, "\"etcdserver: request timed out\""));
        assert!(!is_provoked("Timeout", text, "Error::TimeoutDueToLeaderFail"));
        assert!(!is_provoked(
            "Timeout",
            text,
            "\"etcdserver: request timed out, possibly due to\""
        ));
    }
}
