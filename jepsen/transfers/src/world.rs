//! Draws the events of one seed: commands and their turns, clients, disasters, and the passing of time.

use std::fmt;

use checkers::rng::Rng;
use kv::Response;
use proto::{
    CLUSTER_VERSION, Error, MovePhase, OLDEST_PEER_VERSION,
    etcdserverpb::{AlarmRequest, PutRequest, alarm_request::AlarmAction},
    node::{Custody, command::Op},
};
use transfer::plan::{Intent, Outcome};

use crate::{
    Coverage,
    clients::Holder,
    cluster::{Cluster, GROUPS, State},
    command::{Invocation, LEASE_GRACE, Running},
    copy::Destination,
    restore::{Commit, Restoring},
    rules::{Broken, Cause, Rules, served},
};

const EVENTS: usize = 1_500;
const COMMANDS_MAX: usize = 2;

pub struct World {
    pub rng: Rng,
    pub now_ms: u64,
    pub clusters: [Cluster; 3],
    pub rules: Rules,
    pub holders: Vec<Holder>,
    /// The requests that are still on their way, each with its cluster.
    pub late: Vec<(usize, Op, Cause)>,
    /// The factor on the probability of each fault of a request. It is 0 during the repair.
    pub fault_factor: u64,
    pub restores: Vec<Restoring>,
    pub commits: Vec<Commit>,
    pub trace: Vec<String>,
    pub coverage: Coverage,
    version: u32,
    commands: Vec<Running>,
    /// The backups, each with the cluster that wrote it.
    backups: Vec<(usize, State)>,
    /// The latest move, which the operator is likely to continue.
    last_move: Option<Invocation>,
    serial: u64,
}

impl World {
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let version = if rng.permille(150) {
            OLDEST_PEER_VERSION
        } else {
            CLUSTER_VERSION
        };
        let mut clusters = [1, 2, 3].map(|id| Cluster::found(id, version));
        clusters[0].is_etcd = version == CLUSTER_VERSION && rng.permille(150);
        let mut rules = Rules::default();
        for group in 0..GROUPS.len() {
            // The second cluster may be in use from the start.
            let at = usize::from(group == 0 && rng.permille(300));
            rules.fork(at, &mut clusters[at], group, 0);
        }
        Self {
            fault_factor: rng.below(3),
            rng,
            now_ms: 0,
            clusters,
            rules,
            holders: Vec::new(),
            late: Vec::new(),
            restores: Vec::new(),
            commits: Vec::new(),
            trace: Vec::new(),
            coverage: Coverage::new(),
            version,
            commands: Vec::new(),
            backups: Vec::new(),
            last_move: None,
            serial: 0,
        }
    }

    pub fn run(&mut self) -> Result<(), Broken> {
        let disasters = self.rng.below(4);
        for _ in 0..EVENTS {
            match self.rng.below(1000) {
                0..300 if !self.restores.is_empty() => self.advance_restore()?,
                0..700 => self.advance_command()?,
                700..780 => self.write()?,
                780..800 => self.lock()?,
                800..930 => self.pass_time()?,
                930..945 => self.deliver_late()?,
                945..970 => self.back_up(),
                970..975 if self.fault_factor > 0 && !self.commands.is_empty() => {
                    self.note("kill", format_args!(""));
                    self.commands.pop();
                }
                975..978 => self.disarm()?,
                number if (980..980 + 2 * disasters).contains(&number) => self.strike()?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Gives a command a turn, or starts one.
    fn advance_command(&mut self) -> Result<(), Broken> {
        let running = self.commands.len();
        if running == 0 || (running < COMMANDS_MAX && self.rng.permille(25)) {
            let invocation = self.draw_invocation();
            let command = self.start(invocation);
            self.commands.push(command);
            return Ok(());
        }
        let mut command = self.commands.swap_remove(self.rng.below(running as u64) as usize);
        match self.turn(&mut command)? {
            Some(Outcome::Following) => self.follow(&command.invocation),
            Some(_) => {}
            None => self.commands.push(command),
        }
        Ok(())
    }

    /// Draws a command that is mostly sensible: a new move from an owner, or one that continues the latest move.
    fn draw_invocation(&mut self) -> Invocation {
        let group = self.rng.pick(&[None, None, Some(0), Some(1), Some(1)]);
        let first = self.rng.below(3) as usize;
        let mut owners = (0..3).map(|offset| (first + offset) % 3);
        let owner = owners.find(|at| served(&mut self.clusters[*at], group.unwrap_or(1), self.now_ms).is_some());
        let source = owner.filter(|_| self.rng.permille(850)).unwrap_or(first);
        let mut invocation = Invocation {
            intent: self.rng.pick(&[Intent::Move, Intent::Move, Intent::Follow]),
            source,
            destination: (source + 1 + self.rng.below(2) as usize) % 3,
            group,
            is_forced: false,
            refills: self.rng.permille(100),
            rejected: None,
        };
        if let Some(last) = self.last_move.clone().filter(|_| self.rng.permille(600)) {
            use Intent::{Abandon, End, Move, RemoveCopy, Resume};
            let intent = self
                .rng
                .pick(&[Move, Move, Resume, Resume, Abandon, Abandon, RemoveCopy, End]);
            invocation = Invocation {
                intent,
                is_forced: matches!(intent, Abandon | RemoveCopy | End) && self.rng.permille(250),
                refills: false,
                rejected: self
                    .rng
                    .permille(100)
                    .then(|| self.rng.pick(&[last.source, last.destination])),
                ..last
            };
            if self.rng.permille(100) {
                std::mem::swap(&mut invocation.source, &mut invocation.destination);
            }
        } else if !self.clusters[invocation.destination].is_etcd {
            self.last_move = Some(invocation.clone());
        }
        if self.clusters[invocation.destination].is_etcd {
            // The model has no etcd that replays changes.
            invocation.intent = Intent::Abandon;
        }
        invocation
    }

    pub fn pass_time(&mut self) -> Result<(), Broken> {
        self.now_ms += self.rng.below(800);
        self.renew();
        for at in 0..3 {
            if self.clusters[at].is_stopped(self.now_ms) {
                continue;
            }
            for op in self.clusters[at].due(self.now_ms) {
                if matches!(op, Op::MoveStep(_) | Op::RestoreStep(_)) {
                    self.note("timer", format_args!("at {at}: {op:?}"));
                }
                drop(self.apply(at, op, &Cause::default())?);
            }
        }
        Ok(())
    }

    fn deliver_late(&mut self) -> Result<(), Broken> {
        if self.late.is_empty() {
            return Ok(());
        }
        let (at, op, cause) = self.late.swap_remove(self.rng.below(self.late.len() as u64) as usize);
        self.note("late request", format_args!("at {at}: {op:?}"));
        self.apply(at, op, &cause).map(drop)
    }

    /// Saves a backup. A cluster that is in the middle of a move is the most interesting one.
    fn back_up(&mut self) {
        let is_moving = |cluster: &Cluster| {
            let view = cluster.view();
            let mut moves = view.moved().table().moves.iter();
            moves.any(|moved| matches!(moved.phase(), MovePhase::Closed | MovePhase::Arriving))
        };
        let any = self.rng.below(3) as usize;
        let moving = (0..3)
            .map(|offset| (any + offset) % 3)
            .find(|at| is_moving(&self.clusters[*at]));
        let at = moving.unwrap_or(any);
        let view = self.clusters[at].view();
        let is_wanted = moving.is_some() || self.rng.permille(200);
        // A snapshot of a moved cluster is stale, and a restore of it is as one of an older backup.
        if is_wanted && matches!(view.custody(), Custody::Open | Custody::Standby) && view.revision() > 1 {
            self.note("backup", format_args!("{} of {at}", self.backups.len()));
            self.backups.push((at, view));
        }
    }

    /// Runs `alarm disarm`, which leaves out the alarms for which the product's predicate holds.
    fn disarm(&mut self) -> Result<(), Broken> {
        let at = self.rng.below(3) as usize;
        for alarm in self.clusters[at]
            .view()
            .alarms()
            .into_iter()
            .filter(|alarm| !alarm.is_of_move())
        {
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            drop(self.apply(at, Op::Alarm(request), &Cause::default())?);
        }
        Ok(())
    }

    /// Loses a cluster, founds it again with the same flags, or restores any backup into it.
    fn strike(&mut self) -> Result<(), Broken> {
        let at = self.rng.below(3) as usize;
        let is_stopped = self.clusters[at].is_stopped(self.now_ms);
        match self.rng.below(6) {
            0 => self.stop(at),
            1 => self.wipe(at),
            number => {
                let is_wiped = number > 3 || is_stopped || self.clusters[at].is_etcd;
                if is_wiped {
                    self.wipe(at);
                }
                let mut choices = self.backups.clone();
                if choices.iter().any(|(writer, _)| *writer == at) && self.rng.permille(800) {
                    choices.retain(|(writer, _)| *writer == at);
                }
                if choices.is_empty() {
                    return Ok(());
                }
                if is_wiped && self.rng.permille(200) {
                    // A client reaches the new cluster before the operator does.
                    let put = PutRequest {
                        key: "health".into(),
                        ..PutRequest::default()
                    };
                    drop(self.apply(at, Op::Put(put), &Cause::default())?);
                }
                let (writer, backup) = choices.swap_remove(self.rng.below(choices.len() as u64) as usize);
                self.restore(at, writer, backup)?;
            }
        }
        Ok(())
    }

    /// Stops all members of a cluster for good.
    pub fn stop(&mut self, at: usize) {
        self.note("stop", format_args!("of {at}"));
        self.rules.destroy(at);
        self.clusters[at].stops_at_ms = Some(self.now_ms);
        self.late.retain(|(target, ..)| *target != at);
    }

    fn wipe(&mut self, at: usize) {
        self.stop(at);
        self.note("wipe", format_args!("of {at}"));
        self.rules.is_restored[at] = false;
        self.clusters[at] = Cluster::found(self.clusters[at].id, self.version);
    }

    /// Applies a request, and checks the rules.
    pub fn apply(&mut self, at: usize, op: Op, cause: &Cause) -> Result<Result<Response, Error>, Broken> {
        let before = self.clusters[at].view();
        let result = self.clusters[at].apply(op, self.now_ms);
        let is_opened = before.custody() == Custody::Standby && self.clusters[at].view().custody() == Custody::Open;
        if is_opened {
            self.rules.repurpose(at);
        }
        if let Some(etcd) = cause.other.filter(|other| is_opened && self.clusters[*other].is_etcd) {
            // The operator stops a closed etcd within the grace period.
            let delay_ms = self.rng.below(LEASE_GRACE.as_millis() as u64);
            if self.clusters[etcd].view().custody() == Custody::Moved {
                self.clusters[etcd].stops_at_ms.get_or_insert(self.now_ms + delay_ms);
            }
        }
        self.check_restore(at, &before)?;
        self.rules.check(at, &mut self.clusters[at], cause, self.now_ms)?;
        Ok(result)
    }

    pub fn destination(&mut self, at: usize) -> Destination<'_> {
        Destination {
            serial: self.serial(),
            now_ms: self.now_ms,
            cluster: &mut self.clusters[at],
        }
    }

    /// Returns a number that is higher than all earlier ones.
    pub fn serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// Returns whether a fault with this usual probability occurs.
    pub fn is_faulty(&mut self, permille: u64) -> bool {
        self.rng.permille(permille * self.fault_factor)
    }

    /// Counts an event of the kind `kind`, and adds it to the trace.
    pub fn note(&mut self, kind: &str, details: fmt::Arguments<'_>) {
        *self.coverage.entry(kind.to_owned()).or_default() += 1;
        self.trace.push(format!("{:>6} ms  {kind} {details}", self.now_ms));
    }
}
