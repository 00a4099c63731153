//! A member's background tasks. `startup::spawn` starts them, and they stop with the runtime.
//!
//! Submodules `publish` the member's name and URLs, compact history (`compaction`), raise the cluster version
//! (`version`), create the `root_user`, generate a restored cluster's token key (`token_key`), exchange token clocks
//! (`token_clocks`), finish member replacements (`replacement`), reload `certificates`, write backups (`backups`,
//! `archive`), detect corruption (`integrity`), maintain the storage's `files`, `measure` their size, store the peers'
//! `watermarks`, check their `rejections` and the greetings of `former_peers`, agree on the `join_secret`, watch over a
//! `restore`, the `moves` of prefixes and a `lease_grace` (`supervisor`), read the `verdicts` on backups, and publish the
//! member's `zone`.

pub mod archive;
pub mod backups;
pub mod certificates;
pub mod compaction;
pub mod files;
pub mod former_peers;
pub mod integrity;
pub mod join_secret;
pub mod lease_grace;
pub mod measure;
pub mod moves;
pub mod publish;
pub mod rejections;
pub mod replacement;
pub mod restore;
pub mod root_user;
pub mod supervisor;
pub mod token_clocks;
pub mod token_key;
pub mod verdicts;
pub mod version;
pub mod watermarks;
pub mod zone;
