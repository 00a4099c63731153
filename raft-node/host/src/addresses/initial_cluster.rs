//! Parses `--initial-cluster` and computes the IDs of the initial members.

use std::collections::BTreeSet;

use proto::node::Member;

use crate::{
    Cause, MemberId, StartError,
    addresses::url::{Url, parse_peers},
    initial_member_id,
};

/// A member of the initial cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    /// ID computed from the peer URLs and the cluster token.
    pub id: MemberId,
    /// The member's `--name`.
    pub name: String,
    /// Peer URLs, sorted.
    pub peer_urls: Vec<Url>,
}

impl InitialMember {
    /// Returns the entry for the replicated member table. The name is empty until the member publishes it.
    pub fn entry(&self) -> Member {
        Member {
            id: self.id.0,
            name: String::new(),
            peer_urls: self.peer_urls.iter().map(|url| url.as_str().to_owned()).collect(),
            ..Member::default()
        }
    }
}

/// Rejects a name that cannot appear in `--initial-cluster`.
pub fn check_name(name: &str) -> Result<String, StartError> {
    if name.is_empty() || name.contains([',', '=']) || name.contains(char::is_control) {
        let text = format!(
            "{name:?} cannot be a member's name (--name): it must not be empty or contain ',', '=' or a control character"
        );
        return Err(StartError::new(Cause::BadName, text));
    }
    Ok(name.to_owned())
}

/// Parses `name=url,name=url` into each member's name and URLs. A member with several URLs repeats its name.
pub fn parse(text: &str, origin: &str) -> Result<Vec<(String, Vec<Url>)>, StartError> {
    let malformed = |part: &str| StartError::bad_value(text, origin, &format!("{part:?} is not of the form name=url"));
    let mut members: Vec<(String, Vec<Url>)> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let Some((name, url)) = part.split_once('=') else {
            return Err(malformed(part));
        };
        let urls = parse_peers(url, origin)?;
        if name.is_empty() || urls.is_empty() {
            return Err(malformed(part));
        }
        match members.iter_mut().find(|(known, _)| known == name) {
            Some((_, known)) => known.extend(urls),
            None => members.push((name.to_owned(), urls)),
        }
    }
    Ok(members)
}

/// Validates the initial cluster and computes each member's ID.
pub fn with_ids(
    members: Vec<(String, Vec<Url>)>,
    own_name: &str,
    token: &str,
) -> Result<Vec<InitialMember>, StartError> {
    if !members.iter().any(|(name, _)| name == own_name) {
        let names: Vec<&str> = members.iter().map(|(name, _)| name.as_str()).collect();
        let text = format!(
            "couldn't find local name {own_name:?} in the initial cluster configuration (--name, --initial-cluster has: \
             {})",
            names.join(", ")
        );
        return Err(StartError::new(Cause::NotInCluster, text));
    }
    check_duplicates(&members)?;
    let mut members: Vec<InitialMember> = members
        .into_iter()
        .map(|(name, mut peer_urls)| {
            peer_urls.sort();
            InitialMember {
                id: initial_member_id(&peer_urls, token),
                name,
                peer_urls,
            }
        })
        .collect();
    members.sort_by_key(|member| member.id);
    Ok(members)
}

fn check_duplicates(members: &[(String, Vec<Url>)]) -> Result<(), StartError> {
    let mut seen = BTreeSet::new();
    for url in members.iter().flat_map(|(_, urls)| urls) {
        if !seen.insert(url.as_str()) {
            let text = format!("--initial-cluster has duplicate url {url}: each member needs its own");
            return Err(StartError::new(Cause::DuplicateUrl, text));
        }
    }
    Ok(())
}
