//! Uploads, lists and downloads an archive's snapshots, and enforces the retention period.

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

/// Minimum part size of a multipart upload. S3 allows at most 10,000 parts.
const PART_BYTES_MIN: u64 = 8 << 20;
const PARTS: u64 = 9_000;
/// Maximum number of parts that are uploaded concurrently.
const CONCURRENT_PARTS: usize = 2;

/// A complete snapshot in an archive.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(crate) name: SnapshotName,
    path: Path,
    bytes: u64,
    /// When it was written, by the storage's clock.
    stored_ms: u64,
}

impl Snapshot {
    /// Returns the snapshot's revision and log index.
    pub fn position(&self) -> Place {
        self.name.position
    }

    /// Returns the snapshot's start time, in Unix milliseconds.
    pub fn time_ms(&self) -> u64 {
        self.name.time_ms
    }

    /// Returns the snapshot's size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// A snapshot upload in progress. The snapshot is not visible until the upload finishes.
pub struct Upload {
    archive: Archive,
    path: Path,
    parts: WriteMultipart,
}

impl Upload {
    /// Appends `bytes`, waiting while too many parts are in flight.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), Error> {
        let capacity = self.parts.wait_for_capacity(CONCURRENT_PARTS).await;
        capacity.map_err(|error| self.archive.failed("write", &self.path, &error))?;
        self.parts.put(bytes);
        Ok(())
    }

    /// Aborts the upload.
    pub async fn abort(self) {
        // Leftover parts belong to no object, and a bucket lifecycle rule can remove them.
        drop(self.parts.abort().await);
    }

    /// Completes the upload, then reads the snapshot back to verify its checksum.
    pub async fn finish(self) -> Result<(), Error> {
        let Self { archive, path, parts } = self;
        let written = parts.finish().await;
        written.map_err(|error| archive.failed("write", &path, &error))?;
        archive.copy(&path, &mut std::io::sink(), |_| {}).await
    }
}

impl Archive {
    /// Starts uploading a snapshot of size `bytes`, taken at `position` and continued by change object `number`.
    pub async fn begin_snapshot(
        &self,
        cluster: u64,
        (number, position, time_ms): (u64, Place, u64),
        bytes: u64,
    ) -> Result<Upload, Error> {
        let mut random = [0; 4];
        rand::fill(&mut random).map_err(|_| Error::Storage("the system has no source of randomness".to_owned()))?;
        let name = SnapshotName {
            number,
            position,
            time_ms,
        };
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

    /// Lists a cluster's snapshots, oldest first.
    pub async fn snapshots(&self, cluster: u64) -> Result<Vec<Snapshot>, Error> {
        let listed = self.list(&names::snapshots(cluster), None).await?;
        let known = listed.into_iter().filter_map(|object| {
            Some(Snapshot {
                name: SnapshotName::parse(&object.location)?,
                path: object.location,
                bytes: object.size,
                stored_ms: object.last_modified.timestamp_millis().max(0) as u64,
            })
        });
        Ok(known.collect())
    }

    /// Downloads a snapshot into `to` and reports received bytes to `progress`.
    pub async fn download(
        &self,
        snapshot: &Snapshot,
        to: &mut impl Write,
        progress: impl FnMut(usize),
    ) -> Result<(), Error> {
        self.copy(&snapshot.path, to, progress).await
    }

    /// Copies an object into `to` and verifies its trailing checksum.
    async fn copy(&self, path: &Path, to: &mut impl Write, mut progress: impl FnMut(usize)) -> Result<(), Error> {
        let failed = |error: &object_store::Error| self.failed("read", path, error);
        let mut chunks = self
            .store
            .get(path)
            .await
            .map_err(|error| failed(&error))?
            .into_stream();
        let (mut checksum, mut last) = (Context::new(&SHA256), Vec::new());
        while let Some(chunk) = chunks.try_next().await.map_err(|error| failed(&error))? {
            let written = to.write_all(&chunk);
            written.map_err(|error| Error::Storage(format!("cannot write a copy of {path}: {error}")))?;
            progress(chunk.len());
            last.extend_from_slice(&chunk);
            let body = last.len().saturating_sub(SHA256_OUTPUT_LEN);
            checksum.update(&last[..body]);
            last.drain(..body);
        }
        if checksum.finish().as_ref() == last {
            Ok(())
        } else {
            Err(Error::Corrupt(format!(
                "{path} in {} has a checksum mismatch",
                self.name()
            )))
        }
    }

    /// Deletes the objects that are not needed to restore any point within the last `age`.
    ///
    /// A snapshot counts as old only if the members' clocks and the storage's clock agree, so one wrong clock deletes
    /// nothing early. The storage's current time is taken from the latest snapshot: call this after writing one.
    pub async fn delete_expired(&self, cluster: u64, now_ms: u64, age: Duration) -> Result<(), Error> {
        let snapshots = self.snapshots(cluster).await?;
        let storage_now_ms = snapshots.last().map_or(0, |latest| latest.stored_ms);
        let has_expired = |snapshot: &Snapshot| {
            let by_members_ms = now_ms.saturating_sub(snapshot.time_ms());
            let by_storage_ms = storage_now_ms.saturating_sub(snapshot.stored_ms);
            Duration::from_millis(by_members_ms.min(by_storage_ms)) >= age
        };
        // Keep the newest expired snapshot: it is the base for the oldest restorable state.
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
        let objects = self.list(&names::changes(cluster), None).await?;
        let is_old = |path: &Path| names::number(path).is_some_and(|number| number < needed);
        let old = objects.into_iter().map(|object| object.location).filter(is_old);
        self.remove(old.collect()).await
    }
}
