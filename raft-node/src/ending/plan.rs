//! The table from an [`End`] to what the member does about it.

use host::data_dir::Phase;

use super::{End, Order};

/// Returns how a member stops after `end`, what it records, and what its process does then.
#[allow(clippy::match_same_arms, reason = "the arms are the rows of a table")]
pub fn plan(end: &End, mode: Mode) -> Plan {
    use Mode::{Automatic, Manual};
    let rejoin = Then::Restart(None);
    let (stop, mark, then) = match (end, mode) {
        (End::Signal, _) => (Stop::Gracefully, None, Then::Succeed),
        (End::Recover(order), _) => (Stop::Gracefully, None, Then::Restart(Some(order.clone()))),
        (End::Outgrown, _) => (Stop::Gracefully, None, Then::Restart(None)),
        (End::FilesLost(_), _) => (Stop::OnceCopied, None, Then::Fail),
        (End::Fatal(_), _) => (Stop::Immediately, None, Then::Fail),

        (End::Dismissed, Manual) => (Stop::Leave, None, Then::Succeed),
        (End::Removed(_), Manual) => (Stop::UndoIfUnused, Some(Mark::RemovedIfListed), Then::Succeed),
        (End::Diverged(_), Manual) => (Stop::Halt, None, Then::Fail),
        (End::Amnesia(_), Manual) => (Stop::UndoIfUnused, None, Then::Fail),
        (End::Corrupt(_), Manual) => (Stop::Gracefully, None, Then::Fail),
        (End::DamagedFile(_), Manual) => (Stop::Immediately, None, Then::Fail),

        (End::Dismissed, Automatic) => (Stop::Leave, Some(Mark::Removed), rejoin),
        (End::Removed(_), Automatic) => (Stop::Halt, Some(Mark::Removed), rejoin),
        (End::Diverged(_) | End::Amnesia(_), Automatic) => (Stop::Halt, Some(Mark::Damaged), rejoin),
        (End::Corrupt(_) | End::DamagedFile(_), Automatic) => (Stop::Gracefully, Some(Mark::Damaged), rejoin),
    };
    Plan { stop, mark, then }
}

/// Whether operators or the members themselves replace a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Manual,
    Automatic,
}

/// What a member does about an [`End`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub stop: Stop,
    pub mark: Option<Mark>,
    pub then: Then,
}

impl Plan {
    /// Returns what replaces `then` if the mark cannot be written. A restart would use the same data and end again.
    pub fn then_if_unmarked(&self) -> Then {
        match (self.stop, &self.then) {
            (Stop::Leave, _) => Then::Succeed,
            (_, Then::Restart(_)) => Then::Fail,
            (_, then) => then.clone(),
        }
    }
}

/// How a member stops serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Transfers leadership and drains its clients, so that no request fails. The mark comes first, because stopping
    /// may run into the damage.
    Gracefully,
    /// Stops gracefully and removes itself. Unless that is confirmed, it marks nothing and restarts, to vote again.
    Leave,
    /// Stops voting without waiting for any request, because the cluster has rejected it. The mark follows, with the
    /// history that the member holds in the end.
    Halt,
    /// Stops immediately, and removes its files if it never took part in the cluster. That is safe only after a
    /// rejection: otherwise peers may have recorded the directory's incarnation.
    UndoIfUnused,
    /// Serves only snapshots until a peer has all its data, or until a stop signal.
    OnceCopied,
    /// Leaves its threads to the exit of the process.
    Immediately,
}

/// What a member records in its data directory for its next start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// The data must be replaced. The next start might not read the damaged block, and would fail again later.
    Damaged,
    Removed,
    /// `Removed`, if only a peer has told the member. Members that a recovery has removed could otherwise form their
    /// old quorum again at their next start.
    RemovedIfListed,
}

impl Mark {
    pub fn phase(self) -> Phase {
        match self {
            Self::Damaged => Phase::Damaged,
            Self::Removed | Self::RemovedIfListed => Phase::Removed,
        }
    }
}

/// What the process does once the member has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Then {
    /// Exits with code 0.
    Succeed,
    /// Exits with code 1.
    Fail,
    /// Runs the program again, unless a stop signal has arrived.
    Restart(Option<Order>),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(plan: &Plan) -> String {
        let then = match &plan.then {
            Then::Restart(None) => "Restart".to_owned(),
            Then::Restart(Some(order)) => format!("Restart above {}", order.highest_revision),
            then => format!("{then:?}"),
        };
        match plan.mark {
            None => format!("{:?}, {then}", plan.stop),
            Some(mark) => format!("{:?}, {mark:?}, {then} or {:?}", plan.stop, plan.then_if_unmarked()),
        }
    }

    #[test]
    fn each_end_has_its_plan() {
        let text = String::new;
        let same = |end, plan| (end, plan, plan);
        for (end, manual, automatic) in [
            same(End::Signal, "Gracefully, Succeed"),
            same(End::Recover(Order::new("", (1, 2), 7)), "Gracefully, Restart above 7"),
            same(End::Outgrown, "Gracefully, Restart"),
            same(End::FilesLost(text()), "OnceCopied, Fail"),
            same(End::Fatal(text()), "Immediately, Fail"),
            (End::Dismissed, "Leave, Succeed", "Leave, Removed, Restart or Succeed"),
            (
                End::Removed(text()),
                "UndoIfUnused, RemovedIfListed, Succeed or Succeed",
                "Halt, Removed, Restart or Fail",
            ),
            (End::Diverged(text()), "Halt, Fail", "Halt, Damaged, Restart or Fail"),
            (
                End::Amnesia(text()),
                "UndoIfUnused, Fail",
                "Halt, Damaged, Restart or Fail",
            ),
            (
                End::Corrupt(text()),
                "Gracefully, Fail",
                "Gracefully, Damaged, Restart or Fail",
            ),
            (
                End::DamagedFile(text()),
                "Immediately, Fail",
                "Gracefully, Damaged, Restart or Fail",
            ),
        ] {
            assert_eq!(describe(&plan(&end, Mode::Manual)), manual, "{end:?}");
            assert_eq!(describe(&plan(&end, Mode::Automatic)), automatic, "{end:?}");
        }
    }
}
