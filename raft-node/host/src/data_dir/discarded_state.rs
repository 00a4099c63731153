//! Replaces the state of a paused member with an empty one, to make room for a snapshot.
//!
//! The new state's directory has a file with the facts that the member needs until the snapshot arrives. One rename
//! activates that directory, and the next start deletes the old state. The snapshot replaces the directory like any other.

use std::{io, path::Path};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use prost::Message as _;
use proto::node::{Lineage, Membership, RunningMember};

use crate::{
    Cause, StartError,
    data_dir::{
        small_file,
        state_directory::{DISCARDED, StateDirectory, create_durably},
    },
};

const FILE: &str = "DISCARDED";

/// The facts that outlast a discarded state.
#[derive(Clone, Debug, PartialEq)]
pub struct DiscardedState {
    /// The members, from one of which the snapshot comes.
    pub table: Membership,
    /// The lineage of the Raft log, which the member keeps.
    pub log: Lineage,
}

impl DiscardedState {
    /// Makes an empty state the active one in the `kv` directory `root`. The open state stays readable until the restart.
    pub fn activate(self, root: &Path) -> io::Result<()> {
        let name = format!("{}{DISCARDED}", StateDirectory::active(root)?);
        let record = RunningMember {
            table: Some(self.table),
            lineage: Some(self.log),
            ..RunningMember::default()
        };
        create_durably(&root.join(&name))?;
        let body = format!("{}\n", STANDARD.encode(record.encode_to_vec()));
        small_file::replace(&root.join(&name).join(FILE), &body)?;
        StateDirectory::activate(root, &name)
    }

    /// Returns the facts of the active state in `root`, if that stands in for a discarded one.
    pub fn find(root: &Path) -> Result<Option<Self>, StartError> {
        // A missing directory or a damaged ACTIVE file is dealt with when the state is opened.
        let active = StateDirectory::active(root).unwrap_or_default();
        if !active.ends_with(DISCARDED) {
            return Ok(None);
        }
        let path = root.join(active).join(FILE);
        let text = small_file::read(&path)?.ok_or_else(|| small_file::damaged(&path, "it is missing"))?;
        let found = Self::parse(small_file::verified(&path, &text)?);
        found
            .map(Some)
            .ok_or_else(|| small_file::damaged(&path, "it is unreadable"))
    }

    /// Returns the error for an operation that needs the keys in `root`.
    pub fn refusal(root: &Path) -> StartError {
        let text = format!(
            "cannot use {}: this member has discarded its state to make room for a snapshot, when a quorum of the others \
             held all its data. Use another member",
            root.display()
        );
        StartError::new(Cause::Unusable, text)
    }

    fn parse(body: &str) -> Option<Self> {
        let record = RunningMember::decode(&STANDARD.decode(body.trim_end()).ok()?[..]).ok()?;
        Some(Self {
            table: record.table?,
            log: record.lineage?,
        })
    }
}
