//! Serves this member's membership report on the peer port, and polls those of the declared members.
//!
//! ```text
//!   GET /membership/CHALLENGE  ->  {"report": BASE64, "proof": BASE64}      proof = HMAC-SHA256(secret, challenge, report)
//! ```
//! The proof shows that the sender knows `--join-secret-file`, and the random challenge prevents replay. Without a secret,
//! both sides have verified each other's certificate. Unlike the peer port's own proof, this one accepts no
//! earlier secret.

use std::{collections::BTreeMap, sync::Arc};

use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use host::data_dir::Incarnation;
use prost::Message as _;
use proto::node::{DeclaredMember, MembershipReport, membership_report::State};
use replica::auto::Poll;
use serde_json::{Value, json};

use super::{Automatic, Problem};
use crate::{
    node::others::fan_out,
    peer::{OTHER_SECRET, http_get_unverified},
};

/// Path prefix of the report on the peer port.
pub const PAGE: &str = "/membership/";
/// Length of a challenge, in hexadecimal digits. It is fixed, so that challenge and report cannot be split differently.
const CHALLENGE_BYTES: usize = 32;

const OTHER_TOKEN: &str = "it has a different --initial-cluster-token";

/// The reason why each declared member has no report, by name.
pub type Failures = BTreeMap<String, String>;

impl Automatic {
    /// Returns the response to a `GET` of `path`, for a member in `state`. No peer acts on a report without one.
    pub(super) fn page(&self, path: &str, state: Option<State>) -> Option<String> {
        let challenge = path.strip_prefix(PAGE).filter(|text| text.len() == CHALLENGE_BYTES)?;
        let report = MembershipReport {
            name: self.name.clone(),
            token: self.token.clone(),
            declared: self.declared(),
            state,
            version: proto::CLUSTER_VERSION,
        };
        let report = report.encode_to_vec();
        let sign = |key| STANDARD.encode(hmac::sign(key, &[challenge.as_bytes(), &report].concat()));
        Some(json!({"report": STANDARD.encode(&report), "proof": self.key.as_ref().map(sign)}).to_string())
    }

    /// Polls all declared members concurrently, including this one. Blocks until each has responded or timed out.
    pub(super) fn poll(self: &Arc<Self>) -> (Poll, Failures) {
        let (declared, shared) = (self.declared(), Arc::clone(self));
        let (mut reports, mut failures) = (BTreeMap::new(), Failures::new());
        for (member, report) in fan_out(declared.clone(), move |member| shared.fetch(member)) {
            match report {
                Ok(report) => drop(reports.insert(member.name, report)),
                Err(why) => drop(failures.insert(member.name, why)),
            }
        }
        let mut strangers = failures.clone();
        strangers.retain(|_, why| why.contains(OTHER_SECRET) || why.contains(OTHER_TOKEN));
        self.set_problem(
            Problem::JoinSecret,
            (!strangers.is_empty()).then(|| describe(&strangers)),
        );
        (Poll { declared, reports }, failures)
    }

    fn fetch(&self, member: &DeclaredMember) -> Result<MembershipReport, String> {
        let mut failures = Vec::new();
        for url in &member.peer_urls {
            let challenge = Incarnation::random().to_string();
            let page = http_get_unverified(
                url,
                &format!("{PAGE}{challenge}"),
                &self.credentials,
                self.election_timeout,
            );
            let page = page.map_err(|why| match why.as_str() {
                crate::peer::NOT_A_MEMBER => {
                    "it is starting or stopping, or lacks --initial-cluster-state=auto".to_owned()
                }
                _ => why,
            });
            match page.and_then(|page| self.verify(&page.body, &challenge, &member.name)) {
                Ok(report) => return Ok(report),
                Err(why) => failures.push(format!("{url}: {why}")),
            }
        }
        Err(failures.join("; "))
    }

    fn verify(&self, body: &str, challenge: &str, name: &str) -> Result<MembershipReport, String> {
        const MALFORMED: &str = "its membership report is malformed";
        let body: Value = serde_json::from_str(body).map_err(|_| MALFORMED)?;
        let field = |name: &str| STANDARD.decode(body[name].as_str()?).ok();
        let report = field("report").ok_or(MALFORMED)?;
        if let Some(key) = &self.key {
            let signed = [challenge.as_bytes(), &report].concat();
            hmac::verify(key, &signed, &field("proof").unwrap_or_default()).map_err(|_| OTHER_SECRET)?;
        }
        let report = MembershipReport::decode(&report[..]).map_err(|_| MALFORMED)?;
        if report.token != self.token {
            return Err(OTHER_TOKEN.to_owned());
        }
        if report.name != name {
            return Err(format!("the member at this URL has the name {:?}", report.name));
        }
        Ok(report)
    }
}

/// Formats `failures` for the log.
pub fn describe(failures: &Failures) -> String {
    let lines: Vec<String> = failures.iter().map(|(name, why)| format!("{name} at {why}")).collect();
    lines.join("; ")
}
