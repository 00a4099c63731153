//! Builds the commands that `follow` and `move` suggest, with the flags that the operator has given.

use std::env;

use doctor::prefix_flags;
use proto::Prefixes;
use transfer::plan::{Command, Remedy};

use crate::{args::global::Global, output::shell};

/// The flags of `move` that a later command needs again.
const KEPT_FLAGS: [&str; 7] = [
    "--dest-cacert",
    "--dest-cert",
    "--dest-key",
    "--dest-user",
    "--lease-grace",
    "--scratch-dir",
    "--skip-check",
];

/// The current command, from which others are derived.
pub struct Suggestions<'a> {
    pub command: &'a Command,
    /// Whether the operator has given any credentials for the destination.
    pub has_destination_flags: bool,
}

impl<'a> Suggestions<'a> {
    pub fn new(command: &'a Command, destination: &Global) -> Self {
        Self {
            command,
            has_destination_flags: destination.has_credentials(),
        }
    }

    pub fn remedy(&self, remedy: Remedy) -> String {
        self.with(match remedy {
            Remedy::Resume => "--resume",
            Remedy::Abandon => "--abandon",
            Remedy::ForceAbandon => "--abandon --force",
            Remedy::ForceRemoval => "--remove-copy --force",
        })
    }

    /// Returns `move` for the same clusters and keys, with `options`.
    pub fn with(&self, options: &str) -> String {
        let quoted = |words: Vec<String>| {
            words
                .iter()
                .map(|word| format!(" {}", shell::quote(word)))
                .collect::<String>()
        };
        let connection = quoted(shell::connection_flags(env::args_os()));
        let own = quoted(shell::kept_flags(env::args_os(), &KEPT_FLAGS, "--dest-insecure-"));
        let options = format!("{} {options}", prefix_flags(&self.command.prefixes));
        format!(
            "`dipperctl{connection} --endpoints {} move{}{own} {}`",
            self.source(),
            options.trim_end(),
            self.destination()
        )
    }

    /// Returns `move` for `prefixes` from the destination to the cluster at `endpoints`, which needs other credentials.
    pub fn reversed(&self, prefixes: &Prefixes, options: &str, endpoints: &str) -> String {
        let flags = prefix_flags(prefixes);
        format!(
            "`dipperctl --endpoints {} move{flags} {options} {endpoints}`",
            self.destination()
        )
    }

    pub fn source(&self) -> String {
        shell::quote(&self.command.source_endpoints.join(","))
    }

    pub fn destination(&self) -> String {
        shell::quote(&self.command.destination_endpoints.join(","))
    }
}
