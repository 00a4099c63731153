//! The facts about a member that need text, and therefore do not fit into metrics. They are part of `/debug/vars`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::NoReport;

/// The facts that a member reports in words. They are empty for etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notices {
    /// The reason for each `kind` of `dipper_membership_problem` that is present.
    pub problems: BTreeMap<String, String>,
    pub diverged_copies: Vec<KeptCopy>,
    /// The address of each second process that dials with a peer's ID, by that ID.
    pub duplicates: BTreeMap<u64, String>,
    /// The audit log, if it is enabled.
    pub audit: Option<AuditState>,
}

/// The state of a member's audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditState {
    /// The number and hash of the last line, as `dipperctl audit verify --heads` takes them.
    pub head: String,
    /// The reason why the log cannot be written, if it cannot.
    pub problem: Option<String>,
}

/// A former data directory below `diverged/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptCopy {
    pub path: String,
    /// The copy's part of `--wal-dir`, if the member has one.
    pub wal_path: Option<String>,
    /// The last revision that it holds, or 0 if that is unknown.
    pub revision: i64,
}

impl Notices {
    /// Returns the cause for a [`NoReport`] if the member waits to start. Its other problems may explain the wait.
    pub fn waiting_cause(&self) -> Option<String> {
        let others = self.problems.iter().filter(|(kind, _)| *kind != "waiting");
        let mut reasons = vec![self.problems.get("waiting")?.as_str()];
        reasons.extend(others.map(|(_, reason)| reason.as_str()));
        Some(format!("{}{}", NoReport::WAITING, reasons.join("; ")))
    }

    pub fn to_json(&self) -> Value {
        let copy = |copy: &KeptCopy| json!({"path": copy.path, "wal_path": copy.wal_path, "revision": copy.revision});
        let duplicates = self.duplicates.iter();
        json!({
            "problems": self.problems,
            "diverged_copies": self.diverged_copies.iter().map(copy).collect::<Vec<_>>(),
            "duplicates": duplicates.map(|(id, address)| (format!("{id:x}"), address)).collect::<BTreeMap<_, _>>(),
            "audit": self.audit.as_ref().map(|audit| json!({"head": audit.head, "problem": audit.problem})),
        })
    }

    pub(crate) fn from_json(value: &Value) -> Self {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let entries = |name: &str| {
            let entries = value[name].as_object().into_iter().flatten();
            entries.filter_map(|(key, value)| Some((key.clone(), text(value)?)))
        };
        let copy = |copy: &Value| {
            Some(KeptCopy {
                path: text(&copy["path"])?,
                wal_path: text(&copy["wal_path"]),
                revision: copy["revision"].as_i64()?,
            })
        };
        let copies = value["diverged_copies"].as_array().into_iter().flatten();
        let duplicate = |(id, address): (String, String)| Some((u64::from_str_radix(&id, 16).ok()?, address));
        Self {
            problems: entries("problems").collect(),
            diverged_copies: copies.filter_map(copy).collect(),
            duplicates: entries("duplicates").filter_map(duplicate).collect(),
            audit: text(&value["audit"]["head"]).map(|head| AuditState {
                head,
                problem: text(&value["audit"]["problem"]),
            }),
        }
    }
}
