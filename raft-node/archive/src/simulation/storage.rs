//! An in-memory object store with its own clock, which fails requests and reorders concurrent ones.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, UNIX_EPOCH},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, stream, stream::BoxStream};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart, path::Path,
};

use super::Random;
use crate::Archive;

/// The kinds of requests that can be refused separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    Read,
    Put,
    Upload,
    Delete,
}

#[derive(Debug, Default)]
pub struct State {
    /// Content and modification time by path.
    pub objects: BTreeMap<Path, (Bytes, u64)>,
    pub now_ms: u64,
    pub refused: Vec<Request>,
    /// Probability that a request fails, in percent. Half of the failed writes take effect.
    pub failure_percent: u64,
    pub random: Random,
    /// Number of requests plus number of listed objects.
    pub cost: usize,
    pub uploads: usize,
    /// The seed that selects tiny thresholds for archives in this storage. `None` keeps the real ones.
    pub thresholds_seed: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub struct Storage(Arc<Mutex<State>>);

fn injected() -> Error {
    Error::Generic {
        store: "simulated",
        source: "injected failure".into(),
    }
}

fn meta(path: &Path, (bytes, stored_ms): &(Bytes, u64)) -> ObjectMeta {
    ObjectMeta {
        location: path.clone(),
        last_modified: (UNIX_EPOCH + Duration::from_millis(*stored_ms)).into(),
        size: bytes.len() as u64,
        e_tag: Some("0".to_owned()),
        version: None,
    }
}

impl Storage {
    pub fn archive(&self) -> Archive {
        let mut archive = Archive::with_store(Arc::new(self.clone()), "simulated");
        if let Some(mut random) = self.state().thresholds_seed.map(Random) {
            let thresholds = &mut archive.thresholds;
            for (threshold, tiny) in [
                (&mut thresholds.part_bytes_min, 10_000),
                (&mut thresholds.deletes_max, 3),
                (&mut thresholds.probes_max, 1),
            ] {
                *threshold = [tiny, *threshold][random.below(2) as usize];
            }
        }
        archive
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no test has panicked")
    }

    /// Lets other tasks run, then decides whether the request is executed and whether its response arrives.
    async fn execute<T>(&self, request: Request, work: impl FnOnce(&mut State) -> Result<T>) -> Result<T> {
        let yields = self.state().random.below(3);
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
        let mut state = self.state();
        state.cost += 1;
        let roll = state.random.below(200);
        if state.refused.contains(&request) || roll < state.failure_percent {
            return Err(injected());
        }
        let result = work(&mut state);
        if roll < 2 * state.failure_percent {
            return Err(injected());
        }
        result
    }

    async fn write(&self, request: Request, path: &Path, bytes: Bytes, must_be_new: bool) -> Result<PutResult> {
        self.execute(request, |state| {
            if must_be_new && state.objects.contains_key(path) {
                return Err(Error::AlreadyExists {
                    path: path.to_string(),
                    source: "exists".into(),
                });
            }
            state.uploads += usize::from(request == Request::Upload);
            state.objects.insert(path.clone(), (bytes, state.now_ms));
            Ok(())
        })
        .await?;
        Ok(PutResult {
            e_tag: None,
            version: None,
            extensions: object_store::Extensions::default(),
        })
    }
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated")
    }
}

#[async_trait]
impl ObjectStore for Storage {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let must_be_new = options.mode == PutMode::Create;
        self.write(Request::Put, path, payload.into(), must_be_new).await
    }

    async fn put_multipart_opts(&self, path: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.execute(Request::Upload, |_| Ok(())).await?;
        Ok(Box::new(Upload {
            storage: self.clone(),
            path: path.clone(),
            bytes: Vec::new(),
        }))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let not_found = || Error::NotFound {
            path: path.to_string(),
            source: "not found".into(),
        };
        let read = |state: &mut State| state.objects.get(path).cloned().ok_or_else(not_found);
        let object = self.execute(Request::Read, read).await?;
        let size = object.0.len() as u64;
        let range = match options.range {
            Some(range) => range.as_range(size).map_err(|_| injected())?,
            None => 0..size,
        };
        let bytes = object.0.slice(range.start as usize..range.end as usize);
        Ok(GetResult {
            payload: GetResultPayload::Stream(stream::iter([Ok(bytes)]).boxed()),
            meta: meta(path, &object),
            range,
            attributes: object_store::Attributes::default(),
            extensions: object_store::Extensions::default(),
        })
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let storage = self.clone();
        let delete = move |path: Result<Path>| {
            let storage = storage.clone();
            async move {
                let path = path?;
                let remove = |state: &mut State| Ok(state.objects.remove(&path));
                storage.execute(Request::Delete, remove).await?;
                Ok(path)
            }
        };
        paths.then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_with_offset(prefix, &Path::default())
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        let (storage, prefix) = (self.clone(), prefix.cloned().unwrap_or_default());
        let offset = offset.clone().max(prefix.clone());
        let list = move |state: &mut State| {
            let later = state.objects.range(&offset..).filter(|(path, _)| **path != offset);
            let within = later.take_while(|(path, _)| path.prefix_matches(&prefix));
            let listed: Vec<_> = within.map(|(path, object)| Ok(meta(path, object))).collect();
            state.cost += listed.len();
            Ok(listed)
        };
        let listed = async move { storage.execute(Request::Read, list).await };
        let items = |listed: Result<Vec<_>>| stream::iter(listed.unwrap_or_else(|error| vec![Err(error)]));
        stream::once(listed).flat_map(items).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        assert!(prefix.is_none(), "the archive lists only its top-level directories");
        let list = |state: &mut State| {
            let first = |path: &Path| Some(Path::from(path.as_ref().split_once('/')?.0));
            let mut directories: Vec<_> = state.objects.keys().filter_map(first).collect();
            directories.dedup();
            Ok(directories)
        };
        Ok(ListResult {
            common_prefixes: self.execute(Request::Read, list).await?,
            objects: Vec::new(),
            extensions: object_store::Extensions::default(),
        })
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("the archive copies nothing")
    }
}

#[derive(Debug)]
struct Upload {
    storage: Storage,
    path: Path,
    bytes: Vec<u8>,
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        self.bytes.extend_from_slice(&Bytes::from(data));
        Box::pin(async { Ok(()) })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let bytes = std::mem::take(&mut self.bytes).into();
        self.storage.write(Request::Upload, &self.path, bytes, false).await
    }

    async fn abort(&mut self) -> Result<()> {
        Ok(())
    }
}
