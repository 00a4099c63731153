//! The AUTO file. Release 0.3.0 ignores unknown lines, but not an unknown phase.

use std::{
    fmt::Write as _,
    path::Path,
    sync::{Mutex, PoisonError},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use prost::Message as _;
use proto::node::{DamagedMember, Lineage};

use crate::{
    MemberId, StartError,
    data_dir::{entries::AUTO, small_file},
    random_member_id,
};

/// The step that a directory is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Normal,
    /// The running member found damage that a start might not find, or it has diverged.
    Damaged,
    /// The running member learned that its removal is committed.
    Removed,
    /// The running member learned that it has founded this cluster after losing the data of another.
    Emptied,
    SettingAside,
    Restoring,
}

const PHASES: [(&str, Phase); 6] = [
    ("normal", Phase::Normal),
    ("damaged", Phase::Damaged),
    ("removed", Phase::Removed),
    ("emptied", Phase::Emptied),
    ("setting-aside", Phase::SettingAside),
    ("restoring", Phase::Restoring),
];

/// The contents of the AUTO file.
#[derive(Clone, Debug, PartialEq)]
pub struct AutoRecord {
    /// The ID that this member takes when it founds or joins a cluster.
    pub id: MemberId,
    /// Whether the member founded a cluster under that ID.
    pub is_founder: bool,
    /// The archive timeline that it founded the cluster from, or 0.
    pub restored_from: u64,
    /// Number of recent repairs.
    pub repairs: u32,
    pub phase: Phase,
    /// The key of the join secret that all members were last known to have.
    pub agreed_secret: Option<[u8; 32]>,
    /// The incarnation that the phase refers to. An operator may have replaced the data since.
    pub(super) incarnation: String,
    /// The same for `--wal-dir`.
    pub(super) log_incarnation: String,
    /// The directory below `diverged/` that `SettingAside` moves the data to, or empty for `set-aside/`.
    pub(super) copy: String,
    pub(super) held: Option<Held>,
    pub(super) owner: Option<Owner>,
}

/// The history that a member held when it stopped to be replaced.
#[derive(Clone, Debug, PartialEq)]
pub struct Held {
    pub cluster_id: u64,
    pub lineage: Lineage,
    pub revision: i64,
    /// Whether the cluster has continued with another history.
    pub is_diverged: bool,
}

/// The member that last ran with a directory. A volume that is mounted on another member is recognized by it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Owner {
    pub(super) ids: DamagedMember,
    pub(super) name: String,
}

impl AutoRecord {
    /// Creates the record of an empty directory, with a new ID.
    pub fn new(repairs: u32) -> Self {
        Self {
            id: random_member_id(),
            is_founder: false,
            restored_from: 0,
            repairs,
            phase: Phase::Normal,
            agreed_secret: None,
            incarnation: String::new(),
            log_incarnation: String::new(),
            copy: String::new(),
            held: None,
            owner: None,
        }
    }

    /// Reads the file in `directory`. A missing or damaged file gives a new record, which is always safe: a new ID cannot
    /// be mistaken for an existing member.
    pub(super) fn read(directory: &Path) -> Self {
        let path = directory.join(AUTO);
        let text = small_file::read(&path).ok().flatten();
        let stored = text.and_then(|text| Self::parse(small_file::verified(&path, &text).ok()?));
        stored.unwrap_or_else(|| Self::new(0))
    }

    /// Durably changes the file in `directory`, and returns its new contents.
    pub(super) fn update(directory: &Path, change: impl FnOnce(&mut Self)) -> Result<Self, StartError> {
        // A background task and a member that is stopping may both write.
        static WRITER: Mutex<()> = Mutex::new(());
        let _writer = WRITER.lock().unwrap_or_else(PoisonError::into_inner);
        let (path, mut record) = (directory.join(AUTO), Self::read(directory));
        change(&mut record);
        small_file::replace(&path, &record.body())
            .map_err(|error| StartError::unusable(&path, "writing it", &error))?;
        Ok(record)
    }

    fn parse(body: &str) -> Option<Self> {
        let field = |name| {
            body.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
        };
        let hex = |name| u64::from_str_radix(field(name)?, 16).ok();
        let held = || {
            Some(Held {
                cluster_id: hex("held-cluster")?,
                lineage: Lineage::decode(&STANDARD.decode(field("held-lineage")?).ok()?[..]).ok()?,
                revision: field("held-revision")?.parse().ok()?,
                is_diverged: field("diverged")?.parse().ok()?,
            })
        };
        let owner = || {
            let (cluster_id, id) = (hex("owner-cluster")?, hex("owner-id")?);
            Some(Owner {
                ids: DamagedMember { cluster_id, id },
                name: field("owner-name")?.to_owned(),
            })
        };
        let phase = field("phase")?;
        Some(Self {
            id: MemberId(hex("id")?),
            is_founder: field("founder")?.parse().ok()?,
            restored_from: hex("restored-from")?,
            repairs: field("repairs")?.parse().ok()?,
            phase: PHASES.iter().find(|(name, _)| *name == phase)?.1,
            agreed_secret: field("agreed-secret").and_then(|key| STANDARD.decode(key).ok()?.try_into().ok()),
            incarnation: field("incarnation")?.to_owned(),
            log_incarnation: field("log-incarnation").unwrap_or_default().to_owned(),
            copy: field("copy").unwrap_or_default().to_owned(),
            held: held(),
            owner: owner(),
        })
    }

    fn body(&self) -> String {
        let phase = PHASES.iter().find(|(_, phase)| *phase == self.phase);
        let mut body = format!(
            "dipper automatic membership\nid: {}\nfounder: {}\nrestored-from: {:x}\nrepairs: {}\nphase: {}\n\
             incarnation: {}\nlog-incarnation: {}\ncopy: {}\n",
            self.id,
            self.is_founder,
            self.restored_from,
            self.repairs,
            phase.expect("every phase has a name").0,
            self.incarnation,
            self.log_incarnation,
            self.copy
        );
        if let Some(key) = self.agreed_secret {
            writeln!(body, "agreed-secret: {}", STANDARD.encode(key)).expect("writing to a string cannot fail");
        }
        if let Some(held) = &self.held {
            let lineage = STANDARD.encode(held.lineage.encode_to_vec());
            writeln!(
                body,
                "held-cluster: {:x}\nheld-lineage: {lineage}\nheld-revision: {}\ndiverged: {}",
                held.cluster_id, held.revision, held.is_diverged
            )
            .expect("writing to a string cannot fail");
        }
        if let Some(Owner { ids, name }) = &self.owner {
            writeln!(
                body,
                "owner-cluster: {:x}\nowner-id: {:x}\nowner-name: {name}",
                ids.cluster_id, ids.id
            )
            .expect("writing to a string cannot fail");
        }
        body
    }
}
