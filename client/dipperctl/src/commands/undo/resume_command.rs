//! Builds the shell command that resumes an undo.

use std::{ffi::OsString, path::Path};

use crate::output::shell::quote;

/// Global flags with a value that the command needs again. Passwords and tokens are left out, because the command is
/// printed. Settings from environment variables still apply.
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

/// Returns the command that resumes `plan`, with the connection flags of `args`, the current command line.
pub fn build(endpoints: &[String], args: impl Iterator<Item = OsString>, plan: &Path) -> String {
    let mut args = args.map(|arg| arg.to_string_lossy().into_owned());
    let mut words = vec![args.next().unwrap_or_else(|| "dipperctl".to_owned())];
    while let Some(arg) = args.next().filter(|arg| arg != "--") {
        let arg = if arg == "-d" { "--discovery-srv" } else { &arg };
        let (flag, value) = arg
            .split_once('=')
            .map_or((arg, None), |(flag, value)| (flag, Some(value)));
        if flag.starts_with("--insecure-") {
            words.push(arg.to_owned());
        } else if KEPT_FLAGS.contains(&flag) {
            let value = value.map(str::to_owned).or_else(|| args.next()).unwrap_or_default();
            let name = value.split_once(':').filter(|_| flag == "--user").map(|(name, _)| name);
            words.push(format!("{flag}={}", name.unwrap_or(&value)));
        }
    }
    words.push(format!("--endpoints={}", endpoints.join(",")));
    words.extend(["undo".to_owned(), "--resume".to_owned(), plan.display().to_string()]);
    words.iter().map(|word| quote(word)).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resume_command_keeps_connection_flags_but_omits_passwords() {
        let line = "ctl --user root:secret undo --cacert=ca.crt --password secret --insecure-transport=false a --to 1m";
        let args = line.split(' ').map(OsString::from);
        assert_eq!(
            build(&["a:1".to_owned(), "b:1".to_owned()], args, Path::new("/my plans/1")),
            "ctl --user=root --cacert=ca.crt --insecure-transport=false --endpoints=a:1,b:1 undo --resume '/my plans/1'"
        );
    }
}
