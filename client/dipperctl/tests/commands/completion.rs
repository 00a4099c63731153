//! Shell completion and man page generation.

use std::{fs, process::Command};

const DIPPERCTL: &str = env!("CARGO_BIN_EXE_dipperctl");

/// Returns bash's completions for the last of `words`.
fn completions(words: &str) -> String {
    let script = format!(
        r#"source <("$0" completion bash)
        COMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
        _dipperctl dipperctl "${{COMP_WORDS[COMP_CWORD]}}" "${{COMP_WORDS[COMP_CWORD - 1]}}"
        echo "${{COMPREPLY[*]}}""#
    );
    let done = Command::new("bash").args(["-c", &script, DIPPERCTL]).output().unwrap();
    assert!(done.status.success() && done.stderr.is_empty(), "{done:?}");
    String::from_utf8(done.stdout).unwrap().trim_end().to_owned()
}

#[test]
fn bash_completes_commands_and_flags() {
    assert_eq!(completions("dipperctl comp"), "compaction completion");
    assert_eq!(completions("dipperctl member rep"), "replace");
    assert_eq!(completions("dipperctl get --keys"), "--keys-only");
}

#[test]
fn subcommand_man_pages_omit_global_flags() {
    let directory = tempfile::tempdir().unwrap();
    let done = Command::new(DIPPERCTL)
        .arg("man")
        .arg(directory.path())
        .status()
        .unwrap();
    assert!(done.success());
    let page = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
    assert!(page("dipperctl.1").contains("endpoints"));
    let get = page("dipperctl-get.1");
    assert!(get.contains("keys\\-only") && !get.contains("endpoints"), "{get}");
    assert!(page("dipperctl-lease-grant.1").contains("dipperctl(1)"));
}
