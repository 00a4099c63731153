//! The storage format: the keys and values of the engine's rows, and the hashes over them.
//!
//! | module | role |
//! |---|---|
//! | `layout` | the keys of all rows |
//! | `record`, `event` | the encoding of records (`cur`) and events (`ev`), from the parts in `fields` |
//! | `state` | the state row: applied index, revisions, totals and hashes |
//! | `large_values` | moves a large value out of its rows and into `val` |
//! | `hash` | the state hashes that members compare |
//!
//! Existing data directories depend on these encodings, and members that run different releases exchange checkpoints
//! and compare hashes. An incompatible change therefore needs a new cluster version.

pub(crate) mod event;
mod fields;
pub(crate) mod hash;
pub(crate) mod large_values;
pub(crate) mod layout;
pub(crate) mod record;
pub(crate) mod state;
