//! The flush thread: all file work of the state that takes as long as the disk does, while the apply thread goes on. It
//! makes the state durable, makes checkpoints for members that lag, and removes what nobody needs any more.
//!
//! Once a burst of writes is over it also gives back the memory that the burst took. Files it removes bit by bit: all at
//! once they keep the disk from the log's syncs for as long as their removal takes. Only when space is short they go at
//! once, and before anything else is written.
//!
//! A flush is megabytes and several syncs. Whoever waits for a write that is committed must not wait for them too;
//! on a disk that hangs that was seconds, although the cluster had long had another leader.
//!
//! Not here: when a flush is due (`apply`).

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

use host::state_directory::StateDirectory;
use kv::{
    Applied, Flush, Store,
    engine::{self, Engine, Void},
};
use proto::node::Membership;
use slog::{Logger, warn};

use super::ApplyTask;
use crate::{
    allocator,
    inbox::{Inbox, WakePolicy},
    limits,
};

/// What follows a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum After {
    /// More writes: what the flush has freed will be needed again.
    Writes,
    /// Nothing for now.
    Silence,
}

/// Between two steps of a removal, of a mebibyte each: faster than events are written, and a step takes a tenth of it.
const REMOVE_PAUSE: Duration = Duration::from_millis(5);
/// How often the thread looks whether a superseded state has had its time.
const SUPERSEDED_ASK_EVERY: Duration = Duration::from_secs(1);
/// RocksDB says that a flush is over before it frees the memtables, on a thread of its own.
const GIVE_BACK_AFTER: Duration = Duration::from_secs(1);
/// With nothing to do it sleeps until it is called.
const IDLE: Duration = Duration::from_hours(1);

enum Order<E> {
    /// Look how far the state is durable: RocksDB flushes by itself, too.
    Look(E),
    Flush(Flush<E>, E, After),
    /// Flush, and make a checkpoint in this directory.
    Checkpoint(Flush<E>, E, PathBuf),
    Remove(PathBuf),
    /// Another state counts now. Close this one, which takes as long as a flush, unless a reader still holds it.
    Supersede(E, PathBuf),
    End,
}

/// What the flush thread has done.
#[derive(Debug, PartialEq)]
pub enum Done {
    /// The state is durable up to this entry.
    Flushed(Applied),
    /// The last entry in the checkpoint and the members in it, or why there is none.
    Checkpoint(Result<(Applied, Membership), String>),
}

/// The apply thread's hold on the flush thread, which ends with it.
pub struct Flusher<E> {
    orders: Arc<Inbox<Order<E>>>,
    done: Receiver<Done>,
    is_busy: bool,
}

impl<E: Engine> Flusher<E> {
    /// The flush thread calls `apply` when it has done something.
    pub fn start(
        apply: Arc<Inbox<ApplyTask>>,
        is_short_of_space: impl Fn() -> bool + Send + 'static,
        logger: Logger,
    ) -> io::Result<Self> {
        let orders = Arc::new(Inbox::new(limits::REMOVALS_WAITING_MAX));
        // One thing at a time.
        let (finished, done) = sync_channel(1);
        let worker = Worker {
            orders: Arc::clone(&orders),
            finished,
            apply,
            is_short_of_space: Box::new(is_short_of_space),
            voids: Vec::new(),
            superseded: Vec::new(),
            gives_back_at: None,
            logger,
        };
        let thread = thread::Builder::new().name("flush".to_owned());
        thread.spawn(move || worker.run())?;
        Ok(Self {
            orders,
            done,
            is_busy: false,
        })
    }

    /// Whether something is under way; the next has to wait for its end.
    pub fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// What is over since this was asked last.
    pub fn take_done(&mut self) -> Option<Done> {
        let done = self.done.try_recv().ok();
        self.is_busy &= done.is_none();
        done
    }

    /// Looks how far the state is durable; nothing may be under way.
    pub fn look(&mut self, store: &Store<E>) {
        self.begin(Order::Look(store.engine().clone()));
    }

    /// Makes durable what is applied by now, at least; nothing may be under way.
    pub fn flush(&mut self, store: &mut Store<E>, after: After) {
        self.begin(Order::Flush(store.begin_flush(), store.engine().clone(), after));
    }

    /// Makes a checkpoint of what is applied by now, at least; nothing may be under way.
    pub fn checkpoint(&mut self, store: &mut Store<E>, directory: PathBuf) {
        self.begin(Order::Checkpoint(
            store.begin_flush(),
            store.engine().clone(),
            directory,
        ));
    }

    fn begin(&mut self, order: Order<E>) {
        assert!(!self.is_busy, "one flush or checkpoint at a time");
        self.is_busy = true;
        self.orders.push_completion(order);
    }

    /// Removes a directory that nobody needs any more.
    pub fn remove(&self, directory: PathBuf) {
        // The next start finds what has no place here.
        drop(self.orders.push(Order::Remove(directory)));
    }

    /// Closes a state that does not count any more, and removes its directory when readers have had their time.
    pub fn supersede(&self, engine: E, directory: PathBuf) {
        self.orders.push_completion(Order::Supersede(engine, directory));
    }

    /// Waits for what is under way.
    pub fn wait(&mut self) -> Option<Done> {
        let is_busy = std::mem::take(&mut self.is_busy);
        is_busy.then(|| self.done.recv().expect("the flush thread outlives its orders"))
    }
}

impl<E> Drop for Flusher<E> {
    fn drop(&mut self) {
        self.orders.push_completion(Order::End);
    }
}

/// What the flush thread has.
struct Worker<E> {
    orders: Arc<Inbox<Order<E>>>,
    finished: SyncSender<Done>,
    apply: Arc<Inbox<ApplyTask>>,
    is_short_of_space: Box<dyn Fn() -> bool + Send>,
    voids: Vec<Void>,
    /// Since when.
    superseded: Vec<(Instant, PathBuf)>,
    /// When the memory of a burst goes back to the kernel.
    gives_back_at: Option<Instant>,
    logger: Logger,
}

impl<E: Engine> Worker<E> {
    fn run(mut self) {
        let mut orders = Vec::new();
        loop {
            self.orders.drain(&mut orders, self.pause(), WakePolicy::NONE);
            for order in orders.drain(..) {
                self.make_room_if_short();
                match order {
                    Order::Look(engine) => self.say(Done::Flushed(engine::flushed(&engine))),
                    Order::Flush(flush, engine, after) => self.flush(flush, &engine, after),
                    Order::Checkpoint(flush, engine, directory) => self.checkpoint(flush, &engine, &directory),
                    Order::Remove(directory) => self.remove(&directory),
                    Order::Supersede(engine, directory) => {
                        drop(engine);
                        self.superseded.push((Instant::now(), directory));
                    }
                    Order::End => return,
                }
            }
            if self.gives_back_at.take_if(|at| *at <= Instant::now()).is_some() {
                allocator::give_back_freed_memory();
            }
            self.forget_superseded();
            self.make_room_if_short();
            self.voids.retain(|void| !void.is_empty());
            if let Some(void) = self.voids.last_mut() {
                void.step();
            }
        }
    }

    fn make_room_if_short(&mut self) {
        if (self.is_short_of_space)() {
            self.voids.drain(..).for_each(Void::remove);
        }
    }

    fn pause(&self) -> Duration {
        let pause = match (self.voids.is_empty(), self.superseded.is_empty()) {
            (false, _) => REMOVE_PAUSE,
            (true, false) => SUPERSEDED_ASK_EVERY,
            (true, true) => IDLE,
        };
        let until = |at: Instant| at.saturating_duration_since(Instant::now());
        self.gives_back_at.map_or(IDLE, until).min(pause)
    }

    fn flush(&mut self, flush: Flush<E>, engine: &E, after: After) {
        self.voids.push(flush.run());
        if after == After::Silence {
            self.gives_back_at = Some(Instant::now() + GIVE_BACK_AFTER);
        }
        self.say(Done::Flushed(engine::flushed(engine)));
    }

    fn checkpoint(&mut self, flush: Flush<E>, engine: &E, directory: &Path) {
        self.voids.push(flush.run());
        // One that failed may have left some files.
        let made = StateDirectory::remove(directory)
            .map_err(|error| format!("{}: {error}", directory.display()))
            .and_then(|()| engine::checkpoint(engine, directory));
        self.say(Done::Checkpoint(made));
    }

    fn say(&self, done: Done) {
        // The apply thread is gone only when this one ends, too.
        drop(self.finished.send(done));
        self.apply.call();
    }

    fn remove(&mut self, directory: &Path) {
        match StateDirectory::give_up(directory) {
            Ok(Some(void)) => self.voids.push(void),
            Ok(None) => {}
            Err(error) => {
                warn!(self.logger, "cannot remove a directory that nobody needs"; "path" => %directory.display(),
                    "error" => %error);
            }
        }
    }

    fn forget_superseded(&mut self) {
        let is_over = |(since, _): &mut (Instant, PathBuf)| since.elapsed() >= limits::SUPERSEDED_KEPT;
        let over: Vec<_> = self.superseded.extract_if(.., is_over).collect();
        for (_, directory) in over {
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

    /// A flush waits at its gate while the test holds that, and so does a checkpoint when its rows are copied.
    #[derive(Clone, Default)]
    struct Gated {
        inner: MemoryEngine,
        flush: Arc<Mutex<()>>,
        checkpoint: Arc<Mutex<()>>,
        copied: Arc<Mutex<Option<MemoryEngine>>>,
        void: Vec<PathBuf>,
    }

    fn store(void: Vec<PathBuf>) -> (Store<Gated>, Gated) {
        let engine = Gated {
            void,
            ..Gated::default()
        };
        let mut store = Store::open(engine.clone(), StoreOptions::default());
        store.bootstrap(Membership::default());
        (store, engine)
    }

    fn flusher() -> Flusher<Gated> {
        let logger = Logger::root(slog::Discard, slog::o!());
        Flusher::start(Arc::new(Inbox::new(1)), || false, logger).unwrap()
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

        fn set_aside(&self, _: Family, _: &[u8]) {}

        fn reclaim(&self, _: Family, _: &[u8]) -> Void {
            Void::new(self.void.clone())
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

    #[test]
    fn entries_are_applied_while_a_flush_hangs() {
        let (mut store, engine) = store(Vec::new());
        let mut flusher = flusher();
        let hangs = engine.flush.lock().unwrap();
        store.apply(&[entry(1)]);
        flusher.flush(&mut store, After::Silence);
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
            "a flush takes along what came while it began"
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
        // As RocksDB does by itself when a memtable is full.
        engine.inner.flush();
        assert_eq!((store.applied().index, store.flushed().index), (2, 2));
        assert!(flusher.take_done().is_none() && flusher.is_busy());
        drop(hangs);
        let first = Applied { index: 1, term: 1 };
        assert_eq!(
            flusher.wait(),
            Some(Done::Checkpoint(Ok((first, Membership::default())))),
            "it ends where its rows end"
        );
    }

    #[test]
    fn what_a_compaction_made_void_is_removed_whatever_flushes_come_between() {
        let directory = tempfile::tempdir().unwrap();
        let files: Vec<_> = (0..3).map(|number| directory.path().join(number.to_string())).collect();
        for file in &files {
            fs::write(file, "void").unwrap();
        }
        let (mut store, _engine) = store(files.clone());
        for index in 1..=3 {
            let key = "a".into();
            let put = PutRequest {
                key,
                ..PutRequest::default()
            };
            store.apply(&[command(index, Op::Put(put))]);
        }
        let compaction = CompactionRequest {
            revision: 3,
            physical: false,
        };
        store.apply(&[command(4, Op::Compact(compaction))]);
        let mut flusher = flusher();
        flusher.flush(&mut store, After::Writes);
        flusher.wait();
        store.apply(&[entry(5)]);
        flusher.flush(&mut store, After::Writes);
        assert_eq!(flusher.wait(), Some(Done::Flushed(Applied { index: 5, term: 1 })));
        let began = Instant::now();
        while files.iter().any(|file| file.exists()) {
            assert!(began.elapsed() < Duration::from_mins(1), "some are still there");
            thread::sleep(Duration::from_millis(10));
        }
    }
}
