//! Downloads that resume with a ranged read after an interruption.

use bytes::Bytes;
use futures_util::StreamExt;
use object_store::{GetOptions, ObjectMeta, path::Path};

use super::{Archive, describe};
use crate::Error;

/// Maximum number of consecutive attempts that receive nothing. Attempts that make progress are not limited.
const EMPTY_ATTEMPTS_MAX: u32 = 2;

/// The state of a download.
#[derive(Default)]
struct Progress {
    /// The object as of the first response.
    object: Option<ObjectMeta>,
    received: u64,
}

/// The reason why an attempt ended early.
enum Stop {
    Interrupted(Error),
    Failed(Error),
}

impl Archive {
    /// Reads an object into memory. Returns [`Error::Missing`] if it does not exist.
    pub(crate) async fn read(&self, path: &Path) -> Result<Bytes, Error> {
        let mut bytes = Vec::new();
        let append = |chunk: Bytes| {
            bytes.extend_from_slice(&chunk);
            Ok(())
        };
        self.read_chunks(path, append).await?;
        Ok(bytes.into())
    }

    /// Passes each byte of an object to `each` once, in order. Returns [`Error::Missing`] if it does not exist.
    pub(crate) async fn read_chunks(
        &self,
        path: &Path,
        mut each: impl FnMut(Bytes) -> Result<(), Error> + Send,
    ) -> Result<(), Error> {
        let mut progress = Progress::default();
        let mut empty_attempts = 0;
        loop {
            let before = progress.received;
            let error = match self.read_rest(path, &mut progress, &mut each).await {
                Ok(()) => return Ok(()),
                Err(Stop::Failed(error)) => return Err(error),
                Err(Stop::Interrupted(error)) => error,
            };
            empty_attempts = if progress.received > before {
                0
            } else {
                empty_attempts + 1
            };
            // The client has already retried a first request that failed.
            if progress.object.is_none() || empty_attempts == EMPTY_ATTEMPTS_MAX {
                return Err(error);
            }
        }
    }

    /// Requests the bytes that have not been received yet.
    async fn read_rest(
        &self,
        path: &Path,
        progress: &mut Progress,
        each: &mut (impl FnMut(Bytes) -> Result<(), Error> + Send),
    ) -> Result<(), Stop> {
        let stop = |error: object_store::Error| {
            if describe::is_missing_object(&error) {
                Stop::Failed(Error::Missing(format!("{path} is missing from {}", self.name)))
            } else {
                Stop::Interrupted(self.failed("read", path, &error))
            }
        };
        let unreadable = |why: &str| Error::Storage(format!("cannot read {path} in {}: {why}", self.name));
        let rest = progress.object.as_ref().map(|object| progress.received..object.size);
        let options = GetOptions::new().with_range(rest);
        let response = self.store.get_opts(path, options).await.map_err(stop)?;
        let object = progress.object.get_or_insert_with(|| response.meta.clone());
        if (object.size, &object.e_tag) != (response.meta.size, &response.meta.e_tag) {
            return Err(Stop::Failed(unreadable("it was replaced during the download")));
        }
        let size = object.size;
        let mut chunks = response.into_stream();
        while progress.received < size {
            let Some(chunk) = chunks.next().await else {
                let why = format!("the download ended after {} of {size} bytes", progress.received);
                return Err(Stop::Interrupted(unreadable(&why)));
            };
            let chunk = chunk.map_err(stop)?;
            progress.received += chunk.len() as u64;
            each(chunk).map_err(Stop::Failed)?;
        }
        Ok(())
    }
}
