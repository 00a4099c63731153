//! Reports what an accident or a recovery has left behind: rolled-back members, data that the cluster lacks, a
//! leftover `--force-new-cluster`, and revisions that are too long for some clients.

use display::quote;

use super::{Finding, advice, bad, members::give_up, quoted_name, series_values};
use crate::{Cluster, KeptCopy, LUA_REVISION_MAX, Member, MemberReport};

const CHECK: &str = "membership";
const ROLLBACKS: &str = "dipper_rollbacks_total";
const RESTART_CACHES: &str =
    "Restart the Kubernetes API servers, and any other client that caches keys or resumes watches by revision.";

pub fn recovery(cluster: &Cluster) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, report) in cluster.reports() {
        findings.extend((report.now.get("dipper_files_lost") > Some(0.0)).then(|| lost_files(member)));
        findings.extend(rollback(cluster, member, report));
        let copies = report
            .notices()
            .into_iter()
            .flat_map(|notices| &notices.diverged_copies);
        findings.extend(copies.map(|copy| diverged(member, copy)));
        findings.extend(force_flag(member, report));
    }
    findings.extend(quorum_rollback(cluster));
    findings.extend(long_revisions(cluster));
    findings
}

fn lost_files(member: &Member) -> Finding {
    let text = format!(
        "{} has lost its files, and its process may hold the only copy of the data",
        member.name
    );
    bad(CHECK, text)
        .step("Do not restart it, whatever other findings advise. It exits once another member has all its data.")
        .shell_step(
            "Otherwise save its data:",
            "dipperctl --endpoints ITS_CLIENT_URL snapshot save rescued.db",
        )
        .step("Then restore the cluster from that snapshot, which is rescued.db.stale without a quorum. See docs/operate/restore.md.")
}

fn rollback(cluster: &Cluster, member: &Member, report: &MemberReport) -> Option<Finding> {
    let name = &member.name;
    if !report.is_fenced() {
        let text = format!("{name} started from an old copy of its data directory, and has recovered");
        return (report.now.get(ROLLBACKS) > Some(0.0)).then(|| advice(CHECK, text));
    }
    let text = format!("The data directory of {name} is an old copy, so {name} does not count toward the quorum");
    let missing: Vec<_> = cluster.voters().filter(|voter| !cluster.is_running(voter)).collect();
    if !missing.is_empty() {
        let names: Vec<_> = missing.iter().map(|voter| voter.name.as_str()).collect();
        let quoted: Vec<_> = missing.into_iter().map(quoted_name).collect();
        let text = format!("{text}. It waits for {}, which may have newer data", names.join(", "));
        let step = format!("Start {} with its data. The rest is automatic.", quoted.join(", "));
        return Some(bad(CHECK, text).step(step));
    }
    if cluster.has_leader() {
        let step = "It recovers once the leader has reached all other voting members. Check again in a few seconds.";
        return Some(bad(CHECK, text).step(step));
    }
    let finding = bad(CHECK, text)
        .step("All voting members are running, so they elect the one with the newest copy. Check again in a minute.")
        .step("That needs every member to reach all peer URLs.");
    Some(finding.steps(give_up(cluster.is_dipper(), "If there is still no leader then")))
}

/// Warns if so many voters were rolled back that an acknowledged write may have been on none of the rest.
fn quorum_rollback(cluster: &Cluster) -> Option<Finding> {
    let rolled_back = series_values(cluster, ROLLBACKS).filter(|(member, count)| !member.is_learner && *count > 0.0);
    let names: Vec<_> = rolled_back.map(|(member, _)| member.name.as_str()).collect();
    let text = format!(
        "{} started from old copies. If they were restored together, writes may be lost, and the revision may have gone \
         back",
        names.join(", ")
    );
    let is_quorum = names.len() > 1 && 2 * names.len() >= cluster.voters().count();
    (is_quorum && cluster.has_leader()).then(|| advice(CHECK, text).step(RESTART_CACHES))
}

/// Notes the long revisions that restores and recoveries of earlier releases could give. Most clients handle them.
fn long_revisions(cluster: &Cluster) -> Option<Finding> {
    let mut revisions = series_values(cluster, "etcd_debugging_mvcc_current_revision");
    let text = "Revisions have more than 14 digits. Lua clients such as Apache APISIX round them and miss changes, and \
                clients with 32-bit revisions such as Vineyard fail";
    let step = "If you run such a client, copy the keys to a new cluster. See \"Shorten long revisions\" in \
                CHANGELOG.md.";
    revisions
        .any(|(_, revision)| revision > LUA_REVISION_MAX as f64)
        .then(|| advice("revision", text).step(step))
}

fn diverged(member: &Member, copy: &KeptCopy) -> Finding {
    let revision = match copy.revision {
        0 => String::new(),
        revision => format!(", up to revision {revision},"),
    };
    let text = format!(
        "{} may have acknowledged writes that the cluster lacks. It keeps its former data{revision} in {}",
        member.name, copy.path
    );
    let (name, path) = (quoted_name(member), quote(&copy.path));
    // Each copy gets its own file, because saving replaces an existing one.
    let time = copy.path.rsplit('/').next().unwrap_or_default();
    let file = quote(&format!("diverged-{}-{time}.db", member.name.replace('/', "-")));
    let (wal_flag, wal_path) = match copy.wal_path.as_deref().map(quote) {
        Some(path) => (format!(" --wal-dir {path}"), format!(" {path}")),
        None => Default::default(),
    };
    bad(CHECK, text)
        .shell_step(
            format!("On the host of {name}, save it:"),
            format!("dipperctl snapshot save --data-dir {path}{wal_flag} {file}"),
        )
        .step("To read the missing writes, restore that file as a separate cluster. See docs/operate/restore.md.")
        .shell_step(
            "Then delete the copy, which ends this finding:",
            format!("rm -r {path}{wal_path}"),
        )
        .step(RESTART_CACHES)
}

fn force_flag(member: &Member, report: &MemberReport) -> Option<Finding> {
    let value = report.flag("force-new-cluster")?;
    let text = format!(
        "{} still has --force-new-cluster. It is ignored now, but could take effect on an older copy of the data",
        member.name
    );
    let step = format!(
        "Remove --force-new-cluster or ETCD_FORCE_NEW_CLUSTER from the configuration of {}, and restart it.",
        quoted_name(member)
    );
    value
        .starts_with(['1', 't', 'T'])
        .then(|| bad("flags", text).step(step))
}
