//! Startup errors. Each message says what is wrong and names the flag, file or limit involved.
//!
//! Each [`Cause`] has a fixed phrase that operators can search for, and advice. `make docs` writes both into
//! `docs/reference/errors.md`. Errors returned to clients are `proto::Error` instead, and broken invariants panic.

use std::{fmt, io, path::Path};

use kv::engine::FileError;

use crate::MemberId;

macro_rules! causes {
    ($($name:ident $phrase:literal $advice:expr),* $(,)?) => {
        /// Why a member does not start.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Cause {
            $(#[doc = $phrase] $name,)*
        }

        impl Cause {
            /// Every cause, in the order of `docs/reference/errors.md`.
            pub const ALL: &'static [Cause] = &[$(Cause::$name),*];

            /// Returns the phrase that every message of this cause contains.
            pub fn phrase(self) -> &'static str {
                match self {
                    $(Cause::$name => $phrase,)*
                }
            }

            /// Returns the manual's advice for this cause.
            pub fn advice(self) -> &'static str {
                match self {
                    $(Cause::$name => $advice,)*
                }
            }
        }
    };
}

const FLAG: &str = "Correct the flag or variable that the message names; see docs/reference/configuration.md";
const TIMING: &str = "Correct both flags, or leave them unset; see docs/reference/limits.md#timing";
const URL: &str = "Correct the URLs of the flag that the message names";
const TLS: &str = "Correct the TLS flags or their files; see docs/operate/secure.md#tls";
const CLUSTER: &str = "Give --name and --initial-advertise-peer-urls as in --initial-cluster, which lists each URL once and \
    excludes --discovery-srv";
const WAL_DIR: &str = "Keep --wal-dir outside the data directory, and as it was at the first start";
const LOST: &str = "Bring the original directory back, or replace the member. With manual membership, a replacement needs \
    `--initial-cluster-state existing`";
const DAMAGED: &str = "Replace the member. If no member is intact, copy the directories of all members, and save the state; see \
    docs/operate/recover.md#without-a-log";

causes! {
    UnknownArgument "unexpected argument" "Give a boolean its value after `=`, and every other flag one value",
    UnknownFlag "is not a dipper flag" FLAG,
    MissingValue "flag needs an argument" FLAG,
    BadValue "invalid value" FLAG,
    Shadowed "is shadowed by corresponding command-line flag" FLAG,
    ConfigFile "configuration file"
        "Correct the named line; see docs/reference/formats.md#configuration-file and \
         docs/reference/formats.md#environment-file",
    ElectionTooShort "should be at least as 5 times as --heartbeat-interval" TIMING,
    ElectionTooLong "is too long, and should be set less than" TIMING,
    HeartbeatTooShort "is shorter than one tick" TIMING,
    OutOfBounds "is out of bounds" "Choose a value in the range that the message gives",
    BadUrl "invalid URL in" URL,
    UnixSocket "unix sockets are for clients" URL,
    BindHost "expected IP in URL for binding" URL,
    PortZero "port 0 cannot be advertised" URL,
    AdvertiseMissing "--advertise-client-urls is required when --listen-client-urls is set explicitly" URL,
    Listen "cannot listen on" "Stop the process that has the port, or choose an address of this host",
    NoCertificate "TLS key/cert" TLS,
    Certificate "TLS: " TLS,
    BadName "cannot be a member's name" CLUSTER,
    NotInCluster "couldn't find local name" CLUSTER,
    AdvertiseDiffers "missing from --initial-advertise-peer-urls" CLUSTER,
    DuplicateUrl "has duplicate url" CLUSTER,
    TwoClusters "multiple discovery or bootstrap flags are set" CLUSTER,
    Discovery "no cluster in the SRV records"
        "Create the records; see docs/reference/configuration.md#members-from-dns",
    WalDirOverlaps "must be separate from --data-dir" WAL_DIR,
    WalDirMoved "keeps its log elsewhere" WAL_DIR,
    OpenFiles "too few file descriptors" "Raise the limit on open files; see docs/operate/deploy.md#requirements",
    Joining "cannot join the cluster"
        "No peer listed this member within 30 s. Run `dipperctl member add` or `member replace` first",
    ArchiveHoldsCluster "the archive holds a cluster"
        "All members are empty. Restore the archive, or choose another --backup-to; see \
         docs/reference/failures.md#all-members-are-empty",
    Removed "was removed from the cluster"
        "Delete its directory. If a recovery removed it, save its data first; see \
         docs/operate/recover.md#save-a-snapshot-without-a-quorum",
    QuorumReachable "a quorum is still reachable" "Remove --force-new-cluster",
    InUse "is in use by another process" "Stop the other process, or choose another --data-dir",
    Foreign "is not a dipper data directory"
        "Use an empty directory, or migrate etcd's data; see docs/operate/migrate.md. If a member's directory has \
         only lost its FORMAT file, restore that",
    Newer "written by a newer dipper"
        "Start the newer version, because a rollback is no longer possible; see docs/operate/upgrade.md#roll-back",
    OtherMember "belongs to another member" "Check --data-dir, --wal-dir, --name and --initial-cluster",
    WalDirOrphan "holds the log of a member whose data directory is gone" LOST,
    Amnesia "was in this cluster before with another data directory" LOST,
    Unusable "cannot use"
        "Fix the I/O error, such as a full disk or a missing permission. No data is known to be damaged",
    DamagedLog "the log is damaged" DAMAGED,
    DamagedFile "is damaged" DAMAGED,
    MissingPart "has lost" DAMAGED,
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
        let text = crate::data_dir::pinned::with_configured_paths(&text.into());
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
