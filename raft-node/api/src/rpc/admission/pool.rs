//! Divides a fixed amount of memory among tenants, and queues those that wait. It has no locks and no clock.
//!
//! One rule provides fairness: memory is granted if, afterwards, at least as much stays free as the tenant's other
//! claims hold. A tenant that floods thus stops at half of the pool, a second one at half of the rest, and so on. A
//! tenant's only claim may take more than half.
//!
//! A slow reader can hold a large response for minutes. For a *short* claim, the rule therefore ignores the tenant's
//! large claims, and those of all tenants together count as at most one of the maximum size.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use crate::client_limits::{Limit, LimitUse};

/// The party that a share of memory belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Tenant {
    /// A user. All clients without credentials share the empty name.
    User(Bytes),
    /// A connection, while authentication is disabled.
    Connection(u64),
}

/// The order in which claims are refused when memory is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// For small requests, and for work that has already been admitted. The pool is 1/8 larger for them, and a tenant
    /// may fill 2/3 of it. Work that waits while it holds memory can therefore always finish.
    High,
    /// For new work.
    Normal,
}

/// A request to raise a claim from `own` to `wanted` bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Growth {
    pub own: usize,
    pub wanted: usize,
    pub priority: Priority,
}

/// A waiter's position in its tenant's queue: its priority, whether it is large, and its number.
pub(super) type Ticket = (Priority, bool, u64);

/// The total size of some claims.
#[derive(Clone, Copy, Default)]
struct Held {
    all: usize,
    short: usize,
}

impl Held {
    /// Returns the total after one claim has changed from `own` to `bytes`.
    fn resized(self, own: usize, bytes: usize, short_max: usize) -> Self {
        let if_short = |bytes| if bytes <= short_max { bytes } else { 0 };
        Self {
            all: self.all - own + bytes,
            short: self.short - if_short(own) + if_short(bytes),
        }
    }
}

/// A pool of memory, whose waiters are of type `W`.
pub(super) struct Pool<W> {
    capacity: usize,
    /// The size at which a larger claim is counted when it is granted. Any size that the settings allow can thus
    /// succeed.
    counted_max: usize,
    tenant_max: usize,
    /// Maximum size of a short claim.
    short_max: usize,
    used: Held,
    held: HashMap<Tenant, Held>,
    queues: HashMap<Tenant, BTreeMap<Ticket, (Growth, W)>>,
    tickets: u64,
}

impl<W> Pool<W> {
    pub fn new(capacity: usize, counted_max: usize) -> Self {
        Self {
            capacity,
            counted_max,
            tenant_max: usize::MAX,
            short_max: 0,
            used: Held::default(),
            held: HashMap::new(),
            queues: HashMap::new(),
            tickets: 0,
        }
    }

    /// Creates a pool in which each tenant may hold `tenant_max`, whatever the others hold.
    pub fn per_tenant(tenant_max: usize) -> Self {
        Self {
            tenant_max,
            ..Self::new(usize::MAX / 4, tenant_max)
        }
    }

    pub fn with_short_max(self, short_max: usize) -> Self {
        Self { short_max, ..self }
    }

    pub fn use_of(&self, limit: Limit) -> LimitUse {
        (limit, self.used.all, self.capacity)
    }

    /// Grants `growth` and returns `true` if it fits.
    pub fn try_grow(&mut self, tenant: &Tenant, growth: Growth) -> bool {
        let fits = self.fits(tenant, growth);
        if fits {
            self.resize(tenant, growth.own, growth.wanted);
        }
        fits
    }

    /// Changes a claim from `own` to `bytes`, whether or not that fits.
    pub fn resize(&mut self, tenant: &Tenant, own: usize, bytes: usize) {
        self.used = self.used.resized(own, bytes, self.short_max);
        let held = self.held.entry(tenant.clone()).or_default();
        *held = held.resized(own, bytes, self.short_max);
        if held.all == 0 {
            self.held.remove(tenant);
        }
    }

    pub fn enqueue(&mut self, tenant: &Tenant, growth: Growth, waiter: W) -> Ticket {
        self.tickets += 1;
        let ticket = (growth.priority, growth.wanted > self.short_max, self.tickets);
        let queue = self.queues.entry(tenant.clone()).or_default();
        queue.insert(ticket, (growth, waiter));
        ticket
    }

    pub fn dequeue(&mut self, tenant: &Tenant, ticket: Ticket) -> Option<(Growth, W)> {
        let queue = self.queues.get_mut(tenant)?;
        let waiter = queue.remove(&ticket);
        if queue.is_empty() {
            self.queues.remove(tenant);
        }
        waiter
    }

    /// Grants memory to the first waiter of a tenant, and returns the waiter with the added bytes. Of the tenants whose
    /// waiters fit, the one that holds the least goes first.
    pub fn grant_next(&mut self) -> Option<(W, usize)> {
        let fitting = self.queues.iter().filter_map(|(tenant, queue)| {
            let (ticket, (growth, _)) = queue.first_key_value()?;
            self.fits(tenant, *growth).then_some((tenant, *ticket))
        });
        let (tenant, ticket) = fitting.min_by_key(|(tenant, ticket)| (self.held_by(tenant).all, *ticket))?;
        let tenant = tenant.clone();
        let (growth, waiter) = self.dequeue(&tenant, ticket)?;
        self.resize(&tenant, 0, growth.wanted - growth.own);
        Some((waiter, growth.wanted - growth.own))
    }

    /// Returns whether `growth` would be granted now.
    fn fits(&self, tenant: &Tenant, growth: Growth) -> bool {
        let (capacity, ratio) = match growth.priority {
            Priority::High => (self.capacity + self.capacity / 8, 2),
            Priority::Normal => (self.capacity, 1),
        };
        let [used, held] = [self.used, self.held_by(tenant)].map(|held| held.resized(growth.own, 0, self.short_max));
        let (used, others) = if growth.wanted <= self.short_max {
            // Merging makes large claims out of short ones, so the excess that is ignored needs a bound.
            let excess = (used.all - used.short).saturating_sub(self.counted_max);
            (used.all - excess.min(self.capacity / 2), held.short)
        } else {
            (used.all, held.all)
        };
        let free = capacity.checked_sub(used + growth.wanted.min(self.counted_max));
        free.is_some_and(|free| others <= ratio * free) && others + growth.wanted <= self.tenant_max
    }

    fn held_by(&self, tenant: &Tenant) -> Held {
        self.held.get(tenant).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TENANTS: [Tenant; 3] = [Tenant::Connection(0), Tenant::Connection(1), Tenant::Connection(2)];

    fn new(wanted: usize, priority: Priority) -> Growth {
        Growth {
            own: 0,
            wanted,
            priority,
        }
    }

    /// Makes claims of 10 bytes until one is refused, and returns their total.
    fn flood<W>(pool: &mut Pool<W>, tenant: &Tenant, priority: Priority) -> usize {
        let granted = (0..1000).take_while(|_| pool.try_grow(tenant, new(10, priority)));
        10 * granted.count()
    }

    #[test]
    fn each_flooding_tenant_gets_half_of_the_free_memory() {
        let mut pool = Pool::<()>::new(800, 800);
        let shares = TENANTS.map(|tenant| flood(&mut pool, &tenant, Priority::Normal));
        assert_eq!(shares, [400, 200, 100]);
    }

    #[test]
    fn high_priority_passes_a_flood_and_leaves_memory_for_other_tenants() {
        let mut pool = Pool::<()>::new(800, 800);
        flood(&mut pool, &TENANTS[0], Priority::Normal);
        assert_eq!(flood(&mut pool, &TENANTS[0], Priority::High), 200);
        assert_eq!(flood(&mut pool, &TENANTS[1], Priority::Normal), 100);
    }

    #[test]
    fn tenants_do_not_affect_each_other_under_a_limit_per_tenant() {
        let mut pool = Pool::<()>::per_tenant(800);
        let shares = TENANTS.map(|tenant| flood(&mut pool, &tenant, Priority::High));
        assert_eq!(shares, [800; 3]);
    }

    #[test]
    fn claim_above_the_capacity_is_granted_only_while_the_pool_is_mostly_free() {
        let mut pool = Pool::<()>::new(800, 400);
        assert!(pool.try_grow(&TENANTS[0], new(5000, Priority::Normal)));
        assert!(!pool.try_grow(&TENANTS[1], new(1, Priority::High)));
        pool.resize(&TENANTS[0], 5000, 401);
        assert!(!pool.try_grow(&TENANTS[1], new(5000, Priority::Normal)));
    }

    #[test]
    fn short_claims_pass_large_ones_and_share_the_rest_fairly() {
        let mut pool = Pool::new(800, 640).with_short_max(10);
        pool.resize(&TENANTS[0], 0, 900);
        let shares = TENANTS.map(|tenant| flood(&mut pool, &tenant, Priority::Normal));
        assert_eq!(shares, [80, 40, 20]);
        pool.enqueue(&TENANTS[2], new(11, Priority::Normal), "large");
        pool.enqueue(&TENANTS[2], new(10, Priority::Normal), "short");
        pool.resize(&TENANTS[2], 10, 0);
        assert_eq!((pool.grant_next(), pool.grant_next()), (Some(("short", 10)), None));
        pool.resize(&TENANTS[0], 900, 1060);
        assert_eq!(flood(&mut pool, &Tenant::Connection(3), Priority::Normal), 0);
    }

    #[test]
    fn freed_memory_goes_first_to_the_tenant_that_holds_the_least() {
        let mut pool = Pool::new(800, 800);
        pool.resize(&TENANTS[0], 0, 100);
        pool.resize(&TENANTS[2], 0, 700);
        let waiters = [(0, "canceled"), (0, "second"), (0, "third"), (1, "first")];
        let tickets = waiters.map(|(tenant, name)| pool.enqueue(&TENANTS[tenant], new(50, Priority::Normal), name));
        assert_eq!(pool.grant_next(), None);
        pool.dequeue(&TENANTS[0], tickets[0]);
        pool.resize(&TENANTS[2], 700, 0);
        let granted: Vec<_> = std::iter::from_fn(|| pool.grant_next()).collect();
        assert_eq!(granted, [("first", 50), ("second", 50), ("third", 50)]);
        pool.resize(&TENANTS[0], 200, 0);
        pool.resize(&TENANTS[1], 50, 0);
        assert!(pool.used.all == 0 && pool.held.is_empty() && pool.queues.is_empty());
    }
}
