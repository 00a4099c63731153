//! Builds the commands that a user is told to run.

use std::ffi::OsString;

pub use display::quote;

/// Global flags with a value that a suggested command needs again. Passwords and tokens are left out, because the
/// command is printed. Settings from environment variables still apply.
const KEPT_FLAGS: [&str; 9] = [
    "--cacert",
    "--cert",
    "--key",
    "--user",
    "--discovery-srv",
    "--discovery-srv-name",
    "--dial-timeout",
    "--command-timeout",
    "--max-request-bytes",
];

/// Returns the program and the connection flags of `args`, the current command line, followed by `endpoints`. The words
/// are not quoted.
pub fn connection_words(endpoints: &[String], args: impl Iterator<Item = OsString>) -> Vec<String> {
    let mut args = args.peekable();
    let program = args.peek().map_or("dipperctl".into(), |arg| arg.to_string_lossy());
    let mut words = vec![program.into_owned()];
    words.extend(connection_flags(args));
    words.push(format!("--endpoints={}", endpoints.join(",")));
    words
}

/// Returns the connection flags of the command line `args`, except `--endpoints`.
pub fn connection_flags(args: impl Iterator<Item = OsString>) -> Vec<String> {
    kept_flags(args, &KEPT_FLAGS, "--insecure-")
}

/// Returns those flags of the command line `args` that are in `with_value` or start with `switches`, without passwords.
pub fn kept_flags(args: impl Iterator<Item = OsString>, with_value: &[&str], switches: &str) -> Vec<String> {
    let mut args = args.skip(1).map(|arg| arg.to_string_lossy().into_owned());
    let mut words = Vec::new();
    while let Some(arg) = args.next().filter(|arg| arg != "--") {
        let arg = if arg == "-d" { "--discovery-srv" } else { &arg };
        let (flag, value) = arg
            .split_once('=')
            .map_or((arg, None), |(flag, value)| (flag, Some(value)));
        if flag.starts_with(switches) {
            words.push(arg.to_owned());
        } else if with_value.contains(&flag) {
            let value = value.map(str::to_owned).or_else(|| args.next()).unwrap_or_default();
            let name = value
                .split_once(':')
                .filter(|_| flag.ends_with("-user"))
                .map(|(name, _)| name);
            words.push(format!("{flag}={}", name.unwrap_or(&value)));
        }
    }
    words
}
