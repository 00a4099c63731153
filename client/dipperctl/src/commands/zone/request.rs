//! Reads the zones, and explains why a request about them failed.

use dipper_client::{
    Client, Code, Error,
    cluster::{ZoneListRequest, ZoneListResponse},
};

use super::report;
use crate::failure::{Exit, Failure};

/// A request that a member answers from its own state, even without a leader.
pub const LOCAL: ZoneListRequest = ZoneListRequest { linearizable: false };

pub async fn list(client: &Client, linearizable: bool) -> Result<ZoneListResponse, Failure> {
    match client.zone_list_with(ZoneListRequest { linearizable }).await {
        Ok(zones) => Ok(zones),
        Err(error) => Err(explain(client, error, &[]).await),
    }
}

/// Converts the error of a request that named the zones `named`. Adds the details that the server's fixed texts lack.
pub async fn explain(client: &Client, error: Error, named: &[String]) -> Failure {
    match &error {
        Error::Server {
            code: Code::Unimplemented,
            text,
            ..
        } => Failure::new(Exit::Error, text),
        Error::Server {
            code: Code::FailedPrecondition,
            ..
        } => {
            let zones = client.zone_list_with(LOCAL).await.unwrap_or_default();
            let unknown = named.iter().find_map(|zone| check_known(&zones, zone).err());
            unknown.unwrap_or_else(|| error.into())
        }
        _ => error.into(),
    }
}

/// Fails if members have zones, but none is in `zone`. If no member has a zone, the server's error explains why.
pub fn check_known(zones: &ZoneListResponse, zone: &str) -> Result<(), Failure> {
    let known = report::labels(zones);
    if known.is_empty() || known.contains(&zone) {
        return Ok(());
    }
    let text = format!("no member is in zone {zone:?}; the zones are {}", known.join(", "));
    Err(Failure::new(Exit::Error, text))
}
