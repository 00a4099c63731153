//! The names of Dipper's own errors that a tool acts on.
//!
//! Like etcd's errors, each is identified by the start of its text, in this one table. A response therefore carries nothing new, and
//! the name also works through a proxy and with members of the last release. Never change a text.

use crate::Error;

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident $kind:ident $text:literal,)*) => {
        /// The name of one of Dipper's own errors.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Reason {
            $($(#[$doc])* $name,)*
        }

        impl Reason {
            /// Returns the error that a member sends, without the details that some errors continue with.
            pub const fn error(self) -> Error {
                match self {
                    $(Self::$name => Error::$kind($text),)*
                }
            }

            /// Returns the name of the error with this message.
            pub fn of_text(text: &str) -> Option<Self> {
                [$(($text, Self::$name)),*]
                    .into_iter()
                    .find_map(|(start, reason)| text.starts_with(start).then_some(reason))
            }
        }
    };
}

reasons! {
    /// The cluster is no standby. The text names a flag that no longer exists, so a tool words its own message.
    NotFollowing FailedPrecondition
        "dipper: this cluster does not follow another one; `dipperctl snapshot restore --follow` makes one that does",
    /// The cluster is a standby.
    ReadOnly FailedPrecondition
        "dipper: this cluster follows another one, and takes no writes before `dipperctl move` or `dipperctl follow --end`",
    /// The standby will never be opened by this request, or by a copy of it.
    MoveAbandoned FailedPrecondition "dipper: another command has abandoned this move",
    /// The table of moves lacks the move.
    MoveNotFound FailedPrecondition "dipper: this move has not begun, or was abandoned",
    /// Keys of the request have moved by prefix, or are moving. The text continues with the prefix and the other cluster.
    KeysMoved FailedPrecondition "dipper: the keys with the prefix",
    /// The request must be audited, and the member cannot write its audit log.
    AuditLogFails Unavailable
        "dipper: this member cannot write its audit log, so it did not execute this request. Use another member, or run \
         dipperctl doctor",
    /// A move has closed the cluster, which ends its watches. The text may continue with the destination.
    ClusterMoved FailedPrecondition "dipper: all keys of this cluster have moved",
    /// The restore is not the latest one, or was abandoned.
    RestoreEnded FailedPrecondition "dipper: this restore was abandoned, or another one has begun meanwhile",
}
