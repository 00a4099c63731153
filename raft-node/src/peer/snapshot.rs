//! Sends a snapshot, the files of a checkpoint directory, over a dedicated connection.
//!
//! ```text
//!   sender                                          receiver (snapshot_receiver.rs)
//!   Offer{id, index, term, names and sizes, install} -> busy with another one? then REFUSED
//!                                                       part-<id>/ is created or inspected
//!      per file: offset to resume                    <- Have
//!   Part{file, offset, 256 KiB} ...                  -> <name>.part, synced every 16 MiB
//!   Part{.., last, XXH3 of the whole file}           -> verified, synced, renamed to <name>
//!                                                       all files: directories synced, part-<id> -> snap-<id>
//!      done                                          <- Verdict{RECEIVED}; the sink has snap-<id>
//! ```
//! TCP provides flow control, and the separate connection keeps appends from queueing behind the snapshot. A broken
//! connection is redialled and resumes from the offsets that the receiver reports. The transfer fails after several
//! attempts without progress. Dedicated threads do the file I/O, so heartbeats never wait for a disk. Aborting a
//! transfer's task shuts down the socket, so the I/O thread exits at its next read or write.
//!
//! The driver makes the checkpoint and installs the received snapshot.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use bytes::{Bytes, BytesMut};
use proto::{
    node::{
        FileHave, Lane, SnapshotFile, SnapshotFrame, SnapshotOffer, SnapshotPart, SnapshotVerdict, Verdict,
        snapshot_frame::Body,
    },
    stream::Duplex,
};
use slog::{info, warn};
use tokio::{task::spawn_blocking, time::sleep};
use xxhash_rust::xxh3::Xxh3;

use super::{
    frame::{self, FrameError},
    handshake::{self, DialError},
    link::Link,
    local::Local,
    progress::Progress,
    shutdown::ShutdownOnDrop,
};
use crate::limits;

/// A checkpoint to send. Nothing in its directory may change until `PeerSink::snapshot_sent` is called.
#[derive(Clone, Debug)]
pub struct SnapshotSource {
    /// The snapshot's id. It must be unique per checkpoint, because the receiver uses it to resume a transfer.
    pub id: u64,
    pub index: u64,
    pub term: u64,
    /// The checkpoint directory. It must not contain subdirectories.
    pub directory: PathBuf,
    /// The encoded Raft message that installs the snapshot. The transport does not parse it.
    pub install: Bytes,
}

/// The result of one attempt to send a snapshot.
enum Outcome {
    Received,
    /// The receiver rejected the snapshot.
    Refused(String),
    /// The connection broke. `had` is the number of bytes that the receiver already had when this attempt began.
    Broken {
        had: u64,
        why: String,
    },
}

/// Sends a snapshot, reconnecting as needed, and reports the result to the sink.
pub(super) async fn send(local: Arc<Local>, link: Arc<Link>, source: SnapshotSource) {
    let peer = format!("{:x}", link.id);
    info!(local.logger, "sending a snapshot"; "peer" => &peer, "index" => source.index, "term" => source.term);
    let began = Instant::now();
    let result = send_until_received(&local, &link, &source).await;
    match &result {
        Ok(()) => info!(local.logger, "sent a snapshot"; "peer" => &peer, "index" => source.index),
        Err(why) => warn!(local.logger, "could not send a snapshot"; "peer" => &peer, "error" => why),
    }
    link.count(|counts| match result {
        Ok(()) => {
            counts.snapshots_sent += 1;
            counts.snapshot_sends.observe(began.elapsed());
        }
        Err(_) => counts.snapshots_failed += 1,
    });
    local.sink.snapshot_sent(link.id, result.is_ok());
}

async fn send_until_received(local: &Arc<Local>, link: &Arc<Link>, source: &SnapshotSource) -> Result<(), String> {
    let (mut had_most, mut attempts) = (0, 0);
    loop {
        let why = match send_once(local, link, source).await {
            Outcome::Received => return Ok(()),
            Outcome::Refused(why) => return Err(why),
            Outcome::Broken { had, why } => {
                if had > had_most {
                    (had_most, attempts) = (had, 0);
                }
                why
            }
        };
        attempts += 1;
        if attempts == limits::SNAPSHOT_ATTEMPTS_MAX {
            return Err(why);
        }
        sleep(limits::PEER_REDIAL.delay(attempts - 1)).await;
    }
}

/// Attempts the transfer over one connection.
async fn send_once(local: &Arc<Local>, link: &Arc<Link>, source: &SnapshotSource) -> Outcome {
    let broken = |why: String| Outcome::Broken { had: 0, why };
    let stream = match handshake::dial(local, link, Lane::Snapshot, handshake::Greeting::Plain).await {
        Ok((stream, _)) => stream,
        Err(DialError::Unreachable(why) | DialError::Closed(why) | DialError::Unverified(why)) => return broken(why),
        Err(error) => return Outcome::Refused(error.to_string()),
    };
    let (stream, _guard) = match handshake::into_blocking(stream) {
        Ok((stream, handle)) => (stream, ShutdownOnDrop(handle)),
        Err(error) => return broken(error.to_string()),
    };
    let (local, link, source) = (local.clone(), link.clone(), source.clone());
    spawn_blocking(move || transfer(&local, &link, stream, &source))
        .await
        .unwrap_or_else(|error| broken(error.to_string()))
}

/// Runs the blocking part of one attempt.
fn transfer(local: &Local, link: &Link, mut stream: Box<dyn Duplex>, source: &SnapshotSource) -> Outcome {
    let files = match list(&source.directory) {
        Ok(files) => files,
        Err(error) => return Outcome::Refused(format!("{}: {error}", source.directory.display())),
    };
    let mut had = 0;
    let why = match offer_and_send(local, link, &mut *stream, source, &files, &mut had) {
        Ok(SnapshotVerdict { verdict, reason }) => match Verdict::try_from(verdict) {
            Ok(Verdict::Received) => return Outcome::Received,
            Ok(Verdict::Refused) => return Outcome::Refused(reason),
            Ok(Verdict::Again) | Err(_) => reason,
        },
        Err(error) => error.to_string(),
    };
    Outcome::Broken { had, why }
}

fn offer_and_send(
    local: &Local,
    link: &Link,
    stream: &mut dyn Duplex,
    source: &SnapshotSource,
    files: &[SnapshotFile],
    had: &mut u64,
) -> Result<SnapshotVerdict, FrameError> {
    let offer = SnapshotOffer {
        snapshot_id: source.id,
        index: source.index,
        term: source.term,
        files: files.to_vec(),
        install: source.install.clone(),
    };
    write_frame(link, stream, Body::Offer(offer))?;
    let have = match read_frame(stream)? {
        Body::Have(have) if have.files.len() == files.len() => have.files,
        Body::Verdict(verdict) => return Ok(verdict),
        _ => return Err(unexpected("expected the receiver's offsets or a verdict")),
    };
    *had = have.iter().fold(0, |sum, have| sum.saturating_add(have.bytes));
    let mut progress = Progress::new(&local.logger, "sending a snapshot", link.id, files, &have);
    for (position, (file, have)) in files.iter().zip(have).enumerate() {
        if !have.verified {
            send_file(link, stream, source, (position as u32, file, have), &mut progress)?;
        }
    }
    match read_frame(stream)? {
        Body::Verdict(verdict) => Ok(verdict),
        _ => Err(unexpected("expected a verdict")),
    }
}

/// Sends a file from the receiver's offset, followed by the checksum of the whole file.
fn send_file(
    link: &Link,
    stream: &mut dyn Duplex,
    source: &SnapshotSource,
    (position, file, have): (u32, &SnapshotFile, FileHave),
    progress: &mut Progress,
) -> Result<(), FrameError> {
    let mut reader = File::open(source.directory.join(&file.name))?;
    let mut hash = Xxh3::new();
    hash_prefix(&mut reader, have.bytes, &mut hash)?;
    let mut offset = have.bytes;
    loop {
        let size = file
            .bytes
            .saturating_sub(offset)
            .min(limits::SNAPSHOT_PART_BYTES as u64);
        let mut data = vec![0; size as usize];
        reader.read_exact(&mut data)?;
        hash.update(&data);
        let last = offset + size >= file.bytes;
        let checksum = if last { hash.digest() } else { 0 };
        write_frame(
            link,
            stream,
            Body::Part(SnapshotPart {
                file: position,
                offset,
                data: data.into(),
                last,
                checksum,
            }),
        )?;
        offset += size;
        progress.add(size as usize);
        if last {
            return Ok(());
        }
    }
}

/// Reads the first `bytes` of a file into `hash`, leaving the reader positioned after them.
pub(super) fn hash_prefix(reader: &mut impl Read, bytes: u64, hash: &mut Xxh3) -> io::Result<()> {
    let mut left = bytes;
    let mut buffer = vec![0; limits::SNAPSHOT_PART_BYTES];
    while left > 0 {
        let part = &mut buffer[..left.min(limits::SNAPSHOT_PART_BYTES as u64) as usize];
        reader.read_exact(part)?;
        hash.update(part);
        left -= part.len() as u64;
    }
    Ok(())
}

/// Lists a directory's files sorted by name, so that every attempt offers them in the same order.
fn list(directory: &Path) -> io::Result<Vec<SnapshotFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let file_metadata = entry.metadata()?;
        let name = entry.file_name().into_string().ok().filter(|_| file_metadata.is_file());
        let name = name.ok_or_else(|| io::Error::other(format!("{} cannot be sent", entry.path().display())))?;
        files.push(SnapshotFile {
            name,
            bytes: file_metadata.len(),
        });
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}

pub(super) fn read_frame(mut stream: &mut dyn Duplex) -> Result<Body, FrameError> {
    let frame: SnapshotFrame = frame::read_blocking(&mut stream, limits::SNAPSHOT_FRAME_BYTES_MAX)?;
    frame.body.ok_or_else(|| unexpected("an empty frame"))
}

pub(super) fn write_frame(link: &Link, stream: &mut dyn Duplex, body: Body) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    frame::put(&mut buffer, &SnapshotFrame { body: Some(body) });
    stream.write_all(&buffer)?;
    stream.flush()?;
    link.count_sent(buffer.len());
    Ok(())
}

pub(super) fn unexpected(what: &str) -> FrameError {
    FrameError::Io(io::Error::new(io::ErrorKind::InvalidData, what.to_owned()))
}
