//! Access to an archive's storage: a directory, or an S3, Google Cloud Storage or Azure bucket.

use std::{env, fs::DirBuilder, os::unix::fs::DirBuilderExt as _, sync::Arc};

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::{
    ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutPayload, local::LocalFileSystem, parse_url_opts, path::Path,
    prefix::PrefixStore,
};
use url::Url;

use crate::Error;

/// Prefixes of the environment variables passed to the storage client, which would also accept unrelated, unprefixed
/// ones.
const ENV_PREFIXES: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];

/// A handle to an archive, which may be empty.
#[derive(Clone, Debug)]
pub struct Archive {
    pub(crate) store: Arc<dyn ObjectStore>,
    name: String,
}

impl Archive {
    /// Opens the archive in a directory or at a URL such as `s3://bucket/prefix`. Sends no request yet.
    pub fn open(location: &str) -> Result<Self, Error> {
        let store: Arc<dyn ObjectStore> = match location.split_once("://") {
            None => Arc::new(local(location)?),
            Some(("file", path)) => Arc::new(local(path)?),
            Some(_) => {
                let unusable = |why: &dyn std::fmt::Display| Error::Storage(format!("cannot use {location}: {why}"));
                let url = Url::parse(location).map_err(|error| unusable(&error))?;
                let variables =
                    env::vars().filter(|(name, _)| ENV_PREFIXES.iter().any(|known| name.starts_with(known)));
                let (bucket, prefix) = parse_url_opts(&url, variables).map_err(|error| unusable(&error))?;
                Arc::new(PrefixStore::new(bucket, prefix))
            }
        };
        Ok(Self {
            store,
            name: location.to_owned(),
        })
    }

    /// Wraps a store that is already open, such as a simulated one.
    pub fn with_store(store: Arc<dyn ObjectStore>, name: &str) -> Self {
        Self {
            store,
            name: name.to_owned(),
        }
    }

    /// Checks that the storage refuses to create an object twice. Returns [`Error::Unsupported`] if it does not.
    pub async fn probe(&self) -> Result<(), Error> {
        let path = Path::from("probe");
        self.create(&path, Bytes::new()).await?;
        if self.create(&path, Bytes::new()).await? {
            return Err(Error::Unsupported(format!("{} ignores conditional writes", self.name)));
        }
        Ok(())
    }

    /// Returns the location as it was given.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Creates an object. Returns false if it already exists.
    pub(crate) async fn create(&self, path: &Path, bytes: Bytes) -> Result<bool, Error> {
        let written = self
            .store
            .put_opts(path, PutPayload::from(bytes), PutMode::Create.into())
            .await;
        match written {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.failed("write", path, &error)),
        }
    }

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

    /// Passes an object to `each` in order. Returns [`Error::Missing`] if it does not exist.
    pub(crate) async fn read_chunks(
        &self,
        path: &Path,
        mut each: impl FnMut(Bytes) -> Result<(), Error> + Send,
    ) -> Result<(), Error> {
        let failed = |error| match error {
            object_store::Error::NotFound { .. } => Error::Missing(format!("{path} is missing from {}", self.name)),
            error => self.failed("read", path, &error),
        };
        let mut chunks = self.store.get(path).await.map_err(failed)?.into_stream();
        while let Some(chunk) = chunks.try_next().await.map_err(failed)? {
            each(chunk)?;
        }
        Ok(())
    }

    /// Returns an object's size and modification time, or `None` if it does not exist.
    pub(crate) async fn head(&self, path: &Path) -> Result<Option<ObjectMeta>, Error> {
        match self.store.head(path).await {
            Ok(object) => Ok(Some(object)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("read", path, &error)),
        }
    }

    pub(crate) async fn exists(&self, path: &Path) -> Result<bool, Error> {
        Ok(self.head(path).await?.is_some())
    }

    /// Lists the objects under `prefix`, sorted by name, starting after `offset` if given.
    pub(crate) async fn list(&self, prefix: &Path, offset: Option<&Path>) -> Result<Vec<ObjectMeta>, Error> {
        let listed = match offset {
            Some(offset) => self.store.list_with_offset(Some(prefix), offset),
            None => self.store.list(Some(prefix)),
        };
        let mut listed: Vec<_> = listed
            .try_collect()
            .await
            .map_err(|error| self.failed("list", prefix, &error))?;
        listed.sort_by(|a, b| a.location.cmp(&b.location));
        Ok(listed)
    }

    /// Lists the top-level directory names.
    pub(crate) async fn directories(&self) -> Result<Vec<String>, Error> {
        let listed = self.store.list_with_delimiter(None).await;
        let listed = listed.map_err(|error| self.failed("list", &Path::default(), &error))?;
        let names = listed.common_prefixes.iter().filter_map(|path| path.filename());
        Ok(names.map(str::to_owned).collect())
    }

    pub(crate) async fn remove(&self, paths: Vec<Path>) -> Result<(), Error> {
        for path in paths {
            match self.store.delete(&path).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("remove", &path, &error)),
            }
        }
        Ok(())
    }

    pub(crate) fn failed(&self, action: &str, path: &Path, error: &object_store::Error) -> Error {
        Error::Storage(format!("cannot {action} {path} in {}: {error}", self.name))
    }
}

fn local(path: &str) -> Result<LocalFileSystem, Error> {
    let unusable = |error: &dyn std::fmt::Display| Error::Storage(format!("cannot use the directory {path}: {error}"));
    // The archive is as sensitive as the data directory.
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| unusable(&error))?;
    let store = LocalFileSystem::new_with_prefix(path).map_err(|error| unusable(&error))?;
    Ok(store.with_fsync(true))
}
