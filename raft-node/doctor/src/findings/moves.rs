//! Lists the moves of keys from and to the cluster, and finds unfinished moves, leftover copies and the clients that were
//! left behind.

use std::collections::BTreeSet;

use display::{escape, quote};
use proto::{
    MovePhase, Prefixes,
    node::{PrefixMove, Transfer},
};

use super::{Finding, advice, bad, event, ok, series_values, time};
use crate::{Cluster, Fix, prefix_flags};

const CHECK: &str = "moves";

pub fn moves(cluster: &Cluster) -> Vec<Finding> {
    let transfers = &cluster.transfers;
    let mut findings: Vec<_> = transfers
        .receipts
        .iter()
        .filter_map(|receipt| arrival(cluster, receipt))
        .collect();
    findings.extend(moves_of_prefixes(cluster));
    findings.extend(transfers.departure_of_all_keys().map(departure));
    findings
}

fn moves_of_prefixes(cluster: &Cluster) -> Vec<Finding> {
    if !cluster.moves.is_empty() {
        let clients = cluster
            .moves
            .iter()
            .filter_map(|moved| describe_clients(cluster, moved));
        let moves = cluster.moves.iter().map(|moved| describe(cluster, moved));
        return moves.chain(clients).collect();
    }
    // Fall back to the metrics, because only root may read the prefixes, and only with a quorum.
    let has = |series| series_values(cluster, series).any(|(_, moves)| moves > 0.0);
    let step = "Run dipperctl doctor as root to see the prefixes and the next step.";
    let finding = if has("dipper_moves_unfinished") {
        bad(
            CHECK,
            "A move of key prefixes has not finished, so both clusters may reject their writes",
        )
        .step(step)
    } else if has("dipper_moves_with_copy") {
        advice(CHECK, "This cluster still stores the old copy of keys that have moved").step(step)
    } else if has("dipper_moves") {
        ok(CHECK, "Some key prefixes have moved to other clusters")
    } else {
        return Vec::new();
    };
    vec![finding]
}

/// Describes a move that has opened keys in this cluster, unless they have all left again.
fn arrival(cluster: &Cluster, receipt: &Transfer) -> Option<Finding> {
    let prefixes = Prefixes::from(&receipt.prefixes[..]);
    let has_left = |prefix: &[u8]| {
        let mut moved = cluster.moves.iter().flat_map(|moved| &moved.prefixes);
        moved.any(|moved| prefix.starts_with(moved))
    };
    let have_left = !prefixes.is_empty() && receipt.prefixes.iter().all(|prefix| has_left(prefix));
    if have_left || cluster.transfers.departure_of_all_keys().is_some() {
        return None;
    }
    let keys = if prefixes.is_empty() {
        "all keys".to_owned()
    } else {
        prefixes.to_string()
    };
    let text = format!(
        "The move of {keys} from {} into this cluster finished at {}, at revision {} of the source",
        receipt.other_endpoints,
        time(receipt.time_ms),
        receipt.revision
    );
    Some(event(cluster, CHECK, receipt.time_ms, text))
}

/// Describes the move that has closed the whole cluster. Only the destination records that it has finished.
fn departure(record: &Transfer) -> Finding {
    let destination = &record.other_endpoints;
    let text = format!(
        "The move to {destination} closed this cluster at revision {}, at {}",
        record.revision,
        time(record.time_ms)
    );
    let command = |flag: &str| [Fix::Move(format!("{flag} {}", quote(destination)))];
    advice(CHECK, text)
        .step("The destination's console, or doctor there, says whether the move has finished.")
        .step("If it has not, finish it. Add the destination's --dest-* flags, if it needs any:")
        .steps(command("--resume"))
        .step("Or serve the keys here again, which is refused if the destination has opened:")
        .steps(command("--abandon"))
}

/// Names the clients that still request the keys of a finished move here.
fn describe_clients(cluster: &Cluster, moved: &PrefixMove) -> Option<Finding> {
    let clients = moved
        .prefixes
        .iter()
        .filter_map(|prefix| cluster.clients_of_moved.get(&prefix[..]));
    let clients: BTreeSet<&str> = clients.flatten().map(String::as_str).collect();
    if clients.is_empty() || !moved.phase().has_finished() {
        return None;
    }
    let text = format!(
        "These clients still request {}, which this cluster refuses: {}",
        Prefixes::from(&moved.prefixes[..]),
        Vec::from_iter(clients).join(", ")
    );
    Some(bad(CHECK, text).step(format!(
        "Point them at {}. A Kubernetes API server needs --etcd-servers-overrides.",
        escape(&moved.destination)
    )))
}

/// Returns the time at which a move closed its prefixes. Before cluster version 11, it is not recorded.
fn closed_at_ms(cluster: &Cluster, moved: &PrefixMove) -> Option<u64> {
    let departure = cluster.transfers.departures.iter().rfind(|departure| {
        (departure.move_id, departure.other_id) == (moved.id, moved.destination_id)
            && departure.prefixes == moved.prefixes
    });
    departure.map(|departure| departure.time_ms)
}

fn describe(cluster: &Cluster, moved: &PrefixMove) -> Finding {
    let (prefixes, destination) = (Prefixes::from(&moved.prefixes[..]), &moved.destination);
    let flags = prefix_flags(&prefixes);
    let command = |flag: &str| {
        [Fix::Move(format!(
            "{} {flag} {}",
            flags.trim_start(),
            quote(destination)
        ))]
    };
    let phase = moved.phase();
    if phase == MovePhase::Arriving {
        let text = format!(
            "The move of {prefixes} from {destination} into this cluster has not finished, so it does not serve them"
        );
        let command = format!("dipperctl --endpoints {} move{flags} ENDPOINTS", quote(destination));
        return bad(CHECK, text).shell_step(
            "Unless dipperctl move is still running, run it again with this cluster's endpoints, or add --abandon:",
            escape(&command),
        );
    }
    let time_ms = closed_at_ms(cluster, moved);
    let since = time_ms.map_or_default(|ms| format!(". They were closed here at {}", time(ms)));
    if phase == MovePhase::Closed {
        let text = format!(
            "The move of {prefixes} to {destination} has not finished, so no cluster accepts their writes{since}"
        );
        return bad(CHECK, text)
            .step("Unless dipperctl move is still running, finish the move:")
            .steps(command("--resume"))
            .step("Or serve the keys here again:")
            .steps(command("--abandon"));
    }
    if phase == MovePhase::Confirmed {
        let text = format!(
            "The move of {prefixes} to {destination} is confirmed but has not finished, so both clusters may reject their \
             writes{since}"
        );
        return bad(CHECK, text)
            .step("Finish the move, which opens the destination if necessary. Add its --dest-* flags, if it needs any:")
            .steps(command("--resume"));
    }
    let when = time_ms.map_or_default(|ms| format!(", at {}", time(ms)));
    let text = format!(
        "{prefixes} moved to {destination} at revision {}{when}. The move has finished",
        moved.revision
    );
    if phase == MovePhase::Removed {
        return event(cluster, CHECK, time_ms.unwrap_or(0), text);
    }
    advice(CHECK, format!("{text}, but this cluster still stores the old copy"))
        .step("Remove it once all clients use the destination, and that has a backup.")
        .step("The command checks that the destination still holds the keys. Add its --dest-* flags, if it needs any:")
        .steps(command("--remove-copy"))
}
