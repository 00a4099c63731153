//! Metrics for the use and the refusals of the limits on clients.

use super::exposition::Page;
use crate::client_limits::{Limit, LimitUse, refusals};

pub(super) fn render(page: &mut Page, uses: &[LimitUse]) {
    let help = "Use of a limit on clients: the number of connections, leases or scans, and otherwise bytes.";
    let mut family = page.family("dipper_limit_used", "gauge", help);
    for (limit, used, _) in uses {
        family.series(&[("limit", limit.name)], used);
    }
    let mut family = page.family("dipper_limit_capacity", "gauge", "Size of a limit on clients.");
    for (limit, _, capacity) in uses {
        family.series(&[("limit", limit.name)], capacity);
    }
    let refusals = refusals();
    let help = "Number of requests refused, waits timed out and connections closed at a limit.";
    let mut family = page.family("dipper_limit_refusals_total", "counter", help);
    for limit in uses.iter().map(|(limit, ..)| limit).chain(&Limit::WITHOUT_USE) {
        let count = refusals.get(limit).map_or(0, |refused| refused.count);
        family.series(&[("limit", limit.name)], count);
    }
    if !refusals.is_empty() {
        let help = "Time since the last refusal at a limit.";
        let mut family = page.family("dipper_limit_refusal_age_seconds", "gauge", help);
        for (limit, refused) in refusals {
            family.series(&[("limit", limit.name)], refused.last_at.elapsed().as_secs());
        }
    }
}
