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
//! The source accepts either the confirmation or the abandonment, so no two commands can open both clusters. If the
//! command dies before the confirmation, the source abandons the move after `--max-pause`.
//!
//! `in_use` takes the same steps for a destination that follows no cluster.

mod in_use;

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use dipper_client::{
    Client, Error,
    follow::{MoveStatusRequest, PrefixMove, RaiseCause, Step},
};
use doctor::prefix_flags;
use futures_util::future::join_all;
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
    check_resources, empty_prefix, find_empty, refusal, source_status, take_step,
};
use crate::{
    args::global::Global,
    failure::Failure,
    output::{print_line, print_note},
    support::{
        confirmation::confirm,
        interrupts::{Interrupts, survive_hangups},
        member_clients::member_clients,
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

const CLOSING: &str = "closing the prefixes; if this command is killed, run it again to see which cluster is open";

/// A move of some prefixes between two clusters.
pub struct PrefixSwitch {
    pub source: Client,
    pub destination: Client,
    pub destination_options: Global,
    pub prefixes: Prefixes,
    /// Whether to ask the operator before a switch that clients may not be ready for.
    pub asks: bool,
}

impl PrefixSwitch {
    /// Runs `move --prefix`. Unless `allows_empty`, every prefix must have a key.
    pub async fn run(&self, pause_max: Duration, allows_empty: bool) -> Result<(), Failure> {
        if let Some(in_use) = self.destination_in_use().await? {
            return Box::pin(self.run_in_use(in_use, pause_max, allows_empty)).await;
        }
        self.next_id().await?;
        interrupted_move::check_source_is_open(&self.source, &self.destination).await?;
        if check_resources(&self.source, &self.destination, &self.prefixes)
            .await?
            .are_watched()
        {
            self.check_watched().await?;
        }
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
        let wanted = tokio::select! {
            wanted = self.new_move(destination_id, pause_max) => wanted?,
            () = interrupts.next() => return Err(interrupted()),
        };
        survive_hangups()?;
        print_note(CLOSING);
        let closed = Instant::now();
        let close = async {
            let last = self.close(&wanted).await?;
            check_reached(copy_rest(&mut link, last, &users).await?, last)
        };
        let finished = until(closed + pause_max, &mut interrupts, Box::pin(close)).await;
        if let Err(failure) = finished.unwrap_or_else(|| Err(too_long(pause_max))) {
            return Err(self.abort(wanted, failure).await);
        }
        self.confirm_and_open(wanted.clone(), link.target.open_for_writes(), &mut interrupts)
            .await?;
        let detail = format!("writes paused for {} ms", closed.elapsed().as_millis());
        self.finish(wanted).await;
        self.print_moved(link.target.revision(), &detail);
        Ok(())
    }

    /// Runs `move --prefix --resume`.
    pub async fn resume(&self, pause_max: Duration) -> Result<(), Failure> {
        if let Some(in_use) = self.unfinished_arrival().await? {
            return Box::pin(self.run_in_use(in_use, pause_max, true)).await;
        }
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
        // The destination may have been too slow for the first look.
        if let Some(in_use) = self.arriving().await? {
            return Box::pin(self.run_in_use(in_use, pause_max, true)).await;
        }
        if matches!(Mode::of(&self.destination).await?, Mode::Open) {
            if !moved.is_confirmed {
                if let Some(prefix) = empty_prefix(&self.destination, &self.prefixes).await? {
                    return Err(refusal(format!(
                        "the destination has no key with the prefix \"{}\". Run {}, and move the keys again",
                        prefix.escape_ascii(),
                        self.command("--abandon")
                    )));
                }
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
        self.confirm_and_open(moved.clone(), link.target.open_for_writes(), &mut Interrupts::new()?)
            .await?;
        self.finish(moved).await;
        self.print_moved(link.target.revision(), "the destination is now open");
        Ok(())
    }

    /// Runs `move --prefix --abandon`. With `is_lost`, the operator vouches that the destination never returns.
    pub async fn abandon(&self, is_lost: bool, bump: Bump) -> Result<(), Failure> {
        if is_lost && self.abandon_orphan().await? {
            return Ok(());
        }
        if let Some(in_use) = self.unfinished_arrival().await? {
            return self.abandon_arrival(in_use).await;
        }
        let Some(moved) = self.find().await?.1 else {
            return print_line("the source serves these keys; there is no move to abandon");
        };
        let mode = self.mode(INSPECT_TIMEOUT).await;
        if matches!(mode, Some(Mode::Open | Mode::Etcd)) && (moved.is_confirmed || self.destination_has_keys().await) {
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
        if !moved.is_confirmed || !is_open || self.arriving().await?.is_some() {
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
        let keys = remove_keys(&self.source, &moved).await?;
        print_line(&format!(
            "removed {keys} keys; the source has no copy of {} left, and its next compaction frees their space",
            self.prefixes
        ))
    }

    /// Warns if no client watches the keys on the destination, and asks on a terminal. A script goes on, because its
    /// keys may have no watcher at that moment, and the move can be reversed.
    async fn check_watched(&self) -> Result<(), Failure> {
        let request = MoveStatusRequest {
            prefixes: self.prefixes.as_slice().to_vec(),
        };
        let members = member_clients(&self.destination_options).await.unwrap_or_default();
        let clients = members.iter().filter_map(|member| member.client.as_ref());
        let statuses = join_all(clients.map(|client| client.move_status(&request))).await;
        // Release 0.6 reports no watches.
        if statuses.into_iter().filter_map(|status| status.ok()?.watches).max() != Some(0) {
            return Ok(());
        }
        print_note(&format!(
            "Warning: no client watches {} on the destination, so no API server is prepared. After the switch, these \
             resources are unavailable until one has started with the override. To prepare one, run `dipperctl follow` \
             first (docs/operate/split.md#prepare-an-api-server)",
            self.prefixes
        ));
        if self.asks && io::stdin().is_terminal() {
            confirm("Switch anyway?", "no key was moved", "move")?;
        }
        Ok(())
    }

    /// Returns whether the destination may serve keys with the prefixes.
    async fn destination_has_keys(&self) -> bool {
        let empty = timeout(INSPECT_TIMEOUT, empty_prefix(&self.destination, &self.prefixes)).await;
        !matches!(empty, Ok(Ok(Some(_))))
    }

    /// Returns the request that closes the prefixes for at most `pause_max`.
    async fn new_move(&self, destination_id: u64, pause_max: Duration) -> Result<PrefixMove, Failure> {
        Ok(PrefixMove {
            id: self.next_id().await?,
            prefixes: self.prefixes.as_slice().to_vec(),
            destination: endpoints(&self.destination),
            destination_id,
            timeout_ms: u64::try_from(pause_max.as_millis()).unwrap_or(u64::MAX).max(1),
            source_id: retry(&self.source, linearizable_header).await?.cluster_id,
            ..PrefixMove::default()
        })
    }

    /// Closes the prefixes on the source, and returns their last revision there.
    async fn close(&self, wanted: &PrefixMove) -> Result<i64, Failure> {
        let table = take_step(&self.source, Step::Close(wanted.clone())).await?.moves;
        let mut moves = table.into_iter().flat_map(|table| table.moves);
        let closed = moves.find(|moved| moved.id == wanted.id).unwrap_or_default();
        if closed.timeout_ms == 0 && !closed.is_confirmed {
            print_note(
                "Warning: until all its members run Dipper 0.7, the source does not reopen the keys if this command is \
                 killed",
            );
        }
        Ok(closed.revision)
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
            if moved.arrival.is_some() && theirs.overlaps(&self.prefixes) {
                return Err(refusal(format!(
                    "the keys with {theirs} are still moving into the source, from the cluster at {0}. To finish or \
                     abandon that move, use --endpoints {0}",
                    moved.destination
                )));
            }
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
        moved: PrefixMove,
        open: impl Future<Output = Result<(), Failure>>,
        interrupts: &mut Interrupts,
    ) -> Result<(), Failure> {
        let mut is_abandoned = false;
        let open = async {
            let confirmed = take_step(&self.source, Step::Confirm(moved)).await;
            is_abandoned = confirmed.as_ref().is_err_and(is_not_closed);
            confirmed?;
            open.await
        };
        let opened = until(Instant::now() + OPEN_TIMEOUT, interrupts, Box::pin(open)).await;
        if is_abandoned {
            return Err(refusal(
                "the move was abandoned before its confirmation, after --max-pause or by another command. The source \
                 serves the keys. To move them, run the command again",
            ));
        }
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
        self.reopen(moved, failure).await
    }

    /// Tries to make the source serve the keys again after `failure`, and adds the result to its message.
    async fn reopen(&self, moved: PrefixMove, failure: Failure) -> Failure {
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

/// Deletes the old copy of a move, or the keys of an arrival, and returns their number.
async fn remove_keys(cluster: &Client, moved: &PrefixMove) -> Result<i64, Error> {
    let mut progress = Progress::new();
    let mut keys = 0;
    loop {
        let response = match take_step(cluster, Step::RemoveCopy(moved.clone())).await {
            // The last step drops an arrival, and its response was lost.
            Err(error) if is_not_closed(&error) && moved.arrival.is_some() => return Ok(keys),
            response => response?,
        };
        keys += response.removed_keys;
        let mut moves = response.moves.into_iter().flat_map(|table| table.moves);
        if !moves.any(|other| other.id == moved.id && other.removed_at == 0) {
            return Ok(keys);
        }
        progress.report(format!("{keys} keys removed"));
    }
}

fn is_not_closed(error: &Error) -> bool {
    matches!(error, Error::Server { text, .. } if text == kv::NOT_CLOSED.text())
}
