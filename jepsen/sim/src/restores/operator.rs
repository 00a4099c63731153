//! The operator of a cluster that has no leader: a model of `dipperctl recover` around the real decisions in
//! `replica::quorum_loss`.

use kv::Store;
use proto::node::{Member, RunningMember};
use replica::{
    log::{Log as _, Recovered},
    quorum_loss::{Refusal, check_is_declared, choose_survivor},
    replay,
};

use crate::{
    auto::{MACHINES, Phase, declared, peer_urls},
    engine::SimEngine,
    member::Process,
    world::{Index, World, id_of, index_of, trace_event},
};

impl World {
    /// Runs the recovery on a healed cluster.
    pub fn recover_from_quorum_loss(&mut self) {
        self.recover(0, (0..MACHINES).collect());
    }

    /// Runs the recovery with the members that `machine` can reach. The others may well have a quorum.
    pub fn recover_through(&mut self, machine: usize) {
        if self.auto().cluster_id.is_some() {
            self.recover(
                machine,
                (0..MACHINES).filter(|peer| self.cut[machine][*peer] == 0).collect(),
            );
        }
    }

    /// Runs the recovery through `endpoint` on `machines`, unless it is refused. If it reports a conflict, names either
    /// member. If it reports an undeclared member, adds that to the list.
    fn recover(&mut self, endpoint: usize, machines: Vec<usize>) {
        let reachable = machines
            .into_iter()
            .filter_map(|machine| self.report(self.node_at(machine)));
        let mut survivors: Vec<RunningMember> = reachable.collect();
        let first = survivors.first().map(|survivor| survivor.cluster_id);
        let cluster_id = self.auto().cluster_id.or(first);
        survivors.retain(|survivor| Some(survivor.cluster_id) == cluster_id);
        let choice = choose_survivor(&survivors, None);
        trace_event!(self, "the recovery chooses {choice:x?}");
        let chosen = match choice {
            Ok(id) => {
                self.check_nothing_reachable_is_lost(index_of(id), &survivors);
                id
            }
            Err(Refusal::Conflict(a, b)) => {
                let named = self.rng.pick(&[a, b]);
                choose_survivor(&survivors, Some(named)).expect("the operator may name either member")
            }
            Err(_) => return,
        };
        let (index, declares) = (index_of(chosen), self.auto().machines[endpoint].declares);
        if check_is_declared(&self.entry_of(index), &declared(declares)).is_err() {
            return self.declare(self.machine_of(index));
        }
        self.check_quorum_is_lost(&survivors);
        self.check_one_cluster(index);
        self.begin_epoch();
        self.epoch.may_split |= self.is_faulty;
        self.judge.restores.recoveries += 1;
        self.nodes[index].auto.is_chosen = true;
        self.restart_as(index, Phase::Data);
    }

    fn entry_of(&self, index: Index) -> Member {
        Member {
            id: id_of(index),
            peer_urls: peer_urls(self.machine_of(index)),
            ..Member::default()
        }
    }

    fn survivor(&self, id: u64) -> &Process {
        self.running(index_of(id)).expect("it has just reported")
    }

    fn check_nothing_reachable_is_lost(&self, chosen: Index, survivors: &[RunningMember]) {
        let log = &self.survivor(id_of(chosen)).entries;
        for RunningMember { id, .. } in survivors {
            assert!(
                log.holds(self.survivor(*id).committed()),
                "the recovery chooses member {chosen}, which lacks what member {} has committed",
                index_of(*id)
            );
        }
    }

    /// Checks that an operator is needed. None is if a quorum has the last entry that its history has committed, unless
    /// those members have lost later entries in a rollback.
    fn check_quorum_is_lost(&self, survivors: &[RunningMember]) {
        for branch in &self.judge.branches {
            let (last, table) = (branch.entries.last(), branch.tables.last());
            let is_whole = |survivor: &&RunningMember| {
                let log = &self.survivor(survivor.id).entries;
                let mut forgotten = self.nodes[index_of(survivor.id)].forgotten.iter();
                let has_caught_up = !forgotten.any(|before| before.entries.holds(last));
                table.voters().any(|voter| voter.id == survivor.id)
                    && survivor.table.as_ref() == Some(table)
                    && log.holds(last)
                    && (!survivor.is_fenced || has_caught_up)
            };
            assert!(
                2 * survivors.iter().filter(is_whole).count() <= table.voters().count(),
                "an operator is needed, although a quorum has entry {} of one history",
                last.index
            );
        }
    }

    /// Makes the starting member `index` the only one, with its whole log committed.
    pub fn continue_alone(&mut self, index: Index, found: &mut Recovered, store: &mut Store<SimEngine>) {
        trace_event!(self, "{index} continues alone after entry {}", found.last.index);
        found.hard_state.commit = found.last.index;
        let reader = self.nodes[index].disk.log.reader();
        let replayed = replay(found, &reader, store, |store, entries| {
            self.checked_apply(index, store, entries, &[]);
        });
        replayed.unwrap_or_else(|why| panic!("member {index}: {why}"));
        // The revision is not raised, because the checkers expect consecutive revisions.
        store.keep_only(&self.entry_of(index), self.now.as_millis() as u64, None);
        let branch = self.judge.fork(store);
        branch.tables.push(found.last.index, store.membership());
        if let Some(last) = branch.canon.last_mut() {
            last.state = Some(store.state_hash());
        }
        self.judge.main = self.branch_number(index);
    }
}
