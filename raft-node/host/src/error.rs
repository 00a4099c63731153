//! Startup errors. Each message says what is wrong and names the flag, file or limit involved.
//!
//! Each [`Cause`] has a fixed phrase that operators can search for, and `docs/reference/errors.md` explains each phrase. A test
//! checks that the messages, the phrases and that page agree. Errors returned to clients are `proto::Error` instead,
//! and broken invariants panic.

use std::{fmt, io, path::Path};

use kv::engine::FileError;

use crate::MemberId;

macro_rules! causes {
    ($($name:ident $phrase:literal),* $(,)?) => {
        /// Why a member does not start.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Cause {
            $(#[doc = $phrase] $name,)*
        }

        impl Cause {
            /// Every cause, for the tests that compare them with `docs/reference/errors.md`.
            pub const ALL: &'static [Cause] = &[$(Cause::$name),*];

            /// Returns the phrase that every message of this cause contains.
            pub fn phrase(self) -> &'static str {
                match self {
                    $(Cause::$name => $phrase,)*
                }
            }
        }
    };
}

causes! {
    // Command-line syntax.
    UnknownArgument "unexpected argument",
    UnknownFlag "is not a dipper flag",
    MissingValue "flag needs an argument",
    BadValue "invalid value",
    ConfigFile "configuration file",
    Shadowed "is shadowed by corresponding command-line flag",
    // URLs and the initial cluster.
    BadUrl "invalid URL in",
    NoCertificate "TLS key/cert",
    Certificate "TLS: ",
    UnixSocket "unix sockets are for clients",
    BindHost "expected IP in URL for binding",
    PortZero "port 0 cannot be advertised",
    AdvertiseMissing "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    BadName "cannot be a member's name",
    NotInCluster "couldn't find local name",
    AdvertiseDiffers "missing from --initial-advertise-peer-urls",
    DuplicateUrl "has duplicate url",
    TwoClusters "multiple discovery or bootstrap flags are set",
    Discovery "no cluster in the SRV records",
    // Inconsistent or out-of-range numbers.
    ElectionTooShort "should be at least as 5 times as --heartbeat-interval",
    ElectionTooLong "is too long, and should be set less than",
    HeartbeatTooShort "is shorter than one tick",
    OutOfBounds "is out of bounds",
    // Directories.
    WalDirOverlaps "must be separate from --data-dir",
    Joining "cannot join the cluster",
    ArchiveHoldsCluster "the archive holds a cluster",
    Removed "was removed from the cluster",
    QuorumReachable "a quorum is still reachable",
    InUse "is in use by another process",
    Foreign "is not a dipper data directory",
    Newer "written by a newer dipper",
    OtherMember "belongs to another member",
    WalDirMoved "keeps its log elsewhere",
    WalDirOrphan "holds the log of a member whose data directory is gone",
    DamagedFile "is damaged",
    MissingPart "has lost",
    Unusable "cannot use",
    // Errors found later during startup.
    DamagedLog "the log is damaged",
    Amnesia "was in this cluster before with another data directory",
    OpenFiles "too few file descriptors",
    Listen "cannot listen on",
}

/// A startup error. It is printed once, and the process exits with `exit_code`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartError {
    cause: Cause,
    text: String,
}

impl StartError {
    /// Creates a startup error with the message `text`. The message must contain [`Cause::phrase`] for `cause`, the
    /// fixed text that operators search for.
    pub fn new(cause: Cause, text: impl Into<String>) -> Self {
        let text = crate::pinned::with_configured_paths(&text.into());
        debug_assert!(text.contains(cause.phrase()), "{cause:?} without its phrase: {text}");
        Self { cause, text }
    }

    /// Returns the cause.
    pub fn cause(&self) -> Cause {
        self.cause
    }

    /// Returns the exit code. As in etcd, it is 2 for an unparsable command line and 1 for other failures.
    pub fn exit_code(&self) -> i32 {
        match self.cause {
            // Exit with success, so that a service manager does not restart the removed member.
            Cause::Removed => 0,
            Cause::UnknownArgument | Cause::UnknownFlag | Cause::MissingValue => 2,
            _ => 1,
        }
    }

    /// Returns the error for a failed operation on a file or directory.
    pub fn unusable(path: &Path, doing: &str, error: &io::Error) -> Self {
        Self::new(
            Cause::Unusable,
            format!("cannot use {}: {doing}: {error}", path.display()),
        )
    }

    /// Returns the error for an invalid value of a flag, variable or configuration file entry.
    pub fn bad_value(text: &str, origin: &str, why: &str) -> Self {
        Self::new(Cause::BadValue, format!("invalid value {text:?} for {origin}: {why}"))
    }

    /// Returns the error for a file operation that the OS refused. Such a failure does not show that any data is
    /// damaged, so the message must not advise deleting data.
    pub fn refused(error: &FileError) -> Self {
        Self::new(Cause::Unusable, format!("cannot use {error}. {}", error.remedy()))
    }

    /// Converts an error from opening the log.
    pub fn of_log(error: FileError) -> Self {
        match error {
            FileError::Damaged(what) => Self::new(Cause::DamagedLog, format!("the log is damaged: {what}")),
            FileError::Refused(_) => Self::refused(&error),
        }
    }

    /// Converts an error from opening the state machine.
    pub fn of_state(error: FileError) -> Self {
        match error {
            FileError::Damaged(what) => Self::new(
                Cause::DamagedFile,
                format!(
                    "the state is damaged: {what}. Keep a copy of the directory, check the disk, then replace the member"
                ),
            ),
            FileError::Refused(_) => Self::refused(&error),
        }
    }

    /// Returns the error for a log with missing or corrupt records that the MARK file says were fsynced.
    pub fn damaged_log(file: &Path, found: &str) -> Self {
        let file = file.display();
        Self::new(
            Cause::DamagedLog,
            format!(
                "the log is damaged: {file}: {found}. Acknowledged writes may be missing on this member; keep a copy \
                 of the directory, then replace the member"
            ),
        )
    }

    /// Returns the error for a member whose data directory was replaced: its peers have recorded a different
    /// incarnation.
    pub fn amnesia(member: MemberId, told_by: &str) -> Self {
        Self::new(
            Cause::Amnesia,
            format!(
                "member {member} was in this cluster before with another data directory (reported by {told_by}); it \
                 may have voted and acknowledged writes that it no longer has. Restore the original directory \
                 (--data-dir, --wal-dir), or replace the member under a new identity"
            ),
        )
    }

    /// Returns the error for a data directory that belongs to the right cluster, but to a different member than the
    /// flags identify.
    pub fn other_member(dir: &Path, own: MemberId, other: MemberId) -> Self {
        Self::new(
            Cause::OtherMember,
            format!(
                "data directory {} belongs to another member: it holds member {own}, but the flags identify member \
                 {other} of the same cluster. Check --data-dir, --name and --initial-cluster",
                dir.display()
            ),
        )
    }

    /// Returns the error for `--force-new-cluster` while a quorum is still reachable.
    pub fn quorum_reachable(answering: &[String]) -> Self {
        Self::new(
            Cause::QuorumReachable,
            format!(
                "--force-new-cluster is only for permanent quorum loss, but a quorum is still reachable: this member \
                 and {}. Start without the flag, and replace lost members with 'dipperctl member replace'",
                answering.join(", ")
            ),
        )
    }

    /// Returns the error for empty members that neither restore the cluster in `archive` nor found a new one.
    pub fn archive_holds_cluster(archive: &str, advice: &str) -> Self {
        let text = format!("all members are empty, but the archive holds a cluster ({archive}). {advice}");
        Self::new(Cause::ArchiveHoldsCluster, text)
    }

    /// Returns the exit reason of a member that was removed from the cluster.
    pub fn removed(member: MemberId, says: &str) -> Self {
        Self::new(
            Cause::Removed,
            format!(
                "member {member} was removed from the cluster ({says}). Its data directory can be deleted, unless a \
                 forced recovery removed it: then save its data first. A replacement member needs an empty one"
            ),
        )
    }

    /// Returns the error for a listen address that cannot be bound.
    pub fn cannot_listen(flag: &str, url: &str, error: &io::Error) -> Self {
        Self::new(Cause::Listen, format!("cannot listen on {url} (--{flag}): {error}"))
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for StartError {}
