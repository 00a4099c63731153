//! Tests that need running members, one topic per file. `testkit` starts and stops the members. All files are compiled
//! into one test binary to save link time.
//!
//! `make test-cluster` runs the tests that are not ignored, except those of `tests/core`, which `make test` runs. They
//! need no other program, no privileges and no idle machine.
//! Every other test has an `#[ignore]` attribute that names the `make` target that runs it and says why it is ignored.

// Tests may panic on unexpected results.
#![allow(clippy::unwrap_used)]

mod added_again;
mod admission;
mod all_killed;
mod amnesia;
mod archive_faults;
mod audit;
mod auto;
mod backup;
mod backup_storage;
mod bad_input;
mod bucket;
mod capacity;
mod compaction;
mod config_file;
mod console;
mod damage;
mod default_retention;
mod differential;
mod drop_in;
mod during_restore;
mod first_start;
mod flags;
mod full_disk;
mod gateway;
mod held_history;
mod host_names;
mod integrity;
mod kill_leader;
mod kube_bench;
mod lagging;
mod late_volume;
mod leases;
mod load_balancer;
mod locks;
mod members;
mod memory;
mod memory_limit;
mod metrics;
mod minority;
mod misbehaviour;
mod neighbours;
mod offline_snapshot;
mod old_archives;
mod old_clusters;
mod old_formats;
mod refused_files;
mod rolled_back;
mod settle;
mod slow;
mod slow_link;
mod spellings;
mod states;
mod status;
mod stop;
mod streams;
mod supervisor;
mod syncs;
mod tls;
mod tracing;
mod transcript;
mod upgrade;
mod upgrade_hold;
mod users;
mod wall_clock;
mod wire;
mod zones;
