//! The part of the model of `node/auto` in which a member with data leaves its cluster.

use replica::auto::{Disposal, Fate, Poll, dispose, fate, is_abandoned, may_record_removal};

use super::{
    auto::{Phase, name},
    members::voters,
    world::{Index, World, id_of, index_of, trace_event},
};

impl World {
    /// Stops a running member if `poll` shows that it must leave.
    pub fn check_own_membership(&mut self, index: Index, poll: &Poll) {
        let own = self.report(index).expect("the member is up");
        let is_founder = self.nodes[index].auto.founded.is_some();
        let is_idle_founder = is_founder && self.process(index).replica.status().term == 0;
        let abandoned = (is_idle_founder && is_abandoned(own.cluster_id, poll)).then_some(Fate::Removed);
        if let Some(fate) = fate(&own, poll).or(abandoned) {
            self.leave(index, fate);
        }
    }

    /// Stops a running member whose removal a peer has applied. After a restore or a recovery, that peer may have been
    /// rolled back, so the member stops only when a peer refuses its connection.
    pub fn leave_if_removed(&mut self, index: Index) {
        let Some(process) = self.running(index).filter(|_| self.is_up(index)) else {
            return;
        };
        let refuses = |peer: Index| {
            let table = self.running(peer).map(|process| &process.table);
            let is_reachable =
                peer != index && self.is_up(peer) && !self.is_cut(index, peer) && !self.is_cut(peer, index);
            is_reachable && table.is_some_and(|table| table.removed.contains(&id_of(index)))
        };
        let mut peers = process.table.members.iter().map(|member| index_of(member.id));
        let is_confirmed = self.epoch.began.is_zero() || peers.any(refuses);
        if may_record_removal(id_of(index), &process.table, is_confirmed) {
            self.leave(index, Fate::Removed);
        }
    }

    /// Records what a running member holds, and restarts it. One that has diverged asks for its removal.
    pub fn leave(&mut self, index: Index, fate: Fate) {
        let process = self.process(index);
        let lineage = process.replica.status().lineage();
        let last = process.entries.at(lineage.last_index);
        self.nodes[index].auto.held = Some((lineage, process.committed(), last));
        let phase = match fate {
            Fate::Removed => Phase::Removed { until: self.now },
            Fate::Diverged => {
                assert!(self.epoch.may_fork, "member {index} has diverged without a restore");
                self.judge.restores.divergences += 1;
                Phase::Damaged { is_id_readable: true }
            }
        };
        self.restart_as(index, phase);
    }

    /// Lets a removed member give up its data and start empty, if `poll` allows that.
    pub fn dispose_of_data(&mut self, index: Index, poll: &Poll) {
        let node = &self.nodes[index].auto;
        let held = node.held.as_ref().map(|(lineage, ..)| (node.cluster_id, lineage));
        let disposal = dispose(&name(node.machine), held, poll);
        if disposal == Disposal::Wait {
            return;
        }
        let healthy = poll.running().filter(|peer| peer.is_healthy);
        let peers: Vec<Index> = healthy.map(|peer| index_of(peer.id)).collect();
        self.check_disposal(index, disposal, &peers);
        // A member that an abandoned history has removed may be a voter in another one.
        let is_of_cluster = Some(node.cluster_id) == self.auto().cluster_id && !self.epoch.may_fork;
        assert!(
            !is_of_cluster || !voters(self.judge.tables().last()).contains(&id_of(index)),
            "member {index} sets its data aside while it is a voter"
        );
        self.judge.repairs += 1;
        self.judge.restores.kept_copies += u64::from(disposal == Disposal::Keep);
        let empty = self.replace_disk(index);
        trace_event!(self, "{index} sets its data aside ({disposal:?}) and becomes {empty}");
        self.start(empty);
    }
}
