//! Receives snapshots. `snapshot.rs` has a diagram of the protocol.
//!
//! Only one snapshot is received at a time. Other snapshots are rejected for as long as the current transfer makes
//! progress. Recovery after a crash or a broken connection:
//!
//! ```text
//!   interrupted when               on disk                      resumes from
//!   a file is received             part-<id>/<name>.part        its length; all of it is verified at its end
//!   a file was verified            part-<id>/<name>             the next file; this one is not sent again
//!   renamed, sink not notified     snap-<id>/                   start renames it back; all files are there
//!   sink notified, not installed   snap-<id>/                   as above, unless boot has installed it before
//!   another snapshot begins        part-<other id>/             removed before a byte of the new one is written
//! ```
//! A `.part` file that lost unsynced data in a power failure fails its checksum and is sent again from the start.
//!
//! Once `PeerSink::snapshot_received` has been called, the sink owns the directory `snap-<id>`.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use host::data_dir::sync_dir;
use proto::{
    node::{
        FileHave, SnapshotFile, SnapshotHave, SnapshotOffer, SnapshotPart, SnapshotVerdict, Verdict,
        snapshot_frame::Body,
    },
    stream::{Duplex, Stream},
};
use slog::{info, warn};
use tokio::task::spawn_blocking;
use xxhash_rust::xxh3::Xxh3;

use super::{
    ReceivedSnapshot, handshake,
    link::Link,
    local::Local,
    progress::Progress,
    shutdown::{ShutdownHandle, ShutdownOnDrop},
    snapshot::{hash_prefix, read_frame, write_frame},
};
use crate::limits;

const UNVERIFIED: &str = ".part";

/// Handles one accepted connection of the snapshot lane.
pub(super) async fn receive(local: Arc<Local>, link: Arc<Link>, stream: Stream) {
    let (shared, from) = (local.clone(), link.clone());
    let result = match handshake::into_blocking(stream) {
        Ok((stream, shutdown)) => {
            let _guard = ShutdownOnDrop(shutdown.clone());
            let finished = spawn_blocking(move || receive_blocking(&shared, &from, stream, &shutdown));
            finished.await.unwrap_or(Ok(()))
        }
        Err(error) => Err(error.to_string()),
    };
    if let Err(error) = result {
        link.count(|counts| counts.snapshot_receive_failures += 1);
        warn!(local.logger, "cannot receive a snapshot"; "peer" => format!("{:x}", link.id), "error" => error);
    }
}

/// Runs the blocking part of one connection.
fn receive_blocking(
    local: &Local,
    link: &Link,
    mut stream: Box<dyn Duplex>,
    shutdown: &ShutdownHandle,
) -> Result<(), String> {
    let offer = match read_frame(&mut *stream) {
        Ok(Body::Offer(offer)) => offer,
        Ok(_) => return Err("the first frame is not a snapshot offer".into()),
        Err(error) => return Err(error.to_string()),
    };
    let taken = check(&offer)
        .map_err(|reason| (Verdict::Refused, reason))
        .and_then(|()| local.snapshot_receiver.take_slot(offer.snapshot_id, shutdown));
    let began = Instant::now();
    let (verdict, reason) = match taken {
        Ok(_taken) => match receive_files(local, link, &mut *stream, &offer) {
            Ok(directory) => {
                link.count(|counts| counts.snapshot_receives.observe(began.elapsed()));
                // Pass the snapshot to the sink before sending the verdict, because the sender may remove its
                // checkpoint as soon as it has the verdict.
                deliver(local, link, offer, directory);
                (Verdict::Received, String::new())
            }
            Err(reason) => (Verdict::Again, reason),
        },
        Err(response) => response,
    };
    let response = SnapshotVerdict {
        verdict: verdict.into(),
        reason: reason.clone(),
    };
    let sent = write_frame(link, &mut *stream, Body::Verdict(response));
    match verdict {
        Verdict::Received => sent.map_err(|error| error.to_string()),
        Verdict::Again | Verdict::Refused => Err(reason),
    }
}

fn deliver(local: &Local, link: &Link, offer: SnapshotOffer, directory: PathBuf) {
    local.snapshot_receiver.transfer_slot().received = Some(offer.snapshot_id);
    link.count(|counts| counts.snapshots_received += 1);
    info!(local.logger, "received a snapshot"; "peer" => format!("{:x}", link.id), "index" => offer.index);
    let SnapshotOffer {
        index, term, install, ..
    } = offer;
    local.sink.snapshot_received(
        link.id,
        ReceivedSnapshot {
            index,
            term,
            directory,
            install,
        },
    );
}

/// Validates an offer. File names must be unique and must not be paths, so that nothing is written outside the
/// snapshot's directory.
fn check(offer: &SnapshotOffer) -> Result<(), String> {
    if offer.files.is_empty() || offer.files.len() > limits::SNAPSHOT_FILES_MAX {
        return Err(format!("a snapshot of {} files", offer.files.len()));
    }
    let mut names = BTreeSet::new();
    for SnapshotFile { name, .. } in &offer.files {
        let plain = name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        let odd = name.is_empty() || name.starts_with('.') || name.len() > 200 || name.ends_with(UNVERIFIED);
        if !plain || odd || !names.insert(name) {
            return Err(format!("a file with the name {name:?} is not accepted"));
        }
    }
    Ok(())
}

/// Receives the missing data and returns the complete directory.
fn receive_files(
    local: &Local,
    link: &Link,
    stream: &mut dyn Duplex,
    offer: &SnapshotOffer,
) -> Result<PathBuf, String> {
    let snapshot_receiver = &local.snapshot_receiver;
    let partial = snapshot_receiver.partial(offer.snapshot_id);
    let failed = |error: io::Error| format!("{}: {error}", partial.display());
    snapshot_receiver.clear_others(offer.snapshot_id).map_err(failed)?;
    fs::create_dir_all(&partial).map_err(failed)?;
    let have = scan_partial(&partial, &offer.files).map_err(failed)?;
    check_space(&partial, &offer.files, &have)?;
    write_frame(link, stream, Body::Have(SnapshotHave { files: have.clone() })).map_err(|error| error.to_string())?;
    let mut progress = Progress::new(&local.logger, "receiving a snapshot", link.id, &offer.files, &have);
    for (position, (file, have)) in offer.files.iter().zip(have).enumerate() {
        if !have.verified {
            let arriving = IncomingFile::open(&partial, file, have.bytes).map_err(failed)?;
            receive_file(link, stream, position as u32, arriving, &mut progress)?;
        }
    }
    let complete = snapshot_receiver.complete(offer.snapshot_id);
    sync_dir(&partial)
        .and_then(|()| fs::rename(&partial, &complete))
        .and_then(|()| sync_dir(&snapshot_receiver.incoming))
        .map_err(failed)?;
    Ok(complete)
}

/// Fails if the rest of `files` would fill the disk, so that the member could not even vote.
fn check_space(partial: &Path, files: &[SnapshotFile], have: &[FileHave]) -> Result<(), String> {
    let rest = files.iter().zip(have).map(|(file, have)| file.bytes - have.bytes);
    let needed = rest.fold(replica::PAUSE_FREE_BYTES, u64::saturating_add);
    match host::resources::disks::free_bytes(partial) {
        Some(free) if free < needed => Err(format!(
            "the snapshot does not fit into {}: free {} MiB on that disk, or enlarge it",
            partial.display(),
            (needed - free).div_ceil(1 << 20)
        )),
        _ => Ok(()),
    }
}

/// Returns how much of each file is present, and removes files that are not in the offer.
fn scan_partial(partial: &Path, files: &[SnapshotFile]) -> io::Result<Vec<FileHave>> {
    let names: BTreeSet<&str> = files.iter().map(|file| file.name.as_str()).collect();
    for entry in fs::read_dir(partial)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !names.contains(name.strip_suffix(UNVERIFIED).unwrap_or(&name)) {
            fs::remove_file(entry.path())?;
        }
    }
    let length = |name: &str| fs::metadata(partial.join(name)).map(|stat| stat.len()).ok();
    let have = |file: &SnapshotFile| match length(&file.name) {
        Some(bytes) if bytes == file.bytes => FileHave { bytes, verified: true },
        _ => {
            let bytes = length(&format!("{}{UNVERIFIED}", file.name)).unwrap_or(0);
            // A local file that is longer than the offered size must be a different file, so receive it from the start.
            FileHave {
                bytes: if bytes > file.bytes { 0 } else { bytes },
                verified: false,
            }
        }
    };
    Ok(files.iter().map(have).collect())
}

/// A file that is being written.
struct IncomingFile<'a> {
    offered: &'a SnapshotFile,
    unverified: PathBuf,
    verified: PathBuf,
    file: File,
    hash: Xxh3,
    offset: u64,
    unsynced: usize,
}

impl IncomingFile<'_> {
    fn open<'a>(partial: &Path, offered: &'a SnapshotFile, have: u64) -> io::Result<IncomingFile<'a>> {
        let verified = partial.join(&offered.name);
        let unverified = partial.join(format!("{}{UNVERIFIED}", offered.name));
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(&unverified)?;
        file.set_len(have)?;
        let mut hash = Xxh3::new();
        hash_prefix(&mut file, have, &mut hash)?;
        Ok(IncomingFile {
            offered,
            unverified,
            verified,
            file,
            hash,
            offset: have,
            unsynced: 0,
        })
    }

    fn append(&mut self, data: &[u8]) -> io::Result<()> {
        self.file.write_all(data)?;
        self.hash.update(data);
        self.offset += data.len() as u64;
        self.unsynced += data.len();
        if self.unsynced >= limits::SNAPSHOT_SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(())
    }

    fn finish(&self, checksum: u64, link: &Link) -> io::Result<()> {
        if self.offset != self.offered.bytes || self.hash.digest() != checksum {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "its checksum does not match",
            ));
        }
        let began = Instant::now();
        self.file.sync_all()?;
        link.count(|counts| counts.snapshot_syncs.observe(began.elapsed()));
        fs::rename(&self.unverified, &self.verified)
    }
}

fn receive_file(
    link: &Link,
    stream: &mut dyn Duplex,
    position: u32,
    mut arriving: IncomingFile,
    progress: &mut Progress,
) -> Result<(), String> {
    loop {
        let part = match read_frame(stream) {
            Ok(Body::Part(part)) => part,
            Ok(_) => return Err("expected a snapshot part, received another frame".into()),
            Err(error) => return Err(error.to_string()),
        };
        let SnapshotPart {
            file,
            offset,
            data,
            last,
            checksum,
        } = part;
        link.count_received(data.len());
        link.count(|counts| counts.snapshot_received_bytes += data.len() as u64);
        progress.add(data.len());
        let fits = data.len() as u64 <= arriving.offered.bytes - arriving.offset;
        if file != position || offset != arriving.offset || !fits {
            return Err(format!("a part out of order: file {file}, offset {offset}"));
        }
        let written = arriving
            .append(&data)
            .and_then(|()| if last { arriving.finish(checksum, link) } else { Ok(()) });
        if let Err(error) = written {
            // After a failed fsync the page cache may differ from the disk, so never resume from this file.
            let _removed = fs::remove_file(&arriving.unverified);
            return Err(format!("{}: {error}", arriving.unverified.display()));
        }
        if last {
            return Ok(());
        }
    }
}
