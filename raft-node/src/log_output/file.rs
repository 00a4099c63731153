//! A log file with size-based rotation (`--enable-log-rotation`).
//!
//! ```text
//!   dipper.log                              written
//!   dipper-2026-01-31T12-00-00.123.log      rotated at that time; ends in .gz if compressed
//! ```
//! Rotation runs on the log writer thread. A failure may lose log files but never stops the member.

use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use flate2::{Compression, write::GzEncoder};

use super::rfc3339;
use crate::config::Rotation;

/// A log file with rotation.
pub struct LogFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    rotation: Option<Rotation>,
    /// Time of the last rotation.
    rotated_at: SystemTime,
}

impl LogFile {
    /// Opens the file for appending.
    pub fn open(path: &Path, rotation: Option<Rotation>) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok(Self {
            bytes: file.metadata()?.len(),
            path: path.to_owned(),
            file,
            rotation,
            rotated_at: SystemTime::UNIX_EPOCH,
        })
    }

    fn rotate(&mut self, rotation: &Rotation) -> io::Result<()> {
        // Keep names unique and increasing, even if files fill up within 1 ms or the clock goes back.
        let earliest = self.rotated_at + Duration::from_millis(1);
        self.rotated_at = SystemTime::now().max(earliest);
        self.path = host::data_dir::pinned::resolve(&self.path);
        let aside = self.rotated_path(self.rotated_at);
        fs::rename(&self.path, &aside)?;
        self.file = OpenOptions::new().create(true).append(true).open(&self.path)?;
        self.bytes = 0;
        if rotation.compresses {
            compress(&aside)?;
        }
        self.remove_old(rotation, &aside)
    }

    fn rotated_path(&self, now: SystemTime) -> PathBuf {
        let (before, behind) = self.around_time();
        let time = rfc3339(now).replace(':', "-");
        self.path
            .with_file_name(format!("{before}{}{behind}", time.trim_end_matches('Z')))
    }

    /// Returns the prefix and suffix around the timestamp in the names of rotated files.
    fn around_time(&self) -> (String, String) {
        let text = |part: Option<&OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
        let ending = self
            .path
            .extension()
            .map(|ending| format!(".{}", ending.to_string_lossy()));
        (text(self.path.file_stem()) + "-", ending.unwrap_or_default())
    }

    fn remove_old(&self, rotation: &Rotation, newest: &Path) -> io::Result<()> {
        let mut files = self.rotated_files()?;
        // The names contain the time, so this sorts by age.
        files.sort();
        // A name that sorts after `newest` belongs to a file that was rotated before the clock was set back. Treat such
        // files as the oldest.
        let up_to_newest = files.partition_point(|file| file <= newest || file.with_extension("") == newest);
        files.rotate_left(up_to_newest);
        let too_many = files.len().saturating_sub(rotation.files_max.unwrap_or(usize::MAX));
        for (at, file) in files.iter().enumerate() {
            let is_old = || Some(file.metadata().ok()?.modified().ok()?.elapsed().ok()? > rotation.age_max?);
            if at < too_many || is_old() == Some(true) {
                fs::remove_file(file)?;
            }
        }
        Ok(())
    }

    fn rotated_files(&self) -> io::Result<Vec<PathBuf>> {
        let (before, behind) = self.around_time();
        let directory = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let mut found = Vec::new();
        for entry in fs::read_dir(directory.unwrap_or(".".as_ref()))? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let time = name
                .strip_prefix(&before)
                .map(|rest| rest.trim_end_matches(".gz"))
                .and_then(|rest| rest.strip_suffix(&*behind));
            // Skip unrelated files such as `dipper-old.log`.
            if time.is_some_and(|time| time.len() == "2026-01-31T12-00-00.123".len() && time.starts_with("20")) {
                found.push(path);
            }
        }
        Ok(found)
    }
}

fn compress(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".gz");
    let mut packed = GzEncoder::new(File::create(&name)?, Compression::fast());
    io::copy(&mut File::open(path)?, &mut packed)?;
    packed.finish()?;
    fs::remove_file(path)
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(rotation) = self.rotation.clone()
            && self.bytes > 0
            && self.bytes + line.len() as u64 > rotation.file_bytes_max
            && let Err(error) = self.rotate(&rotation)
        {
            // Keep writing to the current file, and retry the rotation when the next line is written.
            eprintln!("dipper: cannot rotate the log file {}: {error}", self.path.display());
        }
        let written = self.file.write(line)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read::GzDecoder;

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn full_log_file_is_rotated_and_oldest_files_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("dipper-old.log"), "not ours").unwrap();
        let rotation = Rotation {
            file_bytes_max: 20,
            age_max: None,
            files_max: Some(2),
            compresses: true,
        };
        let path = directory.path().join("dipper.log");
        let mut file = LogFile::open(&path, Some(rotation.clone())).unwrap();
        for number in 0..7 {
            file.write_all(format!("line {number}, long\n").as_bytes()).unwrap();
        }
        assert_eq!(fs::read_to_string(&path).unwrap(), "line 6, long\n");
        let names = names(directory.path());
        let [first, second, own, foreign] = &names[..] else {
            panic!("{names:?}")
        };
        assert_eq!((own.as_str(), foreign.as_str()), ("dipper-old.log", "dipper.log"));
        for (name, wanted) in [(first, "line 4, long\n"), (second, "line 5, long\n")] {
            assert!(name.ends_with(".log.gz"), "{name}");
            let mut text = String::new();
            let packed = File::open(directory.path().join(name)).unwrap();
            GzDecoder::new(packed).read_to_string(&mut text).unwrap();
            assert_eq!(text, wanted);
        }
    }

    #[test]
    fn newest_file_is_kept_after_the_clock_was_set_back() {
        for compresses in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let future = directory.path().join("dipper-2099-01-31T12-00-00.123.log");
            fs::write(&future, "").unwrap();
            let rotation = Rotation {
                file_bytes_max: 1,
                age_max: None,
                files_max: Some(1),
                compresses,
            };
            let mut file = LogFile::open(&directory.path().join("dipper.log"), Some(rotation)).unwrap();
            file.write_all(b"first\n").unwrap();
            file.write_all(b"second\n").unwrap();
            assert_eq!((future.exists(), names(directory.path()).len()), (false, 2));
        }
    }

    #[test]
    fn reopened_file_is_appended_to() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log.txt");
        for _ in 0..2 {
            LogFile::open(&path, None).unwrap().write_all(b"x\n").unwrap();
        }
        assert_eq!(fs::read_to_string(&path).unwrap(), "x\nx\n");
    }
}
