//! Generates the index in docs/reference/commands.md from `--help`.

use std::process::Command;

use testkit::manual::{assert_parts, prose, table};

use super::members::DIPPERCTL;

#[test]
fn commands_page_is_up_to_date() {
    let rows = subcommands(&[]).into_iter().map(|(command, summary)| {
        let mut names = Vec::new();
        for (name, _) in subcommands(&[command.as_str()]) {
            let nested = subcommands(&[command.as_str(), name.as_str()]);
            assert!(nested.is_empty(), "the index cannot show {command} {name} {nested:?}");
            names.push(format!("`{name}`"));
        }
        [format!("`{command}`"), names.join(", "), prose(&summary)]
    });
    let index = table(["Command", "Subcommands", "Purpose"], rows);
    assert!(index.contains("| `lease` | `grant`, "), "{index}");
    assert_parts("commands.md", &[("`dipperctl --help`", index)]);
}

/// Returns the name and the summary of each subcommand that the help of `path` lists.
fn subcommands(path: &[&str]) -> Vec<(String, String)> {
    let output = Command::new(DIPPERCTL).args(path).arg("--help").env_clear().output();
    let output = output.unwrap();
    assert!(output.status.success(), "{path:?}: {output:?}");
    let help = String::from_utf8(output.stdout).unwrap();
    let Some((_, list)) = help.split_once("\nCommands:\n") else {
        return Vec::new();
    };
    let lines = list.lines().take_while(|line| !line.is_empty());
    let rows = lines.map(|line| {
        let (spellings, summary) = line.trim_start().split_once("  ").unwrap();
        let name = spellings.split(',').next().unwrap();
        (name.to_owned(), summary.trim().to_owned())
    });
    rows.filter(|(name, _)| name != "help").collect()
}
