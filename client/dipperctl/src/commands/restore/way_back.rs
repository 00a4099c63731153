//! Chooses the place and the keys of the way back, from which the state that a restore replaces can be restored again.

use std::path::{Path, absolute};

use archive::Recipients;
use dipper_client::restore::RestoreStatusResponse;
use host::{resources::disks::free_bytes, unix_ms};
use transfer::restore::WayBackTarget;

use super::{
    backup::{WAY_BACK_PREFIX, identity_arguments, quoted_path},
    origin::Cluster,
};
use crate::{
    failure::{Exit, Failure},
    output::timestamp,
    support::archive::Location,
};

const UNKNOWN_IDENTITY: &str = " --identity KEYFILE";

/// Returns a way back in `directory` for the `cluster` with `status`, and fails unless it can be written. It is encrypted
/// if the cluster's backups are, or if `location` has a key. `arguments` end the command that goes back.
pub fn choose(
    directory: &Path,
    (cluster, status): (&Cluster, &RestoreStatusResponse),
    location: &Location,
    arguments: &str,
) -> Result<WayBackTarget, Failure> {
    let identities = location.identities()?;
    let recipients = match status.backup_recipients.as_str() {
        "" => identities.recipients(),
        keys => Some(Recipients::parse(keys).map_err(|why| Failure::new(Exit::Error, why))?),
    };
    let identity = match &recipients {
        None => String::new(),
        Some(recipients) if identities.opens(recipients) => identity_arguments(location)?,
        Some(_) => UNKNOWN_IDENTITY.to_owned(),
    };
    let time = timestamp::format(unix_ms() as u64).replace([':', '-'], "");
    let path = absolute(directory.join(format!("{WAY_BACK_PREFIX}{time}")))?;
    let target = WayBackTarget {
        arguments: (format!("--from {}", quoted_path(&path)?), identity + arguments),
        path,
        recipients,
        cluster_id: cluster.id,
        peer_urls: cluster
            .members
            .iter()
            .flat_map(|member| member.peer_ur_ls.clone())
            .collect(),
    };
    let needed = status.live_bytes / 4 * 5;
    if let Some(free) = free_bytes(target.create()?.path()).filter(|free| *free < needed) {
        let cause = format!(
            "it takes about {}, and {} are free",
            display::bytes(needed),
            display::bytes(free)
        );
        return Err(target.failure(&cause).into());
    }
    Ok(target)
}

/// Returns the plan's sentence on the way back.
pub fn describe(target: &WayBackTarget) -> String {
    let text = format!("The present state is saved first, in {}", target.path.display());
    match &target.recipients {
        None => text,
        Some(keys) if target.arguments.1.starts_with(UNKNOWN_IDENTITY) => {
            format!(
                "{text}. It is encrypted to {keys}, and going back needs a private key that --identity does not have"
            )
        }
        Some(_) => format!("{text}, which is encrypted"),
    }
}
