//! Chooses the flag or command that a user probably meant.
//!
//! clap's own suggestions need only some letters in common, so that `--at` gives `--scratch-dir`. No suggestion is
//! better than such a one.

use clap::{Arg, Command};
use display::nearest;

/// Names that mean the same in different commands, or in other tools.
const FLAG_SYNONYMS: &[&[&str]] = &[
    &["at", "to"],
    &["rev", "revision"],
    &["timeout", "command-timeout"],
    &["write-out", "output", "format"],
    &["cacert", "ca-file", "trusted-ca-file"],
    &["cert", "cert-file"],
    &["key", "key-file"],
    &["user", "username"],
];
const COMMAND_SYNONYMS: &[&[&str]] = &[&["del", "delete", "remove", "rm"], &["list", "ls"], &["put", "set"]];

/// Returns a flag for the unknown `--typed`. `commands` are the program and the subcommands on the command line.
pub fn flag<'a>(typed: &str, commands: &[&'a Command]) -> Option<&'a str> {
    let flags = commands.iter().copied().flat_map(Command::get_arguments);
    let names: Vec<_> = flags
        .filter(|flag| !flag.is_hide_set())
        .filter_map(Arg::get_long)
        .collect();
    // The flag of another command is no typo: `del --from` does not mean `--from-key`.
    synonym(typed, &names, FLAG_SYNONYMS).or_else(|| nearest(typed, names).filter(|_| !has_flag(commands[0], typed)))
}

/// Returns a subcommand of `parent` for the unknown `typed`.
pub fn command<'a>(typed: &str, parent: &'a Command) -> Option<&'a str> {
    let shown = parent.get_subcommands().filter(|command| !command.is_hide_set());
    let names: Vec<_> = shown.map(Command::get_name).collect();
    synonym(typed, &names, COMMAND_SYNONYMS).or_else(|| nearest(typed, names))
}

fn has_flag(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|flag| flag.get_long() == Some(name))
        || command.get_subcommands().any(|command| has_flag(command, name))
}

fn synonym<'a>(typed: &str, names: &[&'a str], groups: &[&[&str]]) -> Option<&'a str> {
    let group = groups.iter().find(|group| group.contains(&typed))?;
    names.iter().copied().find(|name| group.contains(name))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Arguments;

    #[test]
    fn only_typos_and_synonyms_get_a_suggestion() {
        let program = Arguments::command();
        for (name, typed, wanted) in [
            ("get", "prefx", Some("prefix")),
            ("get", "Keys_Only", Some("keys-only")),
            ("get", "endpoint", Some("endpoints")),
            ("get", "revision", Some("rev")),
            ("get", "timeout", Some("command-timeout")),
            ("undo", "at", Some("to")),
            ("undo", "dry", Some("dry-run")),
            ("del", "from", None),
            ("del", "keys", None),
            ("del", "force", None),
            ("top", "port", None),
            ("put", "ttl", None),
            ("put", "rev", None),
            ("put", "insecure", None),
            ("put", "", None),
        ] {
            let commands = [&program, program.find_subcommand(name).unwrap()];
            assert_eq!(flag(typed, &commands), wanted, "{name} --{typed}");
        }
        for (typed, wanted) in [("membr", Some("member")), ("remove", Some("del")), ("repair", None)] {
            assert_eq!(command(typed, &program), wanted, "{typed}");
        }
    }
}
