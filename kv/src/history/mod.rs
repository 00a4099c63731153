//! The MVCC history: events for watches, and reads at an earlier revision.
//!
//! `cur` holds only the latest record of each key. Every change also appends an event to `ev`, in revision order.
//!
//! | module | role |
//! |---|---|
//! | `event_cache` | keeps the most recent events in memory |
//! | `reference_window` | decides whether a new event references the previous value or embeds a copy |
//! | `values` | loads out-of-line values |
//! | `range_events` | finds the stored events of a key range, for a watch that catches up |
//! | `journal` | records the time and author of each revision, and changes to leases and users |
//!
//! # Finding an old value
//!
//! A key that has not changed since the requested revision is read from `cur`. For any other key, the read must find
//! the event that holds the old record. [`record_at`] and [`scan_at`] combine three methods, and try them in this order
//! at each step back:
//!
//! | module | method | when it is used |
//! |---|---|---|
//! | `revision_pointers` | follows the key's changes in memory | for the first event of each recent revision |
//! | `historical_cache` | scans the later events once for a whole range | once lookups have cost as much as a scan |
//! | `event_chain` | reads the key's events, newest first, one lookup each | always |
//!
//! The event chain alone gives the correct result. The pointers and the cache only let a read skip parts of the chain.
//! Pointers make the first read of a frequently updated key fast. The cache covers the cases that have no pointers:
//! transactions that change several keys, and revisions that are old or precede a restart. Only reads through a `View`
//! use the pointers and share the cache. A read in a write transaction uses a private cache and no pointers.

pub(crate) mod event_cache;
mod event_chain;
pub(crate) mod historical_cache;
pub(crate) mod journal;
mod range_events;
pub(crate) mod reference_window;
mod revision_pointers;
pub(crate) mod values;

pub(crate) use self::{
    event_chain::{
        Live, MissingEvent, change_before, count_at, last_change, latest, previous, record_at, record_of, scan_at,
        scan_latest,
    },
    historical_cache::HistoricalRows,
    range_events::{changes_after, events_in, last_changes},
};
