//! Bounds the connections of a listener and the memory that they hold, and shares both fairly between their owners. The
//! owner of a connection is the first user who authenticates on it, or the client's host while authentication is
//! disabled.
//!
//! ```text
//!   accept --> admitted   if there is a free slot
//!          \-> guest      otherwise; the host with the most guests loses its oldest
//!                 |-- probes and logins are served
//!                 \-- any other RPC --> admitted, in place of an idle connection or one of a larger owner
//!                                   \-> refused, unless it is for status or administration
//! ```
//! A new connection is never turned away, so no number of open connections makes a probe fail. `memory` charges open
//! requests, unsent responses and watches to a connection and its owner.

mod memory;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
    time::Instant,
};

use bytes::Bytes;
use host::resources::memory::MemoryBudget;
use proto::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SetOnce, watch};

pub(crate) use self::memory::Use;
use self::memory::{Account, Owner, Pools};
use crate::client_limits::{Limit, LimitUse};
use crate::limits::{ADMISSION_RETRY, GUEST_CONNECTIONS_MAX, IDLE_CONNECTION_AGE_MIN, UNSENT_FRAME_OVERHEAD_BYTES};

const TOO_MANY_CONNECTIONS: Error = Error::Unavailable(
    "dipper: too many connections to this member: close some, use another member, or raise its memory budget",
);

/// The open connections of a member's client ports, or of one metrics listener.
pub(crate) struct Connections {
    table: Mutex<Table>,
    /// One permit per connection, which an evicted connection keeps until its socket is closed.
    sockets: Arc<Semaphore>,
    admitted_max: usize,
    guests_max: usize,
    pools: Pools,
    /// The owner of connections that have sent no request or no valid credentials.
    anonymous: Arc<Owner>,
}

/// Connections by their number, and so oldest first. Its lock is taken before that of a [`Slot`].
#[derive(Default)]
struct Table {
    last_number: u64,
    admitted: BTreeMap<u64, Arc<Slot>>,
    guests: BTreeMap<u64, Arc<Slot>>,
    owners: HashMap<Bytes, Weak<Owner>>,
}

/// The use of a connection. A later variant overrides an earlier one.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Unknown,
    /// An HTTP/2 connection without a request yet, which its client takes for ready.
    Standby,
    /// Probes, metrics and an operator's tools.
    Operator,
    Application,
}

/// The state of one connection that its requests share.
pub struct Slot {
    connections: Arc<Connections>,
    number: u64,
    host: Option<IpAddr>,
    has_owner: AtomicBool,
    is_admitted: AtomicBool,
    /// A [`Purpose`].
    purpose: AtomicU8,
    state: Mutex<State>,
    evicted: watch::Sender<bool>,
    /// Set once the connection's streams must end, because its certificate is no longer trusted.
    pub(crate) distrusted: SetOnce<()>,
}

struct State {
    account: Account,
    /// When the connection last had an open request or an unsent response.
    active_at: Instant,
    /// When this guest last searched for a connection to replace.
    searched_at: Option<Instant>,
}

/// Keeps a connection in the table until it is dropped together with the socket.
pub(crate) struct OpenSlot {
    pub slot: Arc<Slot>,
    /// The number of connections that were open when this one arrived.
    pub rank: usize,
    _socket: OwnedSemaphorePermit,
}

/// Memory that is charged to a connection until this value is dropped.
pub(crate) struct Charge {
    slot: Arc<Slot>,
    used_for: Use,
    bytes: usize,
}

impl Connections {
    /// Creates the table of the client ports, for `max` connections including the guests. `memory` limits only the
    /// admitted ones, so that clients get as many as it promises.
    pub fn for_clients(max: usize, memory: MemoryBudget) -> Arc<Self> {
        let guests_max = (max.min(memory.connections_max()) / 8).clamp(1, GUEST_CONNECTIONS_MAX);
        let admitted_max = max.saturating_sub(guests_max).min(memory.connections_max());
        Self::new(admitted_max, guests_max, memory)
    }

    /// Creates the table of a listener that serves only probes, and so has only guests.
    pub fn for_probes(max: usize) -> Arc<Self> {
        Self::new(0, max, MemoryBudget::MIN)
    }

    fn new(admitted_max: usize, guests_max: usize, memory: MemoryBudget) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            sockets: Arc::new(Semaphore::new(admitted_max + guests_max)),
            admitted_max,
            guests_max,
            pools: Pools::new(memory),
            anonymous: Arc::default(),
        })
    }

    /// Registers an accepted connection. If that evicts a guest, waits until the guest's socket is closed.
    pub async fn open(self: &Arc<Self>, host: Option<IpAddr>) -> OpenSlot {
        self.make_room();
        let socket = Arc::clone(&self.sockets).acquire_owned().await;
        let mut table = locked(&self.table);
        let rank = table.admitted.len() + table.guests.len();
        let is_admitted = table.admitted.len() < self.admitted_max;
        table.last_number += 1;
        let slot = Arc::new(self.slot(table.last_number, host, is_admitted));
        let list = if is_admitted {
            &mut table.admitted
        } else {
            &mut table.guests
        };
        list.insert(slot.number, Arc::clone(&slot));
        OpenSlot {
            slot,
            rank,
            _socket: socket.expect("the semaphore is never closed"),
        }
    }

    pub fn uses(&self) -> [LimitUse; 3] {
        let own = (
            Limit::CONNECTIONS,
            locked(&self.table).admitted.len(),
            self.admitted_max,
        );
        [own, self.pools.use_of(Use::Streams), self.pools.use_of(Use::Watches)]
    }

    /// Returns a slot that belongs to no connection.
    pub fn placeholder(self: &Arc<Self>) -> Arc<Slot> {
        Arc::new(self.slot(0, None, true))
    }

    fn slot(self: &Arc<Self>, number: u64, host: Option<IpAddr>, is_admitted: bool) -> Slot {
        Slot {
            connections: Arc::clone(self),
            number,
            host,
            has_owner: AtomicBool::new(false),
            is_admitted: AtomicBool::new(is_admitted),
            purpose: AtomicU8::new(Purpose::Unknown as u8),
            state: Mutex::new(State {
                account: Account::new(Arc::clone(&self.anonymous)),
                active_at: Instant::now(),
                searched_at: None,
            }),
            evicted: watch::Sender::new(false),
            distrusted: SetOnce::new(),
        }
    }

    /// Closes the connections that applications use, or are ready to use.
    pub fn close_applications(&self) {
        let mut table = locked(&self.table);
        let closed = [Purpose::Standby as u8, Purpose::Application as u8];
        let slots = table.admitted.values().chain(table.guests.values());
        let slots = slots.filter(|slot| closed.contains(&slot.purpose.load(Ordering::Relaxed)));
        for slot in slots.cloned().collect::<Vec<_>>() {
            table.evict(&slot);
        }
    }

    fn make_room(&self) {
        let mut table = locked(&self.table);
        if table.admitted.len() < self.admitted_max || table.guests.len() < self.guests_max {
            return;
        }
        let mut counts = HashMap::<_, usize>::new();
        for guest in table.guests.values() {
            *counts.entry(guest.host).or_default() += 1;
        }
        let oldest = table.guests.values().min_by_key(|guest| Reverse(counts[&guest.host]));
        if let Some(oldest) = oldest.cloned() {
            table.evict(&oldest);
            if self.admitted_max > 0 {
                Limit::CONNECTIONS.record();
            } else {
                Limit::METRICS_CONNECTIONS.record();
            }
        }
    }

    /// Evicts the connection that holds the most request memory, among those of the owner that holds the most.
    fn evict_largest(&self) {
        let mut table = locked(&self.table);
        let slots = table.admitted.values().chain(table.guests.values());
        let largest = slots.max_by_key(|slot| locked(&slot.state).account.size());
        // Another thread may have freed the memory meanwhile.
        if let Some(largest) = largest.filter(|_| self.pools.is_overdrawn()).cloned() {
            table.evict(&largest);
            Limit::OPEN_REQUESTS.record();
        }
    }
}

impl Table {
    fn evict(&mut self, slot: &Slot) {
        self.remove(slot);
        locked(&slot.state).account.close(&slot.connections.pools);
        slot.evicted.send_replace(true);
    }

    fn remove(&mut self, slot: &Slot) {
        self.admitted.remove(&slot.number);
        self.guests.remove(&slot.number);
    }

    fn owner(&mut self, name: &[u8]) -> Arc<Owner> {
        if let Some(owner) = self.owners.get(name).and_then(Weak::upgrade) {
            return owner;
        }
        if self.owners.len() > 2 * (self.admitted.len() + self.guests.len()) {
            self.owners.retain(|_, owner| owner.strong_count() > 0);
        }
        let owner = Arc::default();
        self.owners.insert(Bytes::copy_from_slice(name), Arc::downgrade(&owner));
        owner
    }

    /// Returns the connection that `guest` may replace: the least active one of the owner with the most connections, if
    /// that evens out their numbers, or else the one that has been idle longest. Anonymous guests replace only idle ones.
    fn replaceable(&self, guest: &Slot, now: Instant) -> Option<Arc<Slot>> {
        let mut counts = HashMap::<*const Owner, usize>::new();
        let mut candidates = Vec::with_capacity(self.admitted.len());
        for slot in self.admitted.values() {
            let state = locked(&slot.state);
            let owner = Arc::as_ptr(state.account.owner());
            *counts.entry(owner).or_default() += 1;
            candidates.push((owner, (state.account.is_busy(), state.active_at), slot));
        }
        candidates.sort_by_key(|(_, activity, _)| *activity);
        let own = counts.get(&Arc::as_ptr(locked(&guest.state).account.owner()));
        let (own, most) = (own.copied().unwrap_or(0), *counts.values().max()?);
        let found = if guest.has_owner() && most > own + 1 {
            candidates.iter().find(|(owner, ..)| counts[owner] == most)
        } else {
            let first = candidates.first();
            first.filter(|(_, (is_busy, since), _)| !is_busy && now >= *since + IDLE_CONNECTION_AGE_MIN)
        };
        found.map(|(.., slot)| Arc::clone(slot))
    }
}

impl Slot {
    /// Returns whether the connection has an open request or an unsent response.
    pub(crate) fn is_busy(&self) -> bool {
        locked(&self.state).account.is_busy()
    }

    pub(crate) fn has_owner(&self) -> bool {
        self.has_owner.load(Ordering::Relaxed)
    }

    /// Assigns the connection, and the memory that it holds, to the user or host `name`.
    pub(crate) fn set_owner(&self, name: &[u8]) {
        let owner = locked(&self.connections.table).owner(name);
        let mut state = locked(&self.state);
        state.account.transfer(owner);
        state.searched_at = None;
        self.has_owner.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.is_admitted.load(Ordering::Relaxed)
    }

    /// Admits a guest, if there is a free slot or a connection that it may replace.
    pub(crate) fn admit(&self, now: Instant) -> Result<(), Error> {
        let mut table = locked(&self.connections.table);
        if !table.guests.contains_key(&self.number) {
            return Err(TOO_MANY_CONNECTIONS);
        }
        if table.admitted.len() >= self.connections.admitted_max {
            let mut state = locked(&self.state);
            if state.searched_at.is_some_and(|at| now < at + ADMISSION_RETRY) {
                return Err(TOO_MANY_CONNECTIONS);
            }
            state.searched_at = Some(now);
            drop(state);
            let replaced = table.replaceable(self, now).ok_or(TOO_MANY_CONNECTIONS)?;
            table.evict(&replaced);
            Limit::CONNECTIONS.record();
        }
        let guest = table.guests.remove_entry(&self.number);
        table.admitted.extend(guest);
        self.is_admitted.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn record_purpose(&self, purpose: Purpose) {
        // A connection's requests all run on one thread, so this needs no read-modify-write.
        if self.purpose.load(Ordering::Relaxed) < purpose as u8 {
            self.purpose.store(purpose as u8, Ordering::Relaxed);
        }
    }

    /// Closes the connection without a response to its open requests.
    pub(crate) fn close(&self) {
        self.evicted.send_replace(true);
    }

    /// Resolves once the connection must be closed.
    pub(crate) fn evicted(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut evicted = self.evicted.subscribe();
        async move { drop(evicted.wait_for(|evicted| *evicted).await) }
    }

    /// Charges `bytes` to the connection, unless its owner has used up its share.
    pub(crate) fn charge(self: &Arc<Self>, used_for: Use, bytes: usize) -> Result<Charge, Error> {
        let mut charge = self.empty_charge(used_for);
        charge.grow(bytes)?;
        Ok(charge)
    }

    pub(crate) fn empty_charge(self: &Arc<Self>, used_for: Use) -> Charge {
        Charge {
            slot: Arc::clone(self),
            used_for,
            bytes: 0,
        }
    }

    /// Charges a response frame of `bytes`, which already exists and so cannot be refused. If clients have left too many
    /// frames unread, closes the connection that holds the most.
    pub(crate) fn charge_frame(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut charge = self.empty_charge(Use::Frames);
        charge.bytes = UNSENT_FRAME_OVERHEAD_BYTES + bytes;
        let pools = &self.connections.pools;
        let has_grown = locked(&self.state).account.add(pools, Use::Frames, charge.bytes);
        if has_grown && pools.is_overdrawn() {
            self.connections.evict_largest();
        }
        charge
    }

    /// Runs `conversation`, which has taken over the connection from HTTP, until it ends or the connection is evicted.
    pub(crate) async fn serve_upgraded(self: &Arc<Self>, conversation: impl Future) {
        let _busy = self.charge_frame(0);
        tokio::select! {
            _ = conversation => {}
            () = self.evicted() => {}
        }
    }
}

impl Drop for OpenSlot {
    fn drop(&mut self) {
        locked(&self.slot.connections.table).remove(&self.slot);
    }
}

impl Charge {
    pub fn slot(&self) -> &Arc<Slot> {
        &self.slot
    }

    /// Adds `bytes`, unless the connection's owner has used up its share.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Error> {
        let (account, pools) = (&mut locked(&self.slot.state).account, &self.slot.connections.pools);
        if !account.may_add(pools, self.used_for, bytes) {
            return Err(self.used_for.limit().refuse());
        }
        account.add(pools, self.used_for, bytes);
        self.bytes += bytes;
        Ok(())
    }

    pub fn shrink(&mut self, bytes: usize) {
        self.bytes -= bytes;
        let mut state = locked(&self.slot.state);
        state.account.remove(&self.slot.connections.pools, self.used_for, bytes);
        if bytes > 0 && !state.account.is_busy() {
            state.active_at = Instant::now();
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic aborts, so the lock is never poisoned")
}

#[cfg(test)]
mod tests;
