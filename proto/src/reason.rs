//! The names of Dipper's own errors that a tool acts on.
//!
//! Like etcd's errors, each is identified by its text, in this one table. A response therefore carries nothing new, and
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
            /// Returns the error that a member sends.
            pub const fn error(self) -> Error {
                match self {
                    $(Self::$name => Error::$kind($text),)*
                }
            }

            /// Returns the name of the error with this message.
            pub fn of_text(text: &str) -> Option<Self> {
                match text {
                    $($text => Some(Self::$name),)*
                    _ => None,
                }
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
    /// The restore is not the latest one, or was abandoned.
    RestoreEnded FailedPrecondition "dipper: this restore was abandoned, or another one has begun meanwhile",
}
