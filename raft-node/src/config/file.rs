//! Reads `--config-file`, which has etcd's format, into flag values.
//!
//! ```text
//!   name: a                        --name=a
//!   client-transport-security:
//!     cert-file: /tls/a.crt        --cert-file=/tls/a.crt
//!   grpc-keepalive-interval: 10s   as 10000000000, the form that etcd requires
//! ```
//! Every flag is a key, except that some TLS and socket flags are nested in sections. When a file is given, all other
//! flags and environment variables are ignored. The `text` module decodes the file, `document` parses it, and `config`
//! interprets the values.

use std::path::Path;

use display::nearest;
use host::{Cause, StartError};

use super::{
    LogNote,
    document::{self, EXPANSION_MAX, Node, Part, TOO_MANY_ALIASES},
    given::{FlagMap, Value},
    json,
    table::{FLAGS, Flag, GUARDED, Kind},
    text, values,
};

type Section = (&'static str, &'static [(&'static str, &'static str)]);

/// The file's sections, each with its keys and the flags that they set.
const SECTIONS: &[Section] = &[
    (
        "client-transport-security",
        &[
            ("cert-file", "cert-file"),
            ("key-file", "key-file"),
            ("client-cert-file", "client-cert-file"),
            ("client-key-file", "client-key-file"),
            ("client-cert-auth", "client-cert-auth"),
            ("trusted-ca-file", "trusted-ca-file"),
            ("auto-tls", "auto-tls"),
            ("allowed-cn", "client-cert-allowed-cn"),
            ("allowed-hostname", "client-cert-allowed-hostname"),
        ],
    ),
    (
        "peer-transport-security",
        &[
            ("cert-file", "peer-cert-file"),
            ("key-file", "peer-key-file"),
            ("client-cert-file", "peer-client-cert-file"),
            ("client-key-file", "peer-client-key-file"),
            ("client-cert-auth", "peer-client-cert-auth"),
            ("trusted-ca-file", "peer-trusted-ca-file"),
            ("auto-tls", "peer-auto-tls"),
            ("allowed-cn", "peer-cert-allowed-cn"),
            ("allowed-hostname", "peer-cert-allowed-hostname"),
            ("skip-client-san-verification", "peer-skip-client-san-verification"),
        ],
    ),
    (
        "socket-options",
        &[
            ("reuse-port", "socket-reuse-port"),
            ("reuse-address", "socket-reuse-address"),
        ],
    ),
    ("discovery-config", &[("token", "discovery-token")]),
];

/// The flag values and log notes from a configuration file.
#[derive(Debug, Default)]
pub struct FromFile {
    pub values: FlagMap,
    pub notes: Vec<LogNote>,
}

/// Reads the configuration file at `path`.
pub fn read(path: &Path) -> Result<FromFile, StartError> {
    let shown = path.display().to_string();
    let refused = |why: String| StartError::new(Cause::ConfigFile, format!("configuration file {shown}: {why}"));
    let text = text::read(path).map_err(refused)?;
    let parsed = json::as_yaml(&text).and_then(|yaml| document::read(&yaml));
    let (whole, rest) = parsed.map_err(|broken| refused(format!("line {}: {}", broken.line, broken.why)))?;
    let mut reader = Reader {
        path: &shown,
        given: FromFile::default(),
        bytes_left: EXPANSION_MAX * text.len(),
    };
    match &*whole.node {
        Node::Map(entries) => reader.top(entries)?,
        node @ Node::Scalar { .. } if is_absent(node) => {}
        _ => return Err(refused("it contains no 'flag: value' entries".to_owned())),
    }
    reader.advertise_as_etcd();
    // Reading the rest instead could give an existing member another data directory.
    reader.given.notes.extend(rest.map(|rest| LogNote::SecondDocument {
        place: format!("{shown}, line {}", rest.line),
        keys: rest.keys,
    }));
    Ok(reader.given)
}

struct Reader<'a> {
    path: &'a str,
    given: FromFile,
    /// Size of the text that may still be copied. An alias is small, but each use copies the text of its anchor.
    bytes_left: usize,
}

impl Reader<'_> {
    fn top(&mut self, entries: &[(String, Part)]) -> Result<(), StartError> {
        for (key, part) in entries {
            let section = SECTIONS.iter().find(|(name, _)| name.eq_ignore_ascii_case(key));
            let mut names = FLAGS.iter().filter(|flag| flag.name != "config-file");
            let flag = names.find(|flag| flag.names().any(|name| name.eq_ignore_ascii_case(key)));
            match (section, flag) {
                (Some(section), _) => self.section(section, part)?,
                (None, Some(flag)) => self.flag(key, flag, part)?,
                (None, None) => {
                    let flags = FLAGS.iter().map(|flag| flag.name);
                    self.unknown(key, part, flags.chain(SECTIONS.iter().map(|(name, _)| *name)));
                }
            }
        }
        Ok(())
    }

    fn section(&mut self, (name, keys): &Section, part: &Part) -> Result<(), StartError> {
        let entries = match &*part.node {
            Node::Map(entries) => entries,
            node if is_absent(node) => return Ok(()),
            _ => return Err(self.wrong(name, part, "a map of keys and values is needed")),
        };
        for (key, part) in entries {
            let path = format!("{name}.{key}");
            // Even the shortest key costs a warning.
            self.spend(&path, part, key.len() + EXPANSION_MAX)?;
            match keys.iter().find(|(known, _)| known.eq_ignore_ascii_case(key)) {
                Some((_, flag)) => {
                    let flag = FLAGS.iter().find(|known| known.name == *flag);
                    let flag = flag.expect("a section names flags of the table, which a test checks");
                    self.flag(&path, flag, part)?;
                }
                None => self.unknown(&path, part, keys.iter().map(|(known, _)| *known)),
            }
        }
        Ok(())
    }

    /// Sets a flag. If a key is repeated, the last value wins, as in etcd.
    fn flag(&mut self, key: &str, flag: &'static Flag, part: &Part) -> Result<(), StartError> {
        let text = match &*part.node {
            node if is_absent(node) && GUARDED.contains(&flag.name) => String::new(),
            // etcd uses the default for an empty value.
            node if is_absent(node) => return Ok(()),
            Node::Scalar { text, is_quoted } => {
                self.spend(key, part, text.len())?;
                scalar(flag, text, *is_quoted)
            }
            Node::List(parts) if flag.kind() == Kind::List => self.list(key, parts)?,
            Node::List(_) | Node::Map(_) => {
                let needed = match flag.kind() {
                    Kind::List => "a list or a comma-separated string is needed",
                    Kind::Switch => "true or false is needed",
                    Kind::Time => "a duration is needed, such as 10s or a number of nanoseconds",
                    Kind::Text => "one value is needed",
                };
                return Err(self.wrong(key, part, needed));
            }
        };
        let value = Value {
            text,
            origin: format!("{key} ({}, line {})", self.path, part.line),
            given: true,
        };
        if flag.kind() == Kind::Time && values::is_unit_forgotten(&value.text) {
            let (origin, used) = (value.origin.clone(), value.text.clone());
            self.given.notes.push(LogNote::Nanoseconds { origin, used });
        }
        self.given.values.insert(flag.name, value);
        Ok(())
    }

    fn list(&mut self, key: &str, parts: &[Part]) -> Result<String, StartError> {
        let mut texts = Vec::new();
        for part in parts {
            match &*part.node {
                Node::Scalar { text, .. } => {
                    self.spend(key, part, text.len() + 1)?;
                    texts.push(text.as_str());
                }
                _ => return Err(self.wrong(key, part, "each of its values is one text")),
            }
        }
        Ok(texts.join(","))
    }

    fn spend(&mut self, key: &str, part: &Part, bytes: usize) -> Result<(), StartError> {
        let left = self.bytes_left.checked_sub(bytes);
        self.bytes_left = left.ok_or_else(|| self.wrong(key, part, TOO_MANY_ALIASES))?;
        Ok(())
    }

    fn unknown(&mut self, key: &str, part: &Part, known: impl Iterator<Item = &'static str>) {
        let name = key.rsplit('.').next().unwrap_or(key);
        self.given.notes.push(LogNote::UnknownKey {
            key: key.to_owned(),
            place: format!("{}, line {}", self.path, part.line),
            near: nearest(name, known),
        });
    }

    /// Supplies the default for `advertise-client-urls`. On the command line, `--listen-client-urls` requires
    /// `--advertise-client-urls`. etcd's configuration files may omit that setting, and Dipper must accept those files.
    fn advertise_as_etcd(&mut self) {
        let (listen, advertise) = ("listen-client-urls", "advertise-client-urls");
        let values = &mut self.given.values;
        if values.contains_key(listen) && !values.contains_key(advertise) {
            let flag = FLAGS.iter().find(|flag| flag.name == advertise);
            let value = Value {
                text: flag.expect("it is a flag of the table").default.to_owned(),
                origin: format!("{advertise} (not in {})", self.path),
                given: true,
            };
            self.given.notes.push(LogNote::Advertised {
                urls: value.text.clone(),
            });
            values.insert(advertise, value);
        }
    }

    fn wrong(&self, key: &str, part: &Part, needed: &str) -> StartError {
        let text = format!("configuration file {}: line {}: {key}: {needed}", self.path, part.line);
        StartError::new(Cause::ConfigFile, text)
    }
}

/// Returns whether a value is empty or null.
fn is_absent(node: &Node) -> bool {
    match node {
        Node::Scalar { text, is_quoted } => {
            text.is_empty() || (!is_quoted && ["~", "null", "Null", "NULL"].contains(&&**text))
        }
        Node::List(parts) => parts.is_empty(),
        Node::Map(_) => false,
    }
}

/// Converts a scalar to its command-line form.
fn scalar(flag: &Flag, text: &str, is_quoted: bool) -> String {
    match flag.kind() {
        // The booleans of YAML 1.1, which etcd's parser accepts.
        Kind::Switch if !is_quoted => match text.to_ascii_lowercase().as_str() {
            "yes" | "y" | "on" => "true".to_owned(),
            "no" | "n" | "off" => "false".to_owned(),
            _ => text.to_owned(),
        },
        Kind::Time if !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit()) => format!("{text}ns"),
        Kind::Time => integer(text).map_or_else(|| text.to_owned(), |number| format!("{number}ns")),
        Kind::Text if flag.is_integer() => integer(text).map_or_else(|| text.to_owned(), |number| number.to_string()),
        _ => text.to_owned(),
    }
}

/// Parses a YAML 1.1 number whose value is an integer: `1_000`, `0x10`, or `8.589934592e+09` as Helm writes it.
fn integer(text: &str) -> Option<i128> {
    // Formatting never uses an exponent, and prints a decimal point only if there is a fraction.
    let whole_float = || text.replace('_', "").parse::<f64>().ok()?.to_string().parse().ok();
    values::integer(text).or_else(whole_float)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_section_key_maps_to_a_flag() {
        for (section, keys) in SECTIONS {
            for (key, flag) in *keys {
                assert!(FLAGS.iter().any(|known| known.name == *flag), "{section}.{key}: {flag}");
            }
        }
    }

    #[test]
    fn scalars_are_converted_to_flag_syntax() {
        for (name, text, wanted) in [
            ("pre-vote", "off", "false"),
            ("pre-vote", "maybe", "maybe"),
            ("grpc-keepalive-interval", "10000000000", "10000000000ns"),
            ("grpc-keepalive-interval", "10s", "10s"),
            ("auto-compaction-retention", "5", "5"),
            ("heartbeat-interval", "100", "100"),
            ("name", "no", "no"),
            ("quota-backend-bytes", "8.589934592e+09", "8589934592"),
            ("quota-backend-bytes", "-1.0", "-1"),
            ("quota-backend-bytes", "0x200000000", "8589934592"),
            ("snapshot-count", "100_000", "100000"),
            ("snapshot-catchup-entries", "5e3", "5000"),
            ("grpc-keepalive-interval", "1e+10", "10000000000ns"),
            ("snapshot-count", "1.5", "1.5"),
            ("snapshot-count", "inf", "inf"),
            ("name", "1e3", "1e3"),
        ] {
            let flag = FLAGS.iter().find(|flag| flag.name == name).unwrap();
            assert_eq!(scalar(flag, text, false), wanted, "{name}: {text}");
        }
        let pre_vote = FLAGS.iter().find(|flag| flag.name == "pre-vote").unwrap();
        assert_eq!(scalar(pre_vote, "off", true), "off");
    }
}
