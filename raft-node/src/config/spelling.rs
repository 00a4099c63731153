//! Rewrites the other spellings of a value, such as those that etcd accepts, to the one that the `config` module interprets.

use super::{
    given::FlagMap,
    table::{FLAGS, Flag},
    values,
};

/// The flags for which an empty value counts as unset, even on the command line.
const EMPTY_IS_UNSET: [&str; 4] = ["log-level", "log-format", "metrics", "auth-token"];

/// Gives every value its usual spelling. An invalid value stays as written, for the error message.
pub fn normalize(values: &mut FlagMap) {
    for flag in FLAGS {
        let Some(value) = values.get_mut(flag.name) else {
            continue;
        };
        if value.text.is_empty() && EMPTY_IS_UNSET.contains(&flag.name) {
            (value.text, value.given) = (flag.default.to_owned(), false);
        } else if let Some(text) = usual(flag, &value.text) {
            value.text = text;
        }
    }
}

fn usual(flag: &Flag, text: &str) -> Option<String> {
    if flag.is_integer() {
        let size = || values::size(text).filter(|_| flag.name.ends_with("-bytes"));
        let number = values::integer(text).or_else(|| size().map(i128::from));
        return number.map(|number| number.to_string());
    }
    if flag.name != "log-level" {
        return None;
    }
    match text.to_ascii_lowercase().as_str() {
        "warning" => Some("warn".to_owned()),
        "dpanic" => Some("panic".to_owned()),
        level @ ("debug" | "info" | "warn" | "error" | "panic" | "fatal") => Some(level.to_owned()),
        _ => None,
    }
}
