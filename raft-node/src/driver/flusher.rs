//! The flush thread, which does the state's slow disk work while the apply thread continues. It flushes the state,
//! makes checkpoints for lagging members and deletes obsolete files.
//!
//! It also releases memory after a burst of writes. Files are deleted in small steps, because a large deletion stalls
//! the log's fsyncs. When disk space is low, files are instead deleted at full speed before anything else is written.
//!
//! A flush writes megabytes and needs several fsyncs. Committed writes must not wait for a flush. On a stalled disk
//! they would wait for seconds, even after the cluster has elected another leader.
//!
//! `flush_policy.rs` decides when to flush.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use host::data_dir::{pinned, state_directory::StateDirectory};
use kv::{
    Applied, Flush, Store,
    engine::{
        Engine, ObsoleteFiles, {self},
    },
};
use proto::node::Membership;
use slog::{Logger, warn};

use crate::{
    allocator,
    inbox::{Bounded, Inbox, Priority::Urgent, Unbounded, Wake, WakePolicy},
    limits,
};

/// The load expected after a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedLoad {
    /// Writes will soon reuse the freed memory.
    Heavy,
    /// The writes do not fill a memtable, so the freed memory is returned to the kernel.
    Light,
}

/// Pause after each 1 MiB of file deletion. Deleting 1 MiB takes about 10% of this time. Even with the pauses, files
/// are deleted faster than new events are written.
const REMOVE_PAUSE: Duration = Duration::from_millis(5);
/// Interval between checks whether a superseded state can be deleted.
const SUPERSEDED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between a flush and the release of its memory. RocksDB reports a flush as done before its background thread
/// has freed the memtables.
const RELEASE_MEMORY_AFTER: Duration = Duration::from_secs(1);
/// Sleep time when idle. A new task ends the sleep.
const IDLE: Duration = Duration::from_hours(1);

enum Task<E> {
    /// Read the durable index, which RocksDB's automatic flushes may have advanced.
    ReadDurable(E),
    Flush(Flush<E>, E, ExpectedLoad),
    /// Flush, and make a checkpoint in this directory.
    Checkpoint(Flush<E>, E, PathBuf),
    Remove(PathBuf),
    /// Close the engine that a snapshot has replaced, once its last reader has ended. Closing an engine takes as long
    /// as a flush, so it runs on this thread.
    Supersede(E, PathBuf),
    Stop,
}

/// The result of a job of the flush thread.
#[derive(Debug, PartialEq)]
pub enum Done {
    /// The state is durable up to this entry.
    Flushed(Applied),
    /// The checkpoint's last entry and member table, or the error.
    Checkpoint(Box<Result<(Applied, Membership), String>>),
}

/// The apply thread's handle to the flush thread. Dropping it stops the thread.
pub struct Flusher<E> {
    tasks: Arc<Inbox<Task<E>>>,
    done: Receiver<Done>,
    is_busy: bool,
}

impl<E: Engine> Flusher<E> {
    /// Starts the flush thread, which wakes `apply` whenever it finishes a job.
    pub fn start(
        apply: Arc<Inbox<impl Send + 'static>>,
        is_short_of_space: impl Fn() -> bool + Send + 'static,
        logger: Logger,
    ) -> io::Result<Self> {
        let tasks = Arc::new(Inbox::new(limits::REMOVALS_WAITING_MAX));
        // At most one job runs at a time.
        let (finished, done) = sync_channel(1);
        let worker = Worker {
            tasks: Arc::clone(&tasks),
            finished,
            wake_apply: Box::new(move || apply.wake()),
            is_short_of_space: Box::new(is_short_of_space),
            reclaimed: None,
            obsolete_directories: Vec::new(),
            superseded: Vec::new(),
            release_memory_at: None,
            logger,
        };
        let thread = thread::Builder::new().name("flush".to_owned());
        thread.spawn(move || worker.run())?;
        Ok(Self {
            tasks,
            done,
            is_busy: false,
        })
    }

    /// Returns whether a job is in progress. No other job may start until it is done.
    pub fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Returns the result of the current job if it has finished.
    pub fn take_done(&mut self) -> Option<Done> {
        let done = self.done.try_recv().ok();
        self.is_busy &= done.is_none();
        done
    }

    /// Starts reading the durable index. No job may be in progress.
    pub fn poll_durable(&mut self, store: &Store<E>) {
        self.begin(Task::ReadDurable(store.engine().clone()));
    }

    /// Starts flushing at least everything applied so far. No job may be in progress.
    pub fn flush(&mut self, store: &mut Store<E>, load: ExpectedLoad) {
        self.begin(Task::Flush(store.begin_flush(), store.engine().clone(), load));
    }

    /// Starts a checkpoint of at least everything applied so far. No job may be in progress.
    pub fn checkpoint(&mut self, store: &mut Store<E>, directory: PathBuf) {
        self.begin(Task::Checkpoint(store.begin_flush(), store.engine().clone(), directory));
    }

    fn begin(&mut self, task: Task<E>) {
        assert!(!self.is_busy, "one flush or checkpoint at a time");
        self.is_busy = true;
        self.tasks.push(task, Unbounded, Wake::Now(Urgent));
    }

    /// Deletes an obsolete directory in the background.
    pub fn remove(&self, directory: PathBuf) {
        // If the queue is full, the next start deletes the directory.
        drop(self.tasks.push(Task::Remove(directory), Bounded, Wake::Now(Urgent)));
    }

    /// Closes a replaced state and deletes its directory once its last reader has ended.
    pub fn supersede(&self, engine: E, directory: PathBuf) {
        self.tasks
            .push(Task::Supersede(engine, directory), Unbounded, Wake::Now(Urgent));
    }

    /// Waits for the job in progress, if any.
    pub fn wait(&mut self) -> Option<Done> {
        let is_busy = std::mem::take(&mut self.is_busy);
        is_busy.then(|| {
            self.done
                .recv()
                .expect("the flush thread runs until its handle is dropped")
        })
    }
}

impl<E> Drop for Flusher<E> {
    fn drop(&mut self) {
        self.tasks.push(Task::Stop, Unbounded, Wake::Now(Urgent));
    }
}

/// State of the flush thread.
struct Worker<E> {
    tasks: Arc<Inbox<Task<E>>>,
    finished: SyncSender<Done>,
    wake_apply: Box<dyn Fn() + Send>,
    is_short_of_space: Box<dyn Fn() -> bool + Send>,
    /// The obsolete files of the active state, some of which may wait for a reader.
    reclaimed: Option<ObsoleteFiles>,
    /// Former states and checkpoints. They never wait, so they are deleted one after another.
    obsolete_directories: Vec<ObsoleteFiles>,
    /// The states that snapshots have replaced, with their directories. These handles outlive all readers, so no
    /// reader's thread has to close an engine.
    superseded: Vec<(E, PathBuf)>,
    /// When to return the memory freed after a burst of writes to the kernel.
    release_memory_at: Option<Instant>,
    logger: Logger,
}

impl<E: Engine> Worker<E> {
    fn run(mut self) {
        let mut tasks = Vec::new();
        loop {
            self.tasks.drain(&mut tasks, self.pause(), WakePolicy::NONE);
            for task in tasks.drain(..) {
                self.free_space_if_low();
                match task {
                    Task::ReadDurable(engine) => self.report(Done::Flushed(engine::flushed(&engine))),
                    Task::Flush(flush, engine, load) => self.flush(flush, &engine, load),
                    Task::Checkpoint(flush, engine, directory) => self.checkpoint(flush, &engine, &directory),
                    Task::Remove(directory) => self.remove(&directory),
                    Task::Supersede(engine, directory) => self.supersede(engine, directory),
                    Task::Stop => return,
                }
            }
            if self.release_memory_at.take_if(|at| *at <= Instant::now()).is_some() {
                allocator::release_freed_memory();
            }
            self.remove_superseded();
            self.free_space_if_low();
            self.step_deletions();
        }
    }

    fn step_deletions(&mut self) {
        self.reclaimed.take_if(|files| files.is_empty());
        self.obsolete_directories.retain(|files| !files.is_empty());
        for files in self.reclaimed.iter_mut().chain(self.obsolete_directories.first_mut()) {
            files.step();
        }
    }

    fn free_space_if_low(&mut self) {
        if (self.is_short_of_space)() {
            let all = self.obsolete_directories.drain(..).chain(self.reclaimed.take());
            all.for_each(ObsoleteFiles::remove);
        }
    }

    fn pause(&self) -> Duration {
        let is_all_deleted = self.reclaimed.is_none() && self.obsolete_directories.is_empty();
        let pause = match (is_all_deleted, self.superseded.is_empty()) {
            (false, _) => REMOVE_PAUSE,
            (true, false) => SUPERSEDED_CHECK_INTERVAL,
            (true, true) => IDLE,
        };
        let until = |at: Instant| at.saturating_duration_since(Instant::now());
        self.release_memory_at.map_or(IDLE, until).min(pause)
    }

    fn flush(&mut self, flush: Flush<E>, engine: &E, load: ExpectedLoad) {
        self.run_flush(flush);
        if load == ExpectedLoad::Light {
            self.release_memory_at = Some(Instant::now() + RELEASE_MEMORY_AFTER);
        }
        self.report(Done::Flushed(engine::flushed(engine)));
    }

    fn checkpoint(&mut self, flush: Flush<E>, engine: &E, directory: &Path) {
        self.run_flush(flush);
        // A failed checkpoint may have left files behind.
        let made = StateDirectory::remove(directory)
            .map_err(|error| format!("{}: {error}", directory.display()))
            .and_then(|()| engine::checkpoint(engine, directory));
        self.report(Done::Checkpoint(Box::new(made)));
    }

    fn run_flush(&mut self, flush: Flush<E>) {
        // A reclaim also returns the files that remain from earlier ones.
        let files = flush.run();
        if !files.is_empty() {
            self.reclaimed = Some(files);
        }
    }

    fn report(&self, done: Done) {
        // The send fails only during shutdown.
        drop(self.finished.send(done));
        (self.wake_apply)();
    }

    fn remove(&mut self, directory: &Path) {
        // A stale copy of a snapshot has the same directory as the state that was installed from it.
        if self.superseded.iter().any(|(_, open)| open == directory) {
            return;
        }
        match StateDirectory::give_up(directory) {
            Ok(Some(obsolete)) => self.obsolete_directories.push(obsolete),
            Ok(None) => {}
            Err(error) => {
                warn!(self.logger, "cannot remove an obsolete directory"; "path" => %directory.display(),
                    "error" => %error);
            }
        }
    }

    fn supersede(&mut self, engine: E, directory: PathBuf) {
        // These files are deleted with their directory. Their paths lead through its descriptor, which will be closed.
        self.reclaimed = None;
        self.superseded.push((engine, directory));
    }

    fn remove_superseded(&mut self) {
        let is_unused = |(engine, _): &mut (E, PathBuf)| !engine.is_shared();
        let unused: Vec<_> = self.superseded.extract_if(.., is_unused).collect();
        for (engine, directory) in unused {
            drop(engine);
            pinned::unpin(&directory);
            self.remove(&directory);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, sync::Mutex};

    use kv::{
        LogEntry, MemoryEngine, StoreOptions,
        engine::{Batch, Family, memory::MemorySnapshot},
    };
    use prost::Message;
    use proto::{
        etcdserverpb::{CompactionRequest, PutRequest},
        node::{Command, CommandBatch, Membership, command::Op},
    };

    use super::*;

    /// An engine that the test can block by holding a mutex. A flush blocks, and a checkpoint blocks after it has
    /// copied the records.
    #[derive(Clone, Default)]
    struct Gated {
        inner: MemoryEngine,
        flush: Arc<Mutex<()>>,
        checkpoint: Arc<Mutex<()>>,
        copied: Arc<Mutex<Option<MemoryEngine>>>,
        obsolete: Vec<PathBuf>,
    }

    fn store(obsolete: Vec<PathBuf>) -> (Store<Gated>, Gated) {
        let engine = Gated {
            obsolete,
            ..Gated::default()
        };
        let mut store = Store::open(engine.clone(), StoreOptions::default());
        store.bootstrap(Membership::default());
        (store, engine)
    }

    fn flusher() -> Flusher<Gated> {
        let logger = Logger::root(slog::Discard, slog::o!());
        Flusher::start(Arc::new(Inbox::<()>::new(1)), || false, logger).unwrap()
    }

    impl Engine for Gated {
        type Snapshot = MemorySnapshot;

        fn snapshot(&self) -> MemorySnapshot {
            self.inner.snapshot()
        }

        fn get(&self, family: Family, key: &[u8]) -> Option<bytes::Bytes> {
            self.inner.get(family, key)
        }

        fn multi_get(&self, family: Family, keys: &[bytes::Bytes]) -> Vec<Option<bytes::Bytes>> {
            self.inner.multi_get(family, keys)
        }

        fn write(&self, batch: &Batch) {
            self.inner.write(batch);
        }

        fn flush(&self) {
            drop(self.flush.lock());
            self.inner.flush();
        }

        fn get_persisted(&self, family: Family, key: &[u8]) -> Option<bytes::Bytes> {
            self.inner.get_persisted(family, key)
        }

        fn prepare_reclaim(&self, _: Family, _: &[u8]) {}

        fn reclaim(&self, _: Family, _: &[u8]) -> ObsoleteFiles {
            ObsoleteFiles::new(self.obsolete.clone())
        }

        fn checkpoint(&self, _: &Path) -> Result<(), String> {
            self.inner.flush();
            *self.copied.lock().unwrap() = Some(self.inner.crash());
            drop(self.checkpoint.lock());
            Ok(())
        }

        fn get_in_checkpoint(&self, _: &Path, family: Family, key: &[u8]) -> Result<Option<bytes::Bytes>, String> {
            let copied = self.copied.lock().unwrap();
            Ok(copied.as_ref().and_then(|copied| copied.get(family, key)))
        }

        fn disk_bytes(&self) -> u64 {
            self.inner.disk_bytes()
        }

        fn is_shared(&self) -> bool {
            Arc::strong_count(&self.flush) > 1
        }
    }

    fn entry(index: u64) -> LogEntry {
        LogEntry {
            index,
            term: 1,
            ..LogEntry::default()
        }
    }

    fn command(index: u64, op: Op) -> LogEntry {
        let batch = CommandBatch {
            version: proto::COMMAND_VERSION,
            commands: vec![Command::from(op)],
            ..CommandBatch::default()
        };
        let data = batch.encode_to_vec().into();
        LogEntry { data, ..entry(index) }
    }

    /// Applies 4 entries, after which the next flush reclaims files.
    fn put_and_compact(store: &mut Store<Gated>) {
        let put = PutRequest {
            key: "a".into(),
            ..PutRequest::default()
        };
        for _ in 0..3 {
            store.apply(&[command(store.applied().index + 1, Op::Put(put.clone()))]);
        }
        let compaction = CompactionRequest {
            revision: store.view().revision() - 1,
            physical: false,
        };
        store.apply(&[command(store.applied().index + 1, Op::Compact(compaction))]);
    }

    #[test]
    fn entries_are_applied_while_a_flush_hangs() {
        let (mut store, engine) = store(Vec::new());
        let mut flusher = flusher();
        let hangs = engine.flush.lock().unwrap();
        store.apply(&[entry(1)]);
        flusher.flush(&mut store, ExpectedLoad::Light);
        store.apply(&[entry(2)]);
        assert_eq!((store.applied().index, store.flushed().index), (2, 0));
        assert!(flusher.take_done().is_none() && flusher.is_busy());
        drop(hangs);
        let done = flusher.wait();
        assert!(!flusher.is_busy());
        let both = Applied { index: 2, term: 1 };
        assert_eq!(
            done,
            Some(Done::Flushed(both)),
            "a flush includes entries applied while it was starting"
        );
    }

    #[test]
    fn entries_are_applied_while_a_checkpoint_hangs() {
        let (mut store, engine) = store(Vec::new());
        let mut flusher = flusher();
        let hangs = engine.checkpoint.lock().unwrap();
        store.apply(&[entry(1)]);
        flusher.checkpoint(&mut store, PathBuf::from("/there/is/none"));
        let began = Instant::now();
        while engine.copied.lock().unwrap().is_none() {
            assert!(
                began.elapsed() < Duration::from_mins(1),
                "the checkpoint does not begin"
            );
            thread::sleep(Duration::from_millis(1));
        }
        store.apply(&[entry(2)]);
        // Simulates RocksDB's automatic flush of a full memtable.
        engine.inner.flush();
        assert_eq!((store.applied().index, store.flushed().index), (2, 2));
        assert!(flusher.take_done().is_none() && flusher.is_busy());
        drop(hangs);
        let first = Applied { index: 1, term: 1 };
        assert_eq!(
            flusher.wait(),
            Some(Done::Checkpoint(Box::new(Ok((first, Membership::default()))))),
            "a checkpoint reports the last entry that it contains"
        );
    }

    #[test]
    fn replaced_state_is_deleted_when_its_last_reader_ends() {
        let root = tempfile::tempdir().unwrap();
        let replaced = root.path().join("replaced");
        fs::create_dir(&replaced).unwrap();
        let (store, _engine) = store(Vec::new());
        let (mut flusher, reader) = (flusher(), Gated::default());
        flusher.supersede(reader.clone(), replaced.clone());
        flusher.remove(replaced.clone());
        // The second job runs after the thread has looked for states to delete.
        for _ in 0..2 {
            flusher.poll_durable(&store);
            flusher.wait();
        }
        assert!(replaced.exists());
        drop(reader);
        let began = Instant::now();
        while replaced.exists() {
            assert!(began.elapsed() < Duration::from_mins(1), "the state is still there");
            thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn repeated_flushes_do_not_starve_obsolete_file_deletion() {
        let directory = tempfile::tempdir().unwrap();
        let files: Vec<_> = (0..3).map(|number| directory.path().join(number.to_string())).collect();
        for file in &files {
            fs::write(file, "void").unwrap();
        }
        let (mut store, _engine) = store(files.clone());
        put_and_compact(&mut store);
        let mut flusher = flusher();
        flusher.flush(&mut store, ExpectedLoad::Heavy);
        flusher.wait();
        store.apply(&[entry(5)]);
        flusher.flush(&mut store, ExpectedLoad::Heavy);
        assert_eq!(flusher.wait(), Some(Done::Flushed(Applied { index: 5, term: 1 })));
        let began = Instant::now();
        while files.iter().any(|file| file.exists()) {
            assert!(began.elapsed() < Duration::from_mins(1), "some are still there");
            thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn replaced_state_leaves_no_open_descriptor() {
        let root = tempfile::tempdir().unwrap();
        let replaced = root.path().join("replaced");
        fs::create_dir(&replaced).unwrap();
        let is_open = || {
            let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
            let mut targets = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
            targets.any(|target| target.starts_with(root.path().canonicalize().unwrap()))
        };
        host::data_dir::pinned::pin(&replaced).unwrap();
        assert!(is_open());
        let flusher = flusher();
        flusher.supersede(Gated::default(), replaced);
        let began = Instant::now();
        while is_open() {
            assert!(began.elapsed() < Duration::from_mins(1), "the directory is still open");
            thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn file_with_a_reader_does_not_block_the_deletion_of_a_checkpoint() {
        let root = tempfile::tempdir().unwrap();
        let [read, link, checkpoint] = ["read", "link", "checkpoint"].map(|name| root.path().join(name));
        fs::write(&read, "void").unwrap();
        fs::hard_link(&read, link).unwrap();
        fs::create_dir(&checkpoint).unwrap();
        // Deleting the checkpoint takes 100 steps.
        let table = fs::File::create(checkpoint.join("table")).unwrap();
        table.set_len(100 << 20).unwrap();
        let (mut store, _engine) = store(vec![read]);
        let mut flusher = flusher();
        flusher.remove(checkpoint);
        let began = Instant::now();
        while table.metadata().unwrap().len() > 1 << 20 {
            assert!(
                began.elapsed() < Duration::from_mins(1),
                "the checkpoint is still there"
            );
            put_and_compact(&mut store);
            flusher.flush(&mut store, ExpectedLoad::Heavy);
            flusher.wait();
        }
    }
}
