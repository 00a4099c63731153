//! Lays out `--help`, with an example for each command, and words usage errors.

use std::ffi::OsString;

use clap::{
    Arg, Command,
    error::{ContextKind, ErrorKind},
};

use crate::{args::syntax, output::terminal::escape, suggest};

/// The layout of a command's help. The example comes before the flags, which can fill more than a screen.
const TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}{after-help}\n\n{all-args}\n\n\
                        Run 'dipperctl options' for the global flags, such as --endpoints.";

/// Each command, and the arguments of its example.
const EXAMPLES: &[(&str, &str)] = &[
    ("put", "app/size large"),
    ("get", "--prefix app/"),
    ("del", "--prefix app/"),
    ("txn", "--interactive"),
    ("watch", "--prefix app/"),
    ("history", "app/size --since 1h"),
    ("undo", "--prefix app/ --to 10m --dry-run"),
    ("compaction", "1234"),
    ("lease grant", "60"),
    ("lease revoke", "694d77aa9e38260f"),
    ("lease timetolive", "694d77aa9e38260f --keys"),
    ("lease list", ""),
    ("lease keep-alive", "694d77aa9e38260f"),
    ("lock", "deploy -- ./deploy.sh"),
    ("elect", "scheduler node-1"),
    ("member list", "-w table"),
    ("member add", "m4 --learner --peer-urls http://10.0.0.4:2380"),
    ("member remove", "8e9e05c52164694d"),
    ("member update", "8e9e05c52164694d --peer-urls http://10.0.0.4:2380"),
    ("member promote", "8e9e05c52164694d"),
    ("member replace", "m3 --peer-urls http://10.0.0.4:2380"),
    ("zone list", "-w table"),
    ("zone prefer", "east west"),
    ("zone drain", "east --timeout 5m"),
    ("zone undrain", "east"),
    ("auth enable", ""),
    ("auth disable", "--user root"),
    ("auth status", ""),
    ("user add", "app"),
    ("user delete", "app"),
    ("user get", "app --detail"),
    ("user list", ""),
    ("user passwd", "app"),
    ("user grant-role", "app reader"),
    ("user revoke-role", "app reader"),
    ("role add", "reader"),
    ("role delete", "reader"),
    ("role get", "reader"),
    ("role list", ""),
    ("role grant-permission", "reader read app/ --prefix"),
    ("role revoke-permission", "reader app/ --prefix"),
    ("audit verify", "--heads m1.heads audit.log audit.log.1.gz"),
    ("endpoint health", "--cluster"),
    ("endpoint status", "--cluster -w table"),
    ("endpoint hashkv", "--cluster"),
    ("alarm list", ""),
    ("alarm disarm", ""),
    ("defrag", "--cluster"),
    ("migrate", "--data-dir /var/lib/dipper --target-version 3.7"),
    ("hashkv", "backup.db"),
    ("downgrade validate", "3.6"),
    ("downgrade enable", "3.6"),
    ("downgrade cancel", ""),
    ("move-leader", "8e9e05c52164694d"),
    ("snapshot save", "backup.db"),
    ("snapshot status", "backup.db -w table"),
    ("snapshot restore", "backup.db --data-dir /var/lib/dipper"),
    ("snapshot list", "--from s3://backups/prod"),
    ("snapshot verify", "--from s3://backups/prod --latest"),
    ("snapshot keygen", "backup.key"),
    ("snapshot decrypt", "backup.db.age backup.db --identity backup.key"),
    ("restore", "--from s3://backups/prod --at 2026-12-20T10:00:00Z"),
    ("make-mirror", "--prefix app/ 10.0.1.1:2379"),
    ("follow", "10.0.1.1:2379"),
    ("move", "10.0.1.1:2379"),
    ("check perf", "--load m"),
    ("check datascale", "--load m"),
    ("check consistency", "--cluster --fault-command ./kill-a-member"),
    ("doctor", "--watch 1m"),
    ("guard", "--endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379"),
    ("recover", "--user root"),
    ("top", "--prefix /registry/pods/ --sort bytes"),
    ("bench put", "--key-prefix bench/ --clients 100 --seconds 5"),
    ("bench range", "--key-prefix bench/ --seconds 5"),
    ("bench mix", "--key-prefix bench/ --reads 90"),
    ("bench txn", "--key-prefix bench/ --ops 4"),
    ("bench renew", "--key-prefix bench/ --key-space-size 5000"),
    ("bench pods", "--key-prefix bench/ --seconds 5"),
    ("bench list", "bench/"),
    ("bench lease", "--leases 1000 --ttl 10"),
    ("bench keep-alive", "--clients 100"),
    ("bench watch", "--watchers 1000 --rate 20"),
    ("completion", "bash"),
    ("man", "/usr/local/share/man/man1"),
    ("options", ""),
    ("version", ""),
];

/// Adds the examples to `program`, and hides the global flags unless `args` request the program's own help.
pub fn add_to(program: Command, args: impl Iterator<Item = OsString>) -> Command {
    let is_top_level = args
        .skip(1)
        .all(|word| word == "help" || word == "--help" || word == "-h");
    let under_heading = |flag: Arg| {
        if flag.is_global_set() {
            let is_hidden = flag.is_hide_set() || !is_top_level;
            flag.help_heading("Global options").hide(is_hidden)
        } else {
            flag
        }
    };
    program
        .mut_args(under_heading)
        .mut_subcommands(|command| with_example(command, ""))
}

fn with_example(command: Command, parent: &str) -> Command {
    let path = format!("{parent}{}", command.get_name());
    let Some((_, arguments)) = EXAMPLES.iter().find(|(name, _)| *name == path) else {
        return command.mut_subcommands(|command| with_example(command, &format!("{path} ")));
    };
    let example = format!("Example: dipperctl {path} {arguments}");
    command
        .help_template(TEMPLATE)
        .after_help(example.trim_end().to_owned())
}

/// Formats the error of parsing `args`. Unknown flags and commands use etcdctl's wording, because scripts may match it.
pub fn usage_error(error: &clap::Error, program: &Command, args: impl Iterator<Item = OsString>) -> String {
    let commands = syntax::commands(program, args);
    let path: Vec<_> = commands.iter().map(|command| command.get_name()).collect();
    let path = path.join(" ");
    let advice = |meant: Option<String>| {
        let question = meant.map_or_else(String::new, |name| format!("Did you mean {name}?\n"));
        format!("{question}Run '{path} --help' for usage.")
    };
    let word = error.get(ContextKind::InvalidSubcommand);
    let word = word.or(error.get(ContextKind::InvalidArg)).map(ToString::to_string);
    match (error.kind(), word) {
        (ErrorKind::UnknownArgument, Some(flag)) if flag.starts_with('-') => {
            let meant = flag.strip_prefix("--").and_then(|name| suggest::flag(name, &commands));
            let meant = meant.map(|name| format!("--{name}"));
            format!("unknown flag: {}\n{}", escape(&flag), advice(meant))
        }
        (ErrorKind::UnknownArgument, Some(word)) => {
            format!("unexpected argument {word:?} for {path:?}\n{}", advice(None))
        }
        (ErrorKind::InvalidSubcommand, Some(name)) => {
            let meant = commands.last().and_then(|parent| suggest::command(&name, parent));
            let advice = advice(meant.map(str::to_owned));
            format!("unknown command {name:?} for {path:?}\n{advice}")
        }
        _ => {
            let text = error.render().to_string();
            text.trim_start_matches("error: ").trim_end().to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::Arguments;

    fn paths(command: &Command, parent: &str) -> Vec<String> {
        let of = |command: &Command| {
            let path = format!("{parent}{}", command.get_name());
            if command.has_subcommands() {
                paths(command, &format!("{path} "))
            } else {
                vec![path]
            }
        };
        command.get_subcommands().flat_map(of).collect()
    }

    #[test]
    fn every_command_has_an_example_that_parses() {
        let described: Vec<_> = EXAMPLES.iter().map(|(path, _)| *path).collect();
        assert_eq!(paths(&Arguments::command(), ""), described);
        for (path, arguments) in EXAMPLES {
            let line = format!("dipperctl {path} {arguments}");
            if let Err(error) = Arguments::try_parse_from(line.split_whitespace()) {
                panic!("{line}: {error}");
            }
        }
    }
}
