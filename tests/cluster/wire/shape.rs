//! The form of a response, without its contents.

use std::collections::{BTreeMap, BTreeSet};

/// A description of each aspect of a response, such as `trailer grpc-status` or `frames`.
pub type Shape = BTreeMap<String, String>;

/// Describes a sequence by the kinds of its elements, because their number depends on the contents.
pub fn kinds(elements: impl IntoIterator<Item = &'static str>) -> String {
    let kinds: BTreeSet<_> = elements.into_iter().collect();
    Vec::from_iter(kinds).join(", ")
}
