//! Object names. Numbers are zero-padded, so that names sort numerically.

use object_store::path::Path;
use proto::node::Place;

/// Returns the prefix of a cluster's change objects.
pub fn changes(cluster: u64) -> Path {
    Path::from(format!("{cluster:016x}/changes"))
}

/// Returns the path of one change object.
pub fn change_object(cluster: u64, number: u64) -> Path {
    Path::from(format!("{cluster:016x}/changes/{number:020}"))
}

pub fn snapshots(cluster: u64) -> Path {
    Path::from(format!("{cluster:016x}/snapshots"))
}

/// The fields of a snapshot's name. The changes after the snapshot are in the objects from `number` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotName {
    pub number: u64,
    pub position: Place,
    /// Start time of the snapshot, in Unix milliseconds.
    pub time_ms: u64,
}

impl SnapshotName {
    /// Returns the snapshot's path. `random` distinguishes snapshots that started at the same time.
    pub fn path(&self, cluster: u64, random: u32) -> Path {
        let Self {
            number,
            position,
            time_ms,
        } = self;
        let Place { revision, index } = position;
        Path::from(format!(
            "{cluster:016x}/snapshots/{number:020}-{revision}-{index}-{time_ms}-{random:08x}.db"
        ))
    }

    pub fn parse(path: &Path) -> Option<Self> {
        let mut parts = path.filename()?.strip_suffix(".db")?.split('-');
        let name = Self {
            number: parts.next()?.parse().ok()?,
            position: Place {
                revision: parts.next()?.parse().ok()?,
                index: parts.next()?.parse().ok()?,
            },
            time_ms: parts.next()?.parse().ok()?,
        };
        (parts.count() == 1).then_some(name)
    }
}

/// Parses the number of a change object.
pub fn number(path: &Path) -> Option<u64> {
    path.filename()?.parse().ok()
}

/// Parses the cluster ID from a directory name.
pub fn cluster(name: &str) -> Option<u64> {
    (name.len() == 16).then(|| u64::from_str_radix(name, 16).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        let name = SnapshotName {
            number: 7,
            position: Place {
                revision: 12,
                index: 34,
            },
            time_ms: 56,
        };
        let path = name.path(0xab, 9);
        assert_eq!(SnapshotName::parse(&path), Some(name));
        assert_eq!(number(&change_object(0xab, 7)), Some(7));
        for other in [
            "00000000000000000007-12-34-56-00000009.db.part",
            "7-1-2.db",
            "a-1-2-3-4.db",
            "notes",
        ] {
            assert_eq!(SnapshotName::parse(&Path::from(other)), None, "{other}");
        }
        assert_eq!(cluster("00000000000000ab"), Some(0xab));
        assert_eq!(cluster("lost+found"), None);
    }
}
