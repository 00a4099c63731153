//! Determines the memory available to this process: the machine's RAM, or a lower limit set on the process's cgroup or
//! on an ancestor cgroup. `memory.high` counts as a limit, because the kernel throttles a process above it.

use std::{fs, path::Path};

/// Where cgroups are mounted.
const CGROUPS: &str = "/sys/fs/cgroup";

/// Returns the usable memory in bytes.
pub fn usable_bytes() -> u64 {
    let machine = rustix::system::sysinfo();
    let machine_bytes = machine.totalram.saturating_mul(u64::from(machine.mem_unit));
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    limit(&groups, Path::new(CGROUPS)).map_or(machine_bytes, |limit| limit.min(machine_bytes))
}

/// Returns the lowest memory limit of the cgroups listed in `groups` and of their ancestors. `groups` is the content of
/// `/proc/<pid>/cgroup`. In a container, the listed paths may not exist under `mount`. The limit then comes from
/// `mount` itself, which is the container's own cgroup.
fn limit(groups: &str, mount: &Path) -> Option<u64> {
    let limits = groups.lines().flat_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
        let place = if controllers.is_empty() {
            Some((mount.to_owned(), &["memory.max", "memory.high"][..]))
        } else {
            let has_memory = controllers.split(',').any(|controller| controller == "memory");
            has_memory.then(|| (mount.join("memory"), &["memory.limit_in_bytes"][..]))
        };
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        // `max` or a missing file means no limit.
        place.into_iter().flat_map(move |(root, files)| {
            let groups = groups.map(move |group| root.join(group));
            let limits =
                groups.flat_map(move |group| files.iter().map(move |file| fs::read_to_string(group.join(file))));
            limits.filter_map(|text| text.ok()?.trim().parse().ok())
        })
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_lowest_limit_of_ancestor_cgroups() {
        let mount = tempfile::tempdir().expect("a directory");
        let mount = mount.path();
        assert_eq!(limit("0::/pods/a\n", mount), None);
        fs::create_dir_all(mount.join("pods/a")).expect("a group");
        fs::write(mount.join("pods/a/memory.max"), "max\n").expect("a file");
        fs::write(mount.join("pods/memory.max"), "4096\n").expect("a file");
        assert_eq!(limit("0::/pods/a\n", mount), Some(4096));
        fs::write(mount.join("pods/a/memory.high"), "2048\n").expect("a file");
        assert_eq!(limit("0::/pods/a\n", mount), Some(2048));
        assert_eq!(limit("0::/\n", mount), None);
        // Test cgroup v1 in a container, where the process's cgroup path does not exist under the mount.
        fs::create_dir_all(mount.join("memory")).expect("a group");
        fs::write(mount.join("memory/memory.limit_in_bytes"), "1024\n").expect("a file");
        assert_eq!(limit("5:cpu:/x\n4:hugetlb,memory:/unseen/x\n", mount), Some(1024));
        assert_eq!(limit("5:cpu:/x\n", mount), None);
    }

    #[test]
    fn memory_detected_on_the_current_machine_exceeds_16_mib() {
        assert!(usable_bytes() > 16 << 20);
    }
}
