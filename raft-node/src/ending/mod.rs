//! Why a running member ends, and what it does then.
//!
//! Any thread or task raises an [`End`] on the member's [`Ending`]. `process` waits for the first one, looks up its
//! [`Plan`], and carries it out. The panic hook uses the same table.

mod order;
mod plan;

use std::{mem::discriminant, sync::OnceLock};

use host::data_dir::lost_files;
use tokio::sync::watch;

pub use self::{
    order::Order,
    plan::{Mark, Mode, Plan, Stop, Then, plan},
};

/// The reason why a member ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// SIGTERM or SIGINT has arrived.
    Signal,
    /// `dipperctl recover` has chosen this member to continue alone.
    Recover(Order),
    /// The paused member needs a restart to delete its state, which leaves no room for a snapshot.
    Outgrown,
    /// The member must drain its clients and leave the cluster.
    Dismissed,
    /// The member was removed from the cluster. The text says how it found out.
    Removed(String),
    /// The cluster has continued with another history. The text says how the member found out.
    Diverged(String),
    /// The CORRUPT alarm names this member, and the other members continue without it.
    Corrupt(String),
    /// One of the member's files fails its checksum, or holds a record that cannot be decoded.
    DamagedFile(String),
    /// A peer knows this member's ID with another data directory.
    Amnesia(String),
    /// The log or the state was deleted or replaced, so this process may hold the only copy of the data.
    FilesLost(String),
    /// Any other failure. It does not show that any data is damaged.
    Fatal(String),
}

impl End {
    /// Returns the reason, for a log line.
    pub fn reason(&self) -> &str {
        match self {
            Self::Signal => "stop signal",
            Self::Recover(_) => "order of dipperctl recover",
            Self::Outgrown => "its state leaves no room for a snapshot",
            Self::Dismissed => "it has left the cluster",
            Self::Removed(text)
            | Self::Diverged(text)
            | Self::Corrupt(text)
            | Self::DamagedFile(text)
            | Self::Amnesia(text)
            | Self::FilesLost(text)
            | Self::Fatal(text) => text,
        }
    }
}

/// The ends that a member has met. None is ever withdrawn.
#[derive(Debug, Default)]
pub struct Ending {
    /// The first end of each kind, oldest first. A later one still matters while the member stops: a dismissed member
    /// waits for its removal, and a diverged one must keep its data.
    raised: watch::Sender<Vec<End>>,
    /// The text of [`End::FilesLost`]. Every request reads it, so it needs no lock.
    loss: OnceLock<String>,
}

impl Ending {
    /// Records `end`, and wakes [`Self::wait`].
    pub fn raise(&self, end: End) {
        if let End::FilesLost(loss) = &end {
            self.loss.get_or_init(|| loss.clone());
        }
        self.raised.send_if_modified(|raised| {
            let is_new = raised.iter().all(|known| discriminant(known) != discriminant(&end));
            raised.extend(is_new.then_some(end));
            is_new
        });
    }

    /// Resolves with the first end that has been raised.
    pub async fn wait(&self) -> End {
        self.wait_for(|_| true).await
    }

    /// Resolves with the first raised end that is wanted.
    pub async fn wait_for(&self, is_wanted: fn(&End) -> bool) -> End {
        let mut raised = self.raised.subscribe();
        loop {
            if let Some(end) = raised.borrow_and_update().iter().find(|end| is_wanted(end)) {
                return end.clone();
            }
            raised.changed().await.expect("`self` holds the sender");
        }
    }

    /// Returns whether a wanted end has been raised.
    pub fn has(&self, is_wanted: fn(&End) -> bool) -> bool {
        self.raised.borrow().iter().any(is_wanted)
    }

    /// Returns the end to act on, given the one that came first. Lost files override every end but a signal: they cause
    /// other failures, and an exit or a restart could destroy the only copy of the data.
    pub fn decide(&self, first: End) -> End {
        match self.check_files() {
            Some(loss) if first != End::Signal => End::FilesLost(loss.to_owned()),
            _ => first,
        }
    }

    /// Looks for lost files on the disk, and returns [`Self::loss`].
    pub fn check_files(&self) -> Option<&str> {
        if let Some(loss) = lost_files::find() {
            self.raise(End::FilesLost(loss));
        }
        self.loss()
    }

    /// Describes the files that the member is known to have lost, whatever has been put back since.
    pub fn loss(&self) -> Option<&str> {
        self.loss.get().map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn first_end_wins_and_later_ones_stay_visible() {
        let ending = Ending::default();
        let is_removed = |end: &End| matches!(end, End::Removed(_));
        let mut removal = Box::pin(ending.wait_for(is_removed));
        assert_eq!(ending.wait().now_or_never(), None);

        ending.raise(End::Diverged("first".to_owned()));
        ending.raise(End::Diverged("second".to_owned()));
        assert_eq!(removal.as_mut().now_or_never(), None);
        assert!(!ending.has(is_removed));

        ending.raise(End::Removed("third".to_owned()));
        assert_eq!(removal.now_or_never(), Some(End::Removed("third".to_owned())));
        assert_eq!(ending.wait().now_or_never(), Some(End::Diverged("first".to_owned())));
        assert_eq!(ending.raised.borrow().len(), 2);
    }

    #[test]
    fn lost_files_override_every_end_but_a_signal() {
        let ending = Ending::default();
        let damage = End::DamagedFile("a block".to_owned());
        assert_eq!(ending.decide(damage.clone()), damage);

        let lost = End::FilesLost("a file".to_owned());
        ending.raise(lost.clone());
        for end in [damage, End::Dismissed, End::Recover(Order::new("", (1, 1), 1))] {
            assert_eq!(ending.decide(end), lost);
        }
        assert_eq!(ending.decide(End::Signal), End::Signal);
    }
}
