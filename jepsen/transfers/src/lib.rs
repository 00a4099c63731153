//! Runs the planners of `transfer` against three real stores, with clients that write and hold locks.
//!
//! A seed draws a sequence of commands, disasters and mistakes, because the faults lie where one follows another. Any
//! request can be lost, repeated or late, any probe can time out or be rejected, and any command can be killed. `rules`
//! checks every step. At the end, `repair` follows the advice of the commands, which must leave every key served.
//!
//! | module | role |
//! |---|---|
//! | `world` | draws the events of a seed |
//! | `cluster` | one store, with its leader's timers |
//! | `command` | one running command |
//! | `copy` | the long steps, as small models of those in `transfer` |
//! | `restore` | one running restore |
//! | `clients` | writers, and the contenders for a lock |
//!
//! The stores, the planners and the contents of a restore are the product's code. Raft is left out: a cluster is one log.

mod clients;
mod cluster;
mod command;
mod copy;
mod repair;
mod restore;
mod rules;
mod world;

use std::collections::BTreeMap;

use self::world::World;

/// The injected bugs that the simulation must find, with what each breaks.
pub const MUTANTS: [(&str, &str); 14] = [
    (
        "moves-trust-the-cluster-id",
        "an old copy is deleted although its destination was restored",
    ),
    ("rejection-means-lost", "a failed login counts as a lost cluster"),
    (
        "restore-keeps-timeouts",
        "a restored source abandons a move that its original has confirmed",
    ),
    ("restore-omits-arrivals", "a restored arrival opens without its keys"),
    ("restore-frees-locks", "a restore deletes the key of a held lock"),
    (
        "restore-stages-once",
        "a restore ignores the writes since its first round",
    ),
    ("restore-raises-by-1", "a watch continues across a restore"),
    (
        "restore-trusts-its-revision",
        "a wiped cluster that has been written to repeats the lost one's revisions",
    ),
    (
        "no-lease-grace",
        "a lease from etcd expires while the closed etcd renews it",
    ),
    (
        "copies-know-their-moves",
        "a restored source takes a closed move for unconfirmed",
    ),
    ("standby-can-be-moved", "a move from a standby opens a second owner"),
    (
        "abandon-without-fence",
        "a late request opens the destination of an abandoned move",
    ),
    (
        "abort-after-opening",
        "a command reopens the source after it has asked the destination to open",
    ),
    (
        "arrivals-are-never-needed",
        "a complete arrival is deleted although its source has lost the keys",
    ),
];

/// A broken rule, with the events that led to it.
#[derive(Debug)]
pub struct Violation {
    pub rule: String,
    pub trace: Vec<String>,
}

/// How often each kind of event or outcome has occurred.
pub type Coverage = BTreeMap<String, u64>;

/// Runs one seed, and adds its events to `coverage`.
pub fn run(seed: u64, coverage: &mut Coverage) -> Result<(), Violation> {
    let mut world = World::new(seed);
    let result = world.run().and_then(|()| repair::run(&mut world));
    if result.is_err() {
        let states = world.clusters.iter().map(|cluster| cluster.describe(world.now_ms));
        world.trace.extend(states);
    }
    for (event, count) in world.coverage {
        *coverage.entry(event).or_default() += count;
    }
    result.map_err(|rule| Violation {
        rule,
        trace: world.trace,
    })
}
