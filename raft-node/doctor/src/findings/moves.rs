//! Lists the key prefixes that have moved to other clusters, and finds unfinished moves, leftover copies and the clients
//! that were left behind.

use std::collections::BTreeSet;

use display::{escape, quote};
use jiff::Timestamp;
use proto::{
    MovePhase, Prefixes,
    node::{PrefixMove, Transfer},
};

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

/// Describes the move that has closed the whole cluster. Only root may read its `record`.
pub fn departure(record: &Transfer) -> Finding {
    let destination = &record.other_endpoints;
    let time = Timestamp::from_second((record.time_ms / 1000).cast_signed()).unwrap_or_default();
    let text = format!(
        "The move to {destination} closed this cluster at revision {}, at {time}",
        record.revision
    );
    let command = |flag: &str| [Fix::Move(format!("{flag} {}", quote(destination)))];
    advice(CHECK, text)
        .step("If the move has not finished, finish it. Add the destination's --dest-* flags, if it needs any:")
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
    advice(CHECK, format!("{text}, but this cluster still stores the old copy"))
        .step("Remove it once all clients use the destination, and that has a backup.")
        .step("The command checks that the destination still holds the keys. Add its --dest-* flags, if it needs any:")
        .steps(command("--remove-copy"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_cluster_names_its_destination_revision_and_time() {
        let finding = departure(&Transfer {
            other_endpoints: "new".to_owned(),
            time_ms: 86_400_500,
            revision: 7,
            ..Transfer::default()
        });
        assert_eq!(
            finding.text,
            "The move to new closed this cluster at revision 7, at 1970-01-02T00:00:00Z"
        );
        for arguments in ["--resume new", "--abandon new"] {
            assert!(finding.fixes.contains(&Fix::Move(arguments.to_owned())));
        }
    }
}
