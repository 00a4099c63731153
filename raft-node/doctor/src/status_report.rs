//! The JSON forms of status reports: the report that a member serves on its peer port, and the page on the client port
//! that relays the reports of all members to `dipperctl doctor`.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::{Cluster, MemberConfig, MemberReport, Metrics, NoReport, Notices, Status};

/// Path of the page with all members' reports, on the client port.
pub const MEMBERS_PAGE: &str = "/debug/members";

/// Path of a member's own report, on the peer port.
pub const STATUS_PAGE: &str = "/looks";

/// Prefix of the per-method gRPC series. The report omits such a series if its value is 0.
const PER_METHOD_PREFIX: &str = "grpc_server_";

/// A status report before serialization.
pub struct StatusReport<'a> {
    pub status: Status,
    /// Metrics in the Prometheus text format.
    pub metrics: &'a str,
    /// The contents of `/debug/vars`.
    pub variables: Value,
    /// See [`MemberReport::console`].
    pub console: Value,
}

impl StatusReport<'_> {
    pub fn into_json(self) -> String {
        let is_omitted =
            |line: &&str| line.starts_with('#') || (line.starts_with(PER_METHOD_PREFIX) && line.ends_with(" 0"));
        let metrics: Vec<_> = self.metrics.lines().filter(|line| !is_omitted(line)).collect();
        json!({
            "status": self.status.to_json(),
            "metrics": metrics.join("\n"),
            "variables": self.variables,
            "console": self.console,
        })
        .to_string()
    }
}

/// Formats the latest report of every member for [`MEMBERS_PAGE`]. Times are relative to this member's clock.
pub fn members_page(cluster: &Cluster) -> String {
    let members = cluster.members.iter().map(|member| {
        let value = match &member.report {
            Ok(report) => json!({
                "status": report.status.to_json(),
                "metrics": report.now.to_text(),
                "variables": report.config.as_ref().map(|config| {
                    json!({"version": config.version, "flags": config.flags,
                        "cluster_id": format!("{:x}", config.cluster_id), "notices": config.notices.to_json()})
                }),
                "received_ms": report.received_ms,
                "clock_offset_ms": report.clock_offset_ms(),
            }),
            Err(NoReport { url, cause }) => json!({"url": url, "error": cause}),
        };
        (format!("{:x}", member.id), value)
    });
    Value::Object(members.collect()).to_string()
}

/// Parses [`MEMBERS_PAGE`] into reports by member ID. `relay_offset_ms` is the clock offset of the member that served
/// the page, and its uncertainty. It converts all times to the local clock.
pub fn parse_members_page(page: &[u8], relay_offset_ms: (i64, i64)) -> BTreeMap<u64, Result<MemberReport, NoReport>> {
    let (relay_offset, relay_error) = relay_offset_ms;
    let member = |(id, value): (String, Value)| {
        let id = u64::from_str_radix(&id, 16).ok()?;
        if let Some(cause) = value["error"].as_str() {
            let (url, cause) = (value["url"].as_str()?.to_owned(), cause.to_owned());
            return Some((id, Err(NoReport { url, cause })));
        }
        let received_ms = value["received_ms"].as_i64()? - relay_offset;
        let mut report = MemberReport::from_json(&value, received_ms, received_ms)?;
        let offset = &value["clock_offset_ms"];
        let offset = offset[0].as_i64().zip(offset[1].as_i64());
        report.config.as_mut()?.clock_offset_ms =
            offset.map(|(offset, error)| (offset + relay_offset, error + relay_error));
        Some((id, Ok(report)))
    };
    let members: Map<String, Value> = serde_json::from_slice(page).unwrap_or_default();
    members.into_iter().filter_map(member).collect()
}

impl Status {
    fn to_json(self) -> Value {
        json!([
            self.leader,
            self.term,
            self.applied_index,
            self.used_bytes,
            self.quota_bytes
        ])
    }
}

impl MemberReport {
    /// Parses a report requested at `sent_ms` and received at `received_ms`. Leaves the `before` sample empty.
    pub fn parse(body: &str, sent_ms: i64, received_ms: i64) -> Option<Self> {
        Self::from_json(&serde_json::from_str(body).ok()?, sent_ms, received_ms)
    }

    fn from_json(body: &Value, sent_ms: i64, received_ms: i64) -> Option<Self> {
        let number = |at: usize| body["status"][at].as_u64();
        let config = MemberConfig::parse(&body["variables"], sent_ms, received_ms);
        Some(Self {
            cluster_id: config.cluster_id,
            status: Status {
                leader: number(0)?,
                term: number(1)?,
                applied_index: number(2)?,
                used_bytes: number(3)?,
                quota_bytes: number(4)?,
            },
            now: Metrics::parse(body["metrics"].as_str()?.as_bytes()),
            received_ms,
            config: Some(config),
            console: body["console"].clone(),
            ..Self::default()
        })
    }
}

impl MemberConfig {
    /// Parses a `/debug/vars` response requested at `sent_ms` and received at `received_ms`.
    pub fn parse(body: &Value, sent_ms: i64, received_ms: i64) -> Self {
        let no_flags = Map::new();
        let flags = body["flags"].as_object().unwrap_or(&no_flags);
        let (remote_ms, local_ms) = (body["unix_ms"].as_i64(), i64::midpoint(sent_ms, received_ms));
        let cluster_id = body["cluster_id"]
            .as_str()
            .and_then(|id| u64::from_str_radix(id, 16).ok());
        Self {
            cluster_id: cluster_id.unwrap_or_default(),
            notices: Notices::from_json(&body["notices"]),
            version: body["version"].as_str().unwrap_or_default().to_owned(),
            flags: flags
                .iter()
                .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
                .collect(),
            clock_offset_ms: remote_ms.map(|remote_ms| (remote_ms - local_ms, (received_ms - sent_ms) / 2 + 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_report_round_trips_through_json() {
        let status = Status {
            leader: u64::MAX,
            term: 2,
            applied_index: 3,
            used_bytes: 4,
            quota_bytes: 5,
        };
        let status_report = StatusReport {
            status,
            metrics: "# HELP a b\na 1\ngrpc_server_x{m=\"Put\"} 0\ngrpc_server_x{m=\"Range\"} 10\nb{le=\"1\"} 0\n",
            variables: json!({"version": "1.2", "flags": {"name": "a"}, "unix_ms": 1600}),
            console: json!([1]),
        };
        let report = MemberReport::parse(&status_report.into_json(), 1000, 1200).unwrap();
        assert_eq!((report.status, &report.console), (status, &json!([1])));
        let series: Vec<_> = report.now.with_prefix("").collect();
        assert_eq!(
            series,
            [("a", 1.0), ("b{le=\"1\"}", 0.0), ("grpc_server_x{m=\"Range\"}", 10.0)]
        );
        let config = report.config.unwrap();
        assert_eq!(
            (config.version.as_str(), config.clock_offset_ms),
            ("1.2", Some((500, 101)))
        );
        assert_eq!(config.flags["name"], "a");
        assert!(MemberReport::parse("{}", 0, 0).is_none());
    }

    #[test]
    fn members_page_converts_times_to_the_local_clock() {
        let page = r#"{"status": [1, 2, 3, 4, 5], "metrics": "a 1.5", "variables": {"version": "1", "unix_ms": 1600}}"#;
        let no_report = NoReport {
            url: "http://b:2380".to_owned(),
            cause: "timed out".to_owned(),
        };
        let member = |id, report| crate::Member {
            id,
            name: String::new(),
            has_started: true,
            is_learner: false,
            zone: String::new(),
            endpoint: String::new(),
            peer_url: String::new(),
            report,
            is_relayed: false,
        };
        let mut sent = MemberReport::parse(page, 1000, 1200).unwrap();
        let config = sent.config.as_mut().unwrap();
        config.cluster_id = u64::MAX;
        config.notices = Notices {
            problems: [("stuck".to_owned(), "why".to_owned())].into(),
            diverged_copies: vec![crate::KeptCopy {
                path: "/a".to_owned(),
                wal_path: Some("/b".to_owned()),
                revision: 7,
            }],
            duplicates: [(u64::MAX, "::1".to_owned())].into(),
            audit: Some(crate::AuditState {
                head: "7:ab".to_owned(),
                problem: Some("full".to_owned()),
            }),
        };
        let cluster = Cluster {
            members: vec![member(u64::MAX, Ok(sent.clone())), member(2, Err(no_report.clone()))],
            ..Cluster::default()
        };
        let reports = parse_members_page(members_page(&cluster).as_bytes(), (200, 9));
        let report = reports[&u64::MAX].as_ref().unwrap();
        assert_eq!((report.status, report.now.get("a")), (sent.status, Some(1.5)));
        assert_eq!((report.received_ms, report.clock_offset_ms()), (1000, Some((700, 110))));
        assert_eq!((report.cluster_id, report.notices()), (u64::MAX, sent.notices()));
        assert_eq!(reports[&2].as_ref().unwrap_err(), &no_report);
    }
}
