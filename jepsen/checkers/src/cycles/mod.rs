//! The cycle checker. Transactions with a dependency cycle have no serial order, regardless of their revisions.
//!
//! ```text
//!   T1 wrote what T2 read        T1 --wr--> T2       write, read
//!   T2 overwrote what T1 wrote   T1 --ww--> T2       write, write
//!   T2 overwrote what T1 read    T1 --rw--> T2       read, write
//!   T2 began after T1 had ended  T1 --rt--> T2       real time
//! ```
//!
//! Anomalies use Adya's names, as Elle does. Cycles are G0 (only ww edges), G1c (ww and wr), G-single (one rw) and G2
//! (several rw), with the suffix `-realtime` if the cycle needs a real-time edge. The anomalies without a cycle are G1a
//! (aborted read), G1b (intermediate read), internal, lost update, dirty update, incompatible order, duplicate
//! elements, cyclic versions and garbage read.
//!
//! `lists` takes the version order directly from reads, and `registers` infers it from unique values. `convert` turns a
//! history into transactions.

mod convert;
mod graph;
mod lists;
mod registers;
mod transaction;

pub use convert::{elements, list_transactions, register_transactions};
pub use lists::check as check_lists;
pub use registers::check as check_registers;
pub use transaction::{ListOperation, RegisterOperation, Status, Transaction};

use super::Anomaly;
use crate::{
    expectations::{Expectations, Promise},
    history::Record,
};

/// Checks every list and register workload that `expectations` names.
pub fn check(history: &[Record], expectations: &Expectations) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for promise in &expectations.promises {
        match promise {
            Promise::Lists { prefix } => anomalies.extend(check_lists(&list_transactions(history, prefix))),
            Promise::Registers { prefix } => {
                anomalies.extend(check_registers(&register_transactions(history, prefix)));
            }
            _ => {}
        }
    }
    anomalies
}
