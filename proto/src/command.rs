//! The table of replicated commands and their properties.
//!
//! A new command needs a row here, an operation in `node/command.proto` and a match arm in `kv/src/store/apply`. The
//! properties that apply reads (`subject`, `growth`, `askers`) and the fields of existing commands are part of the data
//! format. All members must compute the same result, so these properties and fields may change only with a new cluster
//! version.

use bytes::Bytes;

use crate::node::{Command, MoveStep, RestoreStep, command::Op, move_step, restore_step::Step};

/// The properties of one kind of command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandRow {
    /// The first cluster version in which the command may be proposed. A member exits on an unknown command.
    pub since: u32,
    /// The permission required while authentication is enabled.
    pub askers: Askers,
    /// The part of the state that the command affects.
    pub subject: Subject,
    /// The data that the command adds to the state.
    pub growth: Growth,
    /// The command's label in metrics.
    pub counted: Counted,
    /// The command's span name in traces.
    pub span: &'static str,
}

/// The principals that may issue a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Askers {
    /// Only members, internally. A command that clients can also cause checks their permission itself.
    Members,
    /// Every user.
    Users,
    /// Users with permission for every key that the command touches.
    KeyHolders,
    /// Users with the root role.
    Root,
}

/// The part of the state that a command affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Keys and leases. These commands are rejected while the state may be corrupt.
    Keys,
    /// Members, users, alarms and the lease clock. These commands are accepted even while the state may be corrupt.
    Cluster,
}

/// The data that a command adds to the state. A full store rejects every command that adds data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Growth {
    /// Nothing, or a negligible amount.
    Nothing,
    /// The keys and values that the command writes.
    Puts,
    /// A lease.
    Lease,
}

/// The kinds of commands that metrics distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    /// A put.
    Put,
    /// A delete.
    DeleteRange,
    /// A transaction.
    Txn,
    /// A compaction.
    Compaction,
    /// A new lease.
    LeaseGrant,
    /// A lease revocation by a client.
    LeaseRevoke,
    /// An alarm activation or deactivation.
    Alarm,
    /// Internal commands, and changes to members and users.
    Other,
}

impl CommandRow {
    /// Returns whether this is a client command that changes keys or leases.
    pub fn is_write_of_clients(&self) -> bool {
        self.subject == Subject::Keys && matches!(self.askers, Askers::Users | Askers::KeyHolders)
    }
}

impl Counted {
    /// All variants, in declaration order.
    pub const ALL: [Self; 8] = [
        Self::Put,
        Self::DeleteRange,
        Self::Txn,
        Self::Compaction,
        Self::LeaseGrant,
        Self::LeaseRevoke,
        Self::Alarm,
        Self::Other,
    ];

    /// Returns the label value that etcd's metrics use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "Put",
            Self::DeleteRange => "DeleteRange",
            Self::Txn => "Txn",
            Self::Compaction => "Compaction",
            Self::LeaseGrant => "LeaseGrant",
            Self::LeaseRevoke => "LeaseRevoke",
            Self::Alarm => "Alarm",
            Self::Other => "unknown",
        }
    }
}

macro_rules! commands {
    ($($op:ident $since:literal $askers:ident $subject:ident $growth:ident $counted:ident $span:literal;)*) => {
        impl Op {
            /// Returns the properties of this command.
            pub fn row(&self) -> CommandRow {
                match self {
                    $(Self::$op(_) => CommandRow {
                        since: $since,
                        askers: Askers::$askers,
                        subject: Subject::$subject,
                        growth: Growth::$growth,
                        counted: Counted::$counted,
                        span: $span,
                    },)*
                }
            }

            /// Returns an empty command of each kind, for tests that cover the whole table.
            pub fn one_of_each() -> Vec<Self> {
                vec![$(Self::$op(Default::default())),*]
            }
        }
    };
}

commands! {
    // operation      since  asked by    about    adds     counted      span
    Put               1      KeyHolders  Keys     Puts     Put          "put";
    DeleteRange       1      KeyHolders  Keys     Nothing  DeleteRange  "delete_range";
    Txn               1      KeyHolders  Keys     Puts     Txn          "txn";
    Compact           1      Root        Keys     Nothing  Compaction   "compact";
    LeaseGrant        1      Users       Keys     Lease    LeaseGrant   "lease_grant";
    LeaseRevoke       1      KeyHolders  Keys     Nothing  LeaseRevoke  "lease_revoke";
    LeaseExpire       1      Members     Keys     Nothing  Other        "member";
    Alarm             1      Root        Cluster  Nothing  Alarm        "alarm";
    PublishMember     1      Members     Cluster  Nothing  Other        "member";
    RaiseVersion      2      Members     Cluster  Nothing  Other        "member";
    Reconfigure       3      Root        Cluster  Nothing  Other        "member";
    UpdateMember      3      Root        Cluster  Nothing  Other        "member";
    DismissMember     3      Root        Cluster  Nothing  Other        "member";
    ChangeAuth        3      Root        Cluster  Nothing  Other        "auth";
    Follow            5      Root        Keys     Puts     Other        "follow";
    LabelMember       6      Members     Cluster  Nothing  Other        "member";
    ChangeZones       6      Root        Cluster  Nothing  Other        "member";
    CheckpointLeases  9      Members     Cluster  Nothing  Other        "member";
    MoveStep          9      Root        Keys     Puts     Other        "move";
    RaiseRevision     10     Members     Cluster  Nothing  Other        "member";
    RestoreStep       10     Root        Keys     Puts     Other        "restore";
}

impl Command {
    /// Returns the values that the command may write. Their order is part of the data format.
    pub fn values_mut(&mut self) -> Vec<&mut Bytes> {
        match &mut self.op {
            Some(Op::Put(put)) => vec![&mut put.value],
            Some(Op::Txn(txn)) => txn.values_mut(),
            Some(Op::Follow(follow)) => {
                let events = follow.entries.iter_mut().flat_map(|entry| &mut entry.events);
                events.map(|event| &mut event.value).collect()
            }
            Some(Op::RestoreStep(RestoreStep {
                step: Some(Step::Load(load)),
                ..
            })) => load.keys.iter_mut().map(|key| &mut key.value).collect(),
            Some(Op::RestoreStep(RestoreStep {
                step: Some(Step::Stage(stage)),
                ..
            })) => {
                let Some(chunk) = &mut stage.chunk else {
                    return Vec::new();
                };
                let loaded = chunk.load.iter_mut().flat_map(|load| &mut load.keys);
                let changed = chunk.changes.iter_mut().map(|change| &mut change.value);
                changed.chain(loaded.map(|key| &mut key.value)).collect()
            }
            Some(Op::MoveStep(MoveStep {
                step: Some(move_step::Step::Load(load)),
            })) => {
                let pairs = load.changes.iter_mut().filter_map(|change| change.kv.as_mut());
                pairs.map(|pair| &mut pair.value).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl MoveStep {
    /// Returns whether this is a step of a destination that is in use, which needs [`crate::ARRIVALS_FROM`].
    pub fn is_of_arrival(&self) -> bool {
        use move_step::Step::{Expect, Load, Open, Receive};
        matches!(self.step, Some(Expect(_) | Load(_) | Open(_) | Receive(_)))
    }

    /// Returns whether this step needs [`crate::TRANSFERS_FROM`].
    pub fn needs_transfers(&self) -> bool {
        use move_step::Step::{Announce, EndLeaseGrace, Receive};
        matches!(self.step, Some(Announce(_) | Receive(_) | EndLeaseGrace(_)))
    }
}

impl RestoreStep {
    /// Returns whether this step needs [`crate::STAGED_RESTORES_FROM`].
    pub fn is_staged(&self) -> bool {
        use Step::{Commit, CommitRefill, Finish, Prepare, Stage, Swap};
        matches!(
            self.step,
            Some(Prepare(_) | Stage(_) | Commit(_) | CommitRefill(_) | Swap(_) | Finish(_))
        )
    }

    /// Returns whether this step changes nothing that clients can see.
    pub fn only_stages(&self) -> bool {
        matches!(self.step, Some(Step::Prepare(_) | Step::Stage(_)))
    }
}

/// Returns the lowest batch version that covers all of `commands`.
pub fn batch_version(commands: &[Command]) -> u32 {
    let needed = |command: &Command| command.op.as_ref().map_or(1, |op| op.row().since);
    commands.iter().map(needed).max().unwrap_or(1)
}

/// Returns whether every member of a cluster at `cluster_version` supports `command`. Always true for `RaiseVersion`,
/// because the leader checks each member's version before proposing that command.
pub fn is_known_to_all(command: &Command, cluster_version: u32) -> bool {
    match &command.op {
        Some(Op::RaiseVersion(_)) => true,
        Some(op) => op.row().since <= cluster_version.max(1),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{COMMAND_VERSION, LEASE_CLOCK_FROM, RAISE_REVISION_FROM};

    #[test]
    fn batch_version_is_highest_version_of_its_commands() {
        let all = Op::one_of_each().into_iter().map(Command::from);
        let all: Vec<Command> = all.collect();
        let of = |wanted: &[&str]| -> Vec<Command> {
            let is_wanted = |command: &&Command| {
                let text = format!("{:?}", command.op);
                wanted.iter().any(|name| text.starts_with(&format!("Some({name}(")))
            };
            let found: Vec<_> = all.iter().filter(is_wanted).cloned().collect();
            assert_eq!(found.len(), wanted.len());
            found
        };
        assert_eq!(batch_version(&of(&["Put"])), 1);
        assert_eq!(batch_version(&of(&["Put", "RaiseVersion"])), 2);
        assert_eq!(batch_version(&of(&["Put", "DismissMember"])), 3);
        assert_eq!(batch_version(&of(&["Put", "ChangeAuth"])), 3);
        assert_eq!(batch_version(&of(&["Put", "ChangeZones"])), 6);
        assert_eq!(batch_version(&of(&["Put", "CheckpointLeases"])), LEASE_CLOCK_FROM);
        assert_eq!(batch_version(&all), RAISE_REVISION_FROM);
    }

    #[test]
    fn command_is_allowed_only_once_the_cluster_version_supports_it() {
        for op in Op::one_of_each() {
            let (since, raises) = (op.row().since, matches!(op, Op::RaiseVersion(_)));
            let command = Command::from(op);
            for version in 0..=COMMAND_VERSION {
                assert_eq!(is_known_to_all(&command, version), raises || since <= version.max(1));
            }
        }
        assert!(
            !is_known_to_all(&Command::default(), COMMAND_VERSION),
            "a command from a later release"
        );
    }
}
