//! Reads the WAL that `etcdutl snapshot restore` writes, and tells it from the WAL of a member that has run.
//!
//! ```text
//! frame    header (8, little-endian), a protobuf record, padding to a multiple of 8 bytes
//! header   bits 0-55: length of the record; bits 56-58: length of the padding, if bit 63 is set
//! record   type, data, and the CRC-32C of the data of this record and all earlier ones
//! ```
//! For a cluster of N members, etcd 3.4 to 3.7 write exactly these records, followed by preallocated zeros:
//!
//! ```text
//! checksum     the initial CRC, 0
//! metadata     this member's ID
//! snapshot     index 0
//! N entries    term 1, each adding one member
//! hard state   term 1, commit index N, and a vote for the first member
//! snapshot     index N
//! ```
//! A member appends to its WAL before it votes or acknowledges an entry. If the WAL has nothing but these records, the
//! database beside it therefore has all of the member's data.

use std::io::{self, Read};

use prost::Message;
use serde_json::Value;

use crate::{InitialMember, MemberId, addresses::url::parse_peers, limits::KNOWN_PEERS_MAX};

/// Maximum size of a record. The largest record of a restore holds one member's name and URLs.
const RECORD_BYTES_MAX: u64 = 64 << 10;
const HEADER_BYTES: usize = 8;

// Record types.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The entry type of a membership change.
const CONF_CHANGE: i32 = 1;
/// The type of a membership change that adds a voter.
const ADD_NODE: i32 = 0;

/// The cluster that a restore has set up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredCluster {
    /// Name of the member that the WAL belongs to.
    pub name: String,
    /// All members, sorted by ID.
    pub members: Vec<InitialMember>,
}

/// Why a WAL is not that of a complete, unused restore.
#[derive(Debug)]
pub enum WalError {
    /// The WAL has records that only a running member writes.
    HasRun,
    /// The WAL is corrupt or incomplete.
    Damaged(String),
    Io(io::Error),
}

/// Reads the first segment of a WAL to its end.
pub fn read_restored(segment: impl Read) -> Result<RestoredCluster, WalError> {
    let mut wal = Records {
        segment,
        offset: 0,
        crc: 0,
    };
    require(wal.next()?.kind == CHECKSUM)?;
    let own: Metadata = wal.next()?.decode_as(METADATA)?;
    let start: Snapshot = wal.next()?.decode_as(SNAPSHOT)?;
    require(start.index == 0)?;
    let mut members: Vec<InitialMember> = Vec::new();
    let mut record = wal.next()?;
    while record.kind == ENTRY {
        let entry: Entry = record.decode_as(ENTRY)?;
        require((entry.kind, entry.term, entry.index) == (CONF_CHANGE, 1, members.len() as u64 + 1))?;
        let member = added_member(&entry)?;
        require(members.last().is_none_or(|last| last.id < member.id))?;
        if members.len() == KNOWN_PEERS_MAX || members.iter().any(|other| other.name == member.name) {
            return Err(damaged("it lists too many members, or one name twice"));
        }
        members.push(member);
        record = wal.next()?;
    }
    let last_index = members.len() as u64;
    let state: HardState = record.decode_as(HARD_STATE)?;
    // A member that bootstraps a cluster writes the same entries, but no vote.
    let first = members.first().map(|member| member.id.0);
    require((state.term, Some(state.vote), state.commit) == (1, first, last_index))?;
    let end: Snapshot = wal.next()?.decode_as(SNAPSHOT)?;
    require((end.term, end.index) == (1, last_index))?;
    require(wal.only_zeros_remain()?)?;
    let own = members.iter().find(|member| member.id.0 == own.member);
    let name = own.ok_or_else(|| damaged("its own member is not in its cluster"))?;
    let name = name.name.clone();
    Ok(RestoredCluster { name, members })
}

fn require(is_as_restored: bool) -> Result<(), WalError> {
    if is_as_restored { Ok(()) } else { Err(WalError::HasRun) }
}

fn damaged(what: impl Into<String>) -> WalError {
    WalError::Damaged(what.into())
}

/// Returns the member that a membership change adds. etcd describes the member in JSON.
fn added_member(entry: &Entry) -> Result<InitialMember, WalError> {
    let unreadable = || damaged(format!("the member in entry {} cannot be read", entry.index));
    let change = ConfChange::decode(&*entry.data).map_err(|_| unreadable())?;
    require(change.kind == ADD_NODE)?;
    let member: Value = serde_json::from_slice(&change.context).map_err(|_| unreadable())?;
    // Only a member that is added to a running cluster has no name.
    let name = member["name"].as_str().ok_or(WalError::HasRun)?;
    let urls = member["peerURLs"].as_array();
    let urls: Option<Vec<&str>> = urls.and_then(|urls| urls.iter().map(Value::as_str).collect());
    let urls = urls.ok_or_else(unreadable)?.join(",");
    let origin = format!("the peer URLs of member {name:?}");
    let peer_urls = parse_peers(&urls, &origin).map_err(|error| damaged(error.to_string()))?;
    if change.member == 0 || peer_urls.is_empty() {
        return Err(unreadable());
    }
    Ok(InitialMember {
        id: MemberId(change.member),
        name: name.to_owned(),
        peer_urls,
    })
}

/// A reader of checksummed records.
struct Records<R> {
    segment: R,
    /// Position of the next frame.
    offset: u64,
    crc: u32,
}

impl<R: Read> Records<R> {
    /// Reads a record that must exist.
    fn next(&mut self) -> Result<Record, WalError> {
        let offset = self.offset;
        let invalid = |what: &str| damaged(format!("the record at byte {offset} {what}"));
        let mut header = [0; HEADER_BYTES];
        self.fill(&mut header)?;
        let header = u64::from_le_bytes(header);
        if header == 0 {
            return Err(invalid("is missing"));
        }
        let length = header & ((1 << 56) - 1);
        let padding = if header >> 63 == 1 { (header >> 56) & 7 } else { 0 };
        if length > RECORD_BYTES_MAX || !(length + padding).is_multiple_of(8) {
            return Err(invalid("has an invalid length"));
        }
        let mut bytes = vec![0; (length + padding) as usize];
        self.fill(&mut bytes)?;
        let record = Record::decode(&bytes[..length as usize]).map_err(|_| invalid("cannot be decoded"))?;
        self.crc = crc32c::crc32c_append(self.crc, &record.data);
        if record.crc != self.crc {
            return Err(invalid("has a wrong checksum"));
        }
        if !(METADATA..=SNAPSHOT).contains(&record.kind) {
            return Err(invalid("has an unknown type"));
        }
        self.offset += HEADER_BYTES as u64 + length + padding;
        Ok(record)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), WalError> {
        self.segment.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged(format!("the record at byte {} is truncated", self.offset)),
            _ => WalError::Io(error),
        })
    }

    /// Reads to the end of the file. Stopping at the first empty frame would overlook records after a zeroed sector.
    fn only_zeros_remain(mut self) -> Result<bool, WalError> {
        let zeros = vec![0; 64 << 10];
        let mut chunk = zeros.clone();
        loop {
            match self.segment.read(&mut chunk) {
                Ok(0) => return Ok(true),
                Ok(length) if chunk[..length] != zeros[..length] => return Ok(false),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(WalError::Io(error)),
                Ok(_) | Err(_) => {}
            }
        }
    }
}

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

impl Record {
    /// Decodes the data of a record that a restore would have written with the type `kind`.
    fn decode_as<M: Message + Default>(&self, kind: i64) -> Result<M, WalError> {
        require(self.kind == kind)?;
        M::decode(&*self.data).map_err(|_| damaged(format!("a record of type {kind} cannot be decoded")))
    }
}

#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member: u64,
}

#[derive(Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
}

#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

#[derive(Message)]
struct ConfChange {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    member: u64,
    #[prost(bytes = "vec", tag = "4")]
    context: Vec<u8>,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    vote: u64,
    #[prost(uint64, tag = "3")]
    commit: u64,
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::Index, test_runner::RngSeed};

    use super::*;
    use crate::addresses::initial_cluster;

    /// WALs of member m2 of three, written by etcd's own tools and cut to 1 KiB.
    const RESTORED: [&[u8]; 3] = [
        include_bytes!("../../../tests/fixtures/etcd/restored-3.4.wal"),
        include_bytes!("../../../tests/fixtures/etcd/restored-3.5.wal"),
        include_bytes!("../../../tests/fixtures/etcd/restored-3.7.wal"),
    ];
    const RAN: [&[u8]; 2] = [
        include_bytes!("../../../tests/fixtures/etcd/ran-3.4.wal"),
        include_bytes!("../../../tests/fixtures/etcd/restored-then-ran-3.7.wal"),
    ];

    fn expected() -> RestoredCluster {
        let flag = "m1=http://127.0.0.1:2380,m2=http://127.0.0.2:2380,m3=http://127.0.0.3:2380";
        let members = initial_cluster::parse(flag, "a test").expect("the flag is valid");
        RestoredCluster {
            name: "m2".to_owned(),
            members: initial_cluster::with_ids(members, "m2", "etcd-cluster").expect("m2 is listed"),
        }
    }

    /// Returns the records up to the first one that cannot be read, and the offset after them.
    fn records(segment: &[u8]) -> (Vec<Record>, usize) {
        let mut wal = Records {
            segment,
            offset: 0,
            crc: 0,
        };
        let records = std::iter::from_fn(|| wal.next().ok()).collect();
        (records, wal.offset as usize)
    }

    /// Encodes `records` with valid checksums.
    fn encode(records: Vec<Record>) -> Vec<u8> {
        let (mut bytes, mut crc) = (Vec::new(), 0);
        for record in records {
            crc = crc32c::crc32c_append(crc, &record.data);
            let record = Record { crc, ..record }.encode_to_vec();
            let padding = record.len().next_multiple_of(8) - record.len();
            bytes.extend((record.len() as u64 | (0x80 | padding as u64) << 56).to_le_bytes());
            bytes.extend(record);
            bytes.resize(bytes.len() + padding, 0);
        }
        bytes
    }

    #[test]
    fn restored_wal_gives_the_members_with_etcds_ids() {
        for wal in RESTORED {
            assert_eq!(read_restored(wal).expect("a restored WAL"), expected());
            let again = encode(records(wal).0);
            assert_eq!(read_restored(&*again).expect("the same records"), expected());
        }
    }

    #[test]
    fn wal_of_a_member_that_has_run_is_recognized() {
        for wal in RAN {
            assert!(matches!(read_restored(wal), Err(WalError::HasRun)));
        }
        let after_a_hole = [RESTORED[2], &vec![0; 1 << 20], &[1]].concat();
        assert!(matches!(read_restored(&*after_a_hole), Err(WalError::HasRun)));
    }

    #[test]
    fn wal_cut_or_zeroed_at_any_record_byte_is_damaged() {
        for wal in RESTORED {
            for length in 0..records(wal).1 {
                let found = read_restored(&wal[..length]);
                assert!(matches!(found, Err(WalError::Damaged(_))), "{length}: {found:?}");
                let zeroed = [&wal[..length], &vec![0; wal.len() - length]].concat();
                assert!(zeroed == wal || read_restored(&*zeroed).is_err(), "{length}");
            }
        }
    }

    fn flip(bytes: &mut [u8], changes: &[(Index, u8)]) {
        for (at, bits) in changes {
            bytes[at.index(bytes.len())] ^= bits;
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 4000, rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

        #[test]
        fn corruption_never_changes_the_cluster_or_hides_a_run(
            which in any::<Index>(),
            changes in prop::collection::vec((any::<Index>(), 1..=u8::MAX), 1..4),
        ) {
            let mut restored = which.get(&RESTORED).to_vec();
            let end = records(&restored).1;
            flip(&mut restored[..end], &changes);
            if let Ok(found) = read_restored(&*restored) {
                prop_assert_eq!(found, expected());
            }
            let mut ran = which.get(&RAN).to_vec();
            flip(&mut ran, &changes);
            prop_assert!(read_restored(&*ran).is_err());
        }

        #[test]
        fn arbitrary_data_with_valid_checksums_gives_an_error_or_a_usable_cluster(
            which in any::<Index>(),
            record in any::<Index>(),
            changes in prop::collection::vec((any::<Index>(), 1..=u8::MAX), 1..4),
        ) {
            let (mut records, _) = records(RESTORED[which.index(RESTORED.len())]);
            // The first record has no data.
            flip(&mut record.get_mut(&mut records[1..]).data, &changes);
            if let Ok(found) = read_restored(&*encode(records)) {
                prop_assert_eq!(found.members.iter().filter(|member| member.name == found.name).count(), 1);
                prop_assert!(found.members.is_sorted_by(|a, b| a.id < b.id));
                prop_assert!(found.members.iter().all(|member| member.id.0 != 0 && !member.peer_urls.is_empty()));
            }
        }
    }
}
