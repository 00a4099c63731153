//! Names, order and pruning of one member's scheduled backups. Several members may share the directory.
//!
//! ```text
//!   dipper-<member id>-20261220T020304Z-<tag>.db   a verified backup, named after the wall time at which it began
//!   dipper-<member id>-...db.age                   the same, encrypted
//!   dipper-<member id>-...db.part                  a backup that is being written, or was interrupted
//!   .dipper-<member id>-...db.age.sha256           the checksum of an encrypted backup
//!   .dipper-<member id>-<tag>-order                the backups' names, oldest first
//!   .dipper-<member id>-<tag>-extra                a line of the replacements that are saved, and the extra backups
//!   .dipper-<member id>-<tag>-peers                see `writers`, which also explains the tag
//!   .dipper-<tag>-owner                            likewise
//! ```
//! Backups are pruned in the order in which they were written. That is the order of their names unless the wall clock
//! was set back. The order file exists only then, or to tell the member's encrypted backups from those that an operator's
//! script has encrypted. The names carry no sequence number, and the tag comes last, because operators' scripts sort them.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use host::snapshots::NewFile;

use super::writers::{Tag, Writer};
use crate::log_output::rfc3339;

const SUFFIX: &str = ".db";
const ENCRYPTED_SUFFIX: &str = ".db.age";
/// Maximum number of extra backups. A standby that is filled more often than its interval writes no other kind.
const EXTRAS_MAX: usize = 10;

/// One member's backups in a directory.
#[derive(Clone)]
pub struct BackupFiles {
    directory: PathBuf,
    writer: Writer,
    /// The suffix of new backups.
    suffix: &'static str,
}

/// A file of any member in the directory.
#[derive(Debug, PartialEq, Eq)]
pub struct Listed {
    pub name: String,
    pub member_id: u64,
    /// `None` in the names of 0.6 and earlier, which may be of any history.
    pub tag: Option<Tag>,
    pub time: SystemTime,
    pub kind: Kind,
}

impl Listed {
    pub fn writer(&self) -> Option<Writer> {
        Some(Writer {
            member_id: self.member_id,
            tag: self.tag?,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Backup,
    Unfinished,
    /// An encrypted file, while this member does not encrypt. See [`BackupFiles::encrypted`].
    Ignored,
}

impl BackupFiles {
    pub fn new(directory: PathBuf, writer: Writer) -> Self {
        Self {
            directory,
            writer,
            suffix: SUFFIX,
        }
    }

    /// Names new backups `.db.age`, and prunes those together with plaintext ones. Without this call such a file is
    /// pruned only if the order file lists it, because an operator's own script may have encrypted the others.
    pub fn encrypted(mut self) -> Self {
        self.suffix = ENCRYPTED_SUFFIX;
        self
    }

    pub fn writer(&self) -> Writer {
        self.writer
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Lists the files of all members, by the time in their names.
    pub fn list_all(&self) -> io::Result<Vec<Listed>> {
        let mut listed = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            listed.extend(entry?.file_name().to_str().and_then(|name| self.parse(name)));
        }
        listed.sort_by_key(|file| file.time);
        Ok(listed)
    }

    /// Creates the directory, removes unfinished backups, and returns the time in the name of the newest backup. Unlike
    /// the modification time on a network share, that time comes from this member's clock.
    pub fn prepare(&self) -> io::Result<Option<SystemTime>> {
        fs::create_dir_all(&self.directory)?;
        for name in self.own_names(Kind::Unfinished)? {
            fs::remove_file(self.directory.join(name))?;
        }
        let newest = self.oldest_first()?.pop();
        Ok(newest.and_then(|name| self.parse(&name)).map(|file| file.time))
    }

    /// Returns the path for a backup that begins at `now`. It takes a later second if a clock that was set back would
    /// repeat the name of an existing backup.
    pub fn unused_path(&self, mut now: SystemTime) -> PathBuf {
        let Writer { member_id, tag } = self.writer;
        loop {
            let name = format!("dipper-{member_id:x}-{}-{tag}{}", format_time(now), self.suffix);
            let path = self.directory.join(name);
            if !path.exists() {
                return path;
            }
            now += Duration::from_secs(1);
        }
    }

    /// Returns the replacements that the last [`Self::add_extra`] has recorded. None count if that is unreadable.
    pub fn saved_replacements(&self) -> BTreeSet<String> {
        let text = fs::read_to_string(self.writer.extra_path(&self.directory)).unwrap_or_default();
        let line = text.lines().next().unwrap_or_default();
        line.split_whitespace().map(str::to_owned).collect()
    }

    /// Returns the names of the extra backups.
    pub fn extras(&self) -> io::Result<BTreeSet<String>> {
        let bytes = unless_missing(fs::read(self.writer.extra_path(&self.directory)))?;
        Ok(String::from_utf8_lossy(&bytes)
            .lines()
            .skip(1)
            .map(str::to_owned)
            .collect())
    }

    /// Records `written` as the newest backup, and as an extra one that follows `replacements`.
    pub fn add_extra(&self, written: &Path, replacements: &BTreeSet<String>) -> io::Result<()> {
        let extras = self.extras()?;
        let mut lines = self.oldest_first()?;
        lines.retain(|name| extras.contains(name) || written.ends_with(name));
        lines.insert(0, Vec::from_iter(replacements.iter().map(String::as_str)).join(" "));
        let recorded = write_lines(&self.writer.extra_path(&self.directory), &lines);
        self.add_and_prune(written, usize::MAX).and(recorded)
    }

    /// Returns the backups that `keep` regular ones have replaced, and the extra ones beyond [`EXTRAS_MAX`].
    pub fn expired(&self, oldest_first: &[String], keep: usize) -> io::Result<Vec<String>> {
        let extras = self.extras()?;
        let (mut newer_regular, mut newer_extra) = (0, 0);
        let mut expired = Vec::new();
        for name in oldest_first.iter().rev() {
            let is_extra = extras.contains(name);
            if newer_regular >= keep || (is_extra && newer_extra >= EXTRAS_MAX) {
                expired.push(name.clone());
            }
            newer_extra += usize::from(is_extra);
            newer_regular += usize::from(!is_extra);
        }
        expired.reverse();
        Ok(expired)
    }

    /// Records `written` as the newest backup, and removes those that have [expired](Self::expired).
    pub fn add_and_prune(&self, written: &Path, keep: usize) -> io::Result<()> {
        let mut names = self.oldest_first()?;
        names.sort_by_key(|name| written.ends_with(name));
        // Prunes even if the order cannot be recorded: the cause may be a full disk.
        let recorded = self.record_order(&names);
        for name in self.expired(&names, keep)? {
            fs::remove_file(self.directory.join(name))?;
        }
        self.remove_unused_checksums()?;
        recorded
    }

    /// Removes the checksums of this member's backups that were deleted or renamed, or never finished.
    fn remove_unused_checksums(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            let name = entry.file_name();
            let backup = name.to_str().and_then(|name| {
                let name = name.strip_suffix(".part").unwrap_or(name);
                self.parse(name.strip_prefix('.')?.strip_suffix(".sha256")?)
            });
            if let Some(backup) = backup.filter(|backup| backup.writer() == Some(self.writer))
                && !self.directory.join(&backup.name).try_exists()?
            {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Lists the backups. Those that the order file lacks were written after it, and follow in the order of their
    /// names.
    pub fn oldest_first(&self) -> io::Result<Vec<String>> {
        let mut unlisted = self.own_names(Kind::Backup)?;
        let mut encrypted = self.own_names(Kind::Ignored)?;
        let order = unless_missing(fs::read(self.writer.order_path(&self.directory)))?;
        let order = String::from_utf8_lossy(&order);
        let take = |name| unlisted.take(name).or_else(|| encrypted.take(name));
        let mut names: Vec<_> = order.lines().filter_map(take).collect();
        names.extend(unlisted);
        Ok(names)
    }

    fn record_order(&self, names: &[String]) -> io::Result<()> {
        let path = self.writer.order_path(&self.directory);
        if names.is_sorted() && !names.iter().any(|name| name.ends_with(ENCRYPTED_SUFFIX)) {
            return unless_missing(fs::remove_file(path));
        }
        write_lines(&path, names)
    }

    fn own_names(&self, kind: Kind) -> io::Result<BTreeSet<String>> {
        let is_own = |file: &Listed| file.writer() == Some(self.writer) && file.kind == kind;
        let own = self.list_all()?.into_iter().filter(is_own);
        Ok(own.map(|file| file.name).collect())
    }

    /// Returns `None` for a file that no member has named, such as a backup that an operator renamed.
    fn parse(&self, name: &str) -> Option<Listed> {
        let (id, rest) = name.strip_prefix("dipper-")?.split_once('-')?;
        let member_id = u64::from_str_radix(id, 16).ok();
        let (stem, suffix) = rest.split_at(rest.find('.')?);
        let (time, tag) = match stem.split_once('-') {
            Some((time, tag)) => (time, Some(Tag::parse(tag)?)),
            None => (stem, None),
        };
        let kind = match suffix {
            _ if suffix == SUFFIX || suffix == self.suffix => Kind::Backup,
            ENCRYPTED_SUFFIX => Kind::Ignored,
            _ if matches!(suffix.strip_suffix(".part"), Some(SUFFIX | ENCRYPTED_SUFFIX)) => Kind::Unfinished,
            _ => return None,
        };
        Some(Listed {
            name: name.to_owned(),
            member_id: member_id.filter(|parsed| format!("{parsed:x}") == id)?,
            tag,
            time: parse_time(time)?,
            kind,
        })
    }
}

fn write_lines(path: &Path, lines: &[String]) -> io::Result<()> {
    let mut file = NewFile::create(path)?;
    file.write_all((lines.join("\n") + "\n").as_bytes())?;
    file.keep()
}

pub fn unless_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}

/// Formats a time as `20261220T020304Z`.
fn format_time(time: SystemTime) -> String {
    let text = rfc3339(time);
    let seconds = text.split('.').next().unwrap_or(&text);
    seconds.replace(['-', ':'], "") + "Z"
}

/// Inverts [`format_time`].
fn parse_time(text: &str) -> Option<SystemTime> {
    let field = |from: usize, to: usize| text.get(from..to)?.parse::<u64>().ok();
    let (year, month, day) = (field(0, 4)?, field(4, 6)?, field(6, 8)?);
    // Counts years from March, so that the leap day comes last. 1970-01-01 is day 719,469 of that calendar.
    let (year, month) = (year.checked_sub(u64::from(month <= 2))?, (month + 9) % 12);
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day;
    let seconds = days.checked_sub(719_469)? * 86_400 + field(9, 11)? * 3600 + field(11, 13)? * 60 + field(13, 15)?;
    let time = UNIX_EPOCH + Duration::from_secs(seconds);
    (format_time(time) == text).then_some(time)
}

#[cfg(test)]
mod tests {
    use host::snapshots::checksum_path;

    use super::*;

    const WRITER: Writer = Writer {
        member_id: 0xa,
        tag: Tag(1),
    };

    fn day(number: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_hours(24 * number)
    }

    fn back_up(files: &BackupFiles, now: SystemTime, keep: usize) -> PathBuf {
        let path = files.unused_path(now);
        fs::write(&path, "").unwrap();
        if files.suffix == ENCRYPTED_SUFFIX {
            fs::write(checksum_path(&path), "").unwrap();
        }
        files.add_and_prune(&path, keep).unwrap();
        path
    }

    #[test]
    fn timestamp_in_backup_file_name_round_trips() {
        let time = UNIX_EPOCH + Duration::from_millis(1_797_732_184_567);
        assert_eq!(format_time(time), "20261220T020304Z");
        for number in 0..50_000 {
            let time = day(number) + Duration::from_secs(number * 7 % 86_400);
            assert_eq!(parse_time(&format_time(time)), Some(time));
        }
        for text in ["", "20261320T020304Z", "00000101T000000Z", "20261220T020304Z-copy"] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }

    #[test]
    fn pruning_keeps_the_most_recently_written_backups_even_if_the_clock_jumps() {
        const KEEP: usize = 3;
        for days in [
            [500, 501, 502, 503, 504, 505, 506, 507, 508],
            [500, 501, 865, 866, 867, 505, 506, 507, 508],
            [500, 501, 502, 135, 136, 505, 506, 507, 508],
            [900, 800, 700, 600, 500, 501, 502, 503, 504],
            [500, 500, 500, 500, 500, 501, 502, 503, 504],
        ] {
            let directory = tempfile::tempdir().unwrap();
            let files = BackupFiles::new(directory.path().to_owned(), WRITER);
            let mut written = Vec::new();
            for number in days {
                written.push(back_up(&files, day(number), KEEP));
                let names = files.oldest_first().unwrap();
                let kept: Vec<_> = names.iter().map(|name| directory.path().join(name)).collect();
                assert_eq!(kept, written[written.len().saturating_sub(KEEP)..], "{days:?}");
                assert_eq!(kept.iter().collect::<BTreeSet<_>>().len(), kept.len(), "{days:?}");
                let newest = files.prepare().unwrap().unwrap();
                assert!((day(number)..day(number + 1)).contains(&newest), "{days:?}");
            }
            // The names are in order again, so the order file is gone.
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), KEEP, "{days:?}");
        }
    }

    #[test]
    fn encrypted_backups_are_pruned_after_encryption_ends_unless_an_operator_encrypted_them() {
        let directory = tempfile::tempdir().unwrap();
        let plain = BackupFiles::new(directory.path().to_owned(), WRITER);
        let encrypted = plain.clone().encrypted();
        let mut written = vec![back_up(&plain, day(1), 2), back_up(&encrypted, day(2), 2)];
        assert!(written[1].ends_with("dipper-a-19700103T000000Z-00000001.db.age"));
        assert_eq!(encrypted.prepare().unwrap(), Some(day(2)));
        written.extend([3, 4].map(|number| back_up(&encrypted, day(number), 2)));
        written.push(back_up(&plain, day(5), 2));
        let kept: Vec<_> = written.iter().map(|path| path.exists()).collect();
        assert_eq!(kept, [false, false, false, true, true]);
        let checksums: Vec<_> = written.iter().map(|path| checksum_path(path).exists()).collect();
        assert_eq!(checksums, [false, false, false, true, false]);

        let by_operator = written[4].with_extension("db.age");
        fs::rename(&written[4], &by_operator).unwrap();
        back_up(&plain, day(6), 1);
        assert_eq!([written[3].exists(), by_operator.exists()], [false, true]);
    }

    #[test]
    fn extra_backups_do_not_count_toward_the_limit() {
        // `r` is a regular backup and `e` an extra one, oldest first. `-` was pruned.
        for (written, kept) in [
            ("rre", "rre"),
            ("rreee", "rreee"),
            ("rrer", "-rer"),
            ("rrerr", "---rr"),
            ("rreeeeeeeeeee", "rr-eeeeeeeeee"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let files = BackupFiles::new(directory.path().to_owned(), WRITER);
            let write = |(number, kind): (u64, char)| {
                if kind == 'r' {
                    return (back_up(&files, day(number), 2), kind);
                }
                let (path, replacements) = (files.unused_path(day(number)), [format!("restored-{number}")].into());
                fs::write(&path, "").unwrap();
                files.add_extra(&path, &replacements).unwrap();
                assert_eq!(files.saved_replacements(), replacements);
                (path, kind)
            };
            let paths: Vec<_> = (1..).zip(written.chars()).map(write).collect();
            let left = paths.iter().map(|(path, kind)| if path.exists() { *kind } else { '-' });
            assert_eq!(left.collect::<String>(), kept);
        }
    }

    #[test]
    fn only_this_members_backups_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let files = BackupFiles::new(directory.path().join("new"), WRITER);
        assert_eq!(files.prepare().unwrap(), None);
        let foreign = [
            "dipper-ab-19700101T000000Z-00000001.db",
            "dipper-a-19700101T000000Z-00000002.db",
            "dipper-a-19700101T000000Z-00000002.db.part",
            "dipper-a-19700101T000000Z.db",
            "dipper-a-19700101T000000Z-00000001-renamed.db",
            "mine",
        ];
        let own = [
            "dipper-a-19700102T000000Z-00000001.db",
            "dipper-a-19700103T000000Z-00000001.db.part",
        ];
        for name in foreign.iter().chain(&own) {
            fs::write(files.directory.join(name), "").unwrap();
        }
        assert_eq!(files.prepare().unwrap(), Some(day(1)));
        assert!(back_up(&files, day(3), 1).exists());
        assert_eq!(foreign.map(|name| files.directory.join(name).exists()), [true; 6]);
        assert_eq!(own.map(|name| files.directory.join(name).exists()), [false; 2]);
    }
}
