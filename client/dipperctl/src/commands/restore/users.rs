//! Decides whose users a restored cluster has.
//!
//! A cluster in use keeps its own, so that no revoked user returns. For the same reason, a new cluster takes those at the
//! end of an archive, whatever the time of its keys. When the backup's replace them, the cluster's
//! administrators stay as they are, so that the operator is not locked out. Authentication is never disabled.

use std::collections::BTreeSet;

use clap::ValueEnum;
use dipper_client::{
    Client,
    restore::{RestoreStatusResponse, RestoreUsers},
};
use kv::{Auth, auth::ROOT};
use transfer::restore::is_cleared;

use crate::{failure::Failure, output::counted};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Users {
    Cluster,
    Backup,
}

impl Users {
    /// Returns the flag for this choice, to append to a command.
    pub fn argument(self) -> &'static str {
        match self {
            Self::Cluster => " --users cluster",
            Self::Backup => " --users backup",
        }
    }
}

/// The changes to the cluster's users.
#[derive(Default)]
pub struct UserPlan {
    pub takes_backups: bool,
    pub changes: RestoreUsers,
    pub enables_auth: bool,
    /// The cluster's users with the root role, if authentication is enabled.
    administrators: Vec<String>,
}

/// Returns whether the cluster with `status` has no users of its own to keep.
pub async fn is_new(client: &Client, status: &RestoreStatusResponse) -> Result<bool, Failure> {
    Ok(match &status.restore {
        // A cluster was new if it took the users, and had no state to save.
        Some(unfinished) if is_cleared(status) => unfinished.takes_users && unfinished.way_back.is_empty(),
        _ if status.header.unwrap_or_default().revision > 1 => false,
        _ => client.user_list().await?.users.iter().all(|name| name == ROOT),
    })
}

impl UserPlan {
    pub async fn new(
        client: &Client,
        status: &RestoreStatusResponse,
        saved: &Auth,
        chosen: Option<Users>,
    ) -> Result<Self, Failure> {
        let users = client.user_list().await?.users;
        let takes_backups = match chosen {
            Some(chosen) => chosen == Users::Backup,
            None => is_new(client, status).await?,
        };
        if !takes_backups {
            return Ok(Self::default());
        }
        let is_enabled = client.auth_status().await?.enabled;
        let mut administrators = Vec::new();
        for name in users.iter().filter(|_| is_enabled) {
            if client.user_get(name).await?.roles.iter().any(|role| role == ROOT) {
                administrators.push(name.clone());
            }
        }
        let is_administrator = |name: &[u8]| administrators.iter().any(|own| own.as_bytes() == name);
        let mut changes = saved.to_request();
        changes.users.retain(|user| !is_administrator(&user.name));
        let is_removed = |name: &String| saved.user(name.as_bytes()).is_none() && !is_administrator(name.as_bytes());
        changes.removed_users = users.into_iter().filter(is_removed).map(Into::into).collect();
        let kept_roles: BTreeSet<&[u8]> = saved.roles().map(|name| &name[..]).chain([ROOT.as_bytes()]).collect();
        let roles = client.role_list().await?.roles.into_iter();
        let removed_roles = roles.filter(|name| !kept_roles.contains(name.as_bytes()));
        changes.removed_roles = removed_roles.map(Into::into).collect();
        Ok(Self {
            takes_backups,
            changes,
            enables_auth: saved.is_enabled() && !is_enabled,
            administrators,
        })
    }

    pub fn describe(&self) -> String {
        if self.changes == RestoreUsers::default() && !self.enables_auth {
            return "The cluster keeps its users and roles".to_owned();
        }
        let mut text = format!(
            "The cluster takes {} and {} from the backup, and loses {} and {}",
            counted(self.changes.users.len() as u64, "user"),
            counted(self.changes.roles.len() as u64, "role"),
            counted(self.changes.removed_users.len() as u64, "user"),
            counted(self.changes.removed_roles.len() as u64, "role")
        );
        if !self.administrators.is_empty() {
            let names = display::escape(&self.administrators.join(", "));
            text = format!("{text}. These keep their passwords and the root role: {names}");
        }
        if self.enables_auth {
            text += ". Authentication will be ENABLED, with the backup's passwords";
        }
        text
    }
}
