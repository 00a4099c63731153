//! Request generators, shared by the simulator and the real-process backend.
//!
//! ```text
//!   Client::next(rng) -> Step ----> backend runs step ----> Client::done(request, outcome)
//!        ^                                                        |
//!        +----------------- updated client state -----------------+
//! ```
//! Each client is a closed loop with one request in flight. Written values are unique within a run, so a read
//! identifies the writer. Workloads use disjoint keys, so several can share a cluster.
//!
//! The backends choose the member and the timeout, and `checkers/` validates the history. A workload with its own
//! invariant (a constant sum, exactly-once payments) declares it in `promises`.

mod kv_mix;
mod lease;
mod lock;
mod money;
mod promises;
mod simple;
mod step;
mod txns;

pub use promises::of as promises_of;
pub use step::{Step, delete, get, list, put, txn};

use self::step::Values;
use crate::{
    history::{Outcome, Request},
    rng::Rng,
};

/// The workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Kind {
    /// Reads, writes and compare-and-sets of independent registers.
    Register,
    /// Adds elements to one key by compare-and-set. Acknowledged elements must not be lost.
    Set,
    /// Transactions that read lists and append to them.
    ListAppend,
    /// Transactions that read and write registers.
    RwTxn,
    /// Puts, ranges, deletes, limits, old revisions, nested transactions.
    KvMix,
    /// Kubernetes' access pattern: compare-and-set of objects, a list, then a watch from the list's revision.
    Kubernetes,
    /// Writes, and watches with random options.
    Watch,
    /// Grants, keep-alives, keys on leases, revocations and expiries.
    Lease,
    /// A lease-based lock whose writes compare the lock's revision.
    GuardedLock,
    /// The same lock without the comparison. The checkers must detect lost updates.
    UnguardedLock,
    /// Transfers between accounts; the sum never changes.
    Bank,
    /// Payments with an id, retried until confirmed. Each must be applied exactly once.
    Payments,
    /// Compactions and leadership transfers, mixed with a few writes.
    Admin,
}

impl Kind {
    /// The workloads that must pass the checkers: all except `UnguardedLock`.
    pub const SOUND: [Self; 12] = [
        Self::Register,
        Self::Set,
        Self::ListAppend,
        Self::RwTxn,
        Self::KvMix,
        Self::Kubernetes,
        Self::Watch,
        Self::Lease,
        Self::GuardedLock,
        Self::Bank,
        Self::Payments,
        Self::Admin,
    ];
}

/// One client of a workload.
#[derive(Clone, Debug)]
pub struct Client {
    /// The client's workload.
    pub kind: Kind,
    /// The client's index within the run.
    pub number: u32,
    written: u64,
    memory: ClientState,
}

/// The state that a client keeps between requests.
#[derive(Clone, Debug)]
enum ClientState {
    Nothing,
    /// The key, value and mod revision of the register that the client read last.
    Register(simple::Seen),
    Txns(txns::Lists),
    KvMix(kv_mix::SeenRevision),
    Kubernetes(simple::Objects),
    Lease(lease::OwnedLeases),
    Lock(lock::Hold),
    Bank(money::Teller),
    Payments(money::Payer),
}

impl Client {
    /// Creates a client in its initial state.
    pub fn new(kind: Kind, number: u32) -> Self {
        let memory = match kind {
            Kind::Register | Kind::Set => ClientState::Register(simple::Seen::default()),
            Kind::ListAppend => ClientState::Txns(txns::Lists::default()),
            Kind::KvMix | Kind::Admin => ClientState::KvMix(kv_mix::SeenRevision::default()),
            Kind::Kubernetes => ClientState::Kubernetes(simple::Objects::default()),
            Kind::Lease => ClientState::Lease(lease::OwnedLeases::default()),
            Kind::GuardedLock => ClientState::Lock(lock::Hold::new(true)),
            Kind::UnguardedLock => ClientState::Lock(lock::Hold::new(false)),
            Kind::Bank => ClientState::Bank(money::Teller::default()),
            Kind::Payments => ClientState::Payments(money::Payer::default()),
            Kind::RwTxn | Kind::Watch => ClientState::Nothing,
        };
        Self {
            kind,
            number,
            written: 0,
            memory,
        }
    }

    /// Switches to another workload. The client's values stay unique.
    pub fn continue_as(&mut self, kind: Kind) {
        *self = Self {
            written: self.written,
            ..Self::new(kind, self.number)
        };
    }

    /// Returns the client's next action.
    pub fn next(&mut self, rng: &mut Rng) -> Step {
        let mut values = Values {
            client: self.number,
            written: &mut self.written,
        };
        match (&mut self.memory, self.kind) {
            (ClientState::Register(seen), Kind::Set) => seen.next_of_set(&mut values, rng),
            (ClientState::Register(seen), _) => seen.next_of_register(&mut values, rng),
            (ClientState::Txns(lists), _) => lists.next(&mut values, rng),
            (ClientState::KvMix(past), Kind::Admin) => past.next_of_admin(&mut values, rng),
            (ClientState::KvMix(past), _) => past.next(&mut values, rng),
            (ClientState::Kubernetes(objects), _) => objects.next(&mut values, rng),
            (ClientState::Lease(owned), _) => owned.next(&mut values, rng),
            (ClientState::Lock(hold), _) => hold.next(&mut values, rng),
            (ClientState::Bank(teller), _) => teller.next(&mut values, rng),
            (ClientState::Payments(payer), _) => payer.next(&mut values, rng),
            (ClientState::Nothing, Kind::RwTxn) => txns::read_and_write(&mut values, rng),
            (ClientState::Nothing, _) => simple::write_and_watch(&mut values, rng),
        }
    }

    /// Updates the client's state with the outcome of its last request.
    pub fn done(&mut self, request: &Request, outcome: &Outcome) {
        match &mut self.memory {
            ClientState::Nothing => {}
            ClientState::Register(seen) => seen.done(request, outcome),
            ClientState::Txns(lists) => lists.done(request, outcome),
            ClientState::KvMix(past) => past.done(outcome),
            ClientState::Kubernetes(objects) => objects.done(outcome),
            ClientState::Lease(owned) => owned.done(request, outcome),
            ClientState::Lock(hold) => hold.done(request, outcome),
            ClientState::Bank(teller) => teller.done(request, outcome),
            ClientState::Payments(payer) => payer.done(request, outcome),
        }
    }
}
