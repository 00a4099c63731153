//! An archive in a directory, such as a mounted share.
//!
//! This differs from the library's `LocalFileSystem` in that opening does no I/O, creating an object needs no hard
//! links, and a listing fails if it cannot examine a file instead of omitting it.

use std::{
    fmt,
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{
    StreamExt, TryFutureExt,
    stream::{self, BoxStream},
};
use object_store::{
    CopyOptions, Error, Extensions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, local::LocalFileSystem,
    path::Path,
};
use tokio::sync::OnceCell;

use super::{
    new_file,
    numbered::{self, unless_missing},
};

/// Size of one read from a file.
const CHUNK_BYTES: u64 = 1 << 20;

/// A store in a directory, which is created on first use.
#[derive(Clone, Debug)]
pub struct Directory {
    path: PathBuf,
    opened: Arc<OnceCell<Opened>>,
}

#[derive(Debug)]
struct Opened {
    /// The canonical path.
    root: PathBuf,
    files: LocalFileSystem,
}

impl Directory {
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            opened: Arc::default(),
        }
    }

    pub fn path(&self) -> &std::path::Path {
        &self.path
    }

    async fn open(&self) -> Result<&Opened> {
        let open = || {
            let path = self.path.clone();
            blocking(move || {
                new_file::create_root(&path)?;
                let root = path.canonicalize()?;
                // As in a bucket, a prefix ends with its last object. An empty directory would count as a timeline.
                let files = LocalFileSystem::new_with_prefix(&root)?.with_automatic_cleanup(true);
                let files = files.with_fsync(true);
                Ok(Opened { root, files })
            })
        };
        self.opened.get_or_try_init(open).await
    }

    /// Runs [`numbered::probe`] on the directory `prefix`.
    pub async fn probe_numbered(
        self,
        prefix: Path,
        from: u64,
        name: fn(u64) -> String,
    ) -> Result<Option<Vec<(u64, u64)>>> {
        let directory = self.open().await?.root.join(prefix.as_ref());
        blocking(move || numbered::probe(&directory, from, name)).await
    }

    fn list_after(&self, prefix: Option<&Path>, offset: String) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix) = (self.clone(), prefix.map_or_default(Path::to_string));
        let list = async move {
            let root = this.open().await?.root.clone();
            let objects = blocking(move || list_files(&root, prefix, &offset)).await?;
            Ok(stream::iter(objects).map(Ok))
        };
        list.try_flatten_stream().boxed()
    }
}

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())
    }
}

#[async_trait]
impl ObjectStore for Directory {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let opened = self.open().await?;
        if options.mode != PutMode::Create {
            return opened.files.put_opts(path, payload, options).await;
        }
        let (root, name) = (opened.root.clone(), path.to_string());
        let create = move || new_file::create(&root, &name, &Bytes::from(payload), &new_file::PRIMITIVES);
        if !blocking(create).await? {
            return Err(Error::AlreadyExists {
                path: path.to_string(),
                source: "the file exists".into(),
            });
        }
        Ok(PutResult {
            e_tag: None,
            version: None,
            extensions: Extensions::default(),
        })
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        let opened = self.open().await?;
        // The library creates directories, and the upload's temporary file, readable by everyone.
        let (root, target) = (opened.root.clone(), opened.files.path_to_filesystem(path)?);
        let parent = blocking(move || new_file::create_parent(&root, &target).map(PathBuf::from)).await?;
        let upload = opened.files.put_multipart_opts(path, options).await?;
        blocking(move || new_file::restrict_temporary_files(&parent)).await?;
        Ok(upload)
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let mut response = self.open().await?.files.get_opts(path, options).await?;
        if let GetResultPayload::File(file, _) = response.payload {
            response.payload = GetResultPayload::Stream(read_range(file, response.range.clone()));
        }
        Ok(response)
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let delete = async move { Ok(this.open().await?.files.delete_stream(paths)) };
        delete.try_flatten_stream().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_after(prefix, String::new())
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_after(prefix, offset.to_string())
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let mut listed = self.open().await?.files.list_with_delimiter(prefix).await?;
        listed.common_prefixes.retain(|path| path.as_ref() != new_file::PENDING);
        Ok(listed)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.open().await?.files.copy_opts(from, to, options).await
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    let result = tokio::task::spawn_blocking(work).await?;
    result.map_err(|error| Error::Generic {
        store: "directory",
        source: error.into(),
    })
}

/// Reads in larger chunks than the library, and fails if the file shrinks.
fn read_range(file: File, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
    let file = Arc::new(file);
    let end = range.end;
    let read = move |offset: u64| {
        let file = Arc::clone(&file);
        blocking(move || {
            let mut chunk = vec![0; CHUNK_BYTES.min(end - offset) as usize];
            file.read_exact_at(&mut chunk, offset)?;
            Ok(Bytes::from(chunk))
        })
    };
    stream::iter(range.step_by(CHUNK_BYTES as usize)).then(read).boxed()
}

/// Lists the files under `prefix` whose names sort after `offset`. Earlier files cost no `stat` call.
fn list_files(root: &std::path::Path, prefix: String, offset: &str) -> io::Result<Vec<ObjectMeta>> {
    let mut objects = Vec::new();
    let mut directories = vec![prefix];
    while let Some(directory) = directories.pop() {
        let Some(entries) = unless_missing(fs::read_dir(root.join(&directory)))? else {
            continue;
        };
        let separator = if directory.is_empty() { "" } else { "/" };
        for entry in entries {
            let entry = entry?;
            let file_name = entry.file_name();
            // Names with `#` are temporary files.
            let Some(file_name) = file_name.to_str().filter(|name| !name.contains('#')) else {
                continue;
            };
            let name = [&directory, separator, file_name].concat();
            // If the offset starts with this name, it may be a directory that holds later files.
            if name.as_str() <= offset && !offset.starts_with(&name) {
                continue;
            }
            let Some(metadata) = unless_missing(fs::metadata(entry.path()))? else {
                continue;
            };
            if metadata.is_dir() {
                directories.push(name);
            } else if let (true, Ok(location)) = (name.as_str() > offset, Path::parse(&name)) {
                objects.push(ObjectMeta {
                    location,
                    last_modified: metadata.modified()?.into(),
                    size: metadata.len(),
                    e_tag: None,
                    version: None,
                });
            }
        }
    }
    Ok(objects)
}
