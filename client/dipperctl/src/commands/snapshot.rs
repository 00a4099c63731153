//! The `snapshot` commands: etcdctl's `save`, and etcdutl's `status` and `restore`, which also restores from an archive.

use std::{
    io::{
        Write, {self},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use ::archive::Until;
use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::Bytes;
use clap::{Args, Subcommand};
use dipper_client::Client;
use futures_util::future::{join_all, select_ok};
use host::{
    InitialMember, NewMember, StartError, Url,
    backup::{Import, Imported, NewFile, Status},
    data_dir::{self, LogUse},
    initial_cluster, restore,
    url::parse_peers,
};
use tokio::time::{Instant, timeout};

use super::{
    archive::{List, Verify},
    encryption::{Decrypt, Keygen, Plaintext},
    offline,
    other_hosts::print_commands_for_other_hosts,
};
use crate::{
    args::{global::Global, positional::one_file, program},
    failure::{Exit, Failure},
    output::{Format, json, print_line, print_note, progress::bar, timestamp},
    support::{
        archive::{Location, Reader},
        member_clients::cause,
    },
};

/// Time that `snapshot save` waits for a member to confirm a quorum. It covers a leader election.
const QUORUM_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum age of the time in `--bump-to`. An older one may have been used for an earlier restore.
const BUMP_TO_AGE_MAX_MS: u64 = 24 * 3_600_000;

#[derive(Debug, Subcommand)]
pub enum Snapshot {
    /// Save a snapshot of the cluster to a file
    Save(Save),
    /// Show the hash, revision, key count and size of a snapshot
    Status(FileArgument),
    /// Create the data directory of a new cluster's member from a Dipper or etcd snapshot
    Restore(Box<Restore>),
    /// List the time ranges that can be restored from an archive (`dipper --backup-to`)
    List(List),
    /// Restore a whole archive in scratch space, compare checksums and list gaps
    Verify(Verify),
    /// Create a key pair for encrypted backups, and print the public key
    Keygen(Keygen),
    /// Decrypt a backup to a snapshot in etcd's format
    Decrypt(Decrypt),
}

#[derive(Debug, Args)]
pub struct Save {
    /// The file to write
    args: Vec<PathBuf>,
    /// Read the data directory of a stopped member instead of contacting the cluster
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// With --data-dir: the member's --wal-dir, if it has one
    #[arg(long, requires = "data_dir")]
    wal_dir: Option<PathBuf>,
    /// With --data-dir: ignore a lost or damaged Raft log, and give up the writes that only it holds
    #[arg(long, requires = "data_dir")]
    without_log: bool,
}

#[derive(Debug, Args)]
pub struct FileArgument {
    /// The snapshot file
    args: Vec<PathBuf>,
    /// File with the private key of an encrypted backup; may be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

#[derive(Debug, Args)]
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
    /// Continue above the revisions of every earlier restore and recovery: the current time, the same on all hosts
    #[arg(long, value_name = "TIME", conflicts_with_all = ["bump_revision", "mark_compacted", "follow"])]
    bump_to: Option<String>,
    /// How much to increase the latest revision after restore
    #[arg(long, default_value_t = 0)]
    bump_revision: u32,
    /// Mark the latest revision after restore as compacted (required if --bump-revision > 0, disallowed otherwise)
    #[arg(long)]
    mark_compacted: bool,
    /// Create a standby that follows the snapshot's source and rejects writes until `dipperctl move` switches over
    #[arg(long, conflicts_with_all = ["revision", "bump_revision"])]
    follow: bool,
    /// Ignored; accepted for compatibility with etcdutl
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
}

impl Snapshot {
    pub fn needs_cluster(&self) -> bool {
        matches!(self, Self::Save(Save { data_dir: None, .. }))
    }

    /// Runs a subcommand that needs a cluster.
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Save(save) => save.run(global).await,
            _ => unreachable!("`run_offline` runs these"),
        }
    }

    /// Runs a subcommand that needs no cluster. Must be called outside a Tokio runtime.
    pub fn run_offline(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Status(status) => status.run(global),
            Self::Restore(restore) => restore.run(),
            Self::List(list) => list.run(global),
            Self::Verify(verify) => verify.run(global),
            Self::Keygen(keygen) => keygen.run(),
            Self::Decrypt(decrypt) => decrypt.run(),
            Self::Save(save) => {
                let data_dir = save.data_dir.expect("without --data-dir it needs a cluster");
                let wal_dir = save.wal_dir.filter(|path| !path.as_os_str().is_empty());
                let log = if save.without_log {
                    LogUse::Ignore
                } else {
                    LogUse::Replay(wal_dir.as_deref())
                };
                offline::save_snapshot(&data_dir, log, &one_file(&save.args, "snapshot save")?)
            }
        }
    }
}

impl Save {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        let path = one_file(&self.args, "snapshot save")?;
        let version = save(global, &path).await?;
        print_line(&format!("Snapshot saved at {}", path.display()))?;
        if version.is_empty() {
            return Ok(());
        }
        print_line(&format!("Server version {version}"))
    }
}

/// Returns the server's version.
async fn save(global: &Global, path: &Path) -> Result<String, Failure> {
    let failed = |error: io::Error| Failure::new(Exit::Io, format!("{}: {error}", path.display()));
    let interrupted = |error: dipper_client::Error| Failure::new(Exit::Interrupted, Failure::from(error).message);
    let mut file = NewFile::create(path).map_err(failed)?;
    let (began, limit) = (Instant::now(), global.command_timeout.unwrap_or(Duration::MAX));
    let time_left = || limit.saturating_sub(began.elapsed());
    let too_slow = |_| {
        let text = format!("context deadline exceeded: no complete snapshot within {limit:?}");
        Failure::new(Exit::Interrupted, text)
    };
    let (mut client, no_quorum) = choose_member(global).await?;
    if global.command_timeout.is_some() {
        // Unlike a timer around the request, the client's own deadline reports why its attempts have failed.
        client = client.with_deadline(time_left());
    }
    let snapshot = match no_quorum {
        // Behind a load balancer, the request may reach another member than the one that confirmed the quorum.
        None => client.snapshot_with_leader().await,
        Some(_) => client.snapshot().await,
    };
    let mut snapshot = snapshot.map_err(interrupted)?;
    let bar = bar(0, "saving");
    let (mut checksum, mut last) = (Context::new(&SHA256), Bytes::new());
    while let Some(chunk) = timeout(time_left(), snapshot.next()).await.map_err(too_slow)? {
        // The last message holds only the checksum, so each message is hashed when the next one arrives.
        checksum.update(&last);
        last = chunk.map_err(interrupted)?;
        file.write_all(&last).map_err(failed)?;
        bar.inc(last.len() as u64);
        bar.set_length(bar.position() + snapshot.bytes_left().unwrap_or(0));
    }
    bar.finish_and_clear();
    if last.len() != SHA256_OUTPUT_LEN || checksum.finish().as_ref() != last {
        let text = "the snapshot was corrupted in transit (checksum mismatch). Save it again";
        return Err(Failure::new(Exit::Interrupted, text));
    }
    file.keep().map_err(failed)?;
    if let Some(why) = no_quorum {
        print_note(&format!(
            "Warning: no endpoint could confirm a quorum ({why}), so this snapshot may lack acknowledged writes.\n\
             If the quorum can be restored, save the snapshot again afterwards. Otherwise stop each member that\n\
             still has its files, run `dipperctl snapshot save --data-dir DIR FILE` on its host, which includes its\n\
             whole Raft log, and restore the snapshot with the highest log term and index.\n\
             Do not stop a member that has lost its files before you have restored a snapshot of it."
        ));
    }
    Ok(snapshot.version().to_owned())
}

/// Returns a client of the first endpoint that completes a linearizable read, which proves that it has applied every
/// acknowledged write. If none does, returns a client of the newest member and the reason.
async fn choose_member(global: &Global) -> Result<(Client, Option<String>), Failure> {
    // This asks for a password, if at all, before `global` is cloned.
    global.client()?;
    // At least 1/4 of --command-timeout is left for the snapshot itself.
    let limit = global
        .command_timeout
        .map_or(QUORUM_CHECK_TIMEOUT, |limit| QUORUM_CHECK_TIMEOUT.min(limit / 2));
    let mut reads = Vec::new();
    for endpoint in &global.endpoints {
        let client = global.client_of(&[endpoint])?;
        reads.push(Box::pin(async move {
            let read = client.with_deadline(limit).get("health").count_only().send().await;
            read.map(|_| client)
                .map_err(|error| format!("{endpoint}: {}", cause(error)))
        }));
    }
    Ok(match select_ok(reads).await {
        Ok((client, _)) => (client, None),
        Err(why) => (
            newest_member(&global.clone().without_quorum(), limit / 2).await?,
            Some(why),
        ),
    })
}

/// Returns a client of the endpoint that has applied the most, or of all endpoints if none says so within `limit`.
async fn newest_member(global: &Global, limit: Duration) -> Result<Client, Failure> {
    let statuses = global.endpoints.iter().map(async |endpoint| {
        let status = global
            .client_of(&[endpoint])
            .ok()?
            .with_deadline(limit)
            .status()
            .await
            .ok()?;
        Some((status.header?.revision, status.raft_applied_index, endpoint))
    });
    let Some((revision, _, endpoint)) = join_all(statuses).await.into_iter().flatten().max() else {
        return global.client();
    };
    print_note(&format!(
        "Saving revision {revision} of {endpoint}, the newest among the endpoints"
    ));
    global.client_of(&[endpoint])
}

impl FileArgument {
    fn run(self, global: &Global) -> Result<(), Failure> {
        let path = one_file(&self.args, "snapshot status")?;
        let output = global.output()?.require(Format::EXCEPT_PROTOBUF)?;
        let plaintext = Plaintext::open(&path, &self.identity, &std::env::temp_dir())?;
        let file = &plaintext.snapshot;
        let bar = bar(file.bytes(), "reading");
        let status = file
            .open()
            .and_then(|database| Status::read(&database, |bytes| bar.inc(bytes as u64)));
        bar.finish_and_clear();
        let status = status?;
        let Status {
            hash,
            revision,
            total_keys,
            total_size,
            version,
        } = &status;
        if output.format == Format::Fields {
            return print_line(&format!(
                "\"Hash\" : {hash}\n\"Revision\" : {revision}\n\"Keys\" : {total_keys}\n\"Size\" : {total_size}\n\
                 \"Version\" : {version}"
            ));
        }
        let json = json::Object::new()
            .raw("hash", hash)
            .raw("revision", revision)
            .raw("totalKey", total_keys)
            .raw("totalSize", total_size)
            .raw("version", json::string(version))
            .end();
        let row = vec![
            format!("{hash:x}"),
            revision.to_string(),
            total_keys.to_string(),
            doctor::bytes(*total_size),
            version.clone(),
        ];
        output.rows(
            &["hash", "revision", "total keys", "total size", "version"],
            &[row],
            &json,
        )
    }
}

impl Restore {
    fn run(self) -> Result<(), Failure> {
        if (self.bump_revision > 0) != self.mark_compacted {
            return Err(Failure::arguments("--mark-compacted required if --revision-bump > 0"));
        }
        let until = self.until()?;
        let members = self.members()?;
        let import = self.import(members.len())?;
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
            follows: self.follow,
        };
        let (restored, last_change) = match &self.location.from {
            Some(_) => self.restore_archive(until, &member, import)?,
            None => (self.restore_file(&member, import)?, String::new()),
        };
        if self.bump_to.is_some() && restored.revision > import.bump_to {
            print_note(&format!(
                "Warning: the data is ahead of the clock, so an earlier restore of it has used the same revisions. If \
                 there was one, restore again with a --bump-to after {}",
                timestamp::format(restored.revision as u64 / 1000)
            ));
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
        ))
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

    fn import(&self, members: usize) -> Result<Import, Failure> {
        let Some(time) = &self.bump_to else {
            return Ok(Import {
                bump_revision: i64::from(self.bump_revision),
                bump_to: 0,
            });
        };
        let (time_ms, now_ms) = (
            timestamp::parse(time).map_err(Failure::arguments)?,
            doctor::unix_ms() as u64,
        );
        if (members > 1 && timestamp::is_relative(time)) || time_ms + BUMP_TO_AGE_MAX_MS < now_ms {
            let now = timestamp::format(now_ms);
            return Err(Failure::arguments(format!(
                "--bump-to needs the same, current time on every host. Use --bump-to {now}"
            )));
        }
        Ok(Import::at_time(time_ms))
    }

    fn restore_file(&self, member: &NewMember<'_>, import: Import) -> Result<Imported, Failure> {
        let path = one_file(&self.args, "snapshot restore")?;
        let plaintext = Plaintext::open(&path, &self.location.identity, member.data_dir)?;
        let file = &plaintext.snapshot;
        if !self.skip_hash_check {
            let bar = bar(file.bytes(), "checking");
            let checked = file.verify(|bytes| bar.inc(bytes as u64));
            bar.finish_and_clear();
            checked?;
        }
        let bar = bar(file.bytes(), "restoring");
        let restored = restore(member, file, (import, None), |bytes| bar.inc(bytes as u64));
        bar.finish_and_clear();
        Ok(restored?)
    }

    /// Restores a snapshot from an archive and replays the changes after it. Also returns the time of the last change.
    fn restore_archive(
        &self,
        mut until: Until,
        member: &NewMember<'_>,
        import: Import,
    ) -> Result<(Imported, String), Failure> {
        let reader = Reader::open(&self.location)?;
        reader.warn_if_succeeded()?;
        let is_relative = until == Until::End || self.at.as_deref().is_some_and(timestamp::is_relative);
        let mut target = reader.resolve(until)?;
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
        if import.bump_revision > 0 {
            reader.warn_if_used(import.bumped(target.revision));
        }
        let restored = reader.restore(&target, member, import)?;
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
