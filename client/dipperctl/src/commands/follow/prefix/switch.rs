//! The switchover of `move --prefix`, and the commands that continue it. The source stores the state of the move.
//!
//! ```text
//!   step                          the keys on the source   destination   on failure or interrupt
//!   catch up, compare the keys    served                   following     nothing has changed
//!   close the prefixes            refused                  following     the move is abandoned
//!   copy last changes and leases  refused                  following     the move is abandoned
//!   confirm on the source         refused                  following     --resume
//!   open the destination          refused                  writable      --resume
//!   record that on the source     refused                  writable      --resume ends the alert
//! ```
//! The source accepts either the confirmation or the abandonment, so no two commands can open both clusters.

use std::time::Duration;

use dipper_client::{
    Client, Error,
    follow::{PrefixMove, RaiseCause, Step},
};
use doctor::prefix_flags;
use proto::Prefixes;
use tokio::time::{Instant, timeout};

use super::{
    super::{
        advice::{endpoints, with_advice},
        compare::check_distinct,
        interrupted_move::{self, interrupted, no_response, until},
        link::Link,
        progress::Progress,
        raise::Bump,
        revision::linearizable_header,
        switchover::{self, OPEN_TIMEOUT, REOPEN_TIMEOUT, check_reached, copy_rest, too_long},
        target::Mode,
        users,
    },
    empty_prefix, find_empty, source_status, take_step,
};
use crate::{
    failure::{Exit, Failure},
    output::{print_line, print_note},
    support::{
        interrupts::{Interrupts, survive_hangups},
        retry::retry,
    },
};

/// How long `--abandon` and `--remove-copy` wait for the destination to report its state.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a move that aborts, whose keys stay closed meanwhile.
const ABORT_INSPECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the source to record that the destination is open. The operator switches the clients only once
/// the command has exited.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// A move of some prefixes between two clusters.
pub struct PrefixSwitch {
    pub source: Client,
    pub destination: Client,
    pub prefixes: Prefixes,
}

impl PrefixSwitch {
    /// Runs `move --prefix`. Unless `allows_empty`, every prefix must have a key.
    pub async fn run(&self, pause_max: Duration, allows_empty: bool) -> Result<(), Failure> {
        self.next_id().await?;
        interrupted_move::check_source_is_open(&self.source, &self.destination).await?;
        let mut interrupts = Interrupts::new()?;
        let prepare = async {
            let link = Link::open(self.source.clone(), self.destination.clone(), &self.prefixes).await?;
            if !allows_empty && let Some(text) = find_empty(&self.source, &self.prefixes).await? {
                return Err(refusal(format!("{text}, or add --allow-empty")));
            }
            let destination_id = self.destination_id().await?;
            let (link, users) = switchover::prepare(link, pause_max).await?;
            Ok((link, users, destination_id))
        };
        let prepared = tokio::select! {
            prepared = Box::pin(prepare) => prepared,
            () = interrupts.next() => Err(interrupted()),
        };
        let (mut link, users, destination_id) = prepared
            .map_err(|failure| with_advice(failure, "This command closed no keys; keep the clients on the source"))?;
        let mut wanted = PrefixMove {
            prefixes: self.prefixes.as_slice().to_vec(),
            destination: endpoints(&self.destination),
            destination_id,
            ..PrefixMove::default()
        };
        tokio::select! {
            id = self.next_id() => wanted.id = id?,
            () = interrupts.next() => return Err(interrupted()),
        }
        survive_hangups()?;
        print_note("closing the prefixes; if this command is killed, run it again to see which cluster is open");
        let closed = Instant::now();
        let close = async {
            let table = take_step(&self.source, Step::Close(wanted.clone())).await?.moves;
            let mut moves = table.into_iter().flat_map(|table| table.moves);
            let last = moves
                .find(|moved| moved.id == wanted.id)
                .map_or(0, |moved| moved.revision);
            check_reached(copy_rest(&mut link, last, &users).await?, last)
        };
        let finished = until(closed + pause_max, &mut interrupts, Box::pin(close)).await;
        if let Err(failure) = finished.unwrap_or_else(|| Err(too_long(pause_max))) {
            return Err(self.abort(wanted, failure).await);
        }
        self.confirm_and_open(&link, wanted.clone(), &mut interrupts).await?;
        let detail = format!("writes paused for {} ms", closed.elapsed().as_millis());
        self.finish(wanted).await;
        self.print_moved(link.target.revision(), &detail);
        Ok(())
    }

    /// Runs `move --prefix --resume`.
    pub async fn resume(&self) -> Result<(), Failure> {
        let moved = self.existing("resume").await?;
        // This request is not retried. With a wrong endpoint or CA, the keys would stay closed while the operator waits.
        let header = linearizable_header(&self.destination).await;
        let header = header.map_err(|error| with_advice(error.into(), &self.advice_to_reach_destination()))?;
        if header.cluster_id != moved.destination_id {
            return Err(refusal(format!(
                "the keys were closed for the cluster at {}, not for this destination. Check the endpoints. If that \
                 cluster is lost, run {}",
                moved.destination,
                self.command("--abandon")
            )));
        }
        if matches!(Mode::of(&self.destination).await?, Mode::Open) {
            if !moved.is_confirmed {
                print_note("Warning: the destination was opened before the move was confirmed, and may lack changes");
                take_step(&self.source, Step::Confirm(moved.clone())).await?;
            }
            self.finish(moved.clone()).await;
            self.print_moved(moved.revision, "the destination was already open");
            return Ok(());
        }
        // The run that closed the prefixes has compared their keys.
        let copy = async {
            let mut link = Link::resume(self.source.clone(), self.destination.clone(), &self.prefixes).await?;
            let users = users::synchronize(&self.source, &self.destination).await?;
            check_reached(copy_rest(&mut link, moved.revision, &users).await?, moved.revision)?;
            Ok(link)
        };
        let advice = format!(
            "To serve the keys on the source again, run {}",
            self.command("--abandon")
        );
        let link = Box::pin(copy).await.map_err(|failure| with_advice(failure, &advice))?;
        self.confirm_and_open(&link, moved.clone(), &mut Interrupts::new()?)
            .await?;
        self.finish(moved).await;
        self.print_moved(link.target.revision(), "the destination is now open");
        Ok(())
    }

    /// Runs `move --prefix --abandon`. With `is_lost`, the operator vouches that the destination never returns.
    pub async fn abandon(&self, is_lost: bool, bump: Bump) -> Result<(), Failure> {
        let Some(moved) = self.find().await?.1 else {
            return print_line("the source serves these keys; there is no move to abandon");
        };
        let mode = self.mode(INSPECT_TIMEOUT).await;
        if matches!(mode, Some(Mode::Open | Mode::Etcd)) {
            return Err(refusal(
                "the destination accepts writes, so the source's copy may be stale. Point the clients at the destination",
            ));
        }
        if moved.is_confirmed && mode.is_some() && self.destination_id().await? == moved.destination_id {
            return Err(refusal(format!(
                "the move is confirmed, so a request to open the destination may still arrive. Run {}",
                self.command("--resume")
            )));
        }
        // A mistyped endpoint is unreachable too.
        let is_given = |recorded: &str| self.destination.endpoints().any(|given| given == recorded);
        if moved.is_confirmed && !moved.destination.split(',').all(is_given) {
            return Err(refusal(format!(
                "the keys moved to the cluster at {}. Name those endpoints as the destination",
                moved.destination
            )));
        }
        if moved.is_confirmed && !is_lost {
            return Err(refusal(format!(
                "the move is confirmed, so the cluster at {} may have accepted writes. When it is healthy, run {}. If \
                 it is lost, restore it from its backup. As a last resort, stop all of its members for good and run \
                 {}, which loses those writes",
                moved.destination,
                self.command("--resume"),
                self.command("--abandon --force")
            )));
        }
        if moved.is_confirmed && !bump.keeps_revision() {
            let revision = bump.raise(&self.source, RaiseCause::Abandons(moved)).await?;
            return print_line(&format!(
                "the move was abandoned; the source serves the keys again, after revision {revision}"
            ));
        }
        // If another command confirms the move meanwhile, the destination may accept writes, and this step must fail.
        let step = if moved.is_confirmed {
            Step::ForceAbandon
        } else {
            Step::Abandon
        };
        take_step(&self.source, step(moved)).await?;
        print_line("the move was abandoned; the source serves the keys again")
    }

    /// Runs `move --prefix --remove-copy`. With `is_restored`, the operator vouches that a destination with another ID
    /// holds the move. Unless `allows_empty`, such a destination must have a key with every prefix.
    pub async fn remove_copy(&self, is_restored: bool, allows_empty: bool) -> Result<(), Failure> {
        let moved = self.existing("remove a copy of").await?;
        let is_open = matches!(self.mode(INSPECT_TIMEOUT).await, Some(Mode::Open));
        if !moved.is_confirmed || !is_open {
            return Err(refusal(format!(
                "the destination is unreachable or not open yet, so the source may have the only usable copy. {}",
                self.advice_to_reach_destination()
            )));
        }
        check_distinct(&self.source, &self.destination).await?;
        let header = retry(&self.destination, linearizable_header).await?;
        if header.cluster_id != moved.destination_id {
            self.check_restored(&moved, is_restored, allows_empty).await?;
        }
        let reached = header.revision;
        if reached < moved.revision {
            return Err(refusal(format!(
                "the keys moved to {} at revision {}, but this destination is at revision {reached}. Check the endpoints",
                moved.destination, moved.revision
            )));
        }
        let (mut progress, mut keys) = (Progress::new(), 0);
        loop {
            let response = take_step(&self.source, Step::RemoveCopy(moved.clone())).await?;
            keys += response.removed_keys;
            let mut moves = response.moves.into_iter().flat_map(|table| table.moves);
            if moves.any(|other| other.id == moved.id && other.removed_at > 0) {
                return print_line(&format!(
                    "removed {keys} keys; the source has no copy of {} left, and its next compaction frees their space",
                    self.prefixes
                ));
            }
            progress.report(format!("{keys} keys removed"));
        }
    }

    /// Checks a destination that has another ID than the cluster to which the keys moved. A restore changes the ID, but
    /// neither keys nor revisions tell it from an unrelated cluster, or from a backup that is older than the move.
    async fn check_restored(&self, moved: &PrefixMove, is_restored: bool, allows_empty: bool) -> Result<(), Failure> {
        let other = format!(
            "the keys moved to cluster {:x} at {}, but this destination is another cluster",
            moved.destination_id, moved.destination
        );
        if !allows_empty && let Some(prefix) = empty_prefix(&self.destination, &self.prefixes).await? {
            return Err(refusal(format!(
                "{other}, and has no key with the prefix \"{}\". Check the endpoints. If those keys were all deleted on \
                 purpose, add --allow-empty",
                prefix.escape_ascii()
            )));
        }
        if !is_restored {
            return Err(refusal(format!(
                "{other}. Check the endpoints. If it was restored from a backup that the destination wrote after the \
                 move, run {}",
                self.command("--remove-copy --force")
            )));
        }
        Ok(())
    }

    /// Returns the ID for a new move, or fails with the next step if an earlier one has closed the prefixes.
    async fn next_id(&self) -> Result<u64, Failure> {
        let (last_id, moved) = self.find().await?;
        let Some(moved) = moved else {
            return Ok(last_id + 1);
        };
        let (revision, resume) = (moved.revision, self.command("--resume"));
        Err(refusal(if moved.is_confirmed {
            format!(
                "these keys moved to {} at revision {revision}. To make sure that it is open, run {resume}",
                moved.destination
            )
        } else {
            format!(
                "the source has closed these keys at revision {revision} for a move to {}, so neither cluster accepts \
                 their writes. Unless that command is still running, finish the move with {resume}, or serve the keys \
                 on the source again with {}",
                moved.destination,
                self.command("--abandon")
            )
        }))
    }

    /// Returns the source's last ID of a move, and the move of the prefixes if there is one.
    async fn find(&self) -> Result<(u64, Option<PrefixMove>), Failure> {
        let status = source_status(&self.source, &Prefixes::default()).await?;
        let table = status.moves.unwrap_or_default();
        for moved in table.moves {
            let theirs = Prefixes::from(&moved.prefixes[..]);
            if theirs == self.prefixes {
                return Ok((table.last_id, Some(moved)));
            }
            if theirs.overlaps(&self.prefixes) {
                return Err(refusal(format!(
                    "these prefixes overlap those of the move to {}, and a key can move only once. To continue that \
                     move, use{}. Otherwise choose prefixes that neither include its own nor lie within them",
                    moved.destination,
                    prefix_flags(&theirs)
                )));
            }
        }
        Ok((table.last_id, None))
    }

    async fn existing(&self, action: &str) -> Result<PrefixMove, Failure> {
        self.find().await?.1.ok_or_else(|| {
            refusal(format!(
                "the source still serves these keys, so there is no move to {action}. To start one, run {}",
                self.command("")
            ))
        })
    }

    async fn confirm_and_open(
        &self,
        link: &Link,
        moved: PrefixMove,
        interrupts: &mut Interrupts,
    ) -> Result<(), Failure> {
        let open = async {
            take_step(&self.source, Step::Confirm(moved)).await?;
            link.target.open_for_writes().await
        };
        let opened = until(Instant::now() + OPEN_TIMEOUT, interrupts, Box::pin(open)).await;
        let opened = opened.unwrap_or_else(|| Err(no_response("a cluster", OPEN_TIMEOUT)));
        opened.map_err(|failure| self.unknown_outcome(failure))
    }

    /// Tells the source that the destination is open. A failure is only a warning, because the keys have moved.
    async fn finish(&self, moved: PrefixMove) {
        let recorded = timeout(FINISH_TIMEOUT, take_step(&self.source, Step::Finish(moved))).await;
        if !matches!(recorded, Ok(Ok(_))) {
            print_note(&format!(
                "Warning: the destination is open, but the source may not have recorded that. If doctor or the alert \
                 dipperMoveUnfinished reports this move, run {}",
                self.command("--resume")
            ));
        }
    }

    /// Tries to abandon the move after `failure`, and adds the result to its message.
    async fn abort(&self, moved: PrefixMove, failure: Failure) -> Failure {
        if matches!(self.mode(ABORT_INSPECT_TIMEOUT).await, Some(Mode::Open)) {
            let text = "another command has opened the destination";
            return self.unknown_outcome(Failure::new(failure.exit, text));
        }
        match timeout(REOPEN_TIMEOUT, take_step(&self.source, Step::Abandon(moved))).await {
            Ok(Ok(_)) => with_advice(failure, "The move was aborted; the source serves the keys"),
            Ok(Err(error)) => self.unknown_outcome(with_advice(failure, &Failure::from(error).message)),
            Err(_) => self.unknown_outcome(with_advice(failure, "The source is unreachable")),
        }
    }

    fn unknown_outcome(&self, failure: Failure) -> Failure {
        let advice = format!(
            "The keys may be closed in both clusters. When both are healthy, run {}. If the destination stays down, \
             run {}",
            self.command("--resume"),
            self.command("--abandon")
        );
        with_advice(failure, &advice)
    }

    fn advice_to_reach_destination(&self) -> String {
        format!(
            "When the destination is healthy, run {} with the --dest-* flags that it needs",
            self.command("--resume")
        )
    }

    /// Returns the destination's mode, or `None` if it does not report one in time.
    async fn mode(&self, limit: Duration) -> Option<Mode> {
        timeout(limit, Box::pin(Mode::of(&self.destination))).await.ok()?.ok()
    }

    async fn destination_id(&self) -> Result<u64, Error> {
        Ok(retry(&self.destination, linearizable_header).await?.cluster_id)
    }

    fn command(&self, option: &str) -> String {
        let (source, destination) = (endpoints(&self.source), endpoints(&self.destination));
        let options = format!("{} {option}", prefix_flags(&self.prefixes));
        format!(
            "`dipperctl --endpoints {source} move{} {destination}`",
            options.trim_end()
        )
    }

    fn print_moved(&self, revision: i64, detail: &str) {
        interrupted_move::print_result(&format!(
            "moved at revision {revision}; {detail}\nPoint the clients of {} at the destination. Later, remove the old \
             copy with --remove-copy.",
            self.prefixes
        ));
    }
}

fn refusal(text: impl Into<String>) -> Failure {
    Failure::new(Exit::Error, text.into())
}
