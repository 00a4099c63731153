//! Tests the operation counts of simulated histories.

use checkers::{
    tally::{by_workload, total},
    workload::Kind,
};
use sim::{Plan, campaign::run_and_check, mutant::Mutant, swarm::Swarm};
use std::time::Duration;

fn only(kind: Kind) -> fn(&mut Swarm) {
    macro_rules! world {
        ($($kind:ident),*) => { match kind { $(Kind::$kind => |swarm| {
            swarm.members = 3;
            swarm.harms = Vec::new();
            swarm.workloads = vec![Kind::$kind];
        }),* } };
    }
    world!(
        Register,
        Set,
        ListAppend,
        RwTxn,
        KvMix,
        Kubernetes,
        Watch,
        Lease,
        GuardedLock,
        UnguardedLock,
        Bank,
        Payments,
        Admin
    )
}

#[test]
fn operations_are_attributed_to_their_workload() {
    for kind in Kind::SOUND {
        let plan = Plan {
            seed: 1,
            faulty: Duration::from_secs(10),
            mutant: Mutant::None,
            world: Some(only(kind)),
            prints_trace: false,
        };
        let history = run_and_check(&plan).unwrap().history;
        // The run silenced the panic hook. Restore it so that this test's failures are printed.
        drop(std::panic::take_hook());
        let (all, tallies) = (total(&history), by_workload(&history));
        let own: u64 = tallies.values().map(|tally| tally.operations).sum();
        assert!(own > 50, "{kind:?}: {tallies:?}");
        // More than 60% of the operations must be attributed to a workload. The rest are the final requests of the
        // run, and lease requests of processes that never used a key.
        assert!(own * 10 > all.operations * 6, "{kind:?}: {all:?}: {tallies:?}");
        // Until its first compaction, an admin process looks like a `KvMix` process.
        let is_own = |name: &String| *name == format!("{kind:?}") || (kind == Kind::Admin && name == "KvMix");
        assert!(tallies.contains_key(&format!("{kind:?}")), "{kind:?}: {tallies:?}");
        assert!(tallies.keys().all(is_own), "{kind:?}: {tallies:?}");
        assert_eq!(all.operations, all.writes + all.reads + all.refused + all.unknown);
    }
}
