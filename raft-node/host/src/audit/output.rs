//! Writes lines to the audit log's file or pipe.
//!
//! ```text
//!   a file                 each batch is appended and fsynced; a failed batch is cut off again and repeated
//!   stdout, a named pipe   each line is one write, so a line of up to 4 KiB never mixes with another process's
//! ```
//! The path is checked around every write, so a file can be renamed or deleted at any time without a signal.

use std::{
    fmt,
    fs::{self, File, Metadata, OpenOptions, TryLockError},
    io::{self, ErrorKind, Read as _, Write},
    os::{
        fd::AsFd,
        unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{Access, StatVfs, access, fstat, fstatvfs, statvfs},
};

use super::line::{Head, LINE_START, Line, could_start_line};
use crate::{
    StartError,
    data_dir::small_file::sync_dir,
    limits::{AUDIT_FREE_BYTES_MIN, AUDIT_PIPE_POLL_EVERY, AUDIT_TAIL_BYTES},
};

/// The value of `--audit-log`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    Stdout,
    /// A file or a named pipe.
    Path(PathBuf),
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stdout => f.write_str("stdout"),
            Self::Path(path) => path.display().fmt(f),
        }
    }
}

impl Destination {
    /// Fails if a member would not start with this destination, or would refuse audited requests for lack of space.
    /// Changes nothing.
    pub fn check(&self) -> Result<(), StartError> {
        let checked = self.vet().and_then(|()| match self {
            Self::Path(path) if path.is_file() => check_space(&statvfs(path)?),
            Self::Path(path) if !path.exists() => check_space(&statvfs(directory_of(path))?),
            _ => Ok(()),
        });
        checked.map_err(|error| self.unusable(&error))
    }

    fn unusable(&self, error: &io::Error) -> StartError {
        StartError::unusable(self.to_string().as_ref(), "opening it for --audit-log", error)
    }

    /// Fails if lines could never be written here, or would be lost or damage another file.
    fn vet(&self) -> io::Result<()> {
        let Self::Path(path) = self else {
            return refuse_null_device(&stdout()?.metadata()?);
        };
        let metadata = match fs::metadata(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let target = fs::read_link(path).map_or_else(|_| path.clone(), |link| directory_of(path).join(link));
                let is_writable = access(directory_of(&target), Access::WRITE_OK).map_err(io::Error::from);
                return is_writable.map_err(|error| io::Error::new(error.kind(), format!("its directory: {error}")));
            }
            metadata => metadata?,
        };
        refuse_null_device(&metadata)?;
        if metadata.is_dir() {
            return Err(io::Error::other("it is a directory. Give the path of a file"));
        }
        access(path, Access::WRITE_OK)?;
        let mut first = Vec::new();
        if metadata.is_file() {
            File::open(path)?
                .take(LINE_START.len() as u64)
                .read_to_end(&mut first)?;
        }
        if !is_torn_line(&first) {
            return Err(io::Error::other(
                "it holds other data. Move it away, or give another path",
            ));
        }
        Ok(())
    }

    /// Returns the last intact line near the end of the file, if there is one.
    pub(super) fn last_line(&self) -> Result<Option<Head>, StartError> {
        let path = match self {
            Self::Path(path) if path.is_file() => path,
            _ => return Ok(None),
        };
        let tail = File::open(path).and_then(|file| read_tail(&file));
        let (_, tail) = tail.map_err(|error| self.unusable(&error))?;
        let mut lines = tail.rsplit(|byte| *byte == b'\n').filter_map(Line::parse);
        Ok(lines.find(Line::is_intact).map(|line| line.head))
    }
}

/// Held while lines are written to stdout. A pipe mixes concurrent writes above 4 KiB.
static STDOUT_WRITE: Mutex<()> = Mutex::new(());

/// An output of the member's own log. If it leads where stdout does, its writes never land inside an audit line.
pub struct SharedOutput<W>(pub W);

impl<W: Write + AsFd> Write for SharedOutput<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let target = |fd| fstat(fd).map(|found| (found.st_dev, found.st_ino));
        let stdout = io::stdout();
        let _guard = (target(self.0.as_fd()) == target(stdout.as_fd())).then(|| STDOUT_WRITE.lock());
        self.0.write_all(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The open file or pipe.
pub struct Output {
    destination: Destination,
    /// `None` after an error of a file, or while it cannot be opened.
    opened: Option<Opened>,
}

struct Opened {
    file: File,
    /// The device and inode.
    identity: (u64, u64),
    is_file: bool,
}

impl Output {
    /// Opens the output. A full disk and a pipe without a reader do not fail the start: they can happen at any time,
    /// and must not stop Raft.
    pub fn open(destination: &Destination) -> Result<Self, StartError> {
        let is_temporary = |error: &io::Error| {
            matches!(
                error.kind(),
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::BrokenPipe
            )
        };
        let opened = match Opened::new(destination) {
            Ok(opened) => Some(opened),
            Err(error) if is_temporary(&error) => None,
            Err(error) => return Err(destination.unusable(&error)),
        };
        let destination = destination.clone();
        Ok(Self { destination, opened })
    }

    /// Writes the lines in `text`. After an error, call it again with the same `text` and `done`, which counts the bytes
    /// that a pipe has accepted.
    pub fn write(&mut self, text: &[u8], done: &mut usize) -> io::Result<()> {
        if let Destination::Path(path) = &mut self.destination {
            *path = crate::data_dir::pinned::resolve(path);
        }
        let _guard = (self.destination == Destination::Stdout).then(|| STDOUT_WRITE.lock());
        loop {
            let opened = if let Some(opened) = self.opened.take().filter(|opened| opened.is_at(&self.destination)) {
                opened
            } else {
                *done = whole_lines_bytes(&text[..*done]);
                Opened::new(&self.destination)?
            };
            let is_complete = if text.is_empty() {
                Ok(true)
            } else if opened.is_file {
                opened.append(&text[*done..], &self.destination)
            } else {
                opened.stream(text, done)
            };
            // Opening a file again repairs its last line. A pipe keeps unread lines only while it is open.
            self.opened = Some(opened).filter(|opened| is_complete.is_ok() || !opened.is_file);
            if is_complete? {
                return Ok(());
            }
        }
    }

    /// Fails if a pipe has lost its reader, or a disk is about to be full. Requests are then refused before they run.
    pub fn check(&self) -> io::Result<()> {
        let Some(opened) = &self.opened else { return Ok(()) };
        if !opened.is_file {
            let mut pipe = [PollFd::new(&opened.file, PollFlags::empty())];
            let is_closed = poll(&mut pipe, Some(&Timespec::default())).is_ok_and(|events| events > 0);
            return if is_closed { Err(no_reader()) } else { Ok(()) };
        }
        check_space(&fstatvfs(&opened.file)?)
    }
}

impl Opened {
    fn new(destination: &Destination) -> io::Result<Self> {
        destination.vet()?;
        let (file, is_file) = match destination {
            Destination::Stdout => (stdout()?, false),
            Destination::Path(path) if path.exists() && !path.is_file() => (open_pipe(path)?, false),
            Destination::Path(path) => (open_file(path)?, true),
        };
        Ok(Self {
            identity: identity(&file.metadata()?),
            file,
            is_file,
        })
    }

    fn is_at(&self, destination: &Destination) -> bool {
        match destination {
            Destination::Stdout => true,
            Destination::Path(path) => fs::metadata(path).is_ok_and(|found| identity(&found) == self.identity),
        }
    }

    /// Appends and fsyncs `text`. Returns `false` if the file was rotated meanwhile: it may have been compressed without
    /// these lines, so the next file must repeat them.
    fn append(&self, text: &[u8], destination: &Destination) -> io::Result<bool> {
        let start = self.file.metadata()?.len();
        let appended = (&self.file).write_all(text).and_then(|()| {
            let is_in_place = self.is_at(destination);
            self.file.sync_data().map(|()| is_in_place)
        });
        if appended.is_err() && self.file.metadata()?.len() > start {
            // This fails for an append-only file. It then gets repeated lines, which `verify` accepts.
            drop(self.file.set_len(start));
        }
        appended
    }

    /// Writes lines until the pipe is full. Returns whether all are written.
    fn stream(&self, text: &[u8], done: &mut usize) -> io::Result<bool> {
        while let Some(line) = text[*done..].split_inclusive(|byte| *byte == b'\n').next() {
            match (&self.file).write(line) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(bytes) => *done += bytes,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    thread::sleep(AUDIT_PIPE_POLL_EVERY);
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

fn check_space(disk: &StatVfs) -> io::Result<()> {
    // Some file systems report no size.
    if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < AUDIT_FREE_BYTES_MIN {
        let text = format!("its disk has less than {} MiB free", AUDIT_FREE_BYTES_MIN >> 20);
        return Err(io::Error::new(ErrorKind::StorageFull, text));
    }
    Ok(())
}

/// Returns stdout without the standard library's lock, which a blocked write would keep from the exiting process.
fn stdout() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

fn open_pipe(path: &Path) -> io::Result<File> {
    let opened = OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(path);
    opened.map_err(|error| match error.raw_os_error() {
        Some(libc::ENXIO) => no_reader(),
        _ => error,
    })
}

fn no_reader() -> io::Error {
    io::Error::new(ErrorKind::BrokenPipe, "no process reads this pipe")
}

/// Opens and locks a file, and makes it end with a whole line.
fn open_file(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let mut file = options.read(true).append(true).create(true).mode(0o640).open(path)?;
    // Other errors mean that the file system has no locks.
    if let Err(TryLockError::WouldBlock) = file.try_lock() {
        return Err(io::Error::other(
            "another process writes to it. Give each member its own file",
        ));
    }
    let (start, tail) = read_tail(&file)?;
    let whole = whole_lines_bytes(&tail);
    let rest = &tail[whole..];
    if tail.is_empty() {
        sync_dir(directory_of(path))?;
    } else if !rest.is_empty() {
        // No response was sent for a torn line, and it would stop tools such as jq.
        let is_torn = is_torn_line(rest) && Line::parse(rest).is_none();
        if !is_torn || file.set_len(start + whole as u64).is_err() {
            file.write_all(b"\n")?;
        }
    }
    Ok(file)
}

/// Returns the length of `text` up to and including its last newline.
fn whole_lines_bytes(text: &[u8]) -> usize {
    text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1)
}

/// Returns whether a crash could have left `text` at the start of a line. A power failure can leave zeros.
fn is_torn_line(text: &[u8]) -> bool {
    could_start_line(text.split(|byte| *byte == 0).next().unwrap_or_default())
}

/// Returns the end of a file, and the offset at which it starts.
fn read_tail(file: &File) -> io::Result<(u64, Vec<u8>)> {
    let length = file.metadata()?.len();
    let start = length.saturating_sub(AUDIT_TAIL_BYTES);
    let mut tail = vec![0; (length - start) as usize];
    file.read_exact_at(&mut tail, start)?;
    Ok((start, tail))
}

fn refuse_null_device(metadata: &Metadata) -> io::Result<()> {
    let is_null = |null: Metadata| metadata.file_type().is_char_device() && metadata.rdev() == null.rdev();
    if fs::metadata("/dev/null").is_ok_and(is_null) {
        return Err(io::Error::other(
            "it leads to /dev/null. Give a file, or remove the flag",
        ));
    }
    Ok(())
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

fn identity(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}
