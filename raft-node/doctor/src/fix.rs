//! The fixes that a finding suggests, and their form as lines of a shell script.
//!
//! ```text
//!   # An instruction, in prose.
//!   #   a command that needs a decision, a value from the operator, or a shell on a particular host
//!   a command that is safe to paste
//! ```
//! The console tells the three forms apart by their start. Only a [`Command`] can become a runnable line, and the tests
//! of `dipperctl` match that enum exhaustively to run each variant on a real cluster.

use display::{escape, quote};
use proto::Prefixes;

/// One step of a fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fix {
    /// An instruction for the operator.
    Manual(String),
    /// A shell command that is printed as a comment, because it has a placeholder or is for another host.
    Shell(String),
    Run(Command),
    /// `dipperctl recover`. It is printed as a comment, because only the operator knows that members are gone for good.
    Recover,
    /// `dipperctl restore` with these arguments, which are quoted. It is printed as a comment, because it replaces all keys.
    Restore(String),
    /// `dipperctl move` with these arguments, which are quoted. It is printed as a comment, because it may need more flags.
    Move(String),
}

/// A `dipperctl` command that resolves a finding. All of them need a quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    AddLearner {
        has_peer_tls: bool,
    },
    Promote(u64),
    Remove(u64),
    Replace(u64),
    DisarmAlarms,
    /// Ends the drain of the named zone.
    Undrain(String),
}

impl Command {
    /// Returns whether the command is complete, and harmless even if the instruction before it does not apply. Only the
    /// operator knows whether a member that is down has lost its data.
    fn is_safe_to_paste(&self) -> bool {
        match self {
            Self::AddLearner { .. } | Self::Remove(_) | Self::Replace(_) => false,
            Self::Promote(_) | Self::DisarmAlarms | Self::Undrain(_) => true,
        }
    }
}

/// How a suggested command reaches the cluster.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The program and its connection flags, unquoted. They never include a password or a token.
    pub words: Vec<String>,
    /// Instructions about flags that `words` lacks.
    pub hints: Vec<&'static str>,
}

impl Connection {
    /// Formats `fixes` as lines of a shell script.
    pub fn script(&self, fixes: &[Fix]) -> Vec<String> {
        // Escape the text, because a newline in a member's name would end the comment.
        let comment = |text: &str| format!("# {}", escape(text.trim_start()));
        let disabled = |command: &str| format!("#   {}", escape(command));
        let line = |fix: &Fix| match fix {
            Fix::Manual(text) => comment(text),
            Fix::Shell(command) => disabled(command),
            Fix::Run(command) if command.is_safe_to_paste() => self.command_line(command),
            Fix::Run(command) => disabled(&self.command_line(command)),
            Fix::Recover => disabled(&self.line("recover")),
            Fix::Restore(arguments) => disabled(&self.line(&format!("restore {arguments}"))),
            Fix::Move(arguments) => disabled(&self.line(&format!("move {arguments}"))),
        };
        let mut lines: Vec<_> = fixes.iter().map(line).collect();
        if fixes
            .iter()
            .any(|fix| matches!(fix, Fix::Run(_) | Fix::Recover | Fix::Restore(_) | Fix::Move(_)))
        {
            lines.extend(self.hints.iter().copied().map(comment));
        }
        lines
    }

    fn command_line(&self, command: &Command) -> String {
        let arguments = match command {
            Command::AddLearner { has_peer_tls } => {
                let scheme = if *has_peer_tls { "https" } else { "http" };
                format!("member add NAME --learner --peer-urls {scheme}://HOST:2380")
            }
            Command::Promote(id) => format!("member promote {id:x}"),
            Command::Remove(id) => format!("member remove {id:x}"),
            Command::Replace(id) => format!("member replace {id:x} --no-wait"),
            Command::DisarmAlarms => "alarm disarm".to_owned(),
            Command::Undrain(zone) => format!("zone undrain {}", quote(&escape(zone))),
        };
        self.line(&arguments)
    }

    fn line(&self, arguments: &str) -> String {
        let words: Vec<_> = self.words.iter().map(|word| quote(word)).collect();
        format!("{} {arguments}", words.join(" "))
    }
}

/// Returns the flags of `dipperctl` that select `prefixes`, each after a space.
pub fn prefix_flags(prefixes: &Prefixes) -> String {
    let texts = prefixes.as_slice().iter().map(|prefix| String::from_utf8_lossy(prefix));
    texts.map(|text| format!(" --prefix {}", quote(&text))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_and_harmless_commands_are_runnable_lines() {
        let connection = Connection {
            words: vec!["dipperctl".to_owned(), "--cacert=my ca.pem".to_owned()],
            hints: vec!["Add --user."],
        };
        let fixes = [
            Fix::Manual("  Start a\nreboot".to_owned()),
            Fix::Shell("rm -r 'a\nb'".to_owned()),
            Fix::Run(Command::AddLearner { has_peer_tls: true }),
            Fix::Run(Command::Remove(0xab)),
            Fix::Run(Command::Undrain("a; reboot\n".to_owned())),
        ];
        assert_eq!(
            connection.script(&fixes),
            [
                r"# Start a\nreboot",
                r"#   rm -r 'a\nb'",
                "#   dipperctl '--cacert=my ca.pem' member add NAME --learner --peer-urls https://HOST:2380",
                "#   dipperctl '--cacert=my ca.pem' member remove ab",
                r"dipperctl '--cacert=my ca.pem' zone undrain 'a; reboot\n'",
                "# Add --user.",
            ]
        );
        assert_eq!(connection.script(&fixes[..2]).len(), 2);
    }
}
