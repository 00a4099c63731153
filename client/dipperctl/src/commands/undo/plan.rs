//! The plan of an undo: its writes by wave and then by key, kept in a file.
//!
//! ```text
//!   magic | progress: 4 x u64 | scope | step | step | ...      scope and steps: a u32 length, then protobuf
//! ```
//! Progress is rewritten in place after each batch, without an fsync. If it lags after a crash, some steps are
//! sent again, and their guards reject them.

use std::{
    collections::VecDeque,
    env,
    fs::{self, File},
    io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write},
    os::unix::fs::{FileExt, MetadataExt},
    path::{self, Path, PathBuf},
};

use bytes::Bytes;
use prost::Message;
use proto::KeyRange;

use super::{
    namespace::Namespace,
    order::{self, Node},
    step::{BATCH_BYTES, BATCH_STEPS_MAX, Step, take_batch},
};
use crate::failure::{Exit, Failure};

const MAGIC: &[u8] = b"dipper undo plan 1\n";
const PROGRESS_BYTES: usize = 32;
const NAME_PREFIX: &str = "dipperctl-undo-";
/// The directory for temporary files that a reboot does not clear.
const PERSISTENT_TMP: &str = "/var/tmp";

/// The cluster and key range that a plan is for.
#[derive(Clone, PartialEq, Message)]
pub struct Scope {
    #[prost(uint64, tag = "1")]
    pub cluster_id: u64,
    /// The cluster's revision when the command started. Later changes are never overwritten.
    #[prost(int64, tag = "2")]
    pub start_revision: i64,
    #[prost(bytes = "bytes", tag = "3")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    pub range_end: Bytes,
    /// The wave of the last step.
    #[prost(uint32, tag = "5")]
    pub last_wave: u32,
    #[prost(message, optional, tag = "6")]
    pub namespace: Option<Namespace>,
    /// Whether the namespace is gone or terminating. The plan then has a step for each of its past objects.
    #[prost(bool, tag = "7")]
    pub repeats: bool,
}

impl Scope {
    /// Returns whether a plan with this scope can continue on a cluster with this ID and revision.
    pub fn suits(&self, cluster_id: u64, revision: i64) -> bool {
        self.cluster_id == cluster_id && self.start_revision <= revision
    }

    fn overlaps(&self, other: &Self) -> bool {
        let are_apart = self.namespace.is_some() && other.namespace.is_some() && self.namespace != other.namespace;
        !are_apart && self.keys().overlaps(&other.keys())
    }

    pub fn keys(&self) -> KeyRange {
        KeyRange::new(self.key.clone(), self.range_end.clone())
    }
}

/// The part of a plan that has been executed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// Number of steps in the plan.
    pub steps: u64,
    pub restored: u64,
    /// Number of keys that could not be written.
    pub refused: u64,
    /// File offset of the first step that is not finished.
    pub offset: u64,
}

/// A plan that has not been confirmed. Its file has no name, so it disappears however the process exits.
pub struct Draft {
    file: BufWriter<File>,
    directory: PathBuf,
    /// The file offset after each step.
    ends: Vec<u64>,
    nodes: Vec<Option<Box<Node>>>,
}

impl Draft {
    pub fn create(scratch_dir: Option<PathBuf>) -> Result<Self, Failure> {
        let directory = scratch_dir.unwrap_or_else(|| {
            let is_persistent = env::var_os("TMPDIR").is_none() && tempfile::tempfile_in(PERSISTENT_TMP).is_ok();
            if is_persistent {
                PERSISTENT_TMP.into()
            } else {
                env::temp_dir()
            }
        });
        let file = tempfile::tempfile_in(&directory).map_err(|error| unwritable(&directory, &error))?;
        Ok(Self {
            file: BufWriter::new(file),
            directory,
            ends: Vec::new(),
            nodes: Vec::new(),
        })
    }

    /// Adds a step, in key order.
    pub fn push(&mut self, step: &Step) -> Result<(), Failure> {
        let record = encode_record(step);
        self.ends.push(self.ends.last().unwrap_or(&0) + record.len() as u64);
        self.nodes.push(Node::of(step));
        let written = self.file.write_all(&record);
        written.map_err(|error| unwritable(&self.directory, &error))
    }

    /// Orders the steps and stores them durably, in a file that only the user can read.
    pub fn save(self, mut scope: Scope) -> Result<Plan, Failure> {
        let mut order: Vec<(u32, usize)> = order::waves(&self.nodes).into_iter().zip(0..).collect();
        order.sort_unstable();
        scope.last_wave = order.last().map_or(0, |(wave, _)| *wave);
        let scope = encode_record(&scope);
        let progress = Progress {
            steps: order.len() as u64,
            offset: (MAGIC.len() + PROGRESS_BYTES + scope.len()) as u64,
            ..Progress::default()
        };
        let save = || -> io::Result<PathBuf> {
            let mut name = tempfile::Builder::new();
            let mut named = BufWriter::new(name.prefix(NAME_PREFIX).tempfile_in(&self.directory)?);
            named.write_all(&[MAGIC, &progress.encode(), &scope].concat())?;
            let draft = self.file.into_inner()?;
            for (wave, index) in order {
                let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
                let mut record = vec![0; (self.ends[index] - start) as usize];
                draft.read_exact_at(&mut record, start)?;
                let step: Step = read_record(&mut &record[..])?;
                named.write_all(&encode_record(&Step { wave, ..step }))?;
            }
            let named = named.into_inner()?;
            named.as_file().sync_all()?;
            host::data_dir::sync_dir(&self.directory)?;
            path::absolute(named.keep()?.1)
        };
        Plan::open(save().map_err(|error| unwritable(&self.directory, &error))?)
    }
}

/// A confirmed plan, positioned at its first unfinished step.
pub struct Plan {
    pub path: PathBuf,
    pub scope: Scope,
    pub progress: Progress,
    file: BufReader<File>,
    /// Number of steps that have not been read.
    unread: u64,
    /// The steps that have been read, but not returned.
    ahead: VecDeque<Step>,
}

impl Plan {
    /// Returns an unfinished plan for keys that a new undo with `scope` would write too.
    pub fn find_overlapping(scope: &Scope, scratch_dir: Option<PathBuf>) -> Option<Self> {
        let directories = [env::temp_dir(), PERSISTENT_TMP.into(), "/tmp".into()];
        let directories = scratch_dir.into_iter().chain(directories).flat_map(path::absolute);
        let entries = directories.flat_map(fs::read_dir).flatten().flatten();
        let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(NAME_PREFIX));
        // The directories are shared, and another user's plan must not be offered for resuming.
        let user = rustix::process::geteuid().as_raw();
        let own = named.filter(|entry| entry.metadata().is_ok_and(|file| file.is_file() && file.uid() == user));
        own.flat_map(|entry| Self::open(entry.path()))
            .find(|plan| plan.scope.suits(scope.cluster_id, scope.start_revision) && plan.scope.overlaps(scope))
    }

    pub fn open(path: PathBuf) -> Result<Self, Failure> {
        let open = || -> io::Result<_> {
            let mut file = BufReader::new(File::options().read(true).write(true).open(&path)?);
            let mut start = [0; MAGIC.len() + PROGRESS_BYTES];
            file.read_exact(&mut start)?;
            let progress = start.strip_prefix(MAGIC).map(Progress::decode);
            let progress = progress.ok_or_else(|| io::Error::other("not a plan of this version"))?;
            let scope = read_record(&mut file)?;
            file.seek(SeekFrom::Start(progress.offset))?;
            Ok((file, progress, scope))
        };
        let (file, progress, scope) = open().map_err(|error| unusable(&path, &error))?;
        Ok(Self {
            path,
            scope,
            progress,
            file,
            unread: (progress.steps.saturating_sub(progress.restored)).saturating_sub(progress.refused),
            ahead: VecDeque::new(),
        })
    }

    /// Reads the next steps that may be in flight together. Returns none at the end.
    pub fn next_batch(&mut self) -> Result<Vec<Step>, Failure> {
        let mut bytes: usize = self.ahead.iter().map(Message::encoded_len).sum();
        while self.unread > 0 && self.ahead.len() < BATCH_STEPS_MAX && bytes < BATCH_BYTES {
            let step: Step = read_record(&mut self.file).map_err(|error| unusable(&self.path, &error))?;
            self.unread -= 1;
            bytes += step.encoded_len();
            self.ahead.push_back(step);
        }
        Ok(take_batch(&mut self.ahead))
    }

    /// Reads all steps, including the finished ones.
    pub fn all_steps(&mut self) -> Result<Vec<Step>, Failure> {
        let mut read = || -> io::Result<Vec<Step>> {
            self.file.seek(SeekFrom::Start((MAGIC.len() + PROGRESS_BYTES) as u64))?;
            read_record::<Scope>(&mut self.file)?;
            (0..self.progress.steps).map(|_| read_record(&mut self.file)).collect()
        };
        read().map_err(|error| unusable(&self.path, &error))
    }

    /// Records that every step has been sent once.
    pub fn finish_first_round(&mut self) -> Result<(), Failure> {
        self.progress.restored = self.progress.steps;
        self.advance(&[], 0)
    }

    /// Records that the next `steps` are finished, and that `refused` of them were not written.
    pub fn advance(&mut self, steps: &[Step], refused: usize) -> Result<(), Failure> {
        let bytes: usize = steps.iter().map(|step| size_of::<u32>() + step.encoded_len()).sum();
        self.progress.offset += bytes as u64;
        self.progress.restored += (steps.len() - refused) as u64;
        self.progress.refused += refused as u64;
        let written = (self.file.get_ref()).write_all_at(&self.progress.encode(), MAGIC.len() as u64);
        written.map_err(|error| unusable(&self.path, &error))
    }

    pub fn remove(self) -> Result<(), Failure> {
        let failed = |error| Failure::new(Exit::Io, format!("cannot delete {}: {error}", self.path.display()));
        fs::remove_file(&self.path).map_err(failed)
    }
}

impl Progress {
    fn encode(self) -> Vec<u8> {
        let fields = [self.steps, self.restored, self.refused, self.offset];
        fields.map(u64::to_le_bytes).concat()
    }

    fn decode(bytes: &[u8]) -> Self {
        let field = |index: usize| u64::from_le_bytes(bytes.as_chunks().0[index]);
        Self {
            steps: field(0),
            restored: field(1),
            refused: field(2),
            offset: field(3),
        }
    }
}

fn encode_record(message: &impl Message) -> Vec<u8> {
    let mut record = (message.encoded_len() as u32).to_le_bytes().to_vec();
    message.encode(&mut record).expect("a Vec grows as needed");
    record
}

fn read_record<M: Message + Default>(file: &mut impl Read) -> io::Result<M> {
    let mut length = [0; size_of::<u32>()];
    file.read_exact(&mut length)?;
    let (length, mut record) = (u64::from(u32::from_le_bytes(length)), Vec::new());
    if file.take(length).read_to_end(&mut record)? as u64 != length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    M::decode(Bytes::from(record)).map_err(io::Error::other)
}

fn unwritable(directory: &Path, error: &io::Error) -> Failure {
    let directory = directory.display();
    let text = format!("cannot store the plan in {directory}: {error}. Choose another directory with --scratch-dir");
    Failure::new(Exit::Io, text)
}

fn unusable(path: &Path, error: &io::Error) -> Failure {
    let advice = "A finished undo deletes its plan. A new undo would also revert the writes since the first one";
    let text = format!("cannot use the plan {}: {error}. {advice}", path.display());
    Failure::new(Exit::Io, text)
}
