//! Uploads, lists and downloads a timeline's snapshots.

use std::io::Write;

use aws_lc_rs::digest::{Context, Digest, SHA256, SHA256_OUTPUT_LEN};
use bytes::Bytes;
use futures_util::StreamExt;
use host::snapshots::checksum_line;
use object_store::{ObjectStoreExt, WriteMultipart, path::Path};
use proto::node::Place;

use crate::{
    Error, Export, Recipients, Timeline,
    change_object::ChangeObject,
    names::{self, SnapshotName},
    timeline::Listed,
    timeline::stored_ms,
};

/// Number of parts of a large multipart upload. S3 allows at most 10,000.
const PARTS: u64 = 9_000;
/// Maximum number of parts that are uploaded concurrently.
const CONCURRENT_PARTS: usize = 2;

/// A snapshot in an archive.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(crate) name: SnapshotName,
    pub(crate) path: Path,
    bytes: u64,
    /// When it was written, by the storage's clock. 0 if the snapshot was not listed.
    pub(crate) stored_ms: u64,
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

    /// Returns the snapshot's size in the storage.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the snapshot is an age file.
    pub fn is_encrypted(&self) -> bool {
        self.name.is_encrypted
    }

    /// Returns the last part of the snapshot's path.
    pub fn file_name(&self) -> &str {
        self.path.filename().unwrap_or_default()
    }
}

impl Timeline {
    /// Lists the snapshots in the order of the history, which does not depend on their times.
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, Error> {
        self.snapshots_from(0).await
    }

    /// Like [`Self::snapshots`], but omits those whose first change object is before `number`.
    pub(crate) async fn snapshots_from(&self, number: u64) -> Result<Vec<Snapshot>, Error> {
        let offset = (number > 0).then(|| names::snapshot(self.id, &names::padded(number)));
        let listed = self.archive.list(&names::snapshots(self.id), offset.as_ref()).await?;
        let known = listed.into_iter().filter_map(|object| {
            Some(Snapshot {
                name: SnapshotName::parse(object.location.filename()?)?,
                stored_ms: stored_ms(&object),
                path: object.location,
                bytes: object.size,
            })
        });
        let mut snapshots: Vec<_> = known.collect();
        snapshots.sort_by_key(|snapshot| snapshot.name.order());
        Ok(snapshots)
    }

    /// Finds the last change objects: at least the last one, and all that continue the newest of `snapshots`.
    pub(crate) async fn probe_last(&self, snapshots: &[Snapshot]) -> Result<Vec<Listed>, Error> {
        // The object before a snapshot has the preceding number, or the one before that if there is a gap.
        let starts = snapshots.iter().map(|snapshot| snapshot.name.number.saturating_sub(2));
        let mut starts: Vec<u64> = [0].into_iter().chain(starts).collect();
        starts.dedup();
        for from in starts.into_iter().rev() {
            let listed = self.probe_from(from).await?;
            if !listed.is_empty() {
                return Ok(listed);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the position in `snapshots` of the last one that `is_wanted`, for a search of the objects from its number
    /// on. A leader that failed to start a span can leave a snapshot whose number is too high, because the changes after
    /// it are in earlier objects. The search then starts at the snapshot before.
    pub(crate) async fn search_start(
        &self,
        snapshots: &[Snapshot],
        is_wanted: impl Fn(&Snapshot) -> bool,
    ) -> Result<Option<usize>, Error> {
        let Some(mut start) = snapshots.iter().rposition(is_wanted) else {
            return Ok(None);
        };
        let index = snapshots[start].position().index;
        while let [.., earlier, current] = &snapshots[..=start]
            && earlier.position().index <= index
        {
            let numbers = earlier.name.number.saturating_sub(1)..current.name.number;
            // In the first archive format, a wiped cluster continues the timeline with lower indexes.
            let is_past = |last: ChangeObject| last.piece.state.is_some() && last.to().index > index;
            if !self.last_intact(numbers).await?.is_some_and(is_past) {
                break;
            }
            start -= 1;
        }
        Ok(Some(start))
    }

    /// Returns whether an intact change object continues `snapshot`. A leader that was deposed during an upload may
    /// leave a snapshot that none does.
    pub(crate) async fn is_continued(&self, snapshot: &Snapshot) -> Result<bool, Error> {
        let (number, position) = (snapshot.name.number, snapshot.position());
        Ok(self.first_intact(number).await?.is_some_and(|first| {
            (first.piece.number == number && first.from().index <= position.index) || first.resumes(position)
        }))
    }

    /// Uploads a snapshot, then reads it back and compares the checksums. The checksum of an encrypted one is stored too,
    /// because the one that it contains cannot be read without a private key.
    pub(crate) async fn upload(
        &self,
        (name, writer): (SnapshotName, u32),
        export: Export,
        recipients: Option<&Recipients>,
    ) -> Result<Snapshot, Error> {
        let file_name = name.file_name(writer);
        let path = names::snapshot(self.id, &file_name);
        let failed = |error: object_store::Error| self.archive.failed("write", &path, &error);
        let parts = self.archive.store.put_multipart(&path).await.map_err(failed)?;
        let part_bytes = (export.bytes / PARTS).max(self.archive.thresholds.part_bytes_min) as usize;
        let mut parts = WriteMultipart::new_with_chunk_size(parts, part_bytes);
        let (mut written, mut bytes) = (Context::new(&SHA256), 0);
        let (mut chunks, mut encryptor) = (export.chunks, recipients.map(Recipients::encryptor));
        loop {
            let chunk: Result<Bytes, Error> = match (chunks.next().await, &mut encryptor) {
                (Some(Ok(chunk)), Some(encryptor)) => Ok(encryptor.update(&chunk)),
                (Some(chunk), _) => chunk.map_err(Error::Storage),
                (None, encryptor) => match encryptor.take() {
                    Some(encryptor) => {
                        chunks = futures_util::stream::empty().boxed();
                        Ok(encryptor.finish())
                    }
                    None => break,
                },
            };
            let capacity = parts.wait_for_capacity(CONCURRENT_PARTS).await.map_err(failed);
            match capacity.and(chunk) {
                Ok(chunk) => {
                    written.update(&chunk);
                    bytes += chunk.len() as u64;
                    parts.put(chunk);
                }
                Err(error) => {
                    // Leftover parts belong to no object, and a bucket lifecycle rule can remove them.
                    drop(parts.abort().await);
                    return Err(error);
                }
            }
        }
        let written = written.finish();
        if name.is_encrypted {
            let line = checksum_line(&written, &file_name);
            if let Err(error) = self
                .archive
                .create(&names::checksum(self.id, &file_name), line.into())
                .await
            {
                drop(parts.abort().await);
                return Err(error);
            }
        }
        parts.finish().await.map_err(failed)?;
        if self.hash(&path).await?.as_ref() != written.as_ref() {
            // If this fails too, a restore finds the damage and uses an earlier snapshot.
            drop(self.archive.remove(vec![path.clone()]).await);
            return Err(self.checksum_mismatch(&path));
        }
        Ok(Snapshot {
            name,
            path,
            bytes,
            stored_ms: 0,
        })
    }

    /// Downloads a snapshot into `to` and reports received bytes to `progress`. Verifies its trailing checksum, unless it
    /// is encrypted: then decryption verifies it.
    pub(crate) async fn download(
        &self,
        snapshot: &Snapshot,
        to: &mut (impl Write + Send),
        mut progress: impl FnMut(usize) + Send,
    ) -> Result<(), Error> {
        let path = &snapshot.path;
        let (mut checksum, mut last) = (Context::new(&SHA256), Vec::new());
        let copy = |chunk: Bytes| {
            let written = to.write_all(&chunk);
            written.map_err(|error| Error::Storage(format!("cannot write a copy of {path}: {error}")))?;
            progress(chunk.len());
            last.extend_from_slice(&chunk);
            let body = last.len().saturating_sub(SHA256_OUTPUT_LEN);
            checksum.update(&last[..body]);
            last.drain(..body);
            Ok(())
        };
        self.archive.read_chunks(path, copy).await?;
        if snapshot.is_encrypted() || checksum.finish().as_ref() == last {
            Ok(())
        } else {
            Err(self.checksum_mismatch(path))
        }
    }

    /// Verifies an encrypted snapshot against its stored checksum. Returns false if it has none, like those of 0.7.0.
    pub(crate) async fn verify_ciphertext(&self, snapshot: &Snapshot) -> Result<bool, Error> {
        let found = checksum_line(&self.hash(&snapshot.path).await?, snapshot.file_name());
        match self.archive.read(&names::checksum(self.id, snapshot.file_name())).await {
            Ok(stored) if stored == found => Ok(true),
            Ok(_) => Err(self.checksum_mismatch(&snapshot.path)),
            Err(Error::Missing(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn hash(&self, path: &Path) -> Result<Digest, Error> {
        let mut checksum = Context::new(&SHA256);
        let update = |chunk: Bytes| {
            checksum.update(&chunk);
            Ok(())
        };
        self.archive.read_chunks(path, update).await?;
        Ok(checksum.finish())
    }

    fn checksum_mismatch(&self, path: &Path) -> Error {
        Error::Corrupt(format!("{path} in {} has a checksum mismatch", self.archive.name()))
    }
}
