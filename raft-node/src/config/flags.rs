//! Merges the command line and environment, or reads a configuration file instead, to get one value per flag.
//!
//! Setting an etcd flag that Dipper ignores produces a log message, and setting an unsupported flag is an error. The
//! `config` module interprets the remaining values.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    path::{Path, PathBuf},
};

use clap::{
    Arg, ArgAction, ArgMatches, Command,
    error::{ContextKind, ContextValue, ErrorKind},
};
use display::suggestion;
use host::{Cause, StartError};

use super::{
    LogNote, checks, file,
    given::{FlagMap, Value, variable},
    misspelled,
    table::{Effect, FLAGS, Flag, GUARDED},
    values,
};

/// The flags whose value can hold a password.
const SECRET: [&str; 2] = ["discovery-user", "discovery-password"];

/// The action that the command line requests.
pub enum ParsedArgs {
    Run { values: FlagMap, notes: Vec<LogNote> },
    Check { values: FlagMap, notes: Vec<LogNote> },
    CheckWith { args: Vec<String>, env_file: PathBuf },
    Help(String),
    Version,
}

/// Parses the command line and the environment into the requested action and its flag values.
pub fn read(
    args: impl Iterator<Item = OsString>,
    env: impl Iterator<Item = (String, String)>,
) -> Result<ParsedArgs, StartError> {
    let matches = match command().try_get_matches_from(normalised(args)?) {
        Ok(matches) => matches,
        Err(error) if error.kind() == ErrorKind::DisplayHelp => return Ok(ParsedArgs::Help(error.to_string())),
        Err(error) => return Err(usage(&error)),
    };
    if matches.get_flag("version") {
        return Ok(ParsedArgs::Version);
    }
    let mut given = on_command_line(&matches);
    if let Some(path) = matches.get_one::<String>("env-file") {
        if !matches.get_flag("check") {
            let text = "unexpected argument '--env-file' without --check: a member takes its variables from the \
                        service manager";
            return Err(StartError::new(Cause::UnknownArgument, text));
        }
        let flags = given.iter().map(|(name, value)| format!("--{name}={}", value.text));
        let args = flags.chain(["--check".to_owned()]).collect();
        let env_file = PathBuf::from(path);
        return Ok(ParsedArgs::CheckWith { args, env_file });
    }
    let is_setting = |name: &str| name.starts_with("ETCD_") || misspelled::has_wrong_prefix(name);
    let mut env: Vec<_> = env.filter(|(name, _)| is_setting(name)).collect();
    env.sort();
    let mut notes = match config_file(&given, &env) {
        Some(path) => {
            let instead = file::read(Path::new(&path))?;
            let ignored = ignored(&given, &env);
            given = instead.values;
            [vec![LogNote::ConfigFile { path, ignored }], instead.notes].concat()
        }
        None => add_variables(&mut given, env)?,
    };
    for flag in FLAGS {
        if let Some(value) = given.get(flag.name) {
            notes.extend(check_effect(flag, value)?);
            continue;
        }
        let default = Value {
            text: flag.default.to_owned(),
            origin: format!("--{}", flag.name),
            given: false,
        };
        given.insert(flag.name, default);
    }
    if matches.get_flag("check") {
        return Ok(ParsedArgs::Check { values: given, notes });
    }
    Ok(ParsedArgs::Run { values: given, notes })
}

fn on_command_line(matches: &ArgMatches) -> FlagMap {
    let given = FLAGS.iter().filter_map(|flag| {
        let texts: Vec<&str> = matches.get_many::<String>(flag.name)?.map(String::as_str).collect();
        let text = texts.join(",");
        let origin = format!("--{}", flag.name);
        let given = true;
        Some((flag.name, Value { text, origin, given }))
    });
    given.collect()
}

/// Returns the path of the configuration file, if one is set.
fn config_file(given: &FlagMap, env: &[(String, String)]) -> Option<String> {
    let flag = given.get("config-file").map(|value| &value.text);
    let variable = env.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE");
    let mut named = flag.into_iter().chain(variable.map(|(_, path)| path));
    named.find(|path| !path.is_empty()).cloned()
}

/// Returns the flags and variables that are ignored because there is a configuration file.
fn ignored(given: &FlagMap, env: &[(String, String)]) -> Vec<String> {
    let flags = given.values().map(|value| &value.origin);
    let set = env.iter().filter(|(_, text)| !text.is_empty());
    let all = flags.chain(set.map(|(name, _)| name));
    all.filter(|name| !["--config-file", "ETCD_CONFIG_FILE"].contains(&name.as_str()))
        .cloned()
        .collect()
}

/// Returns a log note if a given flag has no effect, or an error if its value is unsupported.
fn check_effect(flag: &Flag, value: &Value) -> Result<Option<LogNote>, StartError> {
    let is_default = if flag.is_switch() {
        let is_on = values::switch(&value.text).map_err(|why| checks::bad_value(value, &why))?;
        is_on.to_string() == flag.default
    } else {
        value.text.is_empty() || value.text == flag.default
    };
    match flag.effect {
        Effect::Read => Ok(None),
        Effect::Refused if !is_default => Err(checks::bad_value(value, flag.about)),
        Effect::Refused | Effect::Nothing => Ok(Some(LogNote::NoEffect {
            origin: value.origin.clone(),
            why: flag.about,
        })),
    }
}

fn command() -> Command {
    let args = FLAGS.iter().map(|flag| {
        let about = if flag.default.is_empty() {
            flag.about.to_owned()
        } else {
            format!("{} [default: {}]", flag.about, flag.default)
        };
        let arg = Arg::new(flag.name)
            .long(flag.name)
            .value_name("VALUE")
            .allow_hyphen_values(true)
            .hide(flag.effect != Effect::Read)
            .help(about);
        let arg = if flag.is_switch() {
            arg.num_args(0..=1).require_equals(true).default_missing_value("true")
        } else if flag.accumulates() {
            arg.num_args(1).action(ArgAction::Append)
        } else {
            arg.num_args(1)
        };
        arg.aliases(flag.older.iter().copied())
    });
    Command::new("dipper")
        .about(
            "Run a member of a Dipper cluster. Every flag can also be set as ETCD_<FLAG>, for instance ETCD_DATA_DIR.",
        )
        .after_help("The other flags of etcd 3.4 to 3.7 are accepted if ignoring them is safe.")
        .args(args)
        .arg(
            Arg::new("check")
                .long("check")
                .action(ArgAction::SetTrue)
                .help("Run the startup checks without changing anything, and exit"),
        )
        .arg(
            Arg::new("env-file")
                .long("env-file")
                .value_name("FILE")
                .help("With --check: take the environment from this file, as systemd's EnvironmentFile= does"),
        )
        .arg(
            Arg::new("version")
                .long("version")
                .action(ArgAction::SetTrue)
                .help("Print the version and exit"),
        )
        .disable_version_flag(true)
        .args_override_self(true)
}

// Rewrites `-name` to `--name`. Go's flag package accepts both, but clap would read `-name` as four short flags. Flag
// values are left unchanged, even if they start with a dash.
fn normalised(args: impl Iterator<Item = OsString>) -> Result<Vec<String>, StartError> {
    let mut out = vec!["dipper".to_owned()];
    let mut value_next = false;
    for arg in args {
        let arg = arg.into_string().map_err(|arg| {
            let text = format!(
                "invalid value {:?} on the command line: not UTF-8",
                arg.to_string_lossy()
            );
            StartError::new(Cause::BadValue, text)
        })?;
        let name = arg.trim_start_matches('-');
        let dashes = arg.len() - name.len();
        let is_flag = !value_next && (dashes == 1 || dashes == 2) && name.len() > 1;
        value_next = is_flag
            && FLAGS
                .iter()
                .any(|flag| !flag.is_switch() && flag.names().any(|own| own == name));
        out.push(if is_flag { format!("--{name}") } else { arg });
    }
    Ok(out)
}

fn usage(error: &clap::Error) -> StartError {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    };
    let arg = context(ContextKind::InvalidArg).unwrap_or_default();
    if error.kind() == ErrorKind::InvalidValue {
        let name = arg.split(' ').next().unwrap_or_default();
        let text = format!("flag needs an argument: {name}. See 'dipper --help'.");
        return StartError::new(Cause::MissingValue, text);
    }
    if error.kind() == ErrorKind::UnknownArgument && arg.starts_with('-') {
        let names: Vec<String> = FLAGS.iter().map(|flag| format!("--{}", flag.name)).collect();
        let suggestion = suggestion(&arg, names.iter().map(String::as_str));
        let text = match &*suggestion {
            "" => format!("{arg} is not a dipper flag. See 'dipper --help'."),
            suggestion => format!("{arg} is not a dipper flag{suggestion}"),
        };
        return StartError::new(Cause::UnknownFlag, text);
    }
    let text = format!("unexpected argument '{arg}'. See 'dipper --help'.");
    StartError::new(Cause::UnknownArgument, text)
}

fn add_variables(given: &mut FlagMap, env: Vec<(String, String)>) -> Result<Vec<LogNote>, StartError> {
    let names: BTreeMap<String, &'static str> = FLAGS
        .iter()
        .flat_map(|flag| flag.names().map(|name| (variable(name), flag.name)))
        .collect();
    let flags: BTreeSet<&'static str> = given.keys().copied().collect();
    let mut notes = Vec::new();
    for (name, text) in env {
        match names.get(&name) {
            Some(flag) if flags.contains(flag) => {
                let text = format!(
                    "conflicting environment variable {name:?} is shadowed by corresponding command-line flag (either \
                     unset environment variable or disable flag): {name} and --{flag} are both given"
                );
                return Err(StartError::new(Cause::Shadowed, text));
            }
            Some(flag) if text.is_empty() && !GUARDED.contains(flag) => {}
            Some(flag) => {
                given.insert(
                    flag,
                    Value {
                        text: text.clone(),
                        origin: name.clone(),
                        given: true,
                    },
                );
                let value = if SECRET.contains(flag) {
                    "(hidden)".to_owned()
                } else {
                    text
                };
                notes.push(LogNote::UsedVariable { name, value });
            }
            None => notes.push(LogNote::UnknownVariable { name }),
        }
    }
    Ok(notes)
}
