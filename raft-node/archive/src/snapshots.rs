//! Snapshots in an archive: how one is written, read back, and chosen; and what goes when it is old.

use std::{io::Write, time::Duration};

use aws_lc_rs::{
    digest::{Context, SHA256, SHA256_OUTPUT_LEN},
    rand,
};
use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::{ObjectStoreExt, WriteMultipart, path::Path};
use proto::node::Place;

use crate::{
    Archive, Error,
    names::{self, SnapshotName},
};

/// Parts are as large at least; S3 takes 10,000 of them.
const PART_BYTES_MIN: u64 = 8 << 20;
const PARTS: u64 = 9_000;
/// Parts that are on their way at once.
const PARTS_AT_ONCE: usize = 2;

/// A whole one.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(crate) name: SnapshotName,
    path: Path,
    bytes: u64,
    /// When it was written, by the storage's clock.
    stored_ms: u64,
}

impl Snapshot {
    /// How far it is.
    pub fn place(&self) -> Place {
        self.name.place
    }

    /// When it was begun, in milliseconds since 1970.
    pub fn time_ms(&self) -> u64 {
        self.name.time_ms
    }

    /// Its size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// One that is being written. It is not there before its end.
pub struct Upload {
    archive: Archive,
    path: Path,
    parts: WriteMultipart,
}

impl Upload {
    /// Adds some bytes; waits while much is on its way.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), Error> {
        let room = self.parts.wait_for_capacity(PARTS_AT_ONCE).await;
        room.map_err(|error| self.archive.failed("write", &self.path, &error))?;
        self.parts.put(bytes);
        Ok(())
    }

    /// Takes back what was written.
    pub async fn give_up(self) {
        // Whatever stays belongs to no object, and buckets forget it if they are told to.
        drop(self.parts.abort().await);
    }

    /// Gives it its name, and reads all of it again.
    pub async fn finish(self) -> Result<(), Error> {
        let Self { archive, path, parts } = self;
        let written = parts.finish().await;
        written.map_err(|error| archive.failed("write", &path, &error))?;
        archive.copy(&path, &mut std::io::sink(), |_| {}).await
    }
}

impl Archive {
    /// Begins a snapshot of so many bytes of a state at `place`, behind which the object `number` comes.
    pub async fn begin_snapshot(
        &self,
        cluster: u64,
        (number, place, time_ms): (u64, Place, u64),
        bytes: u64,
    ) -> Result<Upload, Error> {
        let mut random = [0; 4];
        rand::fill(&mut random).map_err(|_| Error::Storage("the system has no source of randomness".to_owned()))?;
        let name = SnapshotName { number, place, time_ms };
        let path = name.path(cluster, u32::from_le_bytes(random));
        let parts = self.store.put_multipart(&path).await;
        let parts = parts.map_err(|error| self.failed("write", &path, &error))?;
        let part_bytes = (bytes / PARTS).max(PART_BYTES_MIN) as usize;
        Ok(Upload {
            archive: self.clone(),
            path,
            parts: WriteMultipart::new_with_chunk_size(parts, part_bytes),
        })
    }

    /// The snapshots of a cluster, the latest last.
    pub async fn snapshots(&self, cluster: u64) -> Result<Vec<Snapshot>, Error> {
        let listed = self.list(&names::snapshots(cluster), None).await?;
        let known = listed.into_iter().filter_map(|object| {
            Some(Snapshot {
                name: SnapshotName::of(&object.location)?,
                path: object.location,
                bytes: object.size,
                stored_ms: object.last_modified.timestamp_millis().max(0) as u64,
            })
        });
        Ok(known.collect())
    }

    /// Copies a snapshot to a file, and tells how many bytes have come.
    pub async fn download(
        &self,
        snapshot: &Snapshot,
        to: &mut impl Write,
        progress: impl FnMut(usize),
    ) -> Result<(), Error> {
        self.copy(&snapshot.path, to, progress).await
    }

    /// Fails if the checksum at its end is another one.
    async fn copy(&self, path: &Path, to: &mut impl Write, mut progress: impl FnMut(usize)) -> Result<(), Error> {
        let failed = |error: &object_store::Error| self.failed("read", path, error);
        let mut pieces = self
            .store
            .get(path)
            .await
            .map_err(|error| failed(&error))?
            .into_stream();
        let (mut sum, mut last) = (Context::new(&SHA256), Vec::new());
        while let Some(piece) = pieces.try_next().await.map_err(|error| failed(&error))? {
            let written = to.write_all(&piece);
            written.map_err(|error| Error::Storage(format!("cannot write a copy of {path}: {error}")))?;
            progress(piece.len());
            last.extend_from_slice(&piece);
            let body = last.len().saturating_sub(SHA256_OUTPUT_LEN);
            sum.update(&last[..body]);
            last.drain(..body);
        }
        if sum.finish().as_ref() == last {
            Ok(())
        } else {
            Err(Error::Damaged(format!(
                "{path} in {} has another checksum",
                self.name()
            )))
        }
    }

    /// Removes what nobody needs to make a state again that is no older than `age`.
    ///
    /// A snapshot counts as old only if the members' clocks and the storage's clock agree, so one wrong clock deletes
    /// nothing early. The storage's current time is taken from the latest snapshot: call this after writing one.
    pub async fn forget(&self, cluster: u64, now_ms: u64, age: Duration) -> Result<(), Error> {
        let snapshots = self.snapshots(cluster).await?;
        let storage_now_ms = snapshots.last().map_or(0, |latest| latest.stored_ms);
        let has_expired = |snapshot: &Snapshot| {
            let by_members_ms = now_ms.saturating_sub(snapshot.time_ms());
            let by_storage_ms = storage_now_ms.saturating_sub(snapshot.stored_ms);
            Duration::from_millis(by_members_ms.min(by_storage_ms)) >= age
        };
        // The last one that is as old: from there the oldest state that is wanted is made.
        let Some(first) = snapshots.iter().rposition(has_expired) else {
            return Ok(());
        };
        let needed = snapshots[first].name.number;
        self.remove(
            snapshots
                .into_iter()
                .take(first)
                .map(|snapshot| snapshot.path)
                .collect(),
        )
        .await?;
        let pieces = self.list(&names::changes(cluster), None).await?;
        let is_old = |path: &Path| names::number(path).is_some_and(|number| number < needed);
        let old = pieces.into_iter().map(|object| object.location).filter(is_old);
        self.remove(old.collect()).await
    }
}
