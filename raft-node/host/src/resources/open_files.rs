//! Raises the open-file limit as far as allowed, fails startup if the limit is still too low, and divides the limit
//! among the parts of a member.
//!
//! A member that runs out of file descriptors fails a log write and must stop. Client connections are therefore capped,
//! so that they cannot use up the descriptors needed for the member's own files:
//!
//! ```text
//!   limit    1/2 clients' connections | 1/4 tables of the state | 1/4 logs, peers, snapshots, scrapes, the rest
//! ```

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{
    Cause, StartError,
    limits::{CONNECTIONS_MAX, OPEN_FILES_MIN, STATE_FILES_UNBOUNDED},
};

/// How many files each part of a member may have open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// Maximum number of client connections.
    pub connections: usize,
    /// Maximum number of SST files that the state machine keeps open. `None` means unlimited.
    pub state_files: Option<i32>,
}

impl Shares {
    /// Returns the shares of this process's current open-file limit.
    pub fn of_this_process() -> Self {
        Self::of(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }

    fn of(limit: u64) -> Self {
        let tables = i32::try_from(limit / 4).ok();
        Self {
            connections: usize::try_from(limit / 2).map_or(CONNECTIONS_MAX, |half| half.min(CONNECTIONS_MAX)),
            state_files: tables.filter(|tables| *tables < STATE_FILES_UNBOUNDED),
        }
    }
}

/// Raises the soft limit to the hard limit and returns the limit in effect.
pub fn raise_open_files() -> Result<u64, StartError> {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    // Failing to raise the limit is not an error. Only the resulting limit matters.
    let in_force = if setrlimit(Resource::Nofile, raised).is_ok() {
        limit.maximum
    } else {
        limit.current
    };
    check_open_files(in_force.unwrap_or(u64::MAX))
}

/// Fails if `limit` is too low for a member.
pub fn check_open_files(limit: u64) -> Result<u64, StartError> {
    if limit >= OPEN_FILES_MIN {
        return Ok(limit);
    }
    Err(StartError::new(
        Cause::OpenFiles,
        format!(
            "too few file descriptors: the limit is {limit}, a member needs {OPEN_FILES_MIN}. Raise it (ulimit -n \
             {OPEN_FILES_MIN}, or LimitNOFILE= of the service)"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_and_sst_files_stay_within_open_file_limit() {
        for limit in [OPEN_FILES_MIN, 4096, 65_536, 1 << 20, u64::MAX] {
            let shares = Shares::of(limit);
            assert!(shares.connections as u64 <= limit / 2, "{limit}");
            let tables = shares.state_files.unwrap_or(STATE_FILES_UNBOUNDED);
            assert!(tables as u64 <= limit / 4, "{limit}");
        }
        assert_eq!(Shares::of(u64::MAX).connections, CONNECTIONS_MAX);
        assert_eq!(Shares::of(1 << 20).state_files, None);
    }
}
