//! The states, the classes of operations, and what each state does with each class.

use proto::Error;

/// Stands for the error of a client whose connection the member has closed.
pub const CONNECTION_FAILED: &str = "the connection failed";
const NO_LOGIN: &str = "login is temporarily unavailable";

/// The state of the member that receives the requests, or of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Learner,
    CatchingUp,
    CutOff,
    NoQuorum,
    Paused,
    NoSpace,
    Corrupt,
    Drained,
    Following,
    ClosedByMove,
    MovedPrefix,
    Restoring,
    HalfUpgraded,
}

/// Operations that every state treats alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// A linearizable read of keys.
    Read,
    /// A read of past changes, or of a lease. It stays possible under a CORRUPT alarm, as a watch does in etcd.
    History,
    /// Like `History`, but by a command that refuses the outdated leases of a cluster that has moved.
    CurrentLeases,
    /// A list of the leases that the member has seen, as in etcd.
    LocalLeases,
    /// A serializable read, which may be stale.
    LocalRead,
    Watch,
    /// A write that adds data.
    Put,
    /// A write of keys or leases that adds no data.
    Delete,
    Compact,
    Renew,
    /// A linearizable read inside the prefix that one state has moved.
    ReadMoved,
    /// A write inside that prefix.
    PutMoved,
    /// A linearizable read of users, roles, members, zones or alarms.
    Settings,
    /// A change of members, zones or alarms, or of whether authentication is enabled.
    Change,
    /// A change of users or roles, which a standby takes from its source.
    UserChange,
    /// A change that needs the newest cluster version.
    NewChange,
    /// A step of a restore.
    RestoreStep,
    /// A whole restore, up to its question.
    Restore,
    /// A move of keys to another cluster.
    Move,
    /// A copy of the whole state, which must be current.
    Backup,
    /// A request about the member itself.
    Status,
    /// Like `Status`, but refused by a learner, as in etcd.
    VoterStatus,
    /// Like `Status`, but meant for applications, which a paused member turns away.
    ClientStatus,
    /// A hash of the member's keys.
    Hash,
    /// A check that succeeds only if the member serves reads and has no alarm.
    Health,
    /// A report that must name the state.
    Diagnosis,
    /// A transfer of leadership to the member, requested at the leader.
    Handover,
    /// The removal of another, healthy voter, requested at the leader.
    RemoveVoter,
}

impl Class {
    /// Returns whether an operator sends this request to learn about one member.
    pub fn is_of_operator(self) -> bool {
        matches!(self, Self::Status | Self::VoterStatus | Self::Hash | Self::Diagnosis)
    }
}

impl State {
    /// Returns whether an operation of `class` gives its result. Otherwise it must be refused.
    pub fn serves(self, class: Class) -> bool {
        use Class::*;
        let is_local = class.is_of_operator() || matches!(class, LocalRead | LocalLeases | ClientStatus);
        let reads_keys = matches!(class, Read | LocalRead | ReadMoved | Health);
        let changes_keys = matches!(class, Put | PutMoved | Delete | Move | Restore);
        match self {
            Self::Learner => matches!(
                class,
                LocalRead | Status | ClientStatus | Diagnosis | Backup | RemoveVoter
            ),
            Self::CatchingUp => is_local || class == Renew,
            Self::CutOff | Self::NoQuorum => is_local,
            Self::Paused => class.is_of_operator(),
            Self::NoSpace => !matches!(class, Put | PutMoved | Health),
            Self::Corrupt => !reads_keys && !changes_keys && !matches!(class, Compact | RestoreStep),
            Self::ClosedByMove => Self::Corrupt.serves(class) && !matches!(class, Renew | CurrentLeases | Backup),
            Self::Drained => true,
            Self::Following => !changes_keys && !matches!(class, Renew | UserChange),
            Self::MovedPrefix => !matches!(class, ReadMoved | PutMoved),
            Self::Restoring => {
                let reads_leases = matches!(class, CurrentLeases | LocalLeases);
                let reads_state = matches!(class, History | Watch | Compact | Backup | Hash);
                let needs_keys = reads_keys || changes_keys || reads_leases || reads_state;
                class == Restore || !needs_keys
            }
            Self::HalfUpgraded => class != NewChange,
        }
    }

    /// Returns whether the state can end without an operator, so that a command may wait for that.
    pub fn is_temporary(self) -> bool {
        matches!(
            self,
            Self::Learner | Self::CatchingUp | Self::CutOff | Self::NoQuorum | Self::Paused | Self::Restoring
        )
    }

    /// Returns the texts, one of which an RPC's refusal must contain. Clients match on etcd's.
    pub fn errors(self) -> Vec<&'static str> {
        let text = |error: &'static Error| error.text();
        match self {
            Self::Learner => vec![text(&Error::NotSupportedForLearner)],
            Self::CatchingUp => vec![text(&Error::Timeout), NO_LOGIN],
            Self::CutOff | Self::NoQuorum => vec![text(&Error::NoLeader), NO_LOGIN],
            Self::Restoring => vec![text(&Error::NoLeader)],
            Self::Paused => vec![CONNECTION_FAILED],
            Self::NoSpace => vec![text(&Error::NoSpace)],
            Self::Corrupt | Self::ClosedByMove => vec![text(&Error::Corrupt)],
            Self::Drained => Vec::new(),
            Self::Following => vec!["follows another"],
            Self::MovedPrefix => vec!["have moved"],
            Self::HalfUpgraded => vec![text(&Error::NotCapable)],
        }
    }

    /// Returns the words for the state in a message to a person. One of them must occur.
    pub fn names(self) -> &'static [&'static str] {
        match self {
            Self::Learner => &["learner", "Learner"],
            Self::CatchingUp => &["catching up"],
            Self::CutOff => &["cut off", "has no leader"],
            Self::NoQuorum => &["quorum"],
            Self::Paused => &["paused"],
            Self::NoSpace => &["NOSPACE"],
            Self::Corrupt => &["CORRUPT"],
            Self::Drained => &["drained"],
            Self::Following => &["follows another", "standby"],
            Self::ClosedByMove => &["move has closed", "dipperctl move"],
            Self::MovedPrefix => &["have moved", "moved to"],
            Self::Restoring => &["A restore", "until a restore"],
            Self::HalfUpgraded => &["different versions"],
        }
    }

    /// Returns the words for the next step in a command's refusal. One of them must occur.
    pub fn next_steps(self) -> &'static [&'static str] {
        match self {
            Self::Learner => &["voting member", "dipperctl doctor"],
            Self::Paused => &["use another member", "dipperctl doctor"],
            Self::Following => &["follow --end"],
            Self::MovedPrefix => &["the cluster at"],
            _ => &["dipperctl doctor"],
        }
    }

    /// Returns whether doctor must exit with an error.
    pub fn is_problem(self) -> bool {
        !matches!(
            self,
            Self::Learner | Self::Drained | Self::Following | Self::MovedPrefix
        )
    }
}
