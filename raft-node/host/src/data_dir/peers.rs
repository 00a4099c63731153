//! The PEERS file, which records the incarnation of every peer that this member has accepted.
//!
//! A vote or an acknowledgement is valid only if it comes from the same data directory as the peer's earlier ones. The
//! incarnation is therefore persisted before the peer's first response is used. A peer that returns with a different
//! incarnation has lost its votes and acknowledged entries (amnesia) and is rejected.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::format::Incarnation;
use super::small_file;
use crate::{Cause, MemberId, StartError, limits::KNOWN_PEERS_MAX};

const FIRST_LINE: &str = "dipper known peers";

/// Error for a peer whose incarnation differs from the recorded one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amnesia {
    /// The incarnation that the peer had before.
    pub known: Incarnation,
}

/// The known incarnations and the file that stores them.
#[derive(Debug)]
pub struct KnownPeers {
    path: PathBuf,
    by_member: BTreeMap<MemberId, Incarnation>,
}

impl KnownPeers {
    /// Creates an empty file.
    pub fn create(path: &Path) -> Result<Self, StartError> {
        let known = Self {
            path: path.to_owned(),
            by_member: BTreeMap::new(),
        };
        small_file::replace(path, &known.body()).map_err(|error| StartError::unusable(path, "writing it", &error))?;
        Ok(known)
    }

    /// Reads the file.
    pub fn open(path: &Path) -> Result<Self, StartError> {
        let Some(text) = small_file::read(path)? else {
            let dir = path.parent().unwrap_or(path).display();
            let text = format!("data directory {dir} has lost PEERS; restore it from a copy, or replace the member");
            return Err(StartError::new(Cause::MissingPart, text));
        };
        let body = small_file::verified(path, &text)?;
        let by_member = parse(body).ok_or_else(|| small_file::damaged(path, "a line is unreadable"))?;
        Ok(Self {
            path: path.to_owned(),
            by_member,
        })
    }

    /// Reads the incarnations that the member in `data_dir` has recorded. The member may be running.
    pub fn read_all(data_dir: &Path) -> Result<Vec<Incarnation>, StartError> {
        Ok(Self::open(&data_dir.join("PEERS"))?.by_member.into_values().collect())
    }

    /// Returns a peer's recorded incarnation.
    pub fn incarnation(&self, member: MemberId) -> Option<Incarnation> {
        self.by_member.get(&member).copied()
    }

    /// Durably records a peer's incarnation. Fails if a different one is already recorded.
    ///
    /// Panics if the write fails, because an incarnation that is not persisted must not be relied on.
    pub fn learn(&mut self, member: MemberId, incarnation: Incarnation) -> Result<(), Amnesia> {
        match self.incarnation(member) {
            Some(known) if known == incarnation => Ok(()),
            Some(known) => Err(Amnesia { known }),
            None => {
                assert!(
                    self.by_member.len() < KNOWN_PEERS_MAX,
                    "too many known peers: only members are recorded"
                );
                self.by_member.insert(member, incarnation);
                if let Err(error) = small_file::replace(&self.path, &self.body()) {
                    panic!(
                        "cannot store the incarnation of {member} in {}: {error}",
                        self.path.display()
                    );
                }
                Ok(())
            }
        }
    }

    /// Forgets removed members. Their IDs are never reused.
    pub fn forget(&mut self, removed: &[MemberId]) {
        let before = self.by_member.len();
        self.by_member.retain(|member, _| !removed.contains(member));
        if self.by_member.len() != before
            && let Err(error) = small_file::replace(&self.path, &self.body())
        {
            panic!("cannot write {}: {error}", self.path.display());
        }
    }

    /// Returns the peers that have a recorded incarnation.
    pub fn members(&self) -> impl Iterator<Item = MemberId> {
        self.by_member.keys().copied()
    }

    fn body(&self) -> String {
        let lines = self
            .by_member
            .iter()
            .map(|(member, incarnation)| format!("{member}: {incarnation}\n"));
        format!("{FIRST_LINE}\n{}", lines.collect::<String>())
    }
}

fn parse(body: &str) -> Option<BTreeMap<MemberId, Incarnation>> {
    let mut lines = body.lines();
    if lines.next() != Some(FIRST_LINE) {
        return None;
    }
    lines
        .map(|line| {
            let (member, incarnation) = line.split_once(": ")?;
            Some((
                MemberId(u64::from_str_radix(member, 16).ok()?),
                Incarnation::from_hex(incarnation)?,
            ))
        })
        .collect()
}
