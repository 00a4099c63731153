//! Explains the active alarms.

use proto::{
    etcdserverpb::{AlarmMember, AlarmType},
    move_alarm,
};

use super::{Finding, bad, maintenance::free_space, members::replace, membership::is_automatic, quoted_name};
use crate::{Cluster, Command, Fix};

const CHECK: &str = "alarm";

pub fn alarms(cluster: &Cluster) -> Vec<Finding> {
    cluster.alarms.iter().map(|alarm| explain(cluster, alarm)).collect()
}

/// Returns whether a CORRUPT alarm names the member `id`.
pub(super) fn is_corrupt(cluster: &Cluster, id: u64) -> bool {
    let mut alarms = cluster.alarms.iter();
    alarms.any(|alarm| alarm.member_id == id && alarm.alarm() == AlarmType::Corrupt)
}

fn explain(cluster: &Cluster, alarm: &AlarmMember) -> Finding {
    if is_stale(cluster, alarm) {
        return stale(cluster, alarm);
    }
    match (alarm.alarm(), cluster.member(alarm.member_id)) {
        (AlarmType::Corrupt, Some(member)) => {
            let text = format!("CORRUPT alarm: the data of {} is corrupt", member.name);
            let name = quoted_name(member);
            if is_automatic(cluster) && cluster.can_commit() {
                let step = format!("The cluster replaces {name} automatically. Check its disk and memory.");
                return bad(CHECK, text).step(step);
            }
            let finding = bad(CHECK, text).step(format!(
                "Stop {name}, move its data directory aside, and check its disk and memory."
            ));
            // The replacement gets its data from the leader, which is only safe if a quorum is intact.
            let intact = cluster.voters().filter(|voter| !is_corrupt(cluster, voter.id));
            if intact.count() < cluster.quorum() || is_corrupt(cluster, 0) {
                return finding.step("No quorum has intact data, so restore the cluster from a backup.");
            }
            if !cluster.is_dipper() {
                return finding.step("Then replace the member and disarm the alarm.");
            }
            finding
                .steps(replace(cluster, member, "Once it is stopped"))
                .step("After the member is replaced, run doctor again to clear the alarm.")
        }
        (AlarmType::Corrupt, None) if move_alarm::is_of_move(alarm.member_id) => bad(
            CHECK,
            "CORRUPT alarm of dipperctl move: it has closed this cluster, which rejects writes",
        )
        .step(
            "If the move has finished, use the new cluster. Otherwise repeat that command with --resume or --abandon.",
        )
        .step("Do not disarm the alarm, because the new cluster may be open."),
        (AlarmType::Corrupt, None) => bad(
            CHECK,
            "CORRUPT alarm on the whole cluster: reads and writes are rejected",
        )
        .step("If dipperctl move has migrated this cluster, that is intended. Use the new cluster.")
        .step("Otherwise the members have different data. Do not disarm the alarm, and restore from a backup."),
        (_, member) => {
            let name = member.map_or("the cluster", |member| &member.name);
            let text =
                format!("NOSPACE alarm: {name} is out of quota or disk space. Writes that add data are rejected");
            let finding = bad(CHECK, text).step("If a disk is full, free space on it or enlarge it.");
            free_space(cluster, finding).step(if cluster.is_dipper() {
                "The alarm then clears automatically."
            } else {
                "Then disarm the alarm."
            })
        }
    }
}

/// Returns whether the alarm names a member that has been removed, and therefore can never clear it.
fn is_stale(cluster: &Cluster, alarm: &AlarmMember) -> bool {
    alarm.member_id != 0 && !move_alarm::is_of_move(alarm.member_id) && cluster.member(alarm.member_id).is_none()
}

fn stale(cluster: &Cluster, alarm: &AlarmMember) -> Finding {
    let (kind, id) = (alarm.alarm().as_str_name(), alarm.member_id);
    let finding = bad(
        CHECK,
        format!("{kind} alarm is still active for the removed member {id:x}"),
    );
    // `alarm disarm` clears every alarm, including those that still protect the data.
    if cluster.can_commit() && cluster.alarms.iter().all(|alarm| is_stale(cluster, alarm)) {
        finding.step("Clear it:").steps([Fix::Run(Command::DisarmAlarms)])
    } else {
        finding.step("Fix the other problems first, and then run doctor again.")
    }
}
