//! A start in which one member continues alone with its data, for `--force-new-cluster` or `dipperctl recover`.
//!
//! The surviving member's whole log is treated as committed, because any entry may have been acknowledged to a client.
//! An unknown number of acknowledged writes after its last entry are lost, so the revision is raised. The other
//! members are marked as removed.
//!
//! Each instruction is used once. The FORCED file spends the flag, and an [`Order`] is never on disk.

use std::sync::Arc;

use host::{
    MemberId, StartError,
    audit::Fields,
    data_dir::{DataDir, Phase, holds_member, read_force_record, write_force_record},
    limits::STARTUP_REQUEST_TIMEOUT,
};
use kv::{RocksEngine, Store, backup::Import};
use proto::node::{Lineage, Member, RunningMember};
use replica::{
    extend_with_log,
    log::{Log as _, Recovered, rocks::RocksLog},
    quorum_loss::{ForceRecord, Refusal},
};
use slog::{Logger, warn};

use super::survey::Survey;
use crate::{config::Config, ending::Order, node::audit, peer::Credentials};

/// The reason why a start may force a new cluster.
#[derive(Clone, Debug)]
pub enum Force {
    Flag,
    Recovery(Order),
}

/// Decides, before the start changes anything else, whether it may force a new cluster. Clears the flag in `config`
/// if it is spent.
pub fn arm(config: &mut Config, logger: &Logger) -> Result<Option<Force>, StartError> {
    let order = Order::from_environment();
    let directories = config.auto_dir();
    if config.force_new_cluster || read_force_record(&directories.data_dir) != ForceRecord::None {
        let lock = directories.lock()?;
        if config.auto.is_some() {
            // Data that a crash left half set aside or half restored does not count.
            directories.inspect(&lock)?;
        }
        let (stored, has_data) = (
            read_force_record(&directories.data_dir),
            holds_member(&directories.data_dir),
        );
        let record = stored.at_start(config.force_new_cluster, has_data && order.is_none(), now_ms());
        if record != stored {
            write_force_record(&directories.data_dir, record)?;
        }
        if record == ForceRecord::Spent {
            warn!(
                logger,
                "--force-new-cluster is now ignored: remove the flag. It applies once, to the data that the member has \
                 when the flag first appears. To use it again, start once without it"
            );
            config.force_new_cluster = false;
        }
    }
    Ok(order
        .map(Force::Recovery)
        .or(config.force_new_cluster.then_some(Force::Flag)))
}

impl Force {
    /// Returns whether the instruction applies to the opened data, whose committed entries are applied. The flag fails
    /// the start if a quorum is still reachable.
    pub fn is_due(
        &self,
        data_dir: &DataDir,
        (log, store): (&RocksLog, &Store<RocksEngine>),
        (credentials, logger): (&Credentials, &Logger),
    ) -> Result<bool, StartError> {
        let last = log.recovered().last;
        match self {
            Self::Recovery(order) => {
                let incarnation = data_dir.incarnation.to_string();
                let is_due = *order == Order::new(&incarnation, (last.term, last.index), order.highest_revision);
                if !is_due {
                    warn!(
                        logger,
                        "ignoring the order of dipperctl recover: this member has changed since"
                    );
                }
                Ok(is_due)
            }
            // A member that was still joining has no data to continue with.
            Self::Flag if data_dir.is_new || store.is_empty() => Ok(false),
            Self::Flag => {
                let own = RunningMember {
                    cluster_id: data_dir.cluster.0,
                    id: data_dir.member.0,
                    table: Some((**store.membership()).clone()),
                    lineage: Some(Lineage {
                        last_index: last.index,
                        ..extend_with_log(store.lineage(), last, &log.reader()).recent()
                    }),
                    ..RunningMember::default()
                };
                check_quorum_is_lost(own, credentials).or_else(|refusal| {
                    write_force_record(&data_dir.root, read_force_record(&data_dir.root).refused(now_ms()))?;
                    Err(refusal)
                })?;
                Ok(true)
            }
        }
    }

    /// Removes all other members from the cluster, and logs which data may be lost.
    pub fn apply(
        &self,
        config: &Config,
        data_dir: &DataDir,
        store: &mut Store<RocksEngine>,
        logger: &Logger,
    ) -> Result<(), StartError> {
        let known = Arc::clone(store.membership());
        let others = known.members.iter().map(|member| MemberId(member.id));
        let others: Vec<String> = others
            .filter(|id| *id != data_dir.member)
            .map(|id| id.to_string())
            .collect();
        let (applied, revision) = (store.applied(), store.view().revision());
        let (cause, raised) = match self {
            // Only another voter can have acknowledged a write that this member lacks.
            Self::Flag if known.voters().all(|voter| voter.id == data_dir.member.0) => ("--force-new-cluster", None),
            Self::Flag => ("--force-new-cluster", raised_revision(revision, known.follows)),
            Self::Recovery(order) => {
                let highest = revision.max(order.highest_revision);
                ("dipperctl recover", raised_revision(highest, known.follows))
            }
        };
        let warning = format!(
            "forcing a one-member cluster ({cause}): this member has all writes up to revision {revision} (entry {}, \
             term {}). Any later writes that other members acknowledged are lost. Removed: {}",
            applied.index,
            applied.term,
            others.join(", ")
        );
        eprintln!("dipper: {warning}");
        warn!(logger, "{}", warning; "new_revision" => raised.unwrap_or(revision));
        let fields = Fields::default().text("cause", cause).texts("removed", &others);
        audit::record("ForceNewCluster", fields.raw("revision", revision));
        if config.auto.is_some() || config.auto_dir().phase() != Phase::Normal {
            // The operator has chosen this data, even if it was marked as removed or damaged.
            config.auto_dir().mark(Phase::Normal)?;
        }
        store.keep_only(&configured_member(config, data_dir.member), now_ms(), raised);
        Ok(())
    }
}

/// Records that the flag is spent for the opened data, whether it has forced a cluster or not. A volume may have been
/// mounted since [`arm`]. A crash before this is harmless: a forced member has served nothing, and is still alone.
pub fn spend(data_dir: &DataDir) -> Result<(), StartError> {
    match read_force_record(&data_dir.root) {
        ForceRecord::Spent => Ok(()),
        ForceRecord::None | ForceRecord::Refused(_) => write_force_record(&data_dir.root, ForceRecord::Spent),
    }
}

/// Spends the flag because the data that it refers to is damaged, so that automatic membership can repair the member.
pub fn give_up(config: &mut Config, logger: &Logger) -> Result<(), StartError> {
    warn!(
        logger,
        "--force-new-cluster is now ignored, because the data is damaged: remove the flag"
    );
    config.force_new_cluster = false;
    write_force_record(&config.auto_dir().data_dir, ForceRecord::Spent)
}

/// Returns the revision at which a recovery continues after `highest`. A cluster that `follows` another one keeps its
/// revision, or it would take the source's next changes for ones that it already has.
pub(in crate::node) fn raised_revision(highest: i64, follows: bool) -> Option<i64> {
    (!follows).then(|| highest.saturating_add(Import::STEP))
}

/// Returns the recovered log state with every entry marked as committed.
pub fn all_committed(found: &Recovered) -> Recovered {
    let mut found = found.clone();
    found.hard_state.commit = found.last.index;
    found
}

fn configured_member(config: &Config, id: MemberId) -> Member {
    let urls = config.initial_advertise_peer_urls.iter();
    let mut peer_urls: Vec<String> = urls.map(|url| url.as_str().to_owned()).collect();
    peer_urls.sort();
    Member {
        id: id.0,
        name: config.name.clone(),
        peer_urls,
        ..Member::default()
    }
}

fn check_quorum_is_lost(own: RunningMember, credentials: &Credentials) -> Result<(), StartError> {
    let id = own.id;
    let is_sole_voter = (own.table.as_ref()).is_some_and(|table| table.voters().map(|voter| voter.id).eq([id]));
    let timeouts = (STARTUP_REQUEST_TIMEOUT, STARTUP_REQUEST_TIMEOUT);
    let survey = Survey::gather(own, Vec::new(), &[], (credentials.clone(), timeouts));
    match survey.check_quorum_is_lost() {
        Ok(()) => Ok(()),
        // etcd's runbooks also use the flag on a cluster of one member, which overrules no other voter.
        Err(Refusal::QuorumReachable(candidate)) if candidate == id && is_sole_voter => Ok(()),
        Err(_) => Err(StartError::quorum_reachable(&survey.responding_urls())),
    }
}

fn now_ms() -> u64 {
    host::unix_ms() as u64
}
