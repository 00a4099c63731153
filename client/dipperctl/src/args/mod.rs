//! Argument handling shared by the commands, compatible with etcdctl. `global` defines the global flags and builds the
//! client and the printer from them.

pub mod discovery;
pub mod global;
pub mod key_range;
pub mod parse;
pub mod positional;
pub mod prefixes;
pub mod program;
pub mod secret;
pub mod skipped;
pub mod syntax;
