//! Moves prefixes into a cluster that is in use, such as the one that they once left.
//!
//! ```text
//!   step                           the keys on the source   on the destination   the same command then
//!   remove an earlier copy         served                   refused, or absent   starts over
//!   copy the keys, catch up        served                   refused              starts over
//!   close, copy the last changes   refused                  refused              abandons the move, and starts over
//!   confirm on the source          refused                  refused              opens the destination
//!   open the destination           refused                  served               records that on the source
//! ```
//! A complete copy is deleted only after the source has abandoned its move, which can then never be confirmed.

use std::time::Duration;

use dipper_client::{
    Code, Error,
    follow::{PrefixMove, Step},
    restore::{Phase, RestoreStatusRequest, RestoreStatusResponse},
};
use proto::Prefixes;
use tokio::time::{Instant, timeout};

use super::{CLOSING, INSPECT_TIMEOUT, PrefixSwitch, remove_keys};
use crate::{
    commands::follow::{
        advice::{endpoints, with_advice},
        compare::check_distinct,
        interrupted_move::{self, interrupted, until},
        prefix::{
            arrival::{Arriving, measure},
            arrival_checks, check_closable, find_empty, kubernetes, refusal, source_status, take_step,
        },
        revision::{linearizable_header, revision_of},
        switchover::{REOPEN_TIMEOUT, too_long},
        target::Mode,
    },
    failure::Failure,
    output::{print_line, print_note},
    support::{
        confirmation::confirm,
        interrupts::{Interrupts, survive_hangups},
        retry::retry,
    },
};

/// The state of a destination that follows no cluster, and has been written to.
pub(super) struct InUse {
    status: RestoreStatusResponse,
    id: u64,
    source_id: u64,
    /// The unfinished copy of these prefixes from this source.
    arrival: Option<PrefixMove>,
}

impl InUse {
    fn is_arriving(&self) -> bool {
        self.arrival.is_some()
    }
}

impl PrefixSwitch {
    /// Returns the destination's state if it is in use. Waits for it only while the source serves the keys, because the
    /// operator needs advice immediately otherwise.
    pub(super) async fn destination_in_use(&self) -> Result<Option<InUse>, Failure> {
        if self.find().await?.1.is_none() {
            return self.in_use().await;
        }
        Ok(self.inspect().await)
    }

    /// Returns the destination's state if it has an unfinished copy of the keys, and reports that in time.
    pub(super) async fn unfinished_arrival(&self) -> Result<Option<InUse>, Failure> {
        self.find().await?;
        Ok(self.inspect().await.filter(InUse::is_arriving))
    }

    /// Like [`Self::unfinished_arrival`], but waits for the destination.
    pub(super) async fn arriving(&self) -> Result<Option<InUse>, Failure> {
        Ok(self.in_use().await?.filter(InUse::is_arriving))
    }

    async fn inspect(&self) -> Option<InUse> {
        timeout(INSPECT_TIMEOUT, Box::pin(self.in_use())).await.ok()?.ok()?
    }

    /// Waits for the destination, and returns its state if it is in use.
    async fn in_use(&self) -> Result<Option<InUse>, Failure> {
        let request = RestoreStatusRequest::default();
        let status = match retry(&self.destination, async |client| client.restore_status(request).await).await {
            Err(Error::Server {
                code: Code::Unimplemented,
                ..
            }) => return Ok(None),
            status => status?,
        };
        let header = status.header.unwrap_or_default();
        let is_restoring = status
            .restore
            .as_ref()
            .is_some_and(|restore| !matches!(restore.phase(), Phase::Finished | Phase::Abandoned));
        if status.follows || is_restoring || (header.revision <= 1 && status.leases_total == 0) {
            return Ok(None);
        }
        let source_id = retry(&self.source, linearizable_header).await?.cluster_id;
        let mut moves = status.moves.iter().flat_map(|table| &table.moves);
        let arrival = moves.find(|moved| {
            moved.arrival.is_some() && moved.destination_id == source_id && moved.prefixes == self.prefixes.as_slice()
        });
        Ok(Some(InUse {
            arrival: arrival.cloned(),
            id: header.cluster_id,
            source_id,
            status,
        }))
    }

    /// Runs or finishes the move into a destination that is in use.
    pub(super) async fn run_in_use(
        &self,
        found: InUse,
        pause_max: Duration,
        allows_empty: bool,
    ) -> Result<(), Failure> {
        check_distinct(&self.source, &self.destination).await?;
        if let Some(moved) = self.find().await?.1.filter(|moved| moved.destination_id == found.id) {
            if moved.is_confirmed && (!moved.is_finished || found.is_arriving()) {
                return self.finish_arrival(moved).await;
            }
            if !moved.is_confirmed && found.is_arriving() {
                take_step(&self.source, Step::Abandon(moved)).await?;
            }
        }
        self.next_id().await?;
        let (copies, keys) = Box::pin(self.check_in_use(&found, allows_empty)).await?;
        let mut interrupts = Interrupts::new()?;
        let begin = async {
            if let Some(arrival) = &found.arrival {
                self.give_up(arrival, found.id).await?;
            }
            for moved in &copies {
                remove_keys(&self.destination, moved).await?;
            }
            Arriving::begin(&self.source, &self.destination, &self.prefixes, found.source_id).await
        };
        let mut arriving = tokio::select! {
            arriving = Box::pin(begin) => arriving?,
            () = interrupts.next() => return Err(with_advice(interrupted(), &self.advice_to_give_up())),
        };
        let copy = async {
            arriving.copy(keys).await?;
            self.new_move(found.id, pause_max).await
        };
        let copied = tokio::select! {
            wanted = Box::pin(copy) => wanted,
            () = interrupts.next() => Err(interrupted()),
        };
        let wanted = match copied {
            Ok(wanted) => wanted,
            Err(failure) => {
                let failure = with_advice(failure, "This command closed no keys; keep the clients on the source");
                return Err(self.clean_up(&arriving, failure, &mut interrupts).await);
            }
        };
        self.switch_in_use(arriving, wanted, pause_max, &mut interrupts).await
    }

    /// Makes all checks that need no change, and asks. Returns the destination's old copies, and the number of keys.
    async fn check_in_use(&self, found: &InUse, allows_empty: bool) -> Result<(Vec<PrefixMove>, u64), Failure> {
        let (source, destination) = (&self.source, &self.destination);
        if !found.status.is_supported {
            return Err(refusal(
                "the destination is in use, so all its members must run Dipper 0.7 or later. Finish its upgrade, and \
                 check that with `dipperctl doctor`",
            ));
        }
        interrupted_move::check_source_is_open(source, destination).await?;
        if !matches!(Mode::of(source).await?, Mode::Open) {
            return Err(refusal(
                "the source follows another cluster. Move the keys from that one",
            ));
        }
        check_closable(source, &self.prefixes).await?;
        let table = found.status.moves.clone().unwrap_or_default();
        let earlier = arrival_checks::earlier_moves(&table, &self.prefixes, found.source_id)?;
        let returning = Prefixes::new(earlier.returning.iter().cloned());
        kubernetes::check_return(source, destination, &self.prefixes, &returning).await?;
        if !allows_empty
            && returning != self.prefixes
            && let Some(text) = find_empty(source, &self.prefixes).await?
        {
            return Err(refusal(format!("{text}, or add --allow-empty")));
        }
        arrival_checks::has_no_keys(destination, &earlier.served).await?;
        let (keys, bytes) = measure(source, &self.prefixes).await?;
        let added_bytes = if found.is_arriving() { 0 } else { bytes };
        arrival_checks::can_take(source, destination, &self.prefixes, added_bytes).await?;
        if found.is_arriving() {
            print_note("the destination has an unfinished copy of these keys; starting over");
            return Ok((earlier.copies, keys));
        }
        let old_copy = if earlier.copies.is_empty() {
            ""
        } else {
            " Its old copy of them is deleted first."
        };
        print_note(&format!(
            "{keys} keys ({}) move into cluster {:x} at {}, which is in use.{old_copy} They get new revisions, so their \
             clients must list them again. During the copy, that cluster serves no key with {}",
            display::bytes(bytes),
            found.id,
            endpoints(destination),
            self.prefixes
        ));
        if self.asks {
            confirm("Move them?", "no key was moved", "move")?;
        }
        Ok((earlier.copies, keys))
    }

    async fn switch_in_use(
        &self,
        mut arriving: Arriving,
        wanted: PrefixMove,
        pause_max: Duration,
        interrupts: &mut Interrupts,
    ) -> Result<(), Failure> {
        survive_hangups()?;
        print_note(CLOSING);
        let closed = Instant::now();
        let close = async {
            let last = self.close(&wanted).await?;
            arriving.complete(last, wanted.id).await
        };
        let finished = until(closed + pause_max, interrupts, Box::pin(close)).await;
        if let Err(failure) = finished.unwrap_or_else(|| Err(too_long(pause_max))) {
            let failure = self.reopen(wanted, failure).await;
            return Err(self.clean_up(&arriving, failure, interrupts).await);
        }
        let mut revision = 0;
        let open = async {
            revision = self.open(arriving.record()).await?;
            Ok(())
        };
        self.confirm_and_open(wanted.clone(), open, interrupts).await?;
        let detail = format!("writes paused for {} ms", closed.elapsed().as_millis());
        self.finish(wanted).await;
        self.print_moved(revision, &detail);
        Ok(())
    }

    /// Finishes a move that the source has confirmed.
    async fn finish_arrival(&self, moved: PrefixMove) -> Result<(), Failure> {
        // Read the destination again, because its copy may have been completed just before the confirmation.
        let (revision, detail) = match self.in_use().await?.and_then(|found| found.arrival) {
            Some(arrival) if source_move_id(&arrival) == moved.id => {
                (self.open(&arrival).await?, "the destination is now open")
            }
            Some(_) => {
                return Err(refusal(format!(
                    "the source has confirmed the move, but the destination's copy is incomplete. Stop the destination, \
                     and run {}",
                    self.command("--abandon --force")
                )));
            }
            None => (moved.revision, "the destination was already open"),
        };
        self.finish(moved).await;
        self.print_moved(revision, detail);
        Ok(())
    }

    /// Makes the destination serve a complete copy, and returns its revision.
    async fn open(&self, arrival: &PrefixMove) -> Result<i64, Failure> {
        take_step(&self.destination, Step::Open(arrival.clone())).await?;
        Ok(revision_of(&self.destination).await?)
    }

    /// Runs `move --prefix --abandon` for a destination with an unfinished copy.
    pub(super) async fn abandon_arrival(&self, found: InUse) -> Result<(), Failure> {
        if let Some(moved) = self.find().await?.1.filter(|moved| moved.destination_id == found.id) {
            if moved.is_confirmed {
                return Err(refusal(format!(
                    "the move is confirmed, so a request to open the destination may still arrive. Run {}",
                    self.command("--resume")
                )));
            }
            take_step(&self.source, Step::Abandon(moved)).await?;
        }
        if let Some(arrival) = &found.arrival {
            self.give_up(arrival, found.id).await?;
        }
        print_line("the move was abandoned; the destination has no copy of the keys left")
    }

    /// Runs `move --prefix --abandon --force` with the two clusters swapped, for a copy whose source is lost. Returns
    /// whether there is such a copy.
    pub(super) async fn abandon_orphan(&self) -> Result<bool, Failure> {
        let table = source_status(&self.source, &Prefixes::default()).await?.moves;
        let mut moves = table.into_iter().flat_map(|table| table.moves);
        let Some(arrival) = moves.find(|moved| moved.arrival.is_some() && moved.prefixes == self.prefixes.as_slice())
        else {
            return Ok(false);
        };
        // A mistyped endpoint is unreachable too.
        let is_given = |recorded: &str| self.destination.endpoints().any(|given| given == recorded);
        let id = timeout(INSPECT_TIMEOUT, Box::pin(self.destination_id())).await;
        if !arrival.destination.split(',').all(is_given) || matches!(id, Ok(Ok(id)) if id == arrival.destination_id) {
            return Err(refusal(format!(
                "these keys are moving here from the cluster at {0}. While it runs, abandon the move with --endpoints \
                 {0}. If it is lost, name exactly those endpoints as the other cluster",
                arrival.destination
            )));
        }
        let keys = remove_keys(&self.source, &arrival).await?;
        print_line(&format!("the move was abandoned; {keys} copied keys were deleted"))?;
        Ok(true)
    }

    /// Deletes an unfinished copy from the destination with the ID `destination_id`. Fails if its move is confirmed.
    async fn give_up(&self, arrival: &PrefixMove, destination_id: u64) -> Result<(), Failure> {
        let id = source_move_id(arrival);
        if id != 0 {
            let moved = PrefixMove {
                id,
                prefixes: arrival.prefixes.clone(),
                destination_id,
                ..PrefixMove::default()
            };
            take_step(&self.source, Step::Abandon(moved)).await?;
        }
        remove_keys(&self.destination, arrival).await?;
        Ok(())
    }

    /// Tries to delete this command's copy after `failure`, and adds the next step to its message if that fails.
    async fn clean_up(&self, arriving: &Arriving, failure: Failure, interrupts: &mut Interrupts) -> Failure {
        let remove = async {
            let Some(found) = self.in_use().await? else {
                return Ok(());
            };
            match found.arrival.filter(|arrival| arrival.id == arriving.record().id) {
                Some(arrival) => self.give_up(&arrival, found.id).await,
                None => Ok(()),
            }
        };
        match until(Instant::now() + REOPEN_TIMEOUT, interrupts, Box::pin(remove)).await {
            Some(Ok(())) => failure,
            _ => with_advice(failure, &self.advice_to_give_up()),
        }
    }

    fn advice_to_give_up(&self) -> String {
        format!(
            "The destination may keep a partial copy until you run this command again, or {}",
            self.command("--abandon")
        )
    }
}

/// Returns the ID of the source's move if the copy is complete, and otherwise 0.
fn source_move_id(arrival: &PrefixMove) -> u64 {
    arrival.arrival.as_ref().map_or(0, |arrival| arrival.source_move_id)
}
