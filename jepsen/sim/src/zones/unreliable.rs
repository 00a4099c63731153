//! Checks that a preferred zone that keeps failing attracts leadership only a logarithmic number of times.
//!
//! The zone is healthy until one of its members leads, and fails shortly afterwards. This is the worst case for
//! placement, because nothing but the earlier failures speaks against the next transfer.

use replica::Time;

use super::{
    Outage, Zone,
    checks::{HEALTHY_FOR, POLL},
    operator::prefer,
};
use crate::{
    swarm::{MS, S},
    world::World,
};

/// Time for which the zone keeps failing.
const PERIOD: Time = Time::from_secs(90);

impl World {
    pub(super) fn check_flapping_zone(&mut self) {
        let outage = self.rng.pick(&Outage::ALL);
        let has_run = self.check_unreliable_zone(|world, zone| {
            world.lose_zone(zone, outage);
            world.run_until(world.now + 2 * world.election_timeout());
            world.restore_zone();
        });
        self.zones.counts.flapping_periods += u64::from(has_run);
    }

    pub(super) fn check_slow_zone(&mut self) {
        let has_run = self.check_unreliable_zone(|world, zone| {
            world.slow_down_disks(zone, 2 * S);
            for _ in 0..10 {
                let at = world.agreed_leader().unwrap_or_default();
                world.write_at(at);
                world.run_until(world.now + 300 * MS);
            }
        });
        self.zones.counts.slow_disk_periods += u64::from(has_run);
    }

    /// Prefers a random zone, and calls `fail` whenever one of its members leads. Does nothing and returns false if
    /// the cluster cannot work without that zone.
    fn check_unreliable_zone(&mut self, fail: impl Fn(&mut Self, Zone)) -> bool {
        let zone = self.random_zone();
        if !self.survives_loss_of(zone) {
            return false;
        }
        self.undrain_all();
        self.apply_zone_change(prefer(&[zone]));
        self.settle();
        let (before, end, members) = (self.zones.counts.transfers, self.now + PERIOD, self.members_in(zone));
        while self.now < end {
            self.run_until(self.now + POLL);
            if members.iter().any(|index| self.leads(*index)) {
                let grace = self.rng.between(MS, 2 * S);
                self.run_until(self.now + grace);
                fail(self, zone);
            }
        }
        // n waits take at least HEALTHY_FOR * (2^n - 1).
        let most = u64::from((PERIOD.as_secs() / HEALTHY_FOR.as_secs() + 1).ilog2());
        let transfers = self.zones.counts.transfers - before;
        assert!(
            transfers <= most,
            "{transfers} placement transfers in {PERIOD:?} to a zone that keeps failing, more than {most}"
        );
        true
    }
}
