//! The `snapshot` commands: etcdctl's `save`, and etcdutl's `status` and `restore`, which also restores from an archive.

use std::{
    io::{
        Write, {self},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use archive::{Identities, Recipients};
use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::Bytes;
use clap::{Args, Subcommand};
use dipper_client::{Client, Code, Error, ServerError};
use futures_util::future::{join_all, select_ok};
use host::{
    data_dir::LogUse,
    snapshots::{NewFile, Status},
};
use tokio::time::{Instant, timeout};

use super::{
    archive::List,
    encryption::{Decrypt, Keygen},
    offline,
    offline_restore::Restore,
    verify::Verify,
};
use crate::{
    args::{global::Global, positional::one_file},
    failure::{Exit, Failure},
    output::{Format, json, print_line, print_note, progress::bar},
    support::{backup_file::Plaintext, member_clients::cause, moved, obstacles},
};

/// Time that `snapshot save` waits for a member to confirm a quorum. It covers a leader election.
const QUORUM_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// Restore an archive or scheduled backups in scratch space, compare checksums and list gaps
    Verify(Verify),
    /// Create a key pair for encrypted backups, and print the public key
    Keygen(Keygen),
    /// Decrypt a backup to a snapshot in etcd's format
    Decrypt(Decrypt),
}

#[derive(Debug, Args)]
pub struct Save {
    /// The file to write. Without a quorum or after a move, the command writes FILE.stale instead, and fails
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
            Self::Restore(restore) => restore.run(global),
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
        let version = save(global, &path, None).await?;
        print_line(&format!("Snapshot saved at {}", path.display()))?;
        let client = global.client()?;
        moved::print_for_snapshot(&client).await;
        if version.is_empty() {
            return Ok(());
        }
        print_line(&format!("Server version {version}"))
    }
}

/// Returns the server's version. If the state may not be current, it keeps the snapshot beside `path` and fails.
pub async fn save(global: &Global, path: &Path, recipients: Option<&Recipients>) -> Result<String, Failure> {
    let failed = |error: io::Error| Failure::of_file(path, &error);
    let interrupted = |error: Error| Failure::new(Exit::Interrupted, Failure::from(error).message);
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
    let was_moved = no_quorum.is_none() && obstacles::has_move_alarm(&client).await.map_err(interrupted)?;
    let is_stale = no_quorum.is_none() && obstacles::is_stale_standby(&client).await;
    let snapshot = match no_quorum {
        // Behind a load balancer, the request may reach another member than the one that confirmed the quorum.
        None => client.snapshot_with_leader().await,
        Some(_) => client.snapshot().await,
    };
    let mut snapshot = snapshot.map_err(interrupted)?;
    let bar = bar(0, "saving");
    let mut encryptor = recipients.map(Recipients::encryptor);
    let (mut checksum, mut last) = (Context::new(&SHA256), Bytes::new());
    while let Some(chunk) = timeout(time_left(), snapshot.next()).await.map_err(too_slow)? {
        // The last message holds only the checksum, so each message is hashed when the next one arrives.
        checksum.update(&last);
        last = chunk.map_err(interrupted)?;
        let encrypted = encryptor.as_mut().map(|encryptor| encryptor.update(&last));
        file.write_all(encrypted.as_ref().unwrap_or(&last)).map_err(failed)?;
        bar.inc(last.len() as u64);
        bar.set_length(bar.position() + snapshot.bytes_left().unwrap_or(0));
    }
    bar.finish_and_clear();
    if last.len() != SHA256_OUTPUT_LEN || checksum.finish().as_ref() != last {
        let text = "the snapshot was corrupted in transit (checksum mismatch). Save it again";
        return Err(Failure::new(Exit::Interrupted, text));
    }
    if let Some(encryptor) = encryptor {
        file.write_all(&encryptor.finish()).map_err(failed)?;
    }
    // A move may also have closed the cluster between the first check and the snapshot.
    let is_moved = was_moved || (no_quorum.is_none() && obstacles::is_moved(&client).await);
    if no_quorum.is_none() && !is_moved && !is_stale {
        file.keep().map_err(failed)?;
        return Ok(snapshot.version().to_owned());
    }
    // A backup script sees only the exit code, and `path` may hold its last good backup.
    let stale = path.with_added_extension("stale");
    file.keep_as(&stale).map_err(failed)?;
    if is_stale && !is_moved {
        let text = format!(
            "this standby has not been current for over a minute, so the snapshot may lack writes of its source. It was \
             saved as {}. Run `dipperctl doctor`",
            stale.display()
        );
        return Err(Failure::new(Exit::Error, text));
    }
    let Some(why) = no_quorum else {
        let text = format!(
            "the snapshot lacks the writes since a move, and `snapshot restore` keeps its alarm. It was saved as {}.\n{}",
            stale.display(),
            obstacles::MOVED
        );
        return Err(Failure::new(Exit::Error, text));
    };
    let text = format!(
        "no endpoint could confirm a quorum ({why}), so the snapshot may lack acknowledged writes. It was saved as {}.\n\
         If the quorum can be restored, save the snapshot again afterwards. Otherwise stop each member that\n\
         still has its files, run `dipperctl snapshot save --data-dir DIR FILE` on its host, which includes its\n\
         whole Raft log, and restore the snapshot with the highest log term and index.\n\
         Do not stop a member that has lost its files before you have restored a snapshot of it.",
        stale.display()
    );
    Err(Failure::new(Exit::Error, text))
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
            let read = confirm_quorum(&client.with_deadline(limit)).await;
            read.map(|()| client)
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

/// Makes a linearizable read. A cluster that a move has closed, or that has moved the key, still lists its alarms.
async fn confirm_quorum(client: &Client) -> Result<(), Error> {
    match client.get("health").count_only().send().await {
        // A learner serves no such read, but makes one itself before it sends the snapshot.
        Err(error) if error.row() == Some(&ServerError::NotSupportedForLearner) => {
            match client.status().await?.leader {
                0 => Err(error),
                _ => Ok(()),
            }
        }
        Err(Error::Server {
            code: Code::DataLoss | Code::FailedPrecondition,
            ..
        }) => client.alarms().await.map(drop),
        read => read.map(drop),
    }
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
        let plaintext = Plaintext::open(&path, || Ok(Identities::load(&self.identity)?), &std::env::temp_dir())?;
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
            display::bytes(*total_size),
            version.clone(),
        ];
        output.rows(
            &["hash", "revision", "total keys", "total size", "version"],
            &[row],
            &json,
        )
    }
}
