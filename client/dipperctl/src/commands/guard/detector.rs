//! Decides which addresses are silent.
//!
//! Silence is counted in rounds, and a round ends only when a quorum has responded to probes that were sent during it.
//! So a stall of all members, of the network or of the guard itself counts as one round, however long it lasts. In an
//! overloaded cluster, the rounds grow with the latency.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::SocketAddr,
};

/// Number of rounds without a response after which an address is silent.
pub const SILENT_ROUNDS: u32 = 5;

/// The member that an address belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub id: u64,
    pub is_voter: bool,
}

#[derive(Debug, Default)]
pub struct Detector {
    /// Includes the voters that have no address.
    voters: usize,
    addresses: BTreeMap<SocketAddr, History>,
    round: u64,
}

#[derive(Debug)]
struct History {
    owner: Owner,
    /// The rounds in which the last answered probe was sent, and in which its response arrived.
    sent_in: Option<u64>,
    heard_in: Option<u64>,
    /// Whether the last sign of life was a refusal. Such a member closes its own connections. It may also be starting,
    /// and then accepts connections before it responds.
    has_refused: bool,
    silent_rounds: u32,
}

impl Detector {
    /// Replaces the members. An address keeps its history unless it now belongs to another member.
    pub fn set_members(&mut self, voters: usize, owners: impl IntoIterator<Item = (SocketAddr, Owner)>) {
        self.voters = voters;
        let mut known = mem::take(&mut self.addresses);
        for (address, owner) in owners {
            let history = match known.remove(&address) {
                Some(history) if history.owner.id == owner.id => History { owner, ..history },
                replaced => History {
                    owner,
                    sent_in: None,
                    heard_in: None,
                    has_refused: replaced.is_some_and(|history| history.has_refused),
                    silent_rounds: 0,
                },
            };
            self.addresses.insert(address, history);
        }
    }

    pub fn round(&self) -> u64 {
        self.round
    }

    /// Records the response to a probe that was sent in the round `sent_in`.
    pub fn record_response(&mut self, address: SocketAddr, sent_in: u64) {
        if let Some(history) = self.addresses.get_mut(&address) {
            history.sent_in = Some(sent_in);
            history.heard_in = Some(self.round);
            history.has_refused = false;
            history.silent_rounds = 0;
        }
    }

    /// Records that the address has refused or closed a connection.
    pub fn record_refusal(&mut self, address: SocketAddr) {
        if let Some(history) = self.addresses.get_mut(&address) {
            history.sent_in = None;
            history.has_refused = true;
            history.silent_rounds = 0;
        }
    }

    /// Starts the count again, so that clients that reconnect are cut at intervals for as long as the silence lasts.
    pub fn record_cut(&mut self, address: SocketAddr) {
        if let Some(history) = self.addresses.get_mut(&address) {
            history.silent_rounds = 0;
        }
    }

    /// Starts the next round without counting this one.
    pub fn discard_round(&mut self) {
        self.round += 1;
    }

    /// Ends the round and returns the silent addresses. Returns `None` if the round still waits for a quorum.
    pub fn end_round(&mut self) -> Option<Vec<SocketAddr>> {
        let (round, quorum) = (Some(self.round), self.voters / 2 + 1);
        let has_responded = |history: &&History| history.owner.is_voter && history.sent_in == round;
        let responded = self.addresses.values().filter(has_responded);
        let responded: BTreeSet<u64> = responded.map(|history| history.owner.id).collect();
        if responded.len() < quorum {
            return None;
        }
        self.round += 1;
        let mut silent = Vec::new();
        for (address, history) in &mut self.addresses {
            let others = responded.iter().filter(|id| **id != history.owner.id).count();
            if history.heard_in != round && !history.has_refused && others >= quorum {
                history.silent_rounds = history.silent_rounds.saturating_add(1);
                if history.silent_rounds >= SILENT_ROUNDS {
                    silent.push(*address);
                }
            }
        }
        Some(silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the cuts as pairs of a tick and an address.
    ///
    /// Each address is the name of its member, in upper case for a voter, and one character per tick: `.` responds to
    /// the pending probe, `x` refuses it, and `_` is silent. `?` is a voter without an address. The guard stalls at the
    /// ticks in `stalls`.
    fn cuts(script: &[(char, &str)], stalls: &[usize]) -> Vec<(usize, usize)> {
        let address = |index: usize| SocketAddr::from(([127, 0, 0, 1], index as u16));
        let names: BTreeSet<char> = script.iter().map(|(name, _)| *name).collect();
        let listed = script.iter().enumerate().filter(|(_, (name, _))| *name != '?');
        let owners = listed.map(|(index, (name, _))| {
            let (id, is_voter) = (u64::from(*name), name.is_uppercase());
            (address(index), Owner { id, is_voter })
        });
        let mut detector = Detector::default();
        detector.set_members(names.iter().filter(|name| !name.is_lowercase()).count(), owners);
        let mut pending = vec![None; script.len()];
        let mut cuts = Vec::new();
        for tick in 0..script[0].1.len() {
            for (index, (_, steps)) in script.iter().enumerate() {
                let sent_in = *pending[index].get_or_insert(detector.round());
                match steps.as_bytes()[tick] {
                    b'.' => detector.record_response(address(index), sent_in),
                    b'x' => detector.record_refusal(address(index)),
                    _ => continue,
                }
                pending[index] = None;
            }
            if stalls.contains(&tick) {
                detector.discard_round();
            }
            for silent in detector.end_round().unwrap_or_default() {
                detector.record_cut(silent);
                cuts.push((tick, usize::from(silent.port())));
            }
        }
        cuts
    }

    const UP: &str = "............";
    const DIES: &str = "._________..";

    #[test]
    fn silent_member_is_cut_at_intervals() {
        let silent = |steps| cuts(&[('A', steps), ('B', UP), ('C', UP)], &[]);
        assert_eq!(silent(DIES), [(5, 0)]);
        assert_eq!(silent("____________"), [(4, 0), (9, 0)]);
        assert_eq!(silent("x._____....."), [(6, 0)]);
        let five = [('A', DIES), ('B', DIES), ('C', UP), ('D', UP), ('E', UP)];
        assert_eq!(cuts(&five, &[]), [(5, 0), (5, 1)]);
        assert_eq!(cuts(&[('l', DIES), ('A', UP)], &[]), [(5, 0)]);
        assert_eq!(cuts(&[('A', DIES), ('A', UP), ('B', UP), ('C', UP)], &[]), [(5, 0)]);
    }

    #[test]
    fn slow_or_restarting_member_is_not_cut() {
        for steps in ["____.____.__", ".xxxxxxxxxxx", ".x_________."] {
            assert_eq!(cuts(&[('A', steps), ('B', UP), ('C', UP)], &[]), [], "{steps}");
        }
    }

    #[test]
    fn nothing_is_cut_without_a_quorum_of_the_others() {
        let scripts: [&[(char, &str)]; 8] = [
            // All members stall, and resume at different times.
            &[('A', ".__________."), ('B', ".._____....."), ('C', "._______....")],
            // All members are overloaded, and one more than the others.
            &[('A', ".__________."), ('B', ".__.__.__.__"), ('C', "..__.__.__._")],
            &[('A', DIES), ('B', UP)],
            &[('A', DIES), ('B', UP), ('C', ".xxxxxxxxxxx")],
            &[('A', DIES), ('B', UP), ('C', DIES), ('l', UP)],
            &[('A', DIES), ('B', UP), ('B', UP), ('C', DIES)],
            &[('A', DIES), ('A', UP), ('B', UP), ('C', ".xxxxxxxxxxx")],
            &[('A', DIES), ('B', UP), ('C', UP), ('?', UP)],
        ];
        for script in scripts {
            assert_eq!(cuts(script, &[]), [], "{script:?}");
        }
    }

    #[test]
    fn round_in_which_the_guard_stalls_does_not_count() {
        let script = [('A', "._____......"), ('B', UP), ('C', UP)];
        assert_eq!(cuts(&script, &[]), [(5, 0)]);
        assert_eq!(cuts(&script, &[5]), []);
    }
}
