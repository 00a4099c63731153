//! Faults: each is injected, verified and healed.
//!
//! ```text
//!   begin   chooses the victims and injects the fault      "SIGSTOP of the leader (member 1)"
//!   prove   checks for evidence of its effect              state T, packets dropped, a ping that is lost
//!   heal    undoes the fault
//! ```
//! A fault without evidence of its effect fails the scenario, because any system would pass a test whose faults do
//! nothing. The mechanisms are in `faultfs`, `small_disk`, `rot`, `wall_clock`, `memory`, `network` and `delay`. The
//! schedule is in `scenario`.

use std::time::Duration;

use super::{
    delay::Delay,
    evidence::{ActiveFault, Proof, Undo},
    memory, rot, small_disk, wall_clock,
};
use crate::{
    cluster::Cluster,
    faultfs::{FaultFs, journal::Loss},
    os::{
        command::{Error, Result, failed},
        network::{Cut, Node},
    },
};
use checkers::rng::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victims {
    Leader,
    Follower,
    Any,
    /// The largest number of members that can fail while a quorum remains.
    Minority,
    Majority,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    Kill(Victims),
    Pause(Victims),
    /// Graceful shutdown with SIGTERM.
    Stop(Victims),
    /// Drops all traffic in both directions, including that of clients.
    Blackhole(Victims),
    /// Partitions the victims from the other members. Client traffic is unaffected.
    Split(Victims),
    /// Drops the victims' incoming peer traffic.
    Deaf(Victims),
    /// Drops the victims' outgoing peer traffic.
    Mute(Victims),
    /// Cuts the link between two members. All other links work.
    OneLink,
    /// Cuts one direction of the link between each member and its neighbour.
    Ring,
    /// Drops this percentage of the packets between members.
    Loss(u32),
    /// Delays every packet between members by 1 to 2 times this many milliseconds.
    Latency(u64),
    /// Shifts the wall clock by this many seconds.
    ClockJump(Victims, i64),
    /// Makes every fsync take this many milliseconds.
    SlowDisk(Victims, u64),
    /// Makes the next fsync of the log or the state fail. The writes that it covers never become durable, so the member
    /// must exit.
    SyncError(Victims),
    /// `kill -9`, followed by the loss of unsynced data.
    PowerLoss(Victims, Loss),
    DiskFull(Victims),
    /// Flips one bit in a data file while the member is down. The member is then allowed to refuse to start.
    Rot(Victims),
    /// Limits the member's memory to its current usage.
    NoMemory(Victims),
}

impl Fault {
    pub fn begin(self, cluster: &mut Cluster, rng: &mut Rng) -> Result<ActiveFault> {
        let begun = self.act(cluster, rng)?;
        if !begun.what.is_empty() {
            cluster.note_fault(&begun.what);
        }
        Ok(begun)
    }

    fn act(self, cluster: &mut Cluster, rng: &mut Rng) -> Result<ActiveFault> {
        let victims = match self.whom() {
            Some(whom) => whom.of(cluster, rng)?,
            None => Vec::new(),
        };
        let inside: Vec<Node> = victims.iter().map(|member| Node::Member(*member)).collect();
        let all: Vec<Node> = (0..cluster.size()).map(Node::Member).collect();
        let mut others: Vec<Node> = all.iter().filter(|node| !inside.contains(node)).copied().collect();
        let who = named(&victims);
        match self {
            Self::None => Ok(ActiveFault::default()),
            Self::Kill(_) => kill(cluster, victims),
            Self::Pause(_) => pause(cluster, victims),
            Self::Stop(_) => stop(cluster, victims),
            Self::Blackhole(_) => {
                others.push(Node::Clients);
                cut(cluster, format!("blackhole of {who}"), &both_ways(&inside, &others))
            }
            Self::Split(_) => cut(
                cluster,
                format!("{who} split from the others"),
                &both_ways(&inside, &others),
            ),
            Self::Deaf(_) => cut(cluster, format!("{who} deaf to the others"), &one_way(&others, &inside)),
            Self::Mute(_) => cut(cluster, format!("{who} mute to the others"), &one_way(&inside, &others)),
            Self::OneLink => {
                let one = inside[0];
                let other = all[(victims[0] + 1) % all.len()];
                cut(
                    cluster,
                    format!("no link between {who} and its neighbour"),
                    &both_ways(&[one], &[other]),
                )
            }
            Self::Ring => {
                let neighbours = all.iter().zip(all.iter().cycle().skip(1));
                let cuts: Vec<Cut> = neighbours.map(|(from, to)| Cut { from: *from, to: *to }).collect();
                cut(cluster, "everyone deaf to a neighbour".to_owned(), &cuts)
            }
            Self::Loss(percent) => {
                cluster.network.lose(&one_way(&all, &all), percent)?;
                Ok(ActiveFault {
                    what: format!("{percent} % of the packets between members are lost"),
                    proofs: vec![Proof::PacketsDropped],
                    undo: vec![Undo::HealNetwork],
                })
            }
            Self::Latency(ms) => delay(cluster, Duration::from_millis(ms)),
            Self::ClockJump(_, seconds) => jump(cluster, &victims, seconds),
            Self::SlowDisk(_, ms) => Ok(slow_disk(cluster, &victims, Duration::from_millis(ms))),
            Self::SyncError(_) => Ok(fail_sync(cluster, &victims)),
            Self::PowerLoss(_, loss) => lose_power(cluster, victims, loss, rng),
            Self::DiskFull(_) => fill_disk(cluster, &victims),
            Self::Rot(_) => rot(cluster, victims, rng),
            Self::NoMemory(_) => squeeze(cluster, &victims),
        }
    }

    /// Sets up the disks, clocks or cgroups that the fault needs. Must be called before the members start.
    pub fn arrange(self, cluster: &mut Cluster) -> Result<()> {
        for member in &mut cluster.members {
            match self {
                Self::ClockJump(..) if cluster.system.is_etcd => {
                    return Err(Error::Skipped("Go asks the kernel for the time, not libc".to_owned()));
                }
                Self::ClockJump(..) => wall_clock::arrange(member)?,
                Self::SlowDisk(..) | Self::SyncError(_) | Self::PowerLoss(..) => {
                    cluster.disks.push(FaultFs::mount(&cluster.footprint, &member.data)?);
                }
                Self::DiskFull(_) => small_disk::arrange(member, &cluster.footprint)?,
                Self::NoMemory(_) => memory::arrange(member, &cluster.footprint)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns whether the fault is permanent, and is therefore injected only once.
    pub fn is_once(self) -> bool {
        matches!(self, Self::Rot(_))
    }

    fn whom(self) -> Option<Victims> {
        match self {
            Self::Kill(whom)
            | Self::Pause(whom)
            | Self::Stop(whom)
            | Self::Blackhole(whom)
            | Self::Split(whom)
            | Self::Deaf(whom)
            | Self::Mute(whom)
            | Self::ClockJump(whom, _)
            | Self::SlowDisk(whom, _)
            | Self::SyncError(whom)
            | Self::PowerLoss(whom, _)
            | Self::DiskFull(whom)
            | Self::Rot(whom)
            | Self::NoMemory(whom) => Some(whom),
            Self::OneLink => Some(Victims::Any),
            Self::None | Self::Ring | Self::Loss(_) | Self::Latency(_) => None,
        }
    }
}

impl Victims {
    pub fn of(self, cluster: &Cluster, rng: &mut Rng) -> Result<Vec<usize>> {
        let all = cluster.running();
        let any = rng.pick(&all);
        let minority = (cluster.size() - 1) / 2;
        Ok(match self {
            Self::Leader => vec![cluster.await_leader()?],
            Self::Follower => {
                let leader = cluster.await_leader()?;
                let followers: Vec<usize> = all.into_iter().filter(|member| *member != leader).collect();
                vec![rng.pick(&followers)]
            }
            Self::Any => vec![any],
            Self::Minority => around(any, minority, cluster.size()),
            Self::Majority => around(any, minority + 1, cluster.size()),
            Self::All => all,
        })
    }
}

/// Returns `count` consecutive members starting at `first`, wrapping around.
fn around(first: usize, count: usize, size: usize) -> Vec<usize> {
    (0..count).map(|i| (first + i) % size).collect()
}

fn kill(cluster: &mut Cluster, victims: Vec<usize>) -> Result<ActiveFault> {
    for member in &victims {
        cluster.members[*member].kill()?;
    }
    Ok(ActiveFault {
        what: format!("kill -9 of {}", named(&victims)),
        // No further proof is needed, because `Member::kill` has verified the exit status.
        proofs: Vec::new(),
        undo: victims.into_iter().map(Undo::Start).collect(),
    })
}

fn pause(cluster: &mut Cluster, victims: Vec<usize>) -> Result<ActiveFault> {
    for member in &victims {
        cluster.members[*member].pause()?;
    }
    Ok(ActiveFault {
        what: format!("SIGSTOP of {}", named(&victims)),
        // No further proof is needed, because `Member::pause` has verified the process state.
        proofs: Vec::new(),
        undo: victims.into_iter().map(Undo::Resume).collect(),
    })
}

fn stop(cluster: &mut Cluster, victims: Vec<usize>) -> Result<ActiveFault> {
    for member in &victims {
        let status = cluster.members[*member].stop(Duration::from_secs(10))?;
        // After a graceful shutdown, etcd raises SIGTERM again, so its exit status is not a success.
        if !status.success() && !cluster.system.is_etcd {
            return failed(format!("member {member} exited with {status} after SIGTERM"));
        }
    }
    Ok(ActiveFault {
        what: format!("SIGTERM of {}", named(&victims)),
        proofs: Vec::new(),
        undo: victims.into_iter().map(Undo::Start).collect(),
    })
}

fn cut(cluster: &mut Cluster, what: String, cuts: &[Cut]) -> Result<ActiveFault> {
    cluster.network.cut(cuts)?;
    let to_members = cuts.iter().filter_map(|cut| match cut.to {
        Node::Member(to) => Some(Proof::Unreachable(cut.from, to)),
        Node::Clients => None,
    });
    Ok(ActiveFault {
        what,
        // Ping across only one of the cut links. One lost ping is enough evidence, and each lost ping takes 1 s.
        proofs: to_members.take(1).chain([Proof::PacketsDropped]).collect(),
        undo: vec![Undo::HealNetwork],
    })
}

fn delay(cluster: &Cluster, time: Duration) -> Result<ActiveFault> {
    let namespaces = (0..cluster.size()).map(|member| cluster.network.namespace(Node::Member(member)));
    let delays = namespaces
        .map(|namespace| Delay::begin(namespace, time, time))
        .collect::<Result<Vec<_>>>()?;
    Ok(ActiveFault {
        what: format!("every packet {time:?} late, or up to twice that"),
        proofs: vec![Proof::RoundTrip(time * 2)],
        undo: vec![Undo::EndDelays(delays)],
    })
}

fn jump(cluster: &Cluster, victims: &[usize], seconds: i64) -> Result<ActiveFault> {
    for member in victims {
        wall_clock::jump(&cluster.members[*member], seconds)?;
    }
    Ok(ActiveFault {
        what: format!("the wall clock of {} jumps by {seconds:+} s", named(victims)),
        proofs: victims.iter().map(|member| Proof::ClockOff(*member, seconds)).collect(),
        undo: victims.iter().map(|member| Undo::SetClock(*member)).collect(),
    })
}

fn slow_disk(cluster: &Cluster, victims: &[usize], time: Duration) -> ActiveFault {
    for member in victims {
        cluster.disks[*member].slow_syncs(time);
    }
    ActiveFault {
        what: format!("every sync of {} takes {time:?}", named(victims)),
        proofs: victims.iter().map(|member| Proof::SlowSync(*member, time)).collect(),
        undo: victims.iter().map(|member| Undo::FastSyncs(*member)).collect(),
    }
}

fn fail_sync(cluster: &mut Cluster, victims: &[usize]) -> ActiveFault {
    for member in victims {
        cluster.disks[*member].fail_syncs(1);
        cluster.may_exit.insert(*member);
    }
    ActiveFault {
        what: format!("a sync of {} fails", named(victims)),
        proofs: victims.iter().map(|member| Proof::FailedSync(*member)).collect(),
        undo: victims.iter().map(|member| Undo::ReplaceDisk(*member)).collect(),
    }
}

fn lose_power(cluster: &mut Cluster, victims: Vec<usize>, loss: Loss, rng: &mut Rng) -> Result<ActiveFault> {
    for member in &victims {
        cluster.members[*member].kill()?;
    }
    let mut bytes = 0;
    for member in &victims {
        bytes += cluster.disks[*member].lose_unsynced(loss, rng)?.bytes;
    }
    // Dipper always has unsynced data, so losing nothing means that the fault had no effect. etcd may have synced
    // everything. The fault is then a plain kill, and its description reports 0 bytes.
    if bytes == 0 && !cluster.system.is_etcd {
        return failed("no effect: a power loss that lost nothing");
    }
    Ok(ActiveFault {
        what: format!(
            "power loss of {}: {bytes} unsynced bytes {}",
            named(&victims),
            match loss {
                Loss::All => "gone",
                Loss::Torn => "torn",
            }
        ),
        proofs: Vec::new(),
        undo: victims.into_iter().map(Undo::Start).collect(),
    })
}

fn fill_disk(cluster: &mut Cluster, victims: &[usize]) -> Result<ActiveFault> {
    for member in victims {
        cluster.may_exit.insert(*member);
        small_disk::fill(&cluster.members[*member])?;
    }
    Ok(ActiveFault {
        what: format!("the disk of {} is full", named(victims)),
        proofs: victims.iter().map(|member| Proof::DiskIsFull(*member)).collect(),
        undo: victims.iter().map(|member| Undo::FreeSpace(*member)).collect(),
    })
}

fn rot(cluster: &mut Cluster, victims: Vec<usize>, rng: &mut Rng) -> Result<ActiveFault> {
    let mut where_ = Vec::new();
    for member in &victims {
        cluster.members[*member].kill()?;
        where_.push(rot::flip(&cluster.members[*member].data, rng)?);
        cluster.damaged.insert(*member);
    }
    Ok(ActiveFault {
        what: format!("a bit of {} flips: {}", named(&victims), where_.join(", ")),
        proofs: Vec::new(),
        undo: victims.into_iter().map(Undo::Start).collect(),
    })
}

fn squeeze(cluster: &mut Cluster, victims: &[usize]) -> Result<ActiveFault> {
    let mut proofs = Vec::new();
    for member in victims {
        cluster.may_exit.insert(*member);
        proofs.push(Proof::MemoryRefused(
            *member,
            memory::refusals(&cluster.members[*member])?,
        ));
        memory::squeeze(&cluster.members[*member])?;
    }
    Ok(ActiveFault {
        what: format!("no more memory for {}", named(victims)),
        proofs,
        undo: victims.iter().map(|member| Undo::ReleaseMemory(*member)).collect(),
    })
}

fn one_way(from: &[Node], to: &[Node]) -> Vec<Cut> {
    let pairs = from
        .iter()
        .flat_map(|from| to.iter().map(|to| Cut { from: *from, to: *to }));
    pairs.filter(|cut| cut.from != cut.to).collect()
}

fn both_ways(inside: &[Node], outside: &[Node]) -> Vec<Cut> {
    let mut cuts = one_way(outside, inside);
    cuts.extend(one_way(inside, outside));
    cuts
}

fn named(members: &[usize]) -> String {
    match members {
        [one] => format!("member {one}"),
        several => format!("members {several:?}"),
    }
}
