//! Manual control of the fault file system: mounts it over a directory and reads commands from standard input.
//!
//! ```text
//!   $ jepsen process disk --at /tmp/m0           then: dipper --data-dir /tmp/m0/data ...
//!   slow 2000        every sync takes 2000 ms; `slow 0` ends it
//!   fail 1           the next sync fails, unless it is of WATERMARKS or a snapshot in transfer
//!   lose             discard unsynced data (kill the member first)
//!   torn             discard some unsynced sectors
//!   seen             print the fsync counters
//! ```
//! The file system is unmounted at the end of the input.

use std::{
    io::{self, BufRead},
    path::Path,
    time::Duration,
};

use super::{FaultFs, journal::Loss};
use crate::os::{
    command::{Result, failed},
    footprint::Footprint,
};
use checkers::rng::Rng;

pub fn run(at: &Path) -> Result<()> {
    let footprint = Footprint::begin()?;
    std::fs::create_dir_all(at)?;
    let disk = FaultFs::mount(&footprint, at)?;
    println!(
        "{} is a fault file system over {}",
        at.display(),
        disk.backing().display()
    );
    let mut rng = Rng::new(1);
    for line in io::stdin().lock().lines() {
        match run_command(&disk, line?.trim(), &mut rng) {
            Ok(answer) => println!("{answer}"),
            Err(error) => println!("{error}"),
        }
    }
    Ok(())
}

fn run_command(disk: &FaultFs, line: &str, rng: &mut Rng) -> Result<String> {
    let (word, number) = line.split_once(' ').unwrap_or((line, ""));
    let number = number.parse::<u32>();
    match (word, number) {
        ("slow", Ok(ms)) => disk.slow_syncs(Duration::from_millis(ms.into())),
        ("fail", Ok(count)) => disk.fail_syncs(count),
        ("lose", _) => return Ok(format!("{:?}", disk.lose_unsynced(Loss::All, rng)?)),
        ("torn", _) => return Ok(format!("{:?}", disk.lose_unsynced(Loss::Torn, rng)?)),
        ("seen", _) => return Ok(format!("{:?}", disk.seen())),
        _ => return failed(format!("{line:?}: slow MS, fail COUNT, lose, torn, or seen")),
    }
    Ok(line.to_owned())
}
