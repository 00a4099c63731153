//! Refuses a setting without effect that was meant for a flag whose default loses or exposes data.
//!
//! Other unknown variables and keys only cause a warning, as in etcd, because Kubernetes and other charts inject many.

use host::{Cause, StartError};
use strsim::damerau_levenshtein as edits;

use super::{LogNote, flag_values::Values, given::variable, table::FLAGS};

/// The flags that protect nothing while they are unset, each with the consequence.
const PROTECTIVE: &[(&str, &str)] = &[
    ("backup-to", "no archive would be written"),
    ("backup-interval", "no scheduled backup would be written"),
    ("audit-log", "no request would be audited"),
    (
        "initial-root-password-file",
        "a new cluster would have no authentication",
    ),
    ("join-secret-file", "members would need no secret to join"),
    ("trusted-ca-file", "clients would need no certificate"),
    ("peer-trusted-ca-file", "peers would need no certificate"),
    (
        "client-cert-allowed-cn",
        "every certificate of the CA would be accepted",
    ),
    (
        "client-cert-allowed-hostname",
        "every certificate of the CA would be accepted",
    ),
    ("peer-cert-allowed-cn", "every certificate of the CA would be accepted"),
    (
        "peer-cert-allowed-hostname",
        "every certificate of the CA would be accepted",
    ),
];

/// Length up to which 2 edits turn a word into an unrelated one, as `to` into `id`.
const SHORT_WORD_BYTES: usize = 4;

/// Fails if a setting without effect resembles a protective flag that is unset.
pub fn check(values: &Values, notes: &[LogNote]) -> Result<(), StartError> {
    let mut unset = PROTECTIVE.iter().filter(|(flag, _)| !values.get(flag).given);
    unset.try_for_each(|(flag, outcome)| refuse_unused(notes, flag, outcome))
}

/// Returns whether a variable without the prefix `ETCD_` sets nothing, but may have been meant to.
pub fn has_wrong_prefix(variable: &str) -> bool {
    let name = variable.to_ascii_uppercase();
    let is_protective = |name: &str| PROTECTIVE.iter().any(|(flag, _)| resembles(name, flag));
    let flag = as_flag(variable);
    (name.starts_with("ETCD_") || name.starts_with("DIPPER_")) && (flag.starts_with("backup") || is_protective(&flag))
}

/// Fails if a setting without effect resembles `flag`.
pub fn refuse_unused(notes: &[LogNote], flag: &str, outcome: &str) -> Result<(), StartError> {
    let is_meant = |name: &str| !is_service_link(name) && resembles(&as_flag(name), flag);
    // Deployments of etcd may rely on the configuration file overriding etcd's flags.
    let is_own = FLAGS.iter().any(|known| known.name == flag && known.is_own());
    let problem = |note: &LogNote| match note {
        LogNote::UnknownVariable { name } if is_meant(name) => {
            let why = format!("the variable is unknown, so {outcome}. Rename it to {}", variable(flag));
            Some(refusal(name, &why))
        }
        LogNote::UnknownKey { key, place, .. } if is_meant(key) => {
            let why = format!("the key is unknown, so {outcome}. Set {flag} at the top level");
            Some(refusal(&format!("{key} ({place})"), &why))
        }
        LogNote::SecondDocument { place, keys } => {
            let why = format!("a second document is ignored, so {outcome}. Set {flag} in the first");
            let key = keys.iter().find(|key| is_meant(key))?;
            Some(refusal(&format!("{key} ({place})"), &why))
        }
        LogNote::ConfigFile { path, ignored } if is_own => {
            let why = format!("it is ignored because a configuration file is used, so {outcome}. Set {flag} in {path}");
            let name = ignored.iter().find(|name| is_meant(name))?;
            Some(refusal(name, &why))
        }
        _ => None,
    };
    notes.iter().find_map(problem).map_or(Ok(()), Err)
}

/// Unlike other errors, this one omits the value, which may be a private key or a URL with credentials.
pub fn refusal(origin: &str, why: &str) -> StartError {
    StartError::new(Cause::BadValue, format!("invalid value for {origin}: {why}"))
}

/// Returns whether `name`, in the spelling of a flag, was probably meant for `flag`.
///
/// It must be within 2 edits, with or without a last word that says that the value is a path. For two flags a telling
/// word is enough, because they are checked only on a member that writes backups.
fn resembles(name: &str, flag: &str) -> bool {
    match flag {
        "backup-recipients" => {
            name.contains("recipient") || edits(name, flag) <= 3 || edits(name, "backup-recipients-file") <= 3
        }
        "backup-keep" => {
            let has_verb = name.contains("keep") || name.contains("kep");
            (name.contains("backup") && has_verb) || edits(name, flag) <= 1
        }
        _ => is_misspelling(name, flag) || is_misspelling(without_path_word(name), without_path_word(flag)),
    }
}

fn is_misspelling(name: &str, flag: &str) -> bool {
    // Comparing takes time and memory for each letter.
    if name.len() > 2 * flag.len() {
        return false;
    }
    let is_other_word = last_word(flag).len() <= SHORT_WORD_BYTES && edits(last_word(name), last_word(flag)) > 1;
    let edits_max = if is_other_word { 1 } else { 2 };
    edits(name, flag) <= edits_max
}

fn without_path_word(name: &str) -> &str {
    let stem = name.strip_suffix("-file").or_else(|| name.strip_suffix("-path"));
    stem.unwrap_or(name)
}

fn last_word(name: &str) -> &str {
    name.rsplit('-').next().unwrap_or(name)
}

/// Rewrites a variable, a flag or a key of the configuration file in the spelling of a flag.
fn as_flag(name: &str) -> String {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let name = name.replace("peer-transport-security.", "peer-");
    let name = name.rsplit('.').next().unwrap_or(&name);
    let unprefixed = ["--", "etcd-", "dipper-"]
        .iter()
        .find_map(|prefix| name.strip_prefix(prefix));
    unprefixed.unwrap_or(name).to_owned()
}

/// Returns whether Kubernetes injects such a variable for a Service, as `ETCD_BACKUP_SERVICE_HOST` for `etcd-backup`.
fn is_service_link(name: &str) -> bool {
    name.contains("_PORT") || name.ends_with("_SERVICE_HOST")
}
