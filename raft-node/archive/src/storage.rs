//! Access to an archive's storage: a directory, or an S3, Google Cloud Storage or Azure bucket.
//!
//! ```text
//!   Archive ── Isolated ─┬─ Directory                 `location` chooses one of the two
//!                        └─ bucket client ── http     configured by `settings` and `aws_profile`
//! ```
//! An operation retries for a few seconds at most. Longer backoff is up to the caller.

mod aws_profile;
mod aws_renewal;
mod bucket;
mod describe;
mod directory;
mod download;
mod http;
mod isolated;
mod location;
mod marker;
mod new_file;
mod numbered;
mod settings;
#[cfg(test)]
mod tests;

use std::{
    env,
    ffi::OsString,
    sync::{Arc, atomic::AtomicBool},
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutPayload, path::Path};

use self::{directory::Directory, isolated::Isolated, location::Location};
pub use self::{isolated::is_storage_thread, location::parse_directory};
use crate::Error;

/// Name of the only object that [`Archive::probe`] writes.
const PROBE: &str = "dipper-probe";

/// A handle to an archive, which may be empty.
#[derive(Clone, Debug)]
pub struct Archive {
    pub(crate) store: Arc<dyn ObjectStore>,
    /// The store again, if it is a directory.
    directory: Option<Directory>,
    /// False for a directory and for a simulated store.
    is_bucket: bool,
    /// See `marker`.
    expects_marker: Arc<AtomicBool>,
    name: String,
    warnings: Vec<String>,
    pub(crate) thresholds: Thresholds,
}

/// The sizes at which requests to the storage are divided or replaced. Only tests change them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Thresholds {
    /// Minimum part size of a multipart upload.
    pub part_bytes_min: u64,
    /// Number of objects per delete request. S3 allows 1,000.
    pub deletes_max: u64,
    /// Number of new objects above which listing them is cheaper than probing their numbers.
    pub probes_max: u64,
}

impl Archive {
    /// Opens the archive in a directory or at a URL such as `s3://bucket/prefix`.
    ///
    /// Validates the location and the storage's environment variables, but does not access the storage yet.
    pub fn open(location: &str) -> Result<Self, Error> {
        Self::open_with(location, env::vars_os())
    }

    /// Like [`Archive::open`], but takes `variables` instead of the process's environment.
    pub fn open_with(
        location: &str,
        variables: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>,
    ) -> Result<Self, Error> {
        let mut warnings = Vec::new();
        if location.starts_with("file://") && !location.starts_with("file:///") {
            warnings.push(format!(
                "{location} is relative to the working directory; an absolute path needs file:///"
            ));
        }
        let mut directory = None;
        let store: Arc<dyn ObjectStore> = match Location::parse(location).map_err(Error::Storage)? {
            Location::Directory(root) => Arc::new(directory.insert(Directory::new(root)).clone()),
            Location::Bucket(bucket) => {
                let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into()));
                let variables = variables.collect();
                let opened = isolated::run_blocking(|| bucket::open(&bucket, &variables, &mut warnings));
                opened.flatten().map_err(Error::Storage)?
            }
        };
        Ok(Self {
            is_bucket: directory.is_none(),
            directory,
            warnings,
            ..Self::with_store(Arc::new(Isolated::new(store)), location)
        })
    }

    /// Wraps a store that is already open, such as a simulated one. Its operations run on the caller's task, and the
    /// archive adds no timers.
    pub fn with_store(store: Arc<dyn ObjectStore>, name: &str) -> Self {
        Self {
            store,
            directory: None,
            is_bucket: false,
            expects_marker: Arc::default(),
            name: name.to_owned(),
            warnings: Vec::new(),
            thresholds: Thresholds {
                part_bytes_min: 8 << 20,
                deletes_max: 1_000,
                probes_max: 32,
            },
        }
    }

    /// Returns the location as it was given.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the archive's directory, unless it is in a bucket.
    pub fn directory(&self) -> Option<&std::path::Path> {
        self.directory.as_ref().map(Directory::path)
    }

    /// Returns a message for each accepted setting that is probably a mistake.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Checks that the storage can be written, read and listed, and that it refuses to create an object twice.
    ///
    /// Returns [`Error::Unsupported`] if it rejects or ignores conditional writes. Leaves one small object behind, and
    /// needs no permission to delete.
    pub async fn probe(&self) -> Result<(), Error> {
        let path = Path::from(PROBE);
        let text = Bytes::from_static(b"Dipper uses this object to check that the storage prevents overwrites.\n");
        if self.create(&path, text.clone()).await? && self.create(&path, text).await? {
            return Err(self.unsupported("ignores conditional writes (If-None-Match)"));
        }
        // The client takes any 409 response to mean that the object exists.
        if !self.exists(&path).await? {
            return Err(Error::Storage(format!(
                "cannot write {PROBE} in {}: the object does not exist after the write, which was dropped or refused as \
                 a conflict (409). Check the state of the bucket, and any proxy in front of it",
                self.name
            )));
        }
        self.directories().await?;
        if self.is_bucket {
            self.probe_offset().await?;
        }
        Ok(())
    }

    /// Checks that a listing from just before [`PROBE`] finds an object. Some servers return none after any offset.
    async fn probe_offset(&self) -> Result<(), Error> {
        let offset = Path::from(&PROBE[..PROBE.len() - 1]);
        match self.store.list_with_offset(None, &offset).next().await {
            Some(Ok(_)) => Ok(()),
            Some(Err(error)) => Err(self.failed("list", &Path::default(), &error)),
            None => Err(Error::Storage(format!(
                "cannot list objects in {}: a listing that starts at a name omits the later objects, so a restore would \
                 miss changes. Use another storage, or a directory",
                self.name
            ))),
        }
    }

    /// Creates an object atomically. Returns false if it already exists.
    ///
    /// If a response is lost and the request is retried, the existing object can be the one that this call wrote.
    pub(crate) async fn create(&self, path: &Path, bytes: Bytes) -> Result<bool, Error> {
        let written = self
            .store
            .put_opts(path, PutPayload::from(bytes), PutMode::Create.into())
            .await;
        match written {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) if describe::rejects_conditional_writes(&error) => {
                let cause = describe::with_causes(&error);
                Err(self.unsupported(&format!("rejects conditional writes ({cause})")))
            }
            Err(error) => Err(self.failed("write", path, &error)),
        }
    }

    /// Returns an object's size and modification time, or `None` if it does not exist.
    pub(crate) async fn head(&self, path: &Path) -> Result<Option<ObjectMeta>, Error> {
        match self.store.head(path).await {
            Ok(object) => Ok(Some(object)),
            Err(error) if describe::is_missing_object(&error) => Ok(None),
            Err(error) => Err(self.failed("read", path, &error)),
        }
    }

    pub(crate) async fn exists(&self, path: &Path) -> Result<bool, Error> {
        Ok(self.head(path).await?.is_some())
    }

    /// Lists the objects under `prefix`, sorted by name, starting after `offset` if given.
    pub(crate) async fn list(&self, prefix: &Path, offset: Option<&Path>) -> Result<Vec<ObjectMeta>, Error> {
        let mut listed = self.list_unsorted(prefix, offset, Some).await?;
        listed.sort_by(|a, b| a.location.cmp(&b.location));
        Ok(listed)
    }

    /// Like [`Self::list`], but unsorted. It keeps only what `parse` returns, because a listing can have millions of objects.
    pub(crate) async fn list_unsorted<T>(
        &self,
        prefix: &Path,
        offset: Option<&Path>,
        parse: impl Fn(ObjectMeta) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        let mut objects = match offset {
            Some(offset) => self.store.list_with_offset(Some(prefix), offset),
            None => self.store.list(Some(prefix)),
        };
        let mut listed = Vec::new();
        while let Some(object) = objects.next().await {
            let object = object.map_err(|error| self.failed("list", prefix, &error))?;
            // Some servers ignore the offset.
            if offset.is_none_or(|offset| object.location > *offset) {
                listed.extend(parse(object));
            }
        }
        Ok(listed)
    }

    /// Returns the number and size of each object under `prefix` from `from` on, if that is possible without a listing
    /// and cheaper than one. `name` gives the last part of a number's path.
    pub(crate) async fn probe_numbered(
        &self,
        prefix: &Path,
        from: u64,
        name: fn(u64) -> String,
    ) -> Result<Option<Vec<(u64, u64)>>, Error> {
        let Some(directory) = self.directory.clone() else {
            return Ok(None);
        };
        let probed = isolated::run(directory.probe_numbered(prefix.clone(), from, name)).await;
        probed.map_err(|error| self.failed("list", prefix, &error))
    }

    /// Lists the top-level directory names.
    pub(crate) async fn directories(&self) -> Result<Vec<String>, Error> {
        let listed = self.store.list_with_delimiter(None).await;
        let listed = listed.map_err(|error| self.failed("list", &Path::default(), &error))?;
        self.check_marker().await?;
        let names = listed.common_prefixes.iter().filter_map(|path| path.filename());
        Ok(names.map(str::to_owned).collect())
    }

    /// Deletes objects in bulk and in no particular order. After an error, any subset of them may be left.
    pub(crate) async fn remove(&self, paths: Vec<Path>) -> Result<(), Error> {
        let what = match &paths[..] {
            [] => return Ok(()),
            [only] => only.to_string(),
            [first, more @ ..] => format!("{first} and {} more objects", more.len()),
        };
        let mut results = self.store.delete_stream(stream::iter(paths).map(Ok).boxed());
        while let Some(result) = results.next().await {
            match result {
                Err(error) if !describe::is_missing_object(&error) => {
                    return Err(self.failed_to(&format!("remove {what}"), &error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Converts an error of the storage, keeping its chain of causes.
    pub(crate) fn failed(&self, action: &str, path: &Path, error: &object_store::Error) -> Error {
        let what = if path.is_root() { "objects" } else { path.as_ref() };
        self.failed_to(&format!("{action} {what}"), error)
    }

    fn failed_to(&self, action: &str, error: &object_store::Error) -> Error {
        let cause = describe::with_causes(error);
        let advice = describe::advice(&cause);
        Error::Storage(format!("cannot {action} in {}: {cause}{advice}", self.name))
    }

    fn unsupported(&self, behaviour: &str) -> Error {
        Error::Unsupported(format!(
            "the storage of {} {behaviour}, so two members could overwrite each other's backups. Use a storage that \
             supports them, or a directory",
            self.name
        ))
    }
}
