//! `snapshot restore`: creates the data directory of a new cluster's member from a snapshot file or an archive.

use std::path::PathBuf;

use ::archive::Until;
use clap::Args;
use host::{
    InitialMember, StartError, Url,
    addresses::{initial_cluster, url::parse_peers},
    data_dir,
    snapshots::{
        Import, Imported,
        restore::{NewMember, restore},
    },
};

use super::other_hosts::print_commands_for_other_hosts;
use crate::{
    args::{global::Global, positional::one_file, program},
    failure::Failure,
    output::{print_line, print_note, progress::bar, timestamp},
    support::{
        archive::{Location, Reader, runtime},
        backup_file::Plaintext,
        moved, past, revisions,
    },
};

/// The other flags that decide the revision after a restore.
const NOT_WITH_BUMP_ABOVE: [&str; 2] = ["bump_revision", "mark_compacted"];

const FOLLOW_REMOVED: &str = "snapshot restore no longer has --follow and --prefix. Start the destination empty, and \
    run `dipperctl follow` or `dipperctl move`, with --prefix or --from as needed. They fill it themselves";

const RUNNING_CLUSTER_UNCHANGED: &str = "Warning: the cluster at --endpoints was NOT restored: this command only creates \
    a data directory. To replace the keys of a running cluster, use `dipperctl restore`";

#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools)] // These are independent flags.
pub struct Restore {
    /// The snapshot file
    args: Vec<PathBuf>,
    #[command(flatten)]
    location: Location,
    /// With --from: restore to this time, such as "10m ago" or "2026-12-20 10:00:00Z" (UTC unless a zone is given)
    #[arg(long, requires = "from", allow_hyphen_values = true)]
    at: Option<String>,
    /// With --from: restore to this revision
    #[arg(long, requires = "from", conflicts_with = "at")]
    revision: Option<i64>,
    /// With --from: restore to this log index, as printed by another restore
    #[arg(long, requires = "from", conflicts_with_all = ["at", "revision"])]
    log_index: Option<u64>,
    /// With --from: restore even to a point before authentication was enabled
    #[arg(long, requires = "from")]
    allow_auth_disabled: bool,
    /// Path to the output data directory [default: NAME.dipper]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Path to a separate WAL directory, if the member will use one
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// Human-readable name for this member
    #[arg(long, default_value = "default")]
    name: String,
    /// Initial cluster configuration for restore bootstrap
    #[arg(long)]
    initial_cluster: Option<String>,
    /// Initial cluster token for the cluster during restore bootstrap
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// List of this member's peer URLs to advertise to the rest of the cluster
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// Ignore snapshot integrity hash value (required if copied from data directory)
    #[arg(long)]
    skip_hash_check: bool,
    /// Continue 1,000,000,000 above this revision or the restored one, whichever is higher. Give the highest revision
    /// that a member or the archive shows, the same on all hosts
    #[arg(long, value_name = "REVISION", value_parser = revisions::parser(), conflicts_with_all = NOT_WITH_BUMP_ABOVE)]
    bump_above: Option<i64>,
    /// How much to increase the latest revision after restore [default: 1000000000]. 0 keeps the revision, which is safe
    /// only if the snapshot has every write
    #[arg(long)]
    bump_revision: Option<u32>,
    /// Mark the latest revision after restore as compacted (required if --bump-revision > 0, disallowed otherwise)
    #[arg(long)]
    mark_compacted: bool,
    /// Removed; parsed only to name the replacement
    #[arg(long, hide = true)]
    follow: bool,
    #[arg(long, hide = true)]
    prefix: Vec<String>,
    /// Ignored; accepted for compatibility with etcdutl
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
}

impl Restore {
    pub fn run(self, global: &Global) -> Result<(), Failure> {
        if self.follow || !self.prefix.is_empty() {
            return Err(Failure::arguments(FOLLOW_REMOVED));
        }
        if self.bump_revision.is_some_and(|amount| amount > 0) != self.mark_compacted {
            return Err(Failure::arguments("--mark-compacted required if --revision-bump > 0"));
        }
        let until = self.until()?;
        let members = self.members()?;
        let requested = self.requested_import();
        let given = |path: &Option<PathBuf>| path.clone().filter(|path| !path.as_os_str().is_empty());
        let (data_dir, wal_dir) = (given(&self.data_dir), given(&self.wal_dir));
        // The server has the same default when it is called `etcd`.
        let suffix = program::etcd_name().map_or("dipper", |_| "etcd");
        let data_dir = data_dir.unwrap_or_else(|| format!("{}.{suffix}", self.name).into());
        data_dir::check_names(&data_dir, wal_dir.as_deref())?;
        crate::support::interrupts::clean_up_on_signal()?;
        let member = NewMember {
            data_dir: &data_dir,
            wal_dir: wal_dir.as_deref(),
            name: &self.name,
            members: &members,
        };
        let (restored, last_change) = match &self.location.from {
            Some(_) => self.restore_archive(until, &member, requested)?,
            None => (
                self.restore_file(&member, requested.unwrap_or(Import::above(0)))?,
                String::new(),
            ),
        };
        revisions::warn_if_long(restored.revision);
        for moved in &restored.moves {
            for prefix in &moved.prefixes {
                moved::print_not_in_snapshot(prefix, &moved.destination, moved.removed_at == 0);
            }
        }
        for member in &members {
            let urls: Vec<&str> = member.peer_urls.iter().map(Url::as_str).collect();
            print_line(&format!(
                "added member {} {} {}",
                member.id,
                member.name,
                urls.join(",")
            ))?;
        }
        print_line(&format!(
            "restored {} keys at revision {}{last_change} to {}",
            restored.keys,
            restored.revision,
            data_dir.display()
        ))?;
        // etcd's runbooks pass the endpoints too, so this cannot be a refusal.
        if global.has_named_endpoints() && self.data_dir.is_none() {
            print_note(RUNNING_CLUSTER_UNCHANGED);
        }
        Ok(())
    }

    fn until(&self) -> Result<Until, Failure> {
        if self.location.from.is_some() && !self.args.is_empty() {
            return Err(Failure::arguments(
                "snapshot restore takes either a file or --from, not both",
            ));
        }
        Ok(match (&self.at, self.revision) {
            (Some(at), _) => Until::Time(timestamp::parse(at).map_err(Failure::arguments)?),
            (None, Some(revision)) => Until::Revision(revision),
            (None, None) => self.log_index.map_or(Until::End, Until::Index),
        })
    }

    /// Returns the options that the flags ask for, or `None` if they leave the revision to the default.
    fn requested_import(&self) -> Option<Import> {
        if let Some(amount) = self.bump_revision {
            return Some(Import {
                bump_revision: sufficient_bump(i64::from(amount)),
                ..Import::default()
            });
        }
        self.bump_above.map(Import::above)
    }

    fn restore_file(&self, member: &NewMember<'_>, import: Import) -> Result<Imported, Failure> {
        let path = one_file(&self.args, "snapshot restore")?;
        let plaintext = Plaintext::open(&path, || self.location.identities(), member.data_dir)?;
        let file = &plaintext.snapshot;
        if !self.skip_hash_check {
            let bar = bar(file.bytes(), "checking");
            let checked = file.verify(|bytes| bar.inc(bytes as u64));
            bar.finish_and_clear();
            checked?;
        }
        let bar = bar(file.bytes(), "restoring");
        let restored = restore(member, file, import, |bytes| bar.inc(bytes as u64));
        bar.finish_and_clear();
        Ok(restored?)
    }

    /// Restores a snapshot from an archive and replays the changes after it. Also returns the time of the last change.
    fn restore_archive(
        &self,
        mut until: Until,
        member: &NewMember<'_>,
        requested: Option<Import>,
    ) -> Result<(Imported, String), Failure> {
        let location = runtime()?.block_on(self.location.clone().or_holding(until))?;
        let reader = Reader::open(&location)?;
        reader.warn_if_succeeded()?;
        let is_relative = until == Until::End || self.at.as_deref().is_some_and(timestamp::is_relative);
        let mut target = past::resolve(&reader, location.from.as_deref().unwrap_or_default(), until)?;
        if until == Until::End && member.members.len() > 1 {
            // All hosts must also start from the same snapshot, so this one uses the flag that it prints for the others.
            until = target.pinned();
            target = reader.resolve(until)?;
        }
        match until {
            Until::Time(time_ms) => print_note(&format!(
                "Restoring revision {} as of {}",
                target.revision,
                timestamp::format(time_ms)
            )),
            Until::Revision(revision) => {
                // Unreadable later objects must not prevent the restore.
                if let Ok(Some(index)) = reader.last_index_of_revision(&target) {
                    print_note(&format!(
                        "Warning: users, roles, leases or alarms changed after revision {revision} was written, and \
                         before the next one. To include those changes, use --log-index {index} instead of --revision"
                    ));
                }
            }
            Until::End | Until::Index(_) => {}
        }
        if is_relative {
            print_commands_for_other_hosts(member, reader.id(), until);
        }
        let import = requested.unwrap_or_else(|| match member.members {
            [_] => Import::above(reader.highest_revisions().into_values().max().unwrap_or(0)),
            // Each host could read another revision.
            _ => Import::above(0),
        });
        let restored = reader.restore(&target, member, import, self.allow_auth_disabled)?;
        Ok((restored, format!(" of {}", timestamp::format(target.time_ms))))
    }

    /// Returns the members of the new cluster, parsing the flags as the server does.
    fn members(&self) -> Result<Vec<InitialMember>, StartError> {
        let name = initial_cluster::check_name(&self.name)?;
        let origin = "--initial-advertise-peer-urls";
        let own = parse_peers(&self.initial_advertise_peer_urls, origin)?;
        if own.is_empty() {
            return Err(StartError::bad_value("", origin, "at least one URL is needed"));
        }
        let members = match &self.initial_cluster {
            Some(cluster) => initial_cluster::parse(cluster, "--initial-cluster")?,
            None => vec![(name, own)],
        };
        initial_cluster::with_ids(members, &self.name, &self.initial_cluster_token)
    }
}

/// Returns the raise for `--bump-revision amount`. A runbook for etcd may derive the amount from the Raft index, as
/// OpenShift's does, but one of Dipper's log entries holds many revisions.
fn sufficient_bump(amount: i64) -> i64 {
    const WHY: &str = "Dipper's revision can be far above its Raft index";
    if !(1..Import::STEP).contains(&amount) {
        return amount;
    }
    if program::etcd_name().is_some() {
        print_note(&format!(
            "Raising the revision by {} instead of {amount}, because {WHY}",
            Import::STEP
        ));
        return Import::STEP;
    }
    print_note(&format!(
        "Warning: revisions repeat unless clients have seen fewer than {amount} since the snapshot. Take that number \
         from revisions: {WHY}"
    ));
    amount
}
