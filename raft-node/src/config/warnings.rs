//! Log messages about flags, variables and the configuration file, deferred until the logger exists.
//!
//! The `checks` module reports configuration errors.

/// A deferred log message about the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogNote {
    /// An environment variable that set a flag.
    UsedVariable { name: String, value: String },
    /// An `ETCD_*` variable that matches no flag. Its value is not kept, because it may be a password.
    UnknownVariable { name: String },
    /// An etcd flag that has no effect in Dipper, and the reason.
    NoEffect { origin: String, why: &'static str },
    /// An out-of-range value and its replacement.
    Replaced {
        origin: String,
        given: String,
        used: String,
    },
    /// The configuration file, and the flags and variables that it overrides.
    ConfigFile { path: String, ignored: Vec<String> },
    /// An unknown key in the configuration file.
    UnknownKey {
        key: String,
        place: String,
        near: Option<&'static str>,
    },
    /// Text after the first document of the configuration file, and the top-level keys in it.
    SecondDocument { place: String, keys: Vec<String> },
    /// An invisible character, and the values that have it.
    Invisible { character: &'static str, origins: String },
    /// The configuration file sets `listen-client-urls` but not `advertise-client-urls`.
    Advertised { urls: String },
    /// An advertised client URL has port 0. etcd allows this, for clients that know the real port.
    NoPort { url: String },
    /// A bare number in the configuration file gives a duration below 1 ms.
    Nanoseconds { origin: String, used: String },
    /// `--backup-retention` is below 1 hour. Minutes may have been mistaken for months.
    ShortRetention { given: String },
    /// `--audit-exempt-users` is set without `--audit-log`.
    AuditLogIsOff,
    /// The password in `--initial-root-password-file` begins or ends with a space.
    PaddedPassword,
}

impl LogNote {
    /// Logs the note. If etcd logs the same event, the message uses etcd's wording.
    pub fn log(&self, logger: &slog::Logger) {
        match self {
            LogNote::UsedVariable { name, value } => slog::info!(
                logger, "recognized and used environment variable";
                "variable-name" => name, "variable-value" => value,
            ),
            LogNote::UnknownVariable { name } => slog::warn!(
                logger, "unrecognized environment variable"; "environment-variable" => name,
            ),
            LogNote::NoEffect { origin, why } => slog::info!(
                logger, "accepted an etcd flag that has no effect"; "flag" => origin, "why" => why,
            ),
            LogNote::Replaced { origin, given, used } => slog::warn!(
                logger, "replaced an out-of-range value, as etcd does"; "flag" => origin, "given" => given,
                "used" => used,
            ),
            LogNote::ConfigFile { path, ignored } => {
                slog::info!(logger, "loaded the configuration file: flags and environment variables are ignored"; "path" => path);
                if !ignored.is_empty() {
                    slog::warn!(logger, "ignored because a configuration file is used"; "given" => ignored.join(", "));
                }
            }
            LogNote::UnknownKey { key, place, near } => slog::warn!(
                logger, "ignored an unknown key of the configuration file"; "key" => key, "place" => place,
                "did-you-mean" => near,
            ),
            LogNote::SecondDocument { place, keys } => slog::warn!(
                logger, "ignored a second document in the configuration file, as etcd does: move its keys into the first";
                "place" => place, "keys" => keys.join(", "),
            ),
            LogNote::Invisible { character, origins } => slog::warn!(
                logger, "a value has an invisible character"; "character" => character, "flags" => origins,
            ),
            LogNote::Advertised { urls } => slog::warn!(
                logger, "the configuration file has listen-client-urls and no advertise-client-urls: advertising the \
                     default URL";
                "advertise-client-urls" => urls,
            ),
            LogNote::Nanoseconds { origin, used } => slog::warn!(
                logger, "a duration without a unit means nanoseconds, as in etcd: add a unit, such as s";
                "flag" => origin, "used" => used,
            ),
            LogNote::ShortRetention { given } => slog::warn!(
                logger, "--backup-retention is below 1 hour, and older backups are deleted: m means minutes, d days";
                "given" => given,
            ),
            LogNote::AuditLogIsOff => {
                slog::warn!(
                    logger,
                    "the audit log is off: --audit-exempt-users is set, but --audit-log is not"
                );
            }
            LogNote::PaddedPassword => slog::warn!(
                logger,
                "the password in --initial-root-password-file begins or ends with a space, which is a part of it"
            ),
            LogNote::NoPort { url } => slog::warn!(
                logger, "advertising client port 0: clients that use the member list cannot reach this member";
                "advertise-client-urls" => url,
            ),
        }
    }
}
