//! Raises the open-file limit as far as allowed, fails startup if the limit is still too low, and divides the limit
//! among the parts of a member.
//!
//! A member that runs out of file descriptors fails a log write and must stop. Client connections are therefore capped,
//! so that they cannot use up the descriptors needed for the member's own files:
//!
//! ```text
//!   limit    1/2 clients' connections | 1/4 files of the state | 1/4 logs, peers, snapshots, scrapes, the rest
//! ```

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{
    Cause, StartError,
    limits::{CONNECTIONS_MAX, OPEN_FILES_MIN, STATE_FILES_MAX},
};

/// How many files each part of a member may have open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// Maximum number of client connections.
    pub connections: usize,
    /// Maximum number of SST and blob files that the state machine keeps open.
    pub state_files: i32,
}

impl Shares {
    /// Returns the shares of this process's current open-file limit.
    pub fn of_this_process() -> Self {
        Self::of(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }

    fn of(limit: u64) -> Self {
        Self {
            connections: usize::try_from(limit / 2).map_or(CONNECTIONS_MAX, |half| half.min(CONNECTIONS_MAX)),
            state_files: i32::try_from(limit / 4).map_or(STATE_FILES_MAX, |quarter| quarter.min(STATE_FILES_MAX)),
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
    fn connections_and_state_files_stay_within_open_file_limit() {
        for limit in [OPEN_FILES_MIN, 4096, 65_536, 1 << 20, u64::MAX] {
            let shares = Shares::of(limit);
            assert!(shares.connections as u64 <= limit / 2, "{limit}");
            assert!(shares.state_files as u64 <= limit / 4, "{limit}");
        }
        assert_eq!(Shares::of(u64::MAX).connections, CONNECTIONS_MAX);
        assert_eq!(Shares::of(65_536).state_files, 16_384);
    }
}
