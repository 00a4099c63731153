//! Runs the storage library on threads of its own, so that it can neither block nor crash a member.
//!
//! The library panics on some malformed responses, and makes some blocking file system calls on the calling
//! thread. It shares no state with the rest of the process, so a panic here only fails the operation.

use std::{
    any::Any,
    cell::Cell,
    fmt, io,
    sync::{Arc, LazyLock},
    thread,
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart, path::Path,
};
use tokio::{runtime::Runtime, task::JoinSet};

/// Maximum number of threads for file I/O and DNS, and thus of threads that a hung share can hold.
const BLOCKING_THREADS_MAX: usize = 32;
/// Idle time after which such a thread exits. Tokio wakes idle threads in turn, so with a longer time than between two
/// writes of the archive, all threads of the largest burst would stay, with their memory.
const BLOCKING_THREAD_IDLE: Duration = Duration::from_millis(200);
/// Maximum number of a stream's items that are handed between threads at a time.
const BATCH_ITEMS_MAX: usize = 256;

static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(BLOCKING_THREAD_IDLE)
        .thread_name("storage")
        .on_thread_start(|| IS_STORAGE_THREAD.set(true))
        .enable_all()
        .build()
});

thread_local! {
    static IS_STORAGE_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Returns true on the threads that run the storage library. A panic hook must let their panics unwind.
pub fn is_storage_thread() -> bool {
    IS_STORAGE_THREAD.get()
}

/// Runs `work` on a storage thread and waits for it.
pub fn run_blocking<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, String> {
    thread::scope(|scope| {
        let spawned = thread::Builder::new().spawn_scoped(scope, || {
            IS_STORAGE_THREAD.set(true);
            work()
        });
        let thread = spawned.map_err(|error| format!("cannot start a thread: {error}"))?;
        thread.join().map_err(|panic| describe_panic(panic.as_ref()))
    })
}

/// Runs `work` on the storage runtime. Dropping the future cancels it.
pub async fn run<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    let runtime = RUNTIME.as_ref();
    let runtime = runtime.map_err(|error| failure(format!("cannot start the storage threads: {error}")))?;
    let mut task = JoinSet::new();
    task.spawn_on(work, runtime.handle());
    match task.join_next().await.expect("one task was spawned") {
        Ok(result) => result,
        Err(error) => Err(failure(match error.try_into_panic() {
            Ok(panic) => describe_panic(panic.as_ref()),
            Err(error) => error.to_string(),
        })),
    }
}

/// Creates and polls a stream on the storage runtime.
fn run_stream<T: Send + 'static>(
    create: impl FnOnce() -> BoxStream<'static, Result<T>> + Send + 'static,
) -> BoxStream<'static, Result<T>> {
    let items = stream::once(async move { create() }).flatten().boxed();
    let batches = stream::unfold(Some(items.ready_chunks(BATCH_ITEMS_MAX)), |batches| async move {
        let mut batches = batches?;
        match run(async move { Ok((batches.next().await, batches)) }).await {
            Ok((batch, batches)) => Some((batch?, Some(batches))),
            Err(error) => Some((vec![Err(error)], None)),
        }
    });
    batches.flat_map(stream::iter).boxed()
}

fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    format!(
        "the storage client failed on unexpected credentials or an unexpected response ({})",
        text.unwrap_or("no details")
    )
}

fn failure(text: String) -> Error {
    Error::Generic {
        store: "storage",
        source: text.into(),
    }
}

/// A store whose operations run on the storage threads.
pub struct Isolated(Arc<dyn ObjectStore>);

impl Isolated {
    pub fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self(store)
    }
}

impl fmt::Display for Isolated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Omits the inner store's fields, which include credentials.
impl fmt::Debug for Isolated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[async_trait]
impl ObjectStore for Isolated {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let (store, path) = (Arc::clone(&self.0), path.clone());
        run(async move { store.put_opts(&path, payload, options).await }).await
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        let (store, path) = (Arc::clone(&self.0), path.clone());
        let upload = run(async move { store.put_multipart_opts(&path, options).await }).await?;
        Ok(Box::new(IsolatedUpload(Some(upload))))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let (store, path) = (Arc::clone(&self.0), path.clone());
        let mut response = run(async move { store.get_opts(&path, options).await }).await?;
        if let GetResultPayload::Stream(chunks) = response.payload {
            response.payload = GetResultPayload::Stream(run_stream(move || chunks));
        }
        Ok(response)
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let store = Arc::clone(&self.0);
        run_stream(move || store.delete_stream(paths))
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (store, prefix) = (Arc::clone(&self.0), prefix.cloned());
        run_stream(move || store.list(prefix.as_ref()))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        let (store, prefix, offset) = (Arc::clone(&self.0), prefix.cloned(), offset.clone());
        run_stream(move || store.list_with_offset(prefix.as_ref(), &offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let (store, prefix) = (Arc::clone(&self.0), prefix.cloned());
        run(async move { store.list_with_delimiter(prefix.as_ref()).await }).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let (store, from, to) = (Arc::clone(&self.0), from.clone(), to.clone());
        run(async move { store.copy_opts(&from, &to, options).await }).await
    }
}

/// A multipart upload whose operations run on the storage threads. It is empty after a panic or a cancellation.
#[derive(Debug)]
struct IsolatedUpload(Option<Box<dyn MultipartUpload>>);

fn upload_ended() -> Error {
    failure("the upload was interrupted".to_owned())
}

#[async_trait]
impl MultipartUpload for IsolatedUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let part = self.0.as_mut().map(|upload| upload.put_part(data));
        run(async move { part.ok_or_else(upload_ended)?.await }).boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let mut upload = self.0.take().ok_or_else(upload_ended)?;
        let (result, upload) = run(async move { Ok((upload.complete().await, upload)) }).await?;
        self.0 = Some(upload);
        result
    }

    /// Never fails: `WriteMultipart` would report that error instead of the one that caused the abort. A lifecycle rule
    /// of the bucket can remove leftover parts.
    async fn abort(&mut self) -> Result<()> {
        if let Some(mut upload) = self.0.take() {
            drop(run(async move { upload.abort().await }).await);
        }
        Ok(())
    }
}
