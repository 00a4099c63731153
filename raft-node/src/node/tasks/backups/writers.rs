//! Tells the backups of this cluster's history from those of another.
//!
//! IDs cannot do that: a wiped cluster with the same flags has the same ones, and so has a copy that was started with
//! `--force-new-cluster`. A backup's name therefore has a [`Tag`], which differs in both cases.
//!
//! A plain copy of a data directory has the same tag, so a member claims its tag in the backup directory, with its peer
//! URLs. A member that finds the tag claimed for other URLs takes another one, and counts as another history.
//!
//! A replacement has to prune the backups of a member that it may never have met. So each member lists the tags of its
//! history in the directory, starting with those of its peers. Two lists with a tag in common are of one history.

use std::{
    collections::BTreeSet,
    fmt, fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use archive::Incarnation;
use aws_lc_rs::digest::{SHA256, digest};
use host::snapshots::NewFile;

const PEERS_SUFFIX: &str = "-peers";

/// A hash of a data directory's incarnation and of the time of its history's last forced recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tag(pub u32);

impl Tag {
    pub fn new(incarnation: &Incarnation, forced_ms: u64) -> Self {
        Self::hash(&[&incarnation[..], &forced_ms.to_be_bytes()].concat())
    }

    /// Returns the tag of a copy of this tag's data directory, which runs at `peer_urls`.
    pub fn of_copy(self, peer_urls: &[String]) -> Self {
        Self::hash(format!("{self} {}", peer_urls.join(",")).as_bytes())
    }

    /// Returns the file that lists the peer URLs of the member that uses this tag.
    pub fn claim_path(self, directory: &Path) -> PathBuf {
        directory.join(format!(".dipper-{self}-owner"))
    }

    /// Returns whether this tag is claimed for none of `peer_urls`. An unreadable claim counts, which only keeps more
    /// backups.
    pub fn is_claimed_by_other(self, directory: &Path, peer_urls: &[String]) -> bool {
        match fs::read_to_string(self.claim_path(directory)) {
            Ok(text) => !text.lines().any(|claimed| peer_urls.iter().any(|url| url == claimed)),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Claims this tag for `peer_urls`, unless it is claimed already.
    pub fn claim(self, directory: &Path, peer_urls: &[String]) -> io::Result<()> {
        let path = self.claim_path(directory);
        if path.try_exists()? {
            return Ok(());
        }
        let mut file = NewFile::create(&path)?;
        writeln!(file, "{}", peer_urls.join("\n"))?;
        file.keep()
    }

    fn hash(bytes: &[u8]) -> Self {
        let hash = digest(&SHA256, bytes);
        let first = hash.as_ref().first_chunk().expect("the hash has 32 bytes");
        Self(u32::from_be_bytes(*first))
    }

    /// Inverts `Display`, and accepts no other spelling.
    pub fn parse(text: &str) -> Option<Self> {
        let tag = Self(u32::from_str_radix(text, 16).ok()?);
        (tag.to_string() == text).then_some(tag)
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// A member in one history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Writer {
    pub member_id: u64,
    pub tag: Tag,
}

impl Writer {
    /// Returns the file that lists this writer's backups, oldest first.
    pub fn order_path(self, directory: &Path) -> PathBuf {
        directory.join(format!(".dipper-{:x}-{}-order", self.member_id, self.tag))
    }

    /// Returns the file that lists this writer's extra backups.
    pub fn extra_path(self, directory: &Path) -> PathBuf {
        directory.join(format!(".dipper-{:x}-{}-extra", self.member_id, self.tag))
    }

    /// Returns the file that lists the tags of this writer's history.
    pub fn peers_path(self, directory: &Path) -> PathBuf {
        directory.join(format!(".dipper-{:x}-{}{PEERS_SUFFIX}", self.member_id, self.tag))
    }

    /// Returns the tags that are known to be of this writer's history, given those of its current `peers`.
    pub fn related_tags(self, directory: &Path, peers: &[Tag]) -> io::Result<BTreeSet<Tag>> {
        let mut lists = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if name.starts_with(".dipper-") && name.ends_with(PEERS_SUFFIX) {
                lists.push(read_tags(&entry.path()));
            }
        }
        let mut related: BTreeSet<Tag> = peers.iter().copied().chain([self.tag]).collect();
        while let Some(position) = lists.iter().position(|list| !list.is_disjoint(&related)) {
            related.extend(lists.swap_remove(position));
        }
        Ok(related)
    }

    /// Stores the result of [`Self::related_tags`]. A member that never had a peer needs no list.
    pub fn record_tags(self, directory: &Path, related: &BTreeSet<Tag>) -> io::Result<()> {
        let path = self.peers_path(directory);
        if related.len() == 1 || read_tags(&path) == *related {
            return Ok(());
        }
        let mut file = NewFile::create(&path)?;
        for tag in related {
            writeln!(file, "{tag}")?;
        }
        file.keep()
    }
}

/// Reads a list of tags. An unreadable one, such as another user's, counts as empty, which only keeps more backups.
fn read_tags(path: &Path) -> BTreeSet<Tag> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().filter_map(Tag::parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wipe_and_forced_recovery_change_the_tag() {
        let tags = [([1; 16], 0), ([2; 16], 0), ([1; 16], 7)];
        let tags = tags.map(|(incarnation, forced_ms)| Tag::new(&incarnation, forced_ms));
        assert_eq!(BTreeSet::from(tags).len(), 3);
    }

    #[test]
    fn history_outlives_the_replacement_of_every_member() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        for (tag, peers, expected) in [
            (1, &[2, 3][..], &[1, 2, 3][..]),
            // A wiped cluster.
            (7, &[8, 9], &[7, 8, 9]),
            // The replacement of 1, before and after that of the others.
            (4, &[2, 3], &[1, 2, 3, 4]),
            (4, &[5, 6], &[1, 2, 3, 4, 5, 6]),
            (10, &[], &[10]),
        ] {
            let writer = Writer {
                member_id: 0xa,
                tag: Tag(tag),
            };
            let peers: Vec<_> = peers.iter().copied().map(Tag).collect();
            let related = writer.related_tags(directory, &peers).unwrap();
            assert_eq!(related, expected.iter().copied().map(Tag).collect());
            writer.record_tags(directory, &related).unwrap();
        }
        assert_eq!(fs::read_dir(directory).unwrap().count(), 3);
    }
}
