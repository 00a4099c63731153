//! Parses boolean flags like etcdctl, which allows an explicit value on any of them, as in `--prefix=true`.
//!
//! For most flags the value is stripped before clap sees it, so that `--help` shows no value. Flags backed by an
//! environment variable take a real value, so that `--flag=false` can override the variable.

use std::ffi::{OsStr, OsString};

use clap::{Arg, ArgAction, ArgMatches, Command};

/// Parses `args` with clap, accepting `=true` or `=false` after any boolean flag.
pub fn parse(program: Command, args: impl IntoIterator<Item = OsString>) -> Result<ArgMatches, clap::Error> {
    let args = strip_values(args, &program);
    program.mut_args(accept_value).try_get_matches_from(args)
}

/// Makes a boolean flag that is backed by an environment variable accept `=true` or `=false`.
fn accept_value(flag: Arg) -> Arg {
    if !is_bool_flag(&flag) || flag.get_env().is_none() {
        return flag;
    }
    flag.action(ArgAction::Set)
        .num_args(0..=1)
        .require_equals(true)
        .default_value("false")
        .hide_default_value(true)
        .default_missing_value("true")
        .value_parser(parse_bool)
}

fn is_bool_flag(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::SetTrue)
}

/// Parses a boolean with Go's spellings. An empty value, such as a variable set to "", is false.
fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "" | "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

/// Rewrites `--flag=true` to `--flag` and drops `--flag=false`, for flags without an environment variable.
fn strip_values(args: impl IntoIterator<Item = OsString>, program: &Command) -> Vec<OsString> {
    // `commands` holds the program and the subcommands seen so far.
    let (mut commands, mut after_separator) = (vec![program], false);
    let strip = |argument: OsString| {
        after_separator |= argument == "--";
        if after_separator {
            return Some(argument);
        }
        let command = commands.last().and_then(|command| command.find_subcommand(&argument));
        commands.extend(command);
        match flag_value(&argument, &commands) {
            Some((flag, true)) => Some(format!("--{flag}").into()),
            Some((_, false)) => None,
            None => Some(argument),
        }
    };
    args.into_iter().filter_map(strip).collect()
}

/// Parses `argument` as `--name=value` and returns the name and the boolean value. Returns `None` unless `name` is a
/// boolean flag of one of `commands` and is not backed by an environment variable.
fn flag_value(argument: &OsStr, commands: &[&Command]) -> Option<(String, bool)> {
    let (name, value) = argument.to_str()?.strip_prefix("--")?.split_once('=')?;
    let is_match = |flag: &Arg| flag.get_long() == Some(name) && is_bool_flag(flag) && flag.get_env().is_none();
    let mut flags = commands.iter().flat_map(|command| command.get_arguments());
    let is_on = parse_bool(value).ok()?;
    flags.any(is_match).then(|| (name.to_owned(), is_on))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_value_is_stripped_only_from_boolean_flags() {
        let flag = Arg::new("prefix").long("prefix").action(ArgAction::SetTrue);
        let get = Command::new("get").arg(flag).arg(Arg::new("rev").long("rev"));
        let with_value = Arg::new("prefix").long("prefix").action(ArgAction::Set);
        let command = Command::new("ctl")
            .subcommand(get)
            .subcommand(Command::new("put").arg(with_value));
        let args = [
            "get",
            "--prefix=true",
            "--prefix=0",
            "--prefix=x",
            "--rev=1",
            "--",
            "--prefix=true",
        ];
        let left = ["get", "--prefix", "--prefix=x", "--rev=1", "--", "--prefix=true"];
        assert_eq!(
            strip_values(args.map(OsString::from), &command),
            left.map(OsString::from)
        );
        let args = ["put", "--prefix=true"].map(OsString::from);
        assert_eq!(strip_values(args.clone(), &command), args);
    }

    #[test]
    fn boolean_flag_overrides_its_environment_variable() {
        // Back the flag with `PATH`, because that variable is always set and is never a valid boolean.
        let skip = Arg::new("skip").long("skip").env("PATH").action(ArgAction::SetTrue);
        let program = Command::new("ctl").arg(skip);
        let parse = |args: &[&str]| parse(program.clone(), args.iter().map(OsString::from));
        for (args, is_on) in [("--skip", true), ("--skip=true", true), ("--skip=false", false)] {
            let found = parse(&["ctl", args]).expect("the flag parses");
            assert_eq!(found.get_one("skip"), Some(&is_on), "{args}");
        }
        assert!(parse(&["ctl", "--skip=flase"]).is_err());
        assert!(
            parse(&["ctl"]).is_err(),
            "an invalid boolean in the variable is rejected"
        );
    }
}
