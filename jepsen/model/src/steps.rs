//! The steps that the members take on their own, in the order in which a healthy system's timers would take them.

use std::sync::Arc;

use crate::{
    auto::Patience,
    rules::Findings,
    world::{Process, World},
};

/// A step of the members. The numbers are those of hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Force(usize),
    ContinueRecovery,
    TimeOut(usize),
    Commit(usize),
    Replicate(usize, usize),
    Apply(usize),
    Greet(usize),
    Elect(usize),
    ElectUnanimously(usize, Patience),
    Transfer(usize),
    Leave(usize),
    Decide(usize, Patience),
    Announce(usize),
}

impl Step {
    pub fn is_routine(self) -> bool {
        use Step::{Announce, Apply, Commit, Greet, Replicate, TimeOut};
        matches!(
            self,
            TimeOut(_) | Commit(_) | Replicate(..) | Apply(_) | Greet(_) | Announce(_)
        )
    }
}

impl World {
    /// Returns the steps that change the state, most urgent first.
    pub fn steps(&self) -> impl Iterator<Item = Step> {
        self.candidates().into_iter().filter(|step| self.after(*step).is_some())
    }

    pub fn is_at_rest(&self) -> bool {
        self.steps().next().is_none()
    }

    fn candidates(&self) -> Vec<Step> {
        let hosts = || 0..self.hosts.len();
        let leaders = || hosts().filter(|host| self.leads(*host));
        let running = || hosts().filter(|host| self.hosts[*host].is_running());
        let is_forcing = |host: &usize| matches!(self.hosts[*host].process, Process::Forcing(_));
        let polls = |host: &usize| {
            let own = &self.hosts[*host];
            matches!(own.process, Process::Running | Process::Waiting) && own.memory.stalled.is_none()
        };
        let waits = |host: &usize| self.leads(*host) || !self.hosts[*host].is_running();
        let mut steps = Vec::with_capacity(64);
        steps.extend(hosts().filter(is_forcing).map(Step::Force));
        steps.extend(self.recovery.map(|_| Step::ContinueRecovery));
        steps.extend(running().map(Step::TimeOut));
        steps.extend(leaders().map(Step::Commit));
        steps.extend(leaders().flat_map(|leader| running().map(move |host| Step::Replicate(leader, host))));
        let unanimous = |host| Step::ElectUnanimously(host, Patience::Left);
        for step in [
            Step::Apply,
            Step::Greet,
            Step::Elect,
            unanimous,
            Step::Transfer,
            Step::Leave,
        ] {
            steps.extend(running().map(step));
        }
        steps.extend(hosts().filter(polls).map(|host| Step::Decide(host, Patience::Left)));
        steps.extend(running().filter(|_| self.ledger.has_watermarks).map(Step::Announce));
        steps.extend(running().map(|host| Step::ElectUnanimously(host, Patience::Exhausted)));
        let impatient = hosts().filter(polls).filter(waits);
        steps.extend(impatient.map(|host| Step::Decide(host, Patience::Exhausted)));
        steps
    }

    /// Returns the state after `step`, or `None` if the step changes nothing.
    pub fn after(&self, step: Step) -> Option<Self> {
        let mut next = self.successor();
        match step {
            Step::Force(host) => next.force(host)?,
            Step::ContinueRecovery => next.continue_recovery()?,
            Step::TimeOut(host) => next.time_out(host)?,
            Step::Commit(host) => next.commit(host)?,
            Step::Replicate(leader, host) => next.replicate(leader, host)?,
            Step::Apply(host) => next.apply(host)?,
            Step::Greet(host) => next.greet(host)?,
            Step::Elect(host) => next.elect(host)?,
            Step::ElectUnanimously(host, patience) => next.elect_unanimously(host, patience)?,
            Step::Transfer(host) => next.transfer(host)?,
            Step::Leave(host) => next.leave(host)?,
            Step::Decide(host, patience) => next.decide(host, (&self.observe(host), None), patience),
            Step::Announce(host) => next.announce(host)?,
        }
        let is_same = |(old, new): (&Arc<_>, &Arc<_>)| Arc::ptr_eq(old, new) || old == new;
        (next.recovery != self.recovery || !self.hosts.iter().zip(&next.hosts).all(is_same)).then_some(next)
    }

    /// Returns a copy of this state without its findings.
    pub fn successor(&self) -> Self {
        Self {
            findings: Findings::default(),
            ..self.clone()
        }
    }
}
