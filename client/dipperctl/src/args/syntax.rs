//! Makes clap accept the command lines and `ETCDCTL_*` variables that etcdctl accepts.
//!
//! | etcdctl's rule | Example |
//! |---|---|
//! | A unique prefix names a command | `mem list` |
//! | A command's flag may come before the command | `--data-dir DIR snapshot restore FILE` |
//! | Any boolean flag takes a value, and the last one wins | `--prefix=true`, `-i=0` |
//! | A flag's value may start with a hyphen | `--rev -1`, `--password -x` |
//! | An empty variable is unset, and a malformed one is not fatal | `ETCDCTL_DIAL_TIMEOUT=3` |

use std::{
    any::TypeId,
    ffi::{OsStr, OsString},
    time::Duration,
};

use clap::{Arg, ArgAction, ArgMatches, Command};

use super::{program::print_remark, secret::Secret};

/// Parses `args`, which start with the program's name.
pub fn parse(program: Command, args: impl IntoIterator<Item = OsString>) -> Result<ArgMatches, clap::Error> {
    let args = Rewrite::of(&program, args).args;
    with_go_values(program).try_get_matches_from(args)
}

/// Returns `program` and the subcommands that `args` name, outermost first.
pub fn commands(program: &Command, args: impl IntoIterator<Item = OsString>) -> Vec<&Command> {
    Rewrite::of(program, args).commands
}

fn with_go_values(command: Command) -> Command {
    command
        .mut_args(|flag| skip_unusable_variable(accept_go_value(flag)))
        .mut_subcommands(with_go_values)
}

fn accept_go_value(flag: Arg) -> Arg {
    if flag.is_positional() || is_switch(&flag) {
        return flag;
    }
    if matches!(flag.get_action(), ArgAction::SetTrue) {
        // The flag needs a real value, so that `--flag=false` can override its variable.
        return flag
            .action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_value("false")
            .hide_default_value(true)
            .default_missing_value("true")
            .value_parser(parse_bool);
    }
    if has_type::<bool>(&flag) {
        flag.value_parser(parse_bool)
    } else if has_type::<Secret>(&flag) || has_type::<Duration>(&flag) {
        flag.allow_hyphen_values(true)
    } else {
        // Other text is not allowed, so that a flag whose value was forgotten does not swallow `--dry-run`.
        flag.allow_negative_numbers(true)
    }
}

/// Detaches a flag from a variable that is empty, or that holds a malformed boolean, duration or size.
fn skip_unusable_variable(flag: Arg) -> Arg {
    let Some((name, value)) = flag.get_env().and_then(|name| Some((name, std::env::var_os(name)?))) else {
        return flag;
    };
    if value.is_empty() {
        return flag.env(None);
    }
    let is_bool = has_type::<bool>(&flag);
    if !(is_bool || has_type::<Duration>(&flag) || has_type::<usize>(&flag)) {
        return flag;
    }
    let alone = Command::new("variable").arg(Arg::new("value").value_parser(flag.get_value_parser().clone()));
    let Err(error) = alone.try_get_matches_from([OsStr::new(""), OsStr::new("--"), &value]) else {
        return flag;
    };
    let why = std::error::Error::source(&error).map_or("it is not UTF-8".to_owned(), ToString::to_string);
    if is_bool {
        // This is what etcdctl does, and false is the secure value of each `--insecure-*` flag.
        print_remark(&format!("Warning: reading {} as false: {why}", name.display()));
        return flag.default_value("false").env(None);
    }
    print_remark(&format!("Warning: ignoring {}: {why}", name.display()));
    flag.env(None)
}

fn has_type<T: 'static>(flag: &Arg) -> bool {
    flag.get_value_parser().type_id() == TypeId::of::<T>()
}

/// Returns whether `flag` is a boolean without a variable. Its value is stripped before clap sees it, so that `--help`
/// shows none.
fn is_switch(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::SetTrue) && flag.get_env().is_none()
}

/// Parses a boolean with Go's spellings. An empty value is false.
fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "" | "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("expected true or false, not {text:?}")),
    }
}

/// A command line in the form that clap accepts.
struct Rewrite<'a> {
    /// The program and the subcommands seen so far.
    commands: Vec<&'a Command>,
    args: Vec<OsString>,
    /// The positions in `args` of the switches that are on.
    switches: Vec<(usize, &'a Arg)>,
}

impl<'a> Rewrite<'a> {
    fn of(program: &'a Command, args: impl IntoIterator<Item = OsString>) -> Self {
        let mut args = args.into_iter().peekable();
        let mut line = Self {
            commands: vec![program],
            args: args.next().into_iter().collect(),
            switches: Vec::new(),
        };
        // The flags that came before their command.
        let mut early = Vec::new();
        while line.command().has_subcommands()
            && let Some(word) = args.next_if(|word| word != "--")
        {
            if !is_flag(&word) {
                let Some(command) = subcommand(line.command(), &word) else {
                    early.insert(0, word);
                    break;
                };
                line.commands.push(command);
                line.args.push(command.get_name().into());
            } else if line.flag(&word).is_some() {
                line.push(word, &mut args);
            } else {
                let is_value = |next: &OsString| !is_flag(next) && line.command().find_subcommand(next).is_none();
                let value = args.next_if(|next| inline_value(&word).is_none() && is_value(next));
                early.extend([word].into_iter().chain(value));
            }
        }
        let mut args = early.into_iter().chain(args);
        while let Some(word) = args.next() {
            if word == "--" {
                line.args.extend([word].into_iter().chain(args));
                break;
            }
            line.push(word, &mut args);
        }
        line
    }

    fn command(&self) -> &'a Command {
        self.commands.last().expect("the program is the first command")
    }

    /// Returns the flag that `word` names, as in `--name`, `--name=value`, `-n` or `-n=value`.
    fn flag(&self, word: &OsStr) -> Option<&'a Arg> {
        let word = word.to_string_lossy();
        let name = word.split('=').next()?;
        let is_named = |flag: &&Arg| {
            flag.get_long().is_some_and(|long| name == format!("--{long}"))
                || flag.get_short().is_some_and(|short| name == format!("-{short}"))
        };
        let innermost_first = self.commands.iter().rev().copied();
        innermost_first.flat_map(Command::get_arguments).find(is_named)
    }

    /// Appends `word`, and the next of `rest` if that is its value.
    fn push(&mut self, word: OsString, rest: &mut impl Iterator<Item = OsString>) {
        let Some(flag) = self.flag(&word) else {
            return self.args.push(word);
        };
        let value = inline_value(&word);
        if !is_switch(flag) {
            let needs_value = value.is_none() && flag.get_action().takes_values() && !flag.is_require_equals_set();
            self.args.push(word);
            return self.args.extend(rest.take(needs_value.into()));
        }
        let Ok(is_on) = parse_bool(value.as_deref().unwrap_or("true")) else {
            return self.args.push(word);
        };
        let earlier = self.switches.iter().position(|(_, other)| std::ptr::eq(*other, flag));
        match (earlier, is_on) {
            (None, true) => {
                self.switches.push((self.args.len(), flag));
                self.args
                    .extend(word.to_string_lossy().split('=').next().map(OsString::from));
            }
            (Some(earlier), false) => {
                self.args.remove(self.switches.remove(earlier).0);
                self.switches[earlier..].iter_mut().for_each(|(at, _)| *at -= 1);
            }
            _ => {}
        }
    }
}

fn is_flag(word: &OsStr) -> bool {
    word.as_encoded_bytes().starts_with(b"-")
}

/// Returns the value in `--name=value` or `-nvalue`.
fn inline_value(word: &OsStr) -> Option<String> {
    let word = word.to_string_lossy();
    let attached = word.get(2..).filter(|rest| !rest.is_empty() && !word.starts_with("--"));
    let value = word.split_once('=').map(|(_, value)| value).or(attached);
    value.map(str::to_owned)
}

/// The commands that leave an abbreviation to the older command that shares it, as `guard` leaves `g` to `get`.
const YIELDING: [&str; 2] = ["guard", "restore"];

/// Returns the subcommand that has the name `word`, or else the only one whose name starts with it.
fn subcommand<'a>(command: &'a Command, word: &OsStr) -> Option<&'a Command> {
    command.find_subcommand(word).or_else(|| {
        let prefix = word.to_str()?;
        let matches = |other: &&Command| !other.is_hide_set() && other.get_name().starts_with(prefix);
        let mut matching: Vec<&Command> = command.get_subcommands().filter(matches).collect();
        if matching.len() > 1 {
            matching.retain(|other| !YIELDING.contains(&other.get_name()));
        }
        matching.pop().filter(|_| matching.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Arguments;

    #[test]
    fn command_lines_are_rewritten_for_clap() {
        let program = Arguments::command();
        for (given, wanted) in [
            ("get --prefix=true --keys-only=0 --rev=1", "get --prefix --rev=1"),
            ("get --prefix=x -- --prefix=true", "get --prefix=x -- --prefix=true"),
            ("top --prefix=true", "top --prefix=true"),
            (
                "del k --prefix --prev-kv --from-key --prefix=false --from-key=0",
                "del k --prev-kv",
            ),
            ("txn -i=true", "txn -i"),
            ("txn -i --interactive=false", "txn"),
            ("get --password --prefix=false", "get --password --prefix=false"),
            ("--user get -w json mem l", "--user get -w json member list"),
            ("-wjson get k", "get -wjson k"),
            (
                "--hex --insecure-transport end st",
                "--hex --insecure-transport endpoint status",
            ),
            ("--data-dir d snapshot restore f", "snapshot restore --data-dir d f"),
            ("--prefix --limit=1 get k", "get --prefix --limit=1 k"),
            ("lease --keys=true timetolive 1", "lease timetolive --keys 1"),
            ("--limit=1 d k", "d --limit=1 k"),
            ("help get", "help get"),
        ] {
            let words = |line: &str| format!("ctl {line}").split(' ').map(OsString::from).collect::<Vec<_>>();
            assert_eq!(Rewrite::of(&program, words(given)).args, words(wanted));
        }
    }
}
