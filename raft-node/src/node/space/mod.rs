//! Keeps the member's disks from filling up.
//!
//! `monitor` measures the free space, `alarm` maintains the NOSPACE alarm, `delete_space` admits deletes, and `discard`
//! makes room for a snapshot.

pub mod alarm;
pub mod delete_space;
pub mod discard;
pub mod monitor;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
};

use host::{data_dir::DivergedCopy, resources::disks::Headroom};
use tokio::sync::watch;

use self::delete_space::DeleteSpace;

/// The latest measurements of the member's disk space.
pub struct Space {
    /// The state directory.
    pub state_root: PathBuf,
    /// The state's size on disk.
    pub disk_bytes: AtomicU64,
    /// The Unix time in milliseconds of the oldest change that is not compacted, or 0 if that is unknown.
    pub oldest_change_ms: AtomicU64,
    /// Whether this member has no room for writes that add data.
    pub disk_full: watch::Sender<bool>,
    pub disk_headroom: watch::Sender<Option<Headroom>>,
    pub deletes: Arc<DeleteSpace>,
    /// Whether the quota has rejected a write since the alarm was last evaluated.
    pub quota_is_reached: AtomicBool,
    pub diverged_copies: watch::Sender<Vec<DivergedCopy>>,
}

impl Space {
    pub fn new(state_root: PathBuf) -> Self {
        Self {
            state_root,
            disk_bytes: AtomicU64::new(0),
            oldest_change_ms: AtomicU64::new(0),
            disk_full: watch::Sender::new(false),
            disk_headroom: watch::Sender::new(None),
            deletes: Arc::new(DeleteSpace::new()),
            quota_is_reached: AtomicBool::new(false),
            diverged_copies: watch::Sender::default(),
        }
    }
}
