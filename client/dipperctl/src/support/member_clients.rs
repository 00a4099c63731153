//! Creates a separate client for each member of a cluster.

use std::{collections::BTreeMap, time::Duration};

use dipper_client::{
    Client, Error, ServerError,
    etcdserverpb::{Member, MemberListRequest},
};
use futures_util::future::join_all;

use crate::{
    args::global::Global,
    failure::{Exit, Failure, without_endpoints},
};

/// Timeout for a member's status response. A slower member is considered unhealthy.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A member list entry and a client connected only to that member.
pub struct MemberClient {
    pub listed: Member,
    /// The endpoint that `client` uses; empty if the member advertises no client URL.
    pub endpoint: String,
    pub client: Option<Client>,
}

impl MemberClient {
    /// Returns the member's name, or its hexadecimal ID if it has never started.
    pub fn name(&self) -> String {
        if self.listed.name.is_empty() {
            format!("{:x}", self.listed.id)
        } else {
            self.listed.name.clone()
        }
    }
}

/// Returns a client for each member. The member list is read from any endpoint and needs no leader.
pub async fn member_clients(global: &Global) -> Result<Vec<MemberClient>, Failure> {
    let request = MemberListRequest { linearizable: false };
    let mut list = global.client()?.member_list_with(request).await.map_err(|error| {
        let problem = match error {
            Error::Server { .. } => "cannot list the members",
            _ => "no member is reachable",
        };
        let advice = match error.row() {
            Some(ServerError::NotSupportedForLearner) => ". Add a voting member to --endpoints",
            _ => "",
        };
        let text = format!("{problem} at {}: {}{advice}", global.endpoints.join(", "), cause(error));
        Failure::new(Exit::Error, text)
    })?;
    // `etcd grpc-proxy` lists itself, without an ID.
    if list.members.iter().any(|member| member.id == 0) {
        let text = format!(
            "{} is a proxy that hides the members. Set --endpoints to the members' client URLs",
            global.endpoints.join(" or ")
        );
        return Err(Failure::new(Exit::Error, text));
    }
    let reachable = reachable_endpoints(global).await?;
    // Sort by name, because ID order is meaningless to the user.
    list.members.sort_by(|a, b| a.name.cmp(&b.name));
    let members = list.members.into_iter().map(|listed| {
        // Prefer an endpoint known to work: the advertised host name may resolve only on other machines.
        let advertised = global.usable_urls(&listed.client_ur_ls);
        let endpoint = reachable.get(&listed.id).or(advertised.first()).cloned();
        let client = endpoint.as_ref().map(|endpoint| global.client_of(&[endpoint]));
        Ok(MemberClient {
            client: client.transpose()?.map(|client| client.with_deadline(RESPONSE_TIMEOUT)),
            endpoint: endpoint.unwrap_or_default(),
            listed,
        })
    });
    members.collect()
}

/// Maps the ID of each member that responds at one of `--endpoints` to that endpoint.
async fn reachable_endpoints(global: &Global) -> Result<BTreeMap<u64, String>, Failure> {
    let mut clients = Vec::new();
    for endpoint in &global.endpoints {
        clients.push((global.client_of(&[endpoint])?.with_deadline(RESPONSE_TIMEOUT), endpoint));
    }
    let requests = clients.iter().map(|(client, endpoint)| async move {
        let header = client.status().await.ok()?.header?;
        Some((header.member_id, (*endpoint).clone()))
    });
    Ok(join_all(requests).await.into_iter().flatten().collect())
}

/// Returns the underlying reason why a request failed, without the endpoints.
pub fn cause(error: Error) -> String {
    match error {
        Error::Timeout { cause } | Error::Unavailable { cause } => without_endpoints(&cause).to_owned(),
        other => other.to_string(),
    }
}
