//! The name under which this program was called. The packages also install it as `etcdctl` and `etcdutl`.

use std::path::Path;

use crate::output::print_note;

/// The etcdctl version whose command line this program is compatible with.
pub const API_VERSION: &str = "3.7";

/// Returns `etcdctl` or `etcdutl` if the program was called by that name.
pub fn etcd_name() -> Option<&'static str> {
    let program = std::env::args_os().next()?;
    let name = Path::new(&program).file_name()?;
    ["etcdctl", "etcdutl"].into_iter().find(|known| name == *known)
}

/// Prints a note that etcdctl lacks, unless the program was called by etcd's name. Scripts that were written for
/// etcdctl may read both streams as one.
pub fn print_remark(line: &str) {
    if etcd_name().is_none() {
        print_note(line);
    }
}
