//! Code that several commands use while they run: access to individual members and to archives, retries, and signal
//! handling.

pub mod archive;
pub mod backup_file;
pub mod clock_check;
pub mod confirmation;
pub mod endpoints;
pub mod frontend;
pub mod interrupts;
pub mod member_clients;
pub mod member_id;
pub mod metrics_server;
pub mod moved;
pub mod obstacles;
pub mod past;
pub mod revisions;
pub mod scratch;
pub mod standby_health;
