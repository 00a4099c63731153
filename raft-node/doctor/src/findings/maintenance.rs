//! Maintenance checks: storage quota, certificate expiry and backups.

use super::{Finding, advice, bad, ok, reachable, series_values};
use crate::{Cluster, units::bytes, unix_ms};

const QUOTA_RATIO_MAX: f64 = 0.9;
const CERTIFICATE_LEFT_MIN_DAYS: f64 = 14.0;
const BACKUP_AGE_MAX_HOURS: f64 = 26.0;

pub fn space(cluster: &Cluster) -> Vec<Finding> {
    let check = "space";
    let sizes = reachable(cluster).map(|(member, report)| {
        let status = &report.status;
        (member, status.used_bytes, status.quota_bytes)
    });
    let sizes: Vec<_> = sizes.filter(|(_, _, quota)| *quota > 0).collect();
    let Some((member, used, quota)) = sizes.iter().max_by_key(|(_, used, quota)| used * 1000 / quota) else {
        return Vec::new();
    };
    let text = format!("{} of {} are used at {}", bytes(*used), bytes(*quota), member.name);
    if *used as f64 > *quota as f64 * QUOTA_RATIO_MAX {
        let fixes = [
            "dipperctl del --prefix PREFIX  # of keys that nobody needs".to_owned(),
            "sudoedit /etc/default/dipper  # a larger --quota-backend-bytes everywhere, then restart one member after the other".to_owned(),
        ];
        return vec![bad(check, format!("{text}: at the quota writes are refused"), fixes)];
    }
    vec![ok(check, text)]
}

pub fn certificates(cluster: &Cluster) -> Vec<Finding> {
    let check = "certificates";
    let now = unix_ms() as f64 / 1000.0;
    let mut soonest = None::<f64>;
    let mut findings = Vec::new();
    for (side, flag) in [("client", "--cert-file"), ("peer", "--peer-cert-file")] {
        let series = format!("dipper_certificate_ends_seconds{{side=\"{side}\"}}");
        for (member, expires_at) in series_values(cluster, &series) {
            let days = (expires_at - now) / 86400.0;
            soonest = Some(soonest.map_or(days, |soonest| soonest.min(days)));
            if days < CERTIFICATE_LEFT_MIN_DAYS {
                let when = if days < 0.0 {
                    "has ended".to_owned()
                } else {
                    format!("ends in {days:.0} days")
                };
                let fixes = [format!(
                    "cp NEW_CERTIFICATE FILE  # of {flag} where {} is, with its key; no restart",
                    member.name
                )];
                findings.push(bad(
                    check,
                    format!("{}: the {side} certificate {when}", member.name),
                    fixes,
                ));
            }
        }
    }
    if findings.is_empty() {
        findings.extend(soonest.map(|days| ok(check, format!("the first ends in {days:.0} days"))));
    }
    findings
}

pub fn backups(cluster: &Cluster) -> Vec<Finding> {
    let check = "backups";
    let ages: Vec<_> = series_values(cluster, "dipper_backup_age_seconds").collect();
    let save = "dipperctl snapshot save FILE";
    if series_values(cluster, "dipper_archive_age_seconds").next().is_some() {
        return super::archive::findings(cluster);
    }
    let Some((member, age)) = ages.iter().min_by(|(_, a), (_, b)| a.total_cmp(b)) else {
        let is_known = reachable(cluster).any(|(_, report)| report.config.is_some());
        let text = "no member saves any by itself (--backup-to, or --backup-interval and --backup-dir)";
        return is_known
            .then(|| advice(check, text, save.to_owned()))
            .into_iter()
            .collect();
    };
    let hours = age / 3600.0;
    let text = format!("the last good one of {} is {hours:.1} hours old", member.name);
    if hours > BACKUP_AGE_MAX_HOURS {
        let fixes = [
            save.to_owned(),
            format!(
                "journalctl -u dipper | grep backup  # where {} is: why none is written",
                member.name
            ),
        ];
        return vec![bad(check, text, fixes)];
    }
    vec![ok(check, text)]
}
