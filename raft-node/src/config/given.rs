//! A flag's value as it was given, before it is parsed.

use std::collections::BTreeMap;

/// A flag's text and where it came from.
#[derive(Clone, Debug)]
pub struct Value {
    pub text: String,
    /// Where the value came from, for messages: `--name`, `ETCD_NAME`, `name (FILE, line 3)`, or just the flag's name
    /// for a default.
    pub origin: String,
    /// Whether a flag, a variable or the configuration file set the value.
    pub given: bool,
}

/// Values by flag name.
pub type FlagMap = BTreeMap<&'static str, Value>;

/// Returns the environment variable of a flag.
pub fn variable(flag: &str) -> String {
    format!("ETCD_{}", flag.to_ascii_uppercase().replace('-', "_"))
}
