//! Wall-clock jumps through libfaketime, controlled by a file.
//!
//! The monotonic clock is unaffected, as when an operator or NTP sets the time. This works only for programs that read
//! the time through libc; Go does not, so etcd's clock cannot be changed. Clock drift is not modelled.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use crate::{
    cluster::member::Member,
    os::command::{Error, Result, failed, run},
};

/// Paths where distributions install libfaketime.
const LIBRARY_PATHS: [&str; 4] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib64/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
];

/// Allowed error of the measured offset, which covers rounding and process startup.
const TOLERANCE_S: i64 = 2;

fn file_of(member: &Member) -> PathBuf {
    member.data.with_extension("clock")
}

/// Configures the member to load libfaketime. Must be called before the member starts.
pub fn arrange(member: &mut Member) -> Result<()> {
    let Some(library) = LIBRARY_PATHS.iter().find(|place| Path::new(place).exists()) else {
        return Err(Error::Skipped("libfaketime is not installed".to_owned()));
    };
    let file = file_of(member);
    fs::write(&file, "+0\n")?;
    member.environment.extend([
        format!("LD_PRELOAD={library}"),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
        "FAKETIME_NO_CACHE=1".to_owned(),
        format!("FAKETIME_TIMESTAMP_FILE={}", file.display()),
    ]);
    Ok(())
}

/// Sets the offset of the member's wall clock.
pub fn jump(member: &Member, seconds: i64) -> Result<()> {
    // Replace the file atomically. libfaketime reads the file constantly, and would accept a partly written number as
    // the offset.
    let file = file_of(member);
    let new = file.with_extension("new");
    fs::write(&new, format!("{seconds:+}\n"))?;
    fs::rename(new, file)?;
    Ok(())
}

/// Checks that the member has loaded libfaketime, and that a process with its environment sees the offset.
pub fn prove(member: &Member, seconds: i64) -> Result<()> {
    let pid = member.pid().unwrap_or_default();
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    if !maps.contains("libfaketime") {
        return failed(format!("no effect: member {} has not loaded libfaketime", member.index));
    }
    let seen: i64 = run(&format!("env {} date +%s", member.environment.join(" ")))?
        .trim()
        .parse()
        .unwrap_or_default();
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |now| now.as_secs() as i64);
    if (seen - now - seconds).abs() > TOLERANCE_S {
        return failed(format!(
            "no effect: a clock that is to be {seconds:+} s off is {:+} s off",
            seen - now
        ));
    }
    Ok(())
}
