//! What is replicated: one row for each command.
//!
//! A new command is a row here, an operation in `node/command.proto` and a line in `kv/src/apply.rs`. What apply reads from a
//! row (`subject`, `growth`, `askers`) is part of the data format, as is a field of an old command: all members must come to
//! the same answer, so it changes with a version of the cluster only.

use crate::node::{Command, command::Op};

/// A row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandRow {
    /// The first version of a cluster in which it may be proposed: a member that does not know it ends.
    pub since: u32,
    /// Who may have it done while authentication is on.
    pub askers: Askers,
    /// What it is about.
    pub subject: Subject,
    /// What it adds to the state.
    pub growth: Growth,
    /// How metrics count it.
    pub counted: Counted,
    /// Its span in traces.
    pub span: &'static str,
}

/// Who may have a command done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Askers {
    /// Members, by themselves.
    Members,
    /// Every user.
    Users,
    /// Users with a right to each key that it touches.
    KeyHolders,
    /// The user root, and who has its role.
    Root,
}

/// What a command is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Keys and leases: refused while the state may be wrong.
    Keys,
    /// Members, users and alarms: served at any time.
    Cluster,
}

/// What a command adds to the state. A full store refuses those that add something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Growth {
    /// Nothing, or next to it.
    Nothing,
    /// The keys and values that it puts.
    Puts,
    /// A lease.
    Lease,
}

/// The kinds of commands that metrics tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    /// See [`Self::name`], as for the others.
    Put,
    /// A delete.
    DeleteRange,
    /// A transaction.
    Txn,
    /// A compaction.
    Compaction,
    /// A new lease.
    LeaseGrant,
    /// A lease that a client ends.
    LeaseRevoke,
    /// An alarm that is raised or ended.
    Alarm,
    /// What members do by themselves, and changes of members and users.
    Other,
}

impl CommandRow {
    /// Whether clients change keys or leases with it.
    pub fn is_write_of_clients(&self) -> bool {
        self.subject == Subject::Keys && matches!(self.askers, Askers::Users | Askers::KeyHolders)
    }
}

impl Counted {
    /// All of them, in their order.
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

    /// What etcd's metrics call it.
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
            /// The row of this command.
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

            /// An empty command of each kind, for tests that look at every row.
            pub fn one_of_each() -> Vec<Self> {
                vec![$(Self::$op(Default::default())),*]
            }
        }
    };
}

commands! {
    // operation   since  asked by    about    adds     counted      span
    Put            1      KeyHolders  Keys     Puts     Put          "put";
    DeleteRange    1      KeyHolders  Keys     Nothing  DeleteRange  "delete_range";
    Txn            1      KeyHolders  Keys     Puts     Txn          "txn";
    Compact        1      Root        Keys     Nothing  Compaction   "compact";
    LeaseGrant     1      Users       Keys     Lease    LeaseGrant   "lease_grant";
    LeaseRevoke    1      KeyHolders  Keys     Nothing  LeaseRevoke  "lease_revoke";
    LeaseExpire    1      Members     Keys     Nothing  Other        "member";
    Alarm          1      Root        Cluster  Nothing  Alarm        "alarm";
    PublishMember  1      Members     Cluster  Nothing  Other        "member";
    RaiseVersion   2      Members     Cluster  Nothing  Other        "member";
    Reconfigure    3      Root        Cluster  Nothing  Other        "member";
    UpdateMember   3      Root        Cluster  Nothing  Other        "member";
    DismissMember  3      Root        Cluster  Nothing  Other        "member";
    ChangeAuth     3      Root        Cluster  Nothing  Other        "auth";
    Follow         5      Root        Keys     Puts     Other        "follow";
}

/// What whoever applies a batch of these commands must know: no more than they need.
pub fn batch_version(commands: &[Command]) -> u32 {
    let needed = |command: &Command| command.op.as_ref().map_or(1, |op| op.row().since);
    commands.iter().map(needed).max().unwrap_or(1)
}

/// Whether all members of a cluster of this version know a command. Whoever raises the version has asked them.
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
    use crate::{AUTH_FROM, COMMAND_VERSION, MEMBERS_CHANGE_FROM};

    #[test]
    fn only_what_is_new_needs_a_newer_reader() {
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
        assert_eq!(batch_version(&of(&["Put", "DismissMember"])), MEMBERS_CHANGE_FROM);
        assert_eq!(batch_version(&of(&["Put", "ChangeAuth"])), AUTH_FROM);
        assert_eq!(batch_version(&all), COMMAND_VERSION);
    }

    #[test]
    fn a_command_waits_for_the_version_that_knows_it() {
        for op in Op::one_of_each() {
            let (since, raises) = (op.row().since, matches!(op, Op::RaiseVersion(_)));
            let command = Command::from(op);
            for version in 0..=COMMAND_VERSION {
                assert_eq!(is_known_to_all(&command, version), raises || since <= version.max(1));
            }
        }
        assert!(
            !is_known_to_all(&Command::default(), COMMAND_VERSION),
            "of a later release"
        );
    }
}
