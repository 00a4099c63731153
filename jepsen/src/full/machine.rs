//! Collects the date, commit and hardware of a run. Host names and paths are deliberately left out.

use crate::results::{Began, Part};
use dipper_process::os::command;

pub fn begin(commit: Option<String>, parts: &[Part]) -> Began {
    Began {
        date: output_of("date -u +%Y-%m-%dT%H:%MZ"),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        commit: commit.unwrap_or_else(current_commit),
        cores: std::thread::available_parallelism().map_or(0, usize::from) as u64,
        memory_mib: memory_mib(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default()),
        parts: parts.to_vec(),
    }
}

/// Returns the checked-out commit, with a marker if tracked files are modified. Modified report files are ignored,
/// because a resumed run has already written a report.
fn current_commit() -> String {
    let commit = output_of("git rev-parse --short=12 HEAD");
    let changed = command::run("git status --porcelain --untracked-files=no -- :/ :(top,exclude)jepsen/reports");
    if changed.is_ok_and(|changed| !changed.is_empty()) {
        return format!("{commit}, with changes");
    }
    commit
}

fn output_of(line: &str) -> String {
    command::run(line).map_or_else(|_| "unknown".to_owned(), |text| text.trim().to_owned())
}

fn memory_mib(meminfo: &str) -> u64 {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = total.and_then(|total| total.trim().split(' ').next()?.parse::<u64>().ok());
    kib.unwrap_or_default() / 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_parsed_from_meminfo() {
        assert_eq!(memory_mib("MemTotal:       24576000 kB\nMemFree: 1 kB\n"), 24_000);
        assert_eq!(memory_mib(""), 0);
    }
}
