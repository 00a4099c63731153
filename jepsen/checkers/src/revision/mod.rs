//! The revision checker. Checks every operation against the canonical log. No operation is skipped, and the check runs
//! in O(n log n).
//!
//! ```text
//!   canonical log      2      3      4      5           the only possible order
//!   states          S1     S2     S3     S4     S5
//!   put a -> 4      must be the only event of revision 4, and no other write may claim it
//!   get a -> 3      must return what S3 holds
//!   an operation's revision must not be lower than one observed before its call (`order`)
//! ```
//!
//! etcd's `header.revision` gives each operation's position in the order, so no search is needed: the log fixes the
//! order, and one pass compares it with real time. This relies on two assumptions that other checkers verify.
//! `canonical` checks that all members have the same log, and `linearizable` catches headers that are consistently
//! wrong. Watches and leases have their own checkers.

mod claims;
mod floors;
mod order;
mod refusals;
mod replies;
mod report;

use claims::claims;
pub use claims::{Claims, lease_of_end};
pub use floors::Floors;
pub use order::is_linearizable;

use super::{Anomaly, canonical::Log};
use crate::{expectations::Expectations, history::Record};

/// Returns the attribution of revisions to operations, and the anomalies found.
pub fn check(history: &[Record], log: &Log, expectations: &Expectations) -> (Claims, Vec<Anomaly>) {
    let floors = Floors::of(history);
    let (claims, mut anomalies) = claims(history, log, &floors, expectations);
    anomalies.extend(order::check(history, &claims, &floors));
    anomalies.extend(refusals::check(history, log, &claims, &floors));
    (claims, anomalies)
}
