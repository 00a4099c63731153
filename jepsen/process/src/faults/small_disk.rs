//! A disk that can fill up: ext4 on a loop device, with a ballast file that takes the free space.
//!
//! Slow and failing disks are in `faultfs`.

use std::{fs, io::Write, path::PathBuf};

use nix::sys::statvfs::statvfs;

use crate::{
    cluster::member::Member,
    os::{
        command::{Error, Result, failed, need, run},
        footprint::{Footprint, Resource},
    },
};

/// Size of the disk image. Members refuse writes when less than 256 MiB is free. The image is sparse, so only written
/// data uses space on the host.
const SIZE: &str = "768M";

/// Mounts a small disk for the member's data. Must be called before the member starts.
pub fn arrange(member: &Member, footprint: &Footprint) -> Result<()> {
    need(&["mkfs.ext4", "losetup", "mount", "truncate"])?;
    let image = member.data.with_extension("img");
    let data = member.data.display();
    run(&format!("truncate -s {SIZE} {}", image.display()))?;
    run(&format!("mkfs.ext4 -q -m 0 {}", image.display()))?;
    let device = run(&format!("losetup -f --show {}", image.display()))
        .map_err(|error| Error::Skipped(format!("no loop devices here: {error}")))?;
    let device = device.trim();
    footprint.note(&Resource::Loop(PathBuf::from(device)))?;
    footprint.note(&Resource::Mount(member.data.clone()))?;
    run(&format!("mount {device} {data}"))?;
    Ok(())
}

fn ballast(member: &Member) -> PathBuf {
    member.data.join("ballast")
}

/// Fills the disk completely.
pub fn fill(member: &Member) -> Result<()> {
    let free = free_bytes(member)?;
    run(&format!(
        "fallocate -l {} {}",
        free.saturating_sub(1 << 20),
        ballast(member).display()
    ))?;
    let mut file = fs::OpenOptions::new().append(true).open(ballast(member))?;
    // Fill the rest block by block, until a write fails.
    while file.write_all(&[0; 4096]).is_ok() {}
    Ok(())
}

pub fn empty(member: &Member) -> Result<()> {
    fs::remove_file(ballast(member))?;
    Ok(())
}

pub fn prove(member: &Member) -> Result<()> {
    let free = free_bytes(member)?;
    // Allow some free space, because the member may have removed files since the disk was filled.
    if free > 64 << 20 {
        return failed(format!(
            "no effect: the full disk of member {} has {free} bytes free",
            member.index
        ));
    }
    Ok(())
}

fn free_bytes(member: &Member) -> Result<u64> {
    let stat = statvfs(&member.data).map_err(|errno| Error::Failed(format!("{}: {errno}", member.data.display())))?;
    Ok(stat.blocks_available() * stat.fragment_size())
}
