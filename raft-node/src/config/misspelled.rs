//! Refuses a setting without effect that was meant for one of Dipper's own flags, or for an access control of etcd.
//!
//! Other unknown variables and keys only cause a warning, as in etcd, because Kubernetes and installers inject many.

use host::{Cause, StartError};
use strsim::damerau_levenshtein as edits;

use super::{
    LogNote,
    flag_values::Values,
    given::variable,
    table::{FLAGS, GUARDED},
};

const ANY_CERTIFICATE: &str = "every certificate of the CA would be accepted";
const REVOKED_CERTIFICATES: &str = "revoked certificates would be accepted";

/// etcd's access controls, and those of Dipper's flags whose absence needs an explanation, each with the consequence.
const OUTCOMES: &[(&str, &str)] = &[
    ("backup-to", "no archive would be written"),
    ("backup-interval", "no scheduled backup would be written"),
    ("audit-log", "no request would be audited"),
    (
        "initial-root-password-file",
        "a new cluster would have no authentication",
    ),
    ("join-secret-file", "members would need no secret to join"),
    ("hold-cluster-version", "an upgrade could not be rolled back"),
    ("await-restore", "a new cluster would serve an empty store"),
    ("trusted-ca-file", "clients would need no certificate"),
    ("peer-trusted-ca-file", "peers would need no certificate"),
    ("client-cert-auth", "certificates would name no user"),
    ("peer-client-cert-auth", "peers might need no certificate"),
    ("client-crl-file", REVOKED_CERTIFICATES),
    ("peer-crl-file", REVOKED_CERTIFICATES),
    ("client-cert-allowed-cn", ANY_CERTIFICATE),
    ("client-cert-allowed-hostname", ANY_CERTIFICATE),
    ("peer-cert-allowed-cn", ANY_CERTIFICATE),
    ("peer-cert-allowed-hostname", ANY_CERTIFICATE),
    ("host-whitelist", "every host name would be accepted"),
];

/// The flags that mean nothing without another, each with that one. Backup scripts have variables of the same names.
const DEPENDENT: [(&str, &str); 2] = [("backup-dir", "backup-interval"), ("backup-retention", "backup-to")];

/// Length up to which 2 edits turn a word into an unrelated one, as `to` into `id`.
const SHORT_WORD_BYTES: usize = 4;
/// Words of installers' variables that are 1 edit from a flag's word, as in `ETCD_PEER_URL` and `ETCD_PEER_CRT_FILE`.
const OTHER_WORDS: [&str; 3] = ["crt", "ctl", "url"];

/// Fails if a setting without effect resembles a checked flag that is unset.
pub fn check(values: &Values, notes: &[LogNote]) -> Result<(), StartError> {
    let is_set = |flag: &str| values.get(flag).given;
    let is_idle = |flag: &str| DEPENDENT.iter().any(|(own, other)| *own == flag && !is_set(other));
    // The `backup` module checks the guarded flags, on a member that writes backups.
    let mut unset = checked_flags().filter(|flag| !is_set(flag) && !is_idle(flag) && !GUARDED.contains(flag));
    unset.try_for_each(|flag| {
        let unexplained = || format!("--{flag} would keep its default");
        refuse_unused(notes, flag, &outcome(flag).map_or_else(unexplained, str::to_owned))
    })
}

fn checked_flags() -> impl Iterator<Item = &'static str> {
    let checked = FLAGS
        .iter()
        .filter(|flag| flag.is_own() || outcome(flag.name).is_some());
    checked.map(|flag| flag.name)
}

fn outcome(flag: &str) -> Option<&'static str> {
    OUTCOMES
        .iter()
        .find(|(name, _)| *name == flag)
        .map(|(_, outcome)| *outcome)
}

/// Returns whether a variable without the prefix `ETCD_` sets nothing, but may have been meant to.
pub fn has_wrong_prefix(variable: &str) -> bool {
    let name = variable.to_ascii_uppercase();
    let is_checked = |name: &str| checked_flags().any(|flag| resembles(name, flag));
    let flag = as_flag(variable);
    (name.starts_with("ETCD_") || name.starts_with("DIPPER_")) && (flag.starts_with("backup") || is_checked(&flag))
}

/// Fails if a setting without effect resembles `flag`.
pub fn refuse_unused(notes: &[LogNote], flag: &str, outcome: &str) -> Result<(), StartError> {
    let is_meant = |name: &str| {
        let is_in_section = || in_section(name).any(|name| resembles(&name, flag));
        !is_service_link(name) && (resembles(&as_flag(name), flag) || is_in_section())
    };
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
        // A single word is close to too many others.
        _ if !flag.contains('-') => {
            name.get(..1) == flag.get(..1) && name.len() <= 2 * flag.len() && edits(name, flag) <= 1
        }
        // Without its last word, this is a flag of etcd.
        "initial-cluster-file" => is_misspelling(name, flag),
        _ => is_misspelling(name, flag) || is_misspelling(without_path_word(name), without_path_word(flag)),
    }
}

fn is_misspelling(name: &str, flag: &str) -> bool {
    // Comparing takes time and memory for each letter.
    if name.len() > 2 * flag.len() || name.split('-').any(|word| OTHER_WORDS.contains(&word)) {
        return false;
    }
    let mut words = name.rsplit('-').zip(flag.rsplit('-'));
    let has_other_word = words.any(|(typed, word)| word.len() <= SHORT_WORD_BYTES && edits(typed, word) > 1);
    let edits_max = if has_other_word { 1 } else { 2 };
    edits(name, flag) <= edits_max
}

fn without_path_word(name: &str) -> &str {
    let stem = name.strip_suffix("-file").or_else(|| name.strip_suffix("-path"));
    stem.unwrap_or(name)
}

/// Returns the flags that a key of a TLS section may stand for, as `allowed-cn` does for `peer-cert-allowed-cn`.
fn in_section(key: &str) -> impl Iterator<Item = String> {
    let key = key.to_ascii_lowercase().replace('_', "-");
    let parts = key.split_once("-transport-security.");
    let flags = parts.map(|(side, key)| [format!("{side}-{key}"), format!("{side}-cert-{key}")]);
    flags.into_iter().flatten()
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
