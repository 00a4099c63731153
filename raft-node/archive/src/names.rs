//! Object names. Numbers are zero-padded, so that names sort numerically.

use aws_lc_rs::digest::{SHA256, digest};
use object_store::path::Path;
use proto::node::Place;

use crate::Incarnation;

/// Returns the prefix of all objects of a timeline.
pub fn root(timeline: u64) -> Path {
    Path::from(format!("{timeline:016x}"))
}

/// Returns the prefix of a timeline's change objects.
pub fn changes(timeline: u64) -> Path {
    Path::from(format!("{timeline:016x}/changes"))
}

/// Returns the path of one change object.
pub fn change_object(timeline: u64, number: u64) -> Path {
    Path::from(format!("{timeline:016x}/changes/{}", padded(number)))
}

/// Returns the file name of a change object, which is also how the names of the snapshots with its number begin.
pub fn padded(number: u64) -> String {
    format!("{number:020}")
}

pub fn snapshots(timeline: u64) -> Path {
    Path::from(format!("{timeline:016x}/snapshots"))
}

pub fn snapshot(timeline: u64, file_name: &str) -> Path {
    Path::from(format!("{timeline:016x}/snapshots/{file_name}"))
}

pub fn checksums(timeline: u64) -> Path {
    Path::from(format!("{timeline:016x}/checksums"))
}

/// Returns the object with the checksum of the encrypted snapshot `file_name`.
pub fn checksum(timeline: u64, file_name: &str) -> Path {
    Path::from(format!("{timeline:016x}/checksums/{file_name}"))
}

pub fn claim(timeline: u64) -> Path {
    Path::from(format!("{timeline:016x}/claim"))
}

/// Returns the object which says that the cluster has continued without the timeline's last writes.
pub fn lost_writes(timeline: u64) -> Path {
    Path::from(format!("{timeline:016x}/lost-writes"))
}

pub fn owners(timeline: u64) -> Path {
    Path::from(format!("{timeline:016x}/owners"))
}

pub fn owner(timeline: u64, owner: &Incarnation) -> Path {
    Path::from(format!("{timeline:016x}/owners/{:032x}", u128::from_be_bytes(*owner)))
}

pub fn peer_urls(timeline: u64) -> Path {
    Path::from(format!("{timeline:016x}/peer-urls"))
}

/// Returns the path of the object that holds `url`. Not every storage allows a URL's characters in a name.
pub fn peer_url(timeline: u64, url: &str) -> Path {
    let hash = digest(&SHA256, url.as_bytes());
    let hash = u64::from_be_bytes(*hash.as_ref().first_chunk().expect("the hash has 32 bytes"));
    Path::from(format!("{timeline:016x}/peer-urls/{hash:016x}"))
}

pub fn restores(timeline: u64) -> Path {
    Path::from(format!("{timeline:016x}/restores"))
}

/// Returns the path of the record of the restore that reopened the cluster at `revision`.
pub fn restore(timeline: u64, revision: i64) -> Path {
    Path::from(format!("{timeline:016x}/restores/{revision:020}"))
}

pub fn expiries(timeline: u64) -> Path {
    Path::from(format!("{timeline:016x}/expired"))
}

/// Returns the path of the marker which says that everything before the snapshot `kept` has expired.
pub fn expiry(timeline: u64, kept: &SnapshotName) -> Path {
    let (number, index) = kept.order();
    Path::from(format!("{timeline:016x}/expired/{number:020}-{index:020}"))
}

/// Returns the [`SnapshotName::order`] in the path of an expiry marker.
pub fn parse_expiry(path: &Path) -> Option<(u64, u64)> {
    let (number, index) = path.filename()?.split_once('-')?;
    Some((number.parse().ok()?, index.parse().ok()?))
}

pub fn parse_owner(path: &Path) -> Option<Incarnation> {
    Some(u128::from_str_radix(path.filename()?, 16).ok()?.to_be_bytes())
}

/// The fields of a snapshot's name. The changes after the snapshot are in the objects from `number` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotName {
    pub number: u64,
    pub position: Place,
    /// Start time of the snapshot, in Unix milliseconds.
    pub time_ms: u64,
    /// The timeline's `elapsed_ms` at that time. 0 in the first archive format.
    pub elapsed_ms: u64,
    pub is_encrypted: bool,
}

impl SnapshotName {
    /// Returns the key that sorts snapshots in the order of the history.
    pub fn order(&self) -> (u64, u64) {
        (self.number, self.position.index)
    }

    /// Returns the file name. `writer` distinguishes snapshots that two members started at the same time.
    ///
    /// The first archive format ignores the fifth field, so earlier releases can read the name.
    pub fn file_name(&self, writer: u32) -> String {
        let Self {
            number,
            position: Place { revision, index },
            time_ms,
            elapsed_ms,
            is_encrypted,
        } = self;
        let suffix = if *is_encrypted { ".age" } else { "" };
        format!("{number:020}-{revision}-{index}-{time_ms}-{writer:08x}_{elapsed_ms}.db{suffix}")
    }

    pub fn parse(file_name: &str) -> Option<Self> {
        let encrypted = file_name.strip_suffix(".age");
        let mut parts = encrypted.unwrap_or(file_name).strip_suffix(".db")?.split('-');
        let name = Self {
            number: parts.next()?.parse().ok()?,
            position: Place {
                revision: parts.next()?.parse().ok()?,
                index: parts.next()?.parse().ok()?,
            },
            time_ms: parts.next()?.parse().ok()?,
            elapsed_ms: match parts.next()?.split_once('_') {
                Some((_, elapsed)) => elapsed.parse().ok()?,
                None => 0,
            },
            is_encrypted: encrypted.is_some(),
        };
        let numbers = [name.number, name.time_ms, name.elapsed_ms];
        (parts.next().is_none() && are_in_range(Some(name.position), &numbers)).then_some(name)
    }
}

/// Parses the sequence number in the path of a change object.
pub fn number(path: &Path) -> Option<u64> {
    let number = path.filename()?.parse().ok();
    number.filter(|number| are_in_range(None, &[*number]))
}

/// Returns whether stored numbers are ones that Dipper can have written. Arithmetic on others could overflow.
pub fn are_in_range(position: Option<Place>, numbers: &[u64]) -> bool {
    let Place { revision, index } = position.unwrap_or_default();
    let mut all = [revision as u64, index].into_iter().chain(numbers.iter().copied());
    all.all(|number| number <= kv::backup::REVISION_MAX as u64)
}

/// Parses the timeline ID from a directory name.
pub fn timeline(name: &str) -> Option<u64> {
    (name.len() == 16).then(|| u64::from_str_radix(name, 16).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_object_names_parse_back_and_unrelated_names_are_rejected() {
        let mut name = SnapshotName {
            number: 7,
            position: Place {
                revision: 12,
                index: 34,
            },
            time_ms: 56,
            elapsed_ms: 0,
            is_encrypted: false,
        };
        let first_format = "00000000000000000007-12-34-56-00000009.db";
        assert_eq!(SnapshotName::parse(first_format), Some(name));
        name.elapsed_ms = 78;
        assert_eq!(SnapshotName::parse(&name.file_name(9)), Some(name));
        name.is_encrypted = true;
        assert_eq!(SnapshotName::parse(&name.file_name(9)), Some(name));
        assert_eq!(number(&change_object(0xab, 7)), Some(7));
        assert_eq!(parse_owner(&owner(0xab, &[3; 16])), Some([3; 16]));
        for other in [
            "00000000000000000007-12-34-56-00000009.db.part",
            "7-1-2.db",
            "a-1-2-3-4.db",
            "18446744073709551615-1-2-3-4.db",
            "7-9223372036854775807-2-3-4.db",
            "notes",
        ] {
            assert_eq!(SnapshotName::parse(other), None, "{other}");
        }
        assert_eq!(timeline("00000000000000ab"), Some(0xab));
        assert_eq!(timeline("lost+found"), None);
    }
}
