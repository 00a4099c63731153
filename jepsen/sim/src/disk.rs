//! A member's simulated disk: a log file of checksummed records, the durable-index file MARK, and the key-value store.
//! Models what survives a crash, a power loss or corruption.
//!
//! ```text
//!   bytes    [record][record][record][rec|ord][reco..          a record: length, checksum, number, payload
//!   sectors  |        512 |        512 |        512 |
//!            <------- synced -------> <-- pending -->          a power loss keeps or loses each pending sector
//!            <--- up to MARK --->                              must be recovered, or the member refuses to start
//! ```
//! This module models the guarantees of `replica::log::rocks`, not its code. Writes that share an fsync form one
//! record, which survives completely or not at all. MARK is synced before a vote is sent, and lowered before a log
//! suffix is overwritten. Otherwise MARK trails the synced log by at most 100 ms. A running member reads its log from a
//! `MemoryLog`. After a fault, the log is rebuilt from the file's bytes.
//!
//! RocksDB's own files are not modelled. `raft-node/tests/parts/log_damage.rs` corrupts real ones.

use super::{engine::SimEngine, mutant::Mutant, sectors::Sectors};
use proto::node::Lineage;
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState};
use replica::{
    Watermarks,
    log::{
        EntryId, InstallIntent, Log as _, LogReader as _, LogWrite, Recovered,
        memory::{MemoryLog, MemoryReader},
    },
};
use std::collections::BTreeMap;

/// Size at which the log file is rewritten, like a memtable flush.
const LOG_FILE_BYTES_MAX: usize = 32 << 10;

/// The contents of the durable-index file (MARK): the log position and vote that are known to be durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    pub entry: EntryId,
    pub term: u64,
    pub vote: u64,
    /// Length of the log file's prefix that MARK covers.
    pub bytes: usize,
}

/// The result of recovering the log.
pub enum Recovery {
    Log(Box<Recovered>),
    /// The log is damaged for the given reason, so the member must refuse to start.
    Damaged(String),
}

/// The files of a member.
pub struct Disk {
    /// The log that the running process reads.
    pub log: MemoryLog,
    pub engine: SimEngine,
    /// Snapshots received from a leader, keyed by the last log entry that each snapshot includes.
    pub staged: BTreeMap<EntryId, SimEngine>,
    pub mark: Mark,
    pub watermarks: Watermarks,
    /// The log's lineage when the member last discarded its state. It applies while `engine` is empty.
    pub discarded: Option<Lineage>,
    file: Sectors,
    /// The log file as it was before the last rewrite. A power loss restores this file if the directory was not synced
    /// after the rewrite.
    before: Option<(Sectors, u64)>,
    number: u64,
    hard_state: HardState,
    intent: Option<InstallIntent>,
    truncated: EntryId,
    last: EntryId,
    mutant: Mutant,
}

/// How a member goes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashKind {
    /// The process is killed. Written data survives in the page cache.
    Killed,
    /// Each unsynced sector independently survives or is lost.
    PowerLost,
    /// An fsync failed. The unsynced pages are dropped and marked clean.
    SyncFailed,
}

const GROUP: u8 = 1;
const TRUNCATE: u8 = 2;
const RESET: u8 = 3;
const INTENT: u8 = 4;

impl Disk {
    pub fn new(mutant: Mutant, engine: SimEngine) -> Self {
        Self {
            log: MemoryLog::new(),
            engine,
            staged: BTreeMap::new(),
            mark: Mark::default(),
            watermarks: Watermarks::new(),
            discarded: None,
            file: Sectors::default(),
            before: None,
            number: 0,
            hard_state: HardState::default(),
            intent: None,
            truncated: EntryId::default(),
            last: EntryId::default(),
            mutant,
        }
    }

    /// Returns a copy of the synced data. The copy must be recovered before it is used.
    pub fn copy(&self) -> Self {
        let mut copy = Self {
            staged: self.staged.iter().map(|(at, image)| (*at, image.crash())).collect(),
            mark: self.mark,
            watermarks: self.watermarks.clone(),
            file: self.file.clone(),
            ..Self::new(self.mutant, self.engine.crash())
        };
        copy.forget_pending();
        copy
    }

    /// Appends `group`, the writes that were queued during the previous fsync, to the log file as one record.
    pub fn write(&mut self, group: &[LogWrite]) {
        let entries: Vec<&Entry> = group.iter().flat_map(|write| &write.entries).collect();
        if let Some(first) = entries.iter().map(|entry| entry.index).min()
            && first <= self.mark.entry.index
        {
            // These entries overwrite a log suffix that MARK covers, so lower MARK first.
            let index = first - 1;
            let term = self.log.reader().term(index).unwrap_or(self.truncated.term);
            self.mark.entry = EntryId { index, term };
            // MARK must also stop covering the bytes of the old suffix, because a crash may lose the new suffix. Losing
            // the old suffix is safe: a leader of a later term overwrote it, so it was never committed.
            self.mark.bytes = 0;
        }
        self.log.write_unsynced(group);
        for write in group {
            if let Some(hard_state) = &write.hard_state {
                self.hard_state.clone_from(hard_state);
            }
            if let Some(last) = write.entries.last() {
                self.last = id_of(last);
            }
        }
        let mut payload = Vec::with_capacity(64 + entries.iter().map(|entry| entry.data.len() + 32).sum::<usize>());
        encode_hard_state(&self.hard_state, &mut payload);
        for write in group {
            for entry in &write.entries {
                put_bytes(&mut payload, &encode(entry));
            }
        }
        self.append(GROUP, &payload);
    }

    /// Makes all writes durable. If the term or vote changed, also updates MARK before any peer learns of the change.
    pub fn sync(&mut self) {
        self.file.sync();
        self.log.sync();
        if (self.mark.term, self.mark.vote) != (self.hard_state.term, self.hard_state.vote) {
            self.raise_mark();
        }
    }

    /// Advances MARK to cover everything that is synced.
    pub fn raise_mark(&mut self) {
        if self.log.unsynced_groups() == 0 {
            self.mark = Mark {
                entry: self.last,
                term: self.hard_state.term,
                vote: self.hard_state.vote,
                bytes: self.file.synced_bytes(),
            };
        }
    }

    pub fn truncate(&mut self, to: EntryId) {
        self.log.truncate(to);
        self.truncated = self.truncated.max(to);
        self.append(TRUNCATE, &encode_id(to));
        self.file.sync();
        if self.file.bytes() > LOG_FILE_BYTES_MAX {
            self.rewrite_file();
        }
    }

    pub fn set_intent(&mut self, intent: Option<InstallIntent>) {
        self.log.set_install_intent(intent.clone());
        self.append(INTENT, &encode_intent(intent.as_ref()));
        self.intent = intent;
        self.file.sync();
    }

    /// Resets the log after a snapshot installation, so that it continues after `to`.
    pub fn reset(&mut self, to: EntryId, hard_state: &HardState) {
        self.log.reset(to, hard_state);
        self.hard_state.clone_from(hard_state);
        (self.truncated, self.last, self.intent) = (to, to, None);
        let mut payload = encode_id(to);
        encode_hard_state(hard_state, &mut payload);
        self.append(RESET, &payload);
        self.file.sync();
        self.raise_mark();
    }

    /// Replaces the log file with a compacted copy, then syncs the directory.
    fn rewrite_file(&mut self) {
        let entries = self
            .log
            .reader()
            .entries(self.truncated.index + 1, self.last.index + 1, u64::MAX);
        let old = std::mem::take(&mut self.file);
        if self.mutant == Mutant::DirectoryNotSynced {
            self.before = Some((old, self.number));
        }
        let mut payload = encode_id(self.truncated);
        let mut before = self.hard_state.clone();
        before.commit = before.commit.min(self.truncated.index);
        encode_hard_state(&before, &mut payload);
        self.append(RESET, &payload);
        if self.intent.is_some() {
            let intent = encode_intent(self.intent.as_ref());
            self.append(INTENT, &intent);
        }
        let mut payload = Vec::new();
        encode_hard_state(&self.hard_state, &mut payload);
        for entry in &entries {
            put_bytes(&mut payload, &encode(entry));
        }
        self.append(GROUP, &payload);
        self.file.sync();
        self.raise_mark();
    }

    fn append(&mut self, kind: u8, payload: &[u8]) {
        self.number += 1;
        let mut body = Vec::with_capacity(payload.len() + 9);
        body.extend_from_slice(&self.number.to_le_bytes());
        body.push(kind);
        body.extend_from_slice(payload);
        let mut record = Vec::with_capacity(body.len() + 8);
        record.extend_from_slice(&(body.len() as u32).to_le_bytes());
        record.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
        record.extend_from_slice(&body);
        self.file.append(&record);
    }

    /// Drops unsynced data without a further error, as Linux does after a failed fsync.
    pub fn forget_pending(&mut self) {
        self.file.lose(|| false);
    }

    /// Loses both the log and MARK, like a disk that ignores fsync.
    pub fn lose_everything(&mut self) {
        self.file.cut(0);
        self.mark = Mark::default();
    }

    /// Applies the effects of a crash. `keeps` decides whether each unsynced sector reached the disk.
    pub fn go_down(&mut self, how: CrashKind, keeps: impl FnMut() -> bool) {
        match how {
            CrashKind::Killed => self.file.sync(),
            CrashKind::SyncFailed => self.file.lose(|| false),
            CrashKind::PowerLost => {
                self.file.lose(keeps);
                if let Some((file, _)) = self.before.take() {
                    self.file = file;
                }
            }
        }
        self.engine = self.engine.crash();
    }

    /// Corrupts the part of the log file that MARK covers, by flipping a bit or overwriting one sector with another.
    /// Returns whether anything was damaged.
    pub fn rot(&mut self, random: u64, is_misdirected: bool) -> bool {
        if self.mark.bytes != self.file.synced_bytes() {
            // Skip the corruption while MARK trails the synced log (by up to 100 ms), because the loss of data beyond
            // MARK can go undetected. See docs/reference/failures.md.
            return false;
        }
        if is_misdirected {
            self.file.misdirect(self.mark.bytes, random)
        } else {
            self.file.flip(self.mark.bytes, random)
        }
    }

    /// Replays the log from its bytes and validates it against MARK.
    pub fn recover(&mut self) -> Recovery {
        let mut log = MemoryLog::new();
        let (mut hard_state, mut intent) = (HardState::default(), None);
        let (mut at, mut number) = (0, None);
        while let Some((record, next)) = next_record(self.file.all(), at, number) {
            replay(record, &mut log, &mut hard_state, &mut intent);
            number = Some(number_of(record));
            at = next;
        }
        // Truncate a torn tail, so that it is never mistaken for a record later.
        self.file.cut(at);
        log.crash(0);
        let recovered = log.recovered().clone();
        self.number = number.unwrap_or(0);
        (self.truncated, self.last) = (recovered.truncated, recovered.last);
        (self.hard_state, self.intent) = (hard_state, intent);
        let reader = log.reader();
        self.log = log;
        self.before = None;
        if self.mutant != Mutant::PointInTimeRecovery
            && let Err(why) = validate_against_mark(self.mark, &recovered, &reader)
        {
            return Recovery::Damaged(why);
        }
        self.raise_mark();
        Recovery::Log(Box::new(recovered))
    }
}

/// Validates the recovered log against MARK, as `replica::log::recover` does.
fn validate_against_mark(mark: Mark, found: &Recovered, reader: &MemoryReader) -> Result<(), String> {
    let hard_state = &found.hard_state;
    let is_forgotten =
        hard_state.term < mark.term || (hard_state.term == mark.term && mark.vote != 0 && hard_state.vote != mark.vote);
    if is_forgotten {
        return Err(format!(
            "MARK says term {} and vote {}, the log {hard_state:?}",
            mark.term, mark.vote
        ));
    }
    if found.last.index < mark.entry.index {
        return Err(format!("MARK says {:?}, the log ends at {:?}", mark.entry, found.last));
    }
    let is_there = mark.entry.index < found.truncated.index || mark.entry == EntryId::default();
    if !is_there && reader.term(mark.entry.index) != Some(mark.entry.term) {
        return Err(format!("MARK says {:?}, the log has another entry there", mark.entry));
    }
    let covered = found
        .install_intent
        .as_ref()
        .map_or(found.last.index, |intent| intent.index.max(found.last.index));
    if hard_state.commit > covered {
        return Err(format!(
            "entry {} was committed, the log ends at {:?}",
            hard_state.commit, found.last
        ));
    }
    Ok(())
}

/// Returns the record at offset `at` and the offset of the next record. Returns `None` if the record is missing,
/// corrupt or out of sequence.
fn next_record(bytes: &[u8], at: usize, before: Option<u64>) -> Option<(&[u8], usize)> {
    let header = bytes.get(at..at + 8)?;
    let length = u32::from_le_bytes(header[..4].try_into().ok()?) as usize;
    let checksum = u32::from_le_bytes(header[4..].try_into().ok()?);
    let body = bytes.get(at + 8..at.checked_add(8)?.checked_add(length)?)?;
    let is_whole = body.len() >= 9 && crc32fast::hash(body) == checksum;
    // Check the sequence number even for the first record, because a misdirected sector may hold a valid record from
    // elsewhere in the file.
    let follows = is_whole
        && match before {
            Some(before) => number_of(body) == before + 1,
            None => number_of(body) == 1 || body[8] == RESET,
        };
    follows.then_some((body, at + 8 + length))
}

fn number_of(body: &[u8]) -> u64 {
    u64::from_le_bytes(body[..8].try_into().expect("a record has a number"))
}

fn replay(body: &[u8], log: &mut MemoryLog, hard_state: &mut HardState, intent: &mut Option<InstallIntent>) {
    let (kind, mut rest) = (body[8], &body[9..]);
    match kind {
        GROUP => {
            *hard_state = take_hard_state(&mut rest);
            let mut entries = Vec::new();
            let mut groups = Vec::new();
            while !rest.is_empty() {
                let entry = Entry::parse_from_bytes(take_bytes(&mut rest)).expect("the checksum matched");
                // A record can hold several log writes, and a later write may overwrite earlier indexes. Start a new
                // write wherever the indexes are not consecutive.
                if entries.last().is_some_and(|last: &Entry| entry.index != last.index + 1) {
                    groups.push(LogWrite {
                        entries: std::mem::take(&mut entries),
                        hard_state: None,
                    });
                }
                entries.push(entry);
            }
            groups.push(LogWrite {
                entries,
                hard_state: Some(hard_state.clone()),
            });
            log.write(&groups);
        }
        TRUNCATE => log.truncate(take_id(&mut rest)),
        RESET => {
            let to = take_id(&mut rest);
            *hard_state = take_hard_state(&mut rest);
            *intent = None;
            log.reset(to, hard_state);
        }
        INTENT => {
            *intent = take_intent(rest);
            log.set_install_intent(intent.clone());
        }
        kind => panic!("a record of kind {kind} with a right checksum"),
    }
}

fn id_of(entry: &Entry) -> EntryId {
    EntryId {
        index: entry.index,
        term: entry.term,
    }
}

fn encode(entry: &Entry) -> Vec<u8> {
    entry.write_to_bytes().expect("an entry of a replica can be encoded")
}

fn put_bytes(to: &mut Vec<u8>, bytes: &[u8]) {
    to.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    to.extend_from_slice(bytes);
}

fn take_bytes<'a>(from: &mut &'a [u8]) -> &'a [u8] {
    let (length, rest) = from.split_at(4);
    let length = u32::from_le_bytes(length.try_into().expect("four bytes were taken")) as usize;
    let (bytes, rest) = rest.split_at(length);
    *from = rest;
    bytes
}

fn take_number(from: &mut &[u8]) -> u64 {
    let (number, rest) = from.split_at(8);
    *from = rest;
    u64::from_le_bytes(number.try_into().expect("eight bytes were taken"))
}

fn encode_id(id: EntryId) -> Vec<u8> {
    [id.index.to_le_bytes(), id.term.to_le_bytes()].concat()
}

fn take_id(from: &mut &[u8]) -> EntryId {
    let index = take_number(from);
    EntryId {
        index,
        term: take_number(from),
    }
}

fn encode_hard_state(hard_state: &HardState, to: &mut Vec<u8>) {
    for number in [hard_state.term, hard_state.vote, hard_state.commit] {
        to.extend_from_slice(&number.to_le_bytes());
    }
}

fn take_hard_state(from: &mut &[u8]) -> HardState {
    let (term, vote, commit) = (take_number(from), take_number(from), take_number(from));
    HardState {
        term,
        vote,
        commit,
        ..HardState::default()
    }
}

fn encode_intent(intent: Option<&InstallIntent>) -> Vec<u8> {
    intent.map_or_else(Vec::new, |intent| {
        let mut bytes = [intent.index.to_le_bytes(), intent.term.to_le_bytes()].concat();
        bytes.extend_from_slice(intent.directory.as_bytes());
        bytes
    })
}

fn take_intent(mut from: &[u8]) -> Option<InstallIntent> {
    if from.is_empty() {
        return None;
    }
    let EntryId { index, term } = take_id(&mut from);
    let directory = String::from_utf8_lossy(from).into_owned();
    Some(InstallIntent { index, term, directory })
}
