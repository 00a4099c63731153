//! Generates docs/reference/commands.md from the `--help` of every command.

use std::{fmt::Write as _, process::Command};

use testkit::manual::assert_page;

use super::members::DIPPERCTL;

const INTRODUCTION: &str = "# dipperctl commands

`make docs` generates this page from `--help`. [dipperctl](dipperctl.md) describes times, exit codes and the differences from etcdctl.
";

#[test]
fn commands_page_is_up_to_date() {
    let overview = help(&[]);
    let mut page = format!("{INTRODUCTION}\n```text\n{overview}\n```\n");
    describe_subcommands(&mut page, &[], &overview);
    assert!(page.contains("\n### snapshot restore\n"), "{page}");
    assert_page("commands.md", &page);
}

fn describe_subcommands(page: &mut String, parent: &[&str], parent_help: &str) {
    let Some((_, list)) = parent_help.split_once("\nCommands:\n") else {
        return;
    };
    let lines = list.lines().take_while(|line| !line.is_empty());
    let names = lines.filter_map(|line| line.trim_start().split([' ', ',']).next());
    let mut previous = String::new();
    for name in names.filter(|name| *name != "help") {
        let path = [parent, &[name]].concat();
        let text = help(&path);
        // The workloads of `bench` share a long list of flags.
        let shown = match text.split_once("\nOptions:\n") {
            Some((head, flags)) if flags.lines().count() > 10 && previous.ends_with(flags) => {
                format!("{head}\nOptions: as for the previous command")
            }
            _ => text.clone(),
        };
        let level = "#".repeat(path.len() + 1);
        write!(page, "\n{level} {}\n\n```text\n{shown}\n```\n", path.join(" ")).unwrap();
        describe_subcommands(page, &path, &text);
        previous = text;
    }
}

/// Returns the help of a command, without the lines that all commands have.
fn help(path: &[&str]) -> String {
    let output = Command::new(DIPPERCTL).args(path).arg("--help").env_clear().output();
    let output = output.unwrap();
    assert!(output.status.success(), "{path:?}: {output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with("Run 'dipperctl options'"));
    let lines: Vec<&str> = lines.map(str::trim_end).collect();
    lines.join("\n").trim_end().to_owned()
}
