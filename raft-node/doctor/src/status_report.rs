//! The JSON status report that a member serves on its peer port for the cluster overview.

use serde_json::{Map, Value, json};

use super::{MemberConfig, MemberReport, Metrics, Status};

/// Prefix of the per-method gRPC series. The report omits such a series if its value is 0.
const PER_METHOD_PREFIX: &str = "grpc_server_";

/// A status report before serialization.
pub struct StatusReport<'a> {
    pub status: Status,
    /// Metrics in the Prometheus text format.
    pub metrics: &'a str,
    /// The contents of `/debug/vars`.
    pub variables: Value,
}

impl StatusReport<'_> {
    pub fn into_json(self) -> String {
        let Status {
            leader,
            term,
            applied_index,
            used_bytes,
            quota_bytes,
        } = self.status;
        let is_omitted =
            |line: &&str| line.starts_with('#') || (line.starts_with(PER_METHOD_PREFIX) && line.ends_with(" 0"));
        let metrics: Vec<_> = self.metrics.lines().filter(|line| !is_omitted(line)).collect();
        json!({
            "status": [leader, term, applied_index, used_bytes, quota_bytes],
            "metrics": metrics.join("\n"),
            "variables": self.variables,
        })
        .to_string()
    }
}

impl MemberReport {
    /// Parses a report requested at `sent_ms` and received at `received_ms`. Leaves the `before` sample empty.
    pub fn parse(body: &str, sent_ms: i64, received_ms: i64) -> Option<Self> {
        let body: Value = serde_json::from_str(body).ok()?;
        let number = |at: usize| body["status"][at].as_u64();
        Some(Self {
            status: Status {
                leader: number(0)?,
                term: number(1)?,
                applied_index: number(2)?,
                used_bytes: number(3)?,
                quota_bytes: number(4)?,
            },
            before: Metrics::default(),
            now: Metrics::parse(body["metrics"].as_str()?.as_bytes()),
            config: Some(MemberConfig::parse(&body["variables"], sent_ms, received_ms)),
        })
    }
}

impl MemberConfig {
    /// Parses a `/debug/vars` response requested at `sent_ms` and received at `received_ms`.
    pub fn parse(body: &Value, sent_ms: i64, received_ms: i64) -> Self {
        let no_flags = Map::new();
        let flags = body["flags"].as_object().unwrap_or(&no_flags);
        let (remote_ms, local_ms) = (body["unix_ms"].as_i64(), i64::midpoint(sent_ms, received_ms));
        Self {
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
        };
        let report = MemberReport::parse(&status_report.into_json(), 1000, 1200).unwrap();
        assert_eq!(report.status, status);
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
}
