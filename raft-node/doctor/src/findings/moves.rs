//! Lists the key prefixes that have moved to other clusters, and finds unfinished moves, leftover copies and the clients
//! that were left behind.

use std::collections::BTreeSet;

use display::{escape, quote};
use proto::{MovePhase, Prefixes, node::PrefixMove};

use super::{Finding, advice, bad, ok, series_values};
use crate::{Cluster, Fix, prefix_flags};

const CHECK: &str = "moves";

pub fn moves(cluster: &Cluster) -> Vec<Finding> {
    if !cluster.moves.is_empty() {
        let clients = cluster
            .moves
            .iter()
            .filter_map(|moved| describe_clients(cluster, moved));
        return cluster.moves.iter().map(describe).chain(clients).collect();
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

fn describe(moved: &PrefixMove) -> Finding {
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
    if phase == MovePhase::Closed {
        let text =
            format!("The move of {prefixes} to {destination} has not finished, so no cluster accepts their writes");
        return bad(CHECK, text)
            .step("Unless dipperctl move is still running, finish the move:")
            .steps(command("--resume"))
            .step("Or serve the keys here again:")
            .steps(command("--abandon"));
    }
    if phase == MovePhase::Confirmed {
        let text = format!(
            "The move of {prefixes} to {destination} is confirmed but has not finished, so both clusters may reject their writes"
        );
        return bad(CHECK, text)
            .step("Finish the move, which opens the destination if necessary. Add its --dest-* flags, if it needs any:")
            .steps(command("--resume"));
    }
    let text = format!("{prefixes} moved to {destination} at revision {}", moved.revision);
    if phase == MovePhase::Removed {
        return ok(CHECK, text);
    }
    advice(CHECK, format!("{text}, but this cluster still stores the old copy")).step("Remove it once all clients use the destination, and that has a backup. Add its --dest-* flags, if it needs any:").steps(command("--remove-copy"))
}
