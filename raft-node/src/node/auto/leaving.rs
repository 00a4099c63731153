//! A waiting member whose data is damaged, has diverged, or belongs to a removed member: it gets that data out of its way.

use std::time::{Duration, Instant, SystemTime};

use host::{
    StartError,
    audit::Fields,
    data_dir::{DataDirLock, Held, Phase},
};
use proto::node::{DamagedMember, RemovedMember, RunningMember, membership_report::State};
use replica::auto::{Disposal, NO_USABLE_DATA, Poll, dispose, has_leader, is_at, is_removed, repair_delay};
use slog::{error, warn};

use super::{
    Counted,
    waiting::{Interrupt, Waiting},
};
use crate::{limits, log_output::rfc3339, node::audit};

/// How a member whose data cannot be used came to be removed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    /// It saw a cluster with a leader list it, and asked for its removal.
    Requested,
    /// It was removed in its absence, possibly by a forced recovery.
    Imposed,
}

impl Waiting {
    /// Waits until an operator has dealt with files that may be another member's.
    pub(super) fn leave_alone(&mut self, whose: &str) -> Result<(), Interrupt> {
        loop {
            let (_, failures) = self.poll(None)?;
            self.pause(&foreign(whose), &failures);
        }
    }

    /// Asks the leader to remove this member, whose data is unusable because of `why`, and disposes of the data.
    pub(super) fn repair(&mut self, lock: &DataDirLock, why: &str) -> Result<(), Interrupt> {
        let (held, repairs) = (self.auto.dir.held(), self.auto.dir.record().repairs);
        let is_diverged = held.as_ref().is_some_and(|held| held.is_diverged);
        let problem = if is_diverged {
            "the cluster has continued with another history".to_owned()
        } else {
            error!(self.auto.logger, "this member's data is damaged: asking the leader to replace it"; "error" => why);
            format!("its data is damaged ({why})")
        };
        let mut removal = Removal::Requested;
        // The directories hold two members after a volume has returned that was missing during a repair.
        let identities = self.volumes.identities();
        for own in &identities {
            if self.until_removed(*own, &problem)? == Removal::Imposed {
                removal = Removal::Imposed;
            }
        }
        let held = held.filter(|_| is_diverged || identities.len() == 1);
        // A history that diverged is no sign of a failing disk.
        let (delay, repairs) = if is_diverged {
            (Duration::ZERO, repairs)
        } else {
            (repair_delay(repairs), repairs.saturating_add(1))
        };
        self.back_off(delay)?;
        self.dispose(lock, (held, removal), repairs)?;
        audit::record("Repair", Fields::default().text("cause", problem));
        Ok(())
    }

    /// Disposes of the data of a member that has recorded its removal.
    pub(super) fn rejoin(&mut self, lock: &DataDirLock) -> Result<(), Interrupt> {
        let (held, repairs) = (self.auto.dir.held(), self.auto.dir.record().repairs);
        self.dispose(lock, (held, Removal::Imposed), repairs)?;
        audit::record("Repair", Fields::default().text("cause", "it was removed"));
        Ok(())
    }

    /// Reports damage until the leader has removed `own`. Gives up if there is no leader for too long.
    fn until_removed(&mut self, own: DamagedMember, problem: &str) -> Result<Removal, Interrupt> {
        let (mut removal, mut led_at) = (Removal::Imposed, Instant::now());
        while led_at.elapsed() < limits::DAMAGED_RETRY_AFTER {
            let (poll, failures) = self.poll(Some(State::Damaged(own)))?;
            if lists(&poll, &self.auto.name, own) {
                removal = Removal::Requested;
            }
            // Files without an ID are this member's only if the cluster had a member at its address.
            let is_identified = own.id != 0 || removal == Removal::Requested;
            if is_identified && is_removed(&self.auto.name, own, &poll) {
                return Ok(removal);
            }
            if has_leader(&poll) {
                led_at = Instant::now();
            }
            let reason = if has_leader(&poll) && removal == Removal::Imposed {
                foreign(&self.volumes.describe())
            } else if poll.running().next().is_none() {
                format!("{problem}, and the leader has not removed it yet. No member is running. {NO_USABLE_DATA}")
            } else {
                format!("{problem}, and the leader has not removed it yet")
            };
            self.pause(&reason, &failures);
        }
        warn!(
            self.auto.logger,
            "no leader can replace this member: trying to start with its data again"
        );
        if self.auto.dir.record().phase == Phase::Damaged {
            self.auto.dir.mark(Phase::Normal)?;
        }
        Err(Interrupt::Retry)
    }

    fn back_off(&mut self, delay: Duration) -> Result<(), Interrupt> {
        let (began, seconds) = (Instant::now(), delay.as_secs());
        while began.elapsed() < delay {
            let (_, failures) = self.poll(Some(State::Removed(RemovedMember { is_backing_off: true })))?;
            let reason = format!("it was repaired recently, so this repair waits {seconds} s. Check its disk");
            self.pause(&reason, &failures);
        }
        Ok(())
    }

    /// Moves the data of a removed member, once a healthy cluster declares the member.
    fn dispose(
        &mut self,
        lock: &DataDirLock,
        (held, removal): (Option<Held>, Removal),
        repairs: u32,
    ) -> Result<(), Interrupt> {
        // While this member lacks space, it must not hold up the repairs of others.
        let mut is_backing_off = false;
        loop {
            let (poll, failures) = self.poll(Some(State::Removed(RemovedMember { is_backing_off })))?;
            let reason = match disposal(&self.auto.name, held.as_ref(), removal, &poll) {
                Disposal::SetAside => return Ok(self.set_aside(lock, repairs)?),
                Disposal::Keep if self.keep(lock, repairs)? => return Ok(()),
                Disposal::Keep => {
                    is_backing_off = true;
                    "its data may hold acknowledged writes that the cluster lacks, and its disk has no space for a second \
                     copy. Free some space, or stop it, save the data with `dipperctl snapshot save --data-dir`, and \
                     empty its directories"
                }
                Disposal::Wait if has_leader(&poll) => {
                    "it was removed, and keeps its data until a cluster with a leader declares it again"
                }
                Disposal::Wait => {
                    "it was removed, and keeps its data until a cluster with a leader declares it again. If no other \
                     member has data, --force-new-cluster revives it"
                }
            };
            self.pause(reason, &failures);
        }
    }

    fn set_aside(&self, lock: &DataDirLock, repairs: u32) -> Result<(), StartError> {
        match self.auto.dir.set_aside(lock, repairs)? {
            Some(path) => warn!(self.auto.logger, "set this member's data aside"; "directory" => %path.display()),
            None => warn!(
                self.auto.logger,
                "deleted this member's data: the disk has no space for a second copy"
            ),
        }
        self.auto.count(Counted::SetAside);
        Ok(())
    }

    /// Moves the data to `diverged/`. Returns `false` if the disk lacks the space.
    fn keep(&self, lock: &DataDirLock, repairs: u32) -> Result<bool, StartError> {
        let time = rfc3339(SystemTime::now()).replace(':', "-");
        let Some(copy) = self.auto.dir.keep(lock, repairs, &time)? else {
            return Ok(false);
        };
        error!(self.auto.logger, "kept this member's data, which may hold acknowledged writes that the cluster lacks. \
            Save it with `dipperctl snapshot save --data-dir`, and then delete it";
            "directory" => %copy.path.display(), "revision" => copy.revision);
        self.auto.count(Counted::Keep);
        Ok(true)
    }
}

fn foreign(whose: &str) -> String {
    format!(
        "{whose}, which it leaves alone because they may not be its own. Check --data-dir, --wal-dir and their mounts, or \
         empty the directory"
    )
}

fn healthy(poll: &Poll) -> impl Iterator<Item = &RunningMember> {
    poll.running().filter(|peer| peer.is_healthy)
}

/// Returns whether a cluster with a leader has the member `own`, which only its address identifies if its ID is 0.
fn lists(poll: &Poll, name: &str, own: DamagedMember) -> bool {
    let declared = poll.declared.iter().find(|declared| declared.name == name);
    let mut members = healthy(poll)
        .flat_map(|peer| &peer.table)
        .flat_map(|table| &table.members);
    members.any(|member| member.id == own.id || (own.id == 0 && declared.is_some_and(|own| is_at(member, own))))
}

fn disposal(name: &str, held: Option<&Held>, removal: Removal, poll: &Poll) -> Disposal {
    let was_forced = || {
        healthy(poll)
            .flat_map(|peer| &peer.lineage)
            .any(|log| log.forced_ms != 0)
    };
    // Data of an unknown history may have writes that a forced recovery gave up.
    let must_keep = held.map_or_else(|| removal == Removal::Imposed && was_forced(), |held| held.is_diverged);
    match dispose(name, held.map(|held| (held.cluster_id, &held.lineage)), poll) {
        Disposal::SetAside if must_keep => Disposal::Keep,
        disposal => disposal,
    }
}
