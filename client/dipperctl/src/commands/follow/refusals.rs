//! Words the refusals of `transfer::plan`. Each says what is wrong, and what to run next.

use dipper_client::Error;
use doctor::prefix_flags;
use proto::{MovePhase, Prefixes, node::PrefixMove};
use transfer::plan::{Intent, Refusal, Remedy, Side};

use super::suggestion::Suggestions;
use crate::failure::{Cause, Exit, Failure};

/// The start of every message about a source that was already closed.
const CLOSED: &str = "the source is closed by the alarm CORRUPT";

pub fn describe(refusal: &Refusal, suggest: &Suggestions<'_>) -> Failure {
    let exit = match refusal {
        Refusal::Unreachable(side, error) | Refusal::Rejected(side, error) => {
            return failed_probe(*side, error, suggest);
        }
        Refusal::FollowsOtherKeys(_) => Exit::BadArguments,
        Refusal::TooOld(Side::Destination) => Exit::BadFeature,
        _ => Exit::Error,
    };
    Failure::new(exit, text(refusal, suggest)).with_cause(Cause::Explained)
}

fn failed_probe(side: Side, error: &Error, suggest: &Suggestions<'_>) -> Failure {
    let mut failure = Failure::from(error.clone());
    failure.message = format!("{}. {}", failure.message, check_flags(side, error, suggest));
    failure
}

/// Returns the sentence that names the flags with which the cluster on `side` is reached.
fn check_flags(side: Side, error: &Error, suggest: &Suggestions<'_>) -> String {
    if side == Side::Source {
        return "That is the source: check --endpoints, --user, --cacert and --command-timeout".to_owned();
    }
    let hint = match error {
        _ if !suggest.has_destination_flags => {
            "It does not use the source's credentials, and none of --dest-user, --dest-cacert and --dest-cert is set"
        }
        Error::Server { .. } => "It needs a root user, and a standby has the source's users",
        _ if error.is_tls_mismatch() => "Check --dest-cacert, --dest-cert and --dest-key",
        _ => "Check that it runs",
    };
    format!(
        "That is the destination, {}. {hint}. Repeat this command with the --dest-* flags that it needs",
        suggest.destination()
    )
}

fn text(refusal: &Refusal, suggest: &Suggestions<'_>) -> String {
    let command = suggest.command;
    let run = refusal.remedy().map_or_default(|remedy| suggest.remedy(remedy));
    let abandon = suggest.remedy(Remedy::Abandon);
    let at = |endpoints: &Option<String>| {
        endpoints
            .as_ref()
            .map_or_default(|endpoints| format!(", at {endpoints}"))
    };
    match refusal {
        Refusal::Unreachable(_, error) | Refusal::Rejected(_, error) => error.to_string(),
        Refusal::TooOld(side) => format!(
            "the {} needs Dipper 0.7 or later on all its members, and cluster version 10. Upgrade and start them; \
             `dipperctl doctor` shows what it waits for",
            name(*side)
        ),
        Refusal::NoLeaseGrace => {
            "etcd confirms renewals until it is stopped, and the destination can keep its leases for that time only from \
             cluster version 11. Finish the destination's upgrade; `dipperctl doctor` shows what it waits for. If you \
             stop the source within the shortest TTL, add --lease-grace 0s instead"
                .to_owned()
        }
        Refusal::Swapped => format!(
            "the clusters look swapped: the keys are in {}, or were closed there for a move to {}. --endpoints names the \
             source, and the last argument the destination",
            suggest.destination(),
            suggest.source()
        ),
        Refusal::SourceCorrupt(member) => format!(
            "the source has the alarm CORRUPT for member {member:x}, so its data may be wrong. Repair that first; \
             `dipperctl doctor` there has the steps"
        ),
        Refusal::SourceFollows => {
            "the source follows another cluster. Use that one, or open this one with `dipperctl follow --end`".to_owned()
        }
        Refusal::Restoring(side) => format!(
            "the {} is closed until a restore or a fill has finished. Run `dipperctl doctor` there for the next step",
            name(*side)
        ),
        Refusal::Busy(side, moved) => format!(
            "the {} has an unfinished move of {} from or to {}. Finish or abandon it first; `dipperctl doctor` there has \
             the commands",
            name(*side),
            prefixes(moved),
            moved.destination
        ),
        Refusal::PrefixesOfEtcd => "--prefix needs a Dipper source. Move an etcd to Dipper whole first".to_owned(),
        Refusal::EmptyPrefix(prefix) => format!(
            "the source has no key with the prefix \"{}\". Check its spelling and the order of the clusters, or add \
             --allow-empty",
            prefix.escape_ascii()
        ),
        Refusal::Overlaps(moved) if moved.phase() == MovePhase::Arriving => format!(
            "the keys with {0} are still moving into the source, from the cluster at {1}. While it runs, finish or \
             abandon that move with --endpoints {1}",
            prefixes(moved),
            moved.destination
        ),
        Refusal::Overlaps(moved) => format!(
            "these prefixes overlap those of the move to {}, and a key can move only once. To continue that move, use{}. \
             Otherwise choose prefixes that neither include its own nor lie within them",
            moved.destination,
            prefix_flags(&prefixes(moved))
        ),
        Refusal::DestinationClosed => {
            "the destination has the alarm CORRUPT: it is damaged, or it or its snapshot was closed by an earlier move. \
             Check the order of the clusters. To move keys into it, wipe its members and start them empty"
                .to_owned()
        }
        Refusal::DestinationHasData if command.refills => {
            "the destination holds data, and does not follow another cluster. --refill replaces only a standby's keys: \
             check the endpoints"
                .to_owned()
        }
        Refusal::DestinationHasData => {
            "the destination holds data, and does not follow another cluster. Check the endpoints and their order: only \
             a cluster that was never written to can be filled"
                .to_owned()
        }
        Refusal::FollowsOtherKeys(followed) if followed.is_empty() => {
            "the destination has all keys. Omit --prefix, or replace a standby's keys with --refill".to_owned()
        }
        Refusal::FollowsOtherKeys(followed) => format!(
            "the destination follows {followed}. Use exactly{}, or replace a standby's keys with --refill",
            prefix_flags(followed)
        ),
        Refusal::PartialReturn(theirs) => format!(
            "{theirs} left the destination, and can return only as the same prefixes. Use{}",
            prefix_flags(theirs)
        ),
        Refusal::UnverifiedOldCopy(moved) => format!(
            "the destination still has its old copy of {}, which moved to cluster {:x} at {}. This move would delete it, \
             but the source does not show that it has received those keys and kept them. Check the endpoints. Then run \
             {}, with the credentials of each cluster, which checks that or names the next step",
            prefixes(moved),
            moved.destination_id,
            moved.destination,
            suggest.reversed(&prefixes(moved), "--remove-copy", &moved.destination)
        ),
        Refusal::Behind { last, reached } => format!(
            "{CLOSED} at revision {last}, and the destination is still following at revision {reached}: neither accepts \
             writes. Run {run} to reopen the source, then start the move again"
        ),
        Refusal::CaughtUp(last) => format!(
            "{CLOSED}, and the destination has all revisions up to {last} but is not open yet. Finish the move with \
             {run}, or reopen the source with {abandon}"
        ),
        Refusal::Finished(last) => format!(
            "{CLOSED} and the destination is open: the move finished at revision {last}. Stop the source and point its \
             clients at the destination. To give up the destination and its writes instead, stop all of its members \
             for good, then run {}",
            suggest.remedy(Remedy::ForceAbandon)
        ),
        Refusal::ClosedForEtcd { last, reached } if reached < last => format!(
            "{CLOSED} at revision {last}, and the destination is an etcd at revision {reached}, so the move did not \
             finish. Keep clients away from the destination, run {run} to reopen the source, then start the move again"
        ),
        Refusal::ClosedForEtcd { last, reached } => format!(
            "{CLOSED} at revision {last}, and the destination is an etcd at revision {reached}, which always accepts \
             writes. If `move` printed \"moved at revision {last}\", or clients already use the destination, stop the \
             source. Otherwise run {run} to reopen the source, then start the move again"
        ),
        Refusal::OtherDestination(endpoints) => format!(
            "a move has closed the source's keys, but for another cluster than this destination{}. Check the endpoints, \
             with `dipperctl doctor` on the source. If that cluster is lost, name it as the destination of `move --abandon`",
            at(endpoints)
        ),
        Refusal::Unverified => format!(
            "{CLOSED} and the destination is open, but it has no record of this move: it was opened by force or by \
             release 0.7, restored, or founded again. Check the endpoints. If it has the keys, stop the source. Otherwise stop all members of \
             the destination for good, then run {}",
            suggest.remedy(Remedy::ForceAbandon)
        ),
        Refusal::Unfinished(moved) => format!(
            "the source has closed these keys at revision {} for a move to {}, so neither cluster accepts their writes. \
             Unless that command is still running, finish the move with {run}, or serve the keys on the source again \
             with {abandon}",
            moved.revision, moved.destination
        ),
        Refusal::Confirmed(_) if command.intent == Intent::Abandon => {
            format!("the move is confirmed, so a request to open the destination may still arrive. Run {run}")
        }
        Refusal::Confirmed(moved) => format!(
            "these keys moved to {} at revision {}. To make sure that it is open, run {run}",
            moved.destination, moved.revision
        ),
        Refusal::NoMove => format!(
            "the source still serves these keys, so there is no move to {}. To start one, run {}",
            if command.intent == Intent::Resume { "resume" } else { "remove a copy of" },
            suggest.with("")
        ),
        Refusal::DestinationLostKeys => format!(
            "the destination does not have the keys that the source has closed: it was wiped, or restored to an earlier \
             state. The source may have their only copy. Restore the destination from a backup that it wrote after the \
             move. Or keep clients away from it and run {run}, which serves the source's copy, without any write that \
             the destination accepted"
        ),
        Refusal::DestinationServes => format!(
            "the destination accepts writes, so the source's copy may be stale. Run {}, and point the clients at the \
             destination",
            suggest.remedy(Remedy::Resume)
        ),
        Refusal::MovedOn(endpoints) => format!(
            "the destination has itself given these keys to another cluster{}. Check the endpoints and their order. If \
             no later cluster has the keys any more, stop all members of the destination for good, then run {}",
            at(endpoints),
            suggest.remedy(Remedy::ForceAbandon)
        ),
        Refusal::MayHaveWrites => format!(
            "the source has closed the keys, and the destination does not respond, so it may have accepted writes. When \
             it is healthy, run {run}. If it is lost, restore it from its backup. As a last resort, stop all of its \
             members for good and run {}, which loses those writes",
            suggest.remedy(Remedy::ForceAbandon)
        ),
        Refusal::NotLost(Side::Source, error) => format!(
            "the source is not lost: it has rejected this command ({error}), so both clusters could accept writes. Switch \
             with `dipperctl move`, or stop the source first. To open the standby as an independent copy, add --force"
        ),
        Refusal::NotLost(side, error) => format!(
            "the other cluster is not lost: a member responded ({error}), so it may accept writes. {}. To give it up, \
             stop all of its members for good",
            check_flags(*side, error, suggest)
        ),
        Refusal::OtherEndpoints(recorded) => format!(
            "the other cluster of this move is at {recorded}. Name those endpoints as the last argument, because a \
             mistyped endpoint does not respond either"
        ),
        Refusal::OnlyCopy => format!(
            "the destination has a complete copy of these keys, and the source no longer serves them or has lost its record \
             of that move, so this may be the only copy. If the source was lost, restore its latest backup and repeat \
             the move. To delete the \
             copy instead, run {run}"
        ),
        Refusal::CopyRemoved => {
            "the source has removed its old copy, so it cannot serve these keys again. Restore the destination from a \
             backup"
                .to_owned()
        }
        Refusal::NotOpen => format!(
            "the destination is unreachable or not open yet, so the source may have the only usable copy. When it is \
             healthy, run {run} with the --dest-* flags that it needs"
        ),
        Refusal::MissingPrefix(prefix) => format!(
            "the destination has no key with the prefix \"{}\", so the source may have the only copy. Check the \
             endpoints. If those keys were all deleted on purpose, add --allow-empty",
            prefix.escape_ascii()
        ),
        Refusal::NoReceipt(moved) => format!(
            "the keys moved to cluster {:x} at {} at revision {}, but this destination is another cluster, or has been \
             restored since. Check the endpoints. If it was restored from a backup that the destination wrote after the \
             move, run {run}",
            moved.destination_id, moved.destination, moved.revision
        ),
        Refusal::NotFollowing => "the destination does not follow another cluster, so it already accepts writes".to_owned(),
        Refusal::FillUnfinished => {
            "the fill of this standby has not finished, so it lacks keys. Repeat the command that began it. If the source \
             is lost, restore its backup here with `dipperctl restore`"
                .to_owned()
        }
        Refusal::SourceRuns => {
            "the source is not lost: a cluster with a quorum responds at its endpoints, so both could accept writes. \
             Switch with `dipperctl move`, or stop the source first. To open the standby as an independent copy, add \
             --force"
                .to_owned()
        }
        Refusal::Reopened => "the move was abandoned, after --max-pause or by another command".to_owned(),
        Refusal::Contested if command.intent == Intent::Abandon => {
            "the source is still closed: another move has closed it too, or --endpoints names an etcd grpc-proxy, through \
             which it cannot be reopened. Run `dipperctl doctor` there"
                .to_owned()
        }
        Refusal::Contested => "another command is moving the source to a different cluster. If it has died, abandon its move".to_owned(),
        Refusal::CopyChanged => {
            "the destination has changed during the move: a client or another command has written to it, filled it or \
             opened it"
                .to_owned()
        }
    }
}

fn name(side: Side) -> &'static str {
    match side {
        Side::Source => "source",
        Side::Destination => "destination",
    }
}

fn prefixes(moved: &PrefixMove) -> Prefixes {
    Prefixes::from(&moved.prefixes[..])
}
