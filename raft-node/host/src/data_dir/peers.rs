//! The PEERS file, which records the incarnation (the random data directory ID) of every accepted peer.
//!
//! Raft requires a peer to remember its votes and acknowledged entries. A peer that reconnects with a different
//! incarnation has lost both (amnesia), so it is rejected. To detect this after a restart, a peer's incarnation is
//! persisted before the first response from that peer is used.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use super::{format::Incarnation, small_file};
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
    /// Creates a PEERS file at `path` that lists no peers.
    pub fn create(path: &Path) -> Result<Self, StartError> {
        let known = Self {
            path: path.to_owned(),
            by_member: BTreeMap::new(),
        };
        small_file::replace(path, &known.body()).map_err(|error| StartError::unusable(path, "writing it", &error))?;
        Ok(known)
    }

    /// Reads the PEERS file at `path`.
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

    /// Returns all recorded incarnations.
    pub fn incarnations(&self) -> impl Iterator<Item = Incarnation> {
        self.by_member.values().copied()
    }

    /// Returns a peer's recorded incarnation.
    pub fn incarnation(&self, member: MemberId) -> Option<Incarnation> {
        self.by_member.get(&member).copied()
    }

    /// Durably records the incarnation of `member`. Fails if a different incarnation is already recorded for `member`.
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
                if let Err(error) = small_file::update(&self.path, &self.body()) {
                    panic!(
                        "cannot store the incarnation of {member} in {}: {error}",
                        self.path.display()
                    );
                }
                Ok(())
            }
        }
    }

    /// Deletes the incarnations of the `removed` members. This is safe because member IDs are never reused.
    pub fn forget(&mut self, removed: &[MemberId]) {
        let before = self.by_member.len();
        self.by_member.retain(|member, _| !removed.contains(member));
        if self.by_member.len() != before
            && let Err(error) = small_file::update(&self.path, &self.body())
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
