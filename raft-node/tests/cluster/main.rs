//! What needs running members: each file is one subject, and `harness` starts and ends them.
//! One program, because each one more would link everything again.

// A test that meets what it does not expect ends right there.
#![allow(clippy::unwrap_used)]

mod added_again;
mod all_killed;
mod amnesia;
mod backup;
mod bad_input;
mod compaction;
mod config_file;
mod console;
mod damage;
mod differential;
mod first_start;
mod flags;
mod full_disk;
mod gateway;
mod harness;
mod integrity;
mod kill_leader;
mod lagging;
mod leases;
mod locks;
mod members;
mod memory;
mod metrics;
mod minority;
mod neighbours;
mod offline_snapshot;
mod old_formats;
mod refused_files;
mod settle;
mod slow;
mod stop;
mod streams;
mod supervisor;
mod syncs;
mod tls;
mod tracing;
mod transcript;
mod upgrade;
mod users;
mod wall_clock;
