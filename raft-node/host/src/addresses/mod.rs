//! The addresses and IDs of members: the URLs in flags, the initial cluster, and their discovery through DNS.

pub(crate) mod discovery;
pub mod dns;
pub(crate) mod ids;
pub mod initial_cluster;
pub mod url;
