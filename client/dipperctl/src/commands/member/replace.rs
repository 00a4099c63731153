//! `member replace`: starts a replacement, prints the command that starts the new member, and shows progress.
//!
//! The new member may run on the same machine as the old member, so it must avoid the ports that are still in use.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use dipper_client::{
    Client,
    etcdserverpb::{Member, StatusResponse},
};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

use super::initial_cluster::initial_cluster;
use crate::{
    args::global::Global,
    failure::{Exit, Failure},
    output::{json, print_line, print_note},
};

/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time without progress after which a troubleshooting hint is printed.
const STALL_HINT_DELAY: Duration = Duration::from_secs(20);
/// Client port to use if the old member advertises no client URL.
const DEFAULT_CLIENT_PORT: u16 = 2379;

pub async fn replace(global: &Global, wanted: &str, peer_urls: &[String], no_wait: bool) -> Result<(), Failure> {
    let (output, client) = (global.output()?, global.client()?);
    let old = find(&client, wanted).await?;
    let added = client.member_replace(old.id, peer_urls).await?;
    let new = added.member.clone().unwrap_or_default();
    let mut text = format!(
        "Member {:x} will replace {} ({:x}) once it has caught up.\n\
         Start it on its machine, with an empty data directory and the same additional flags as your other \
         members:\n\n{}\n",
        new.id,
        old.name,
        old.id,
        command_line(&old, &new, &added.members)
    );
    if old.peer_ur_ls == new.peer_ur_ls {
        let name = &old.name;
        let hint = format!("\nIt uses the same addresses as {name}. If {name} is still running, stop it first.\n");
        text.push_str(&hint);
    }
    let json = json::members(added.header.as_ref(), added.member.as_ref(), &added.members, output.hex);
    output.reply(&added, |output| output.line(&text, &json))?;
    if no_wait {
        Ok(())
    } else {
        show_progress(global, client, &old, new.id).await
    }
}

async fn find(client: &Client, wanted: &str) -> Result<Member, Failure> {
    let members = client.member_list().await?.members;
    let id = u64::from_str_radix(wanted, 16).ok();
    // Skip learners, because a learner with the same name is a replacement that is already joining.
    let is_match = |member: &&Member| !member.is_learner && (member.name == wanted || Some(member.id) == id);
    let matching: Vec<&Member> = members.iter().filter(is_match).collect();
    match matching[..] {
        [member] => Ok(member.clone()),
        [] => {
            let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
            let text = format!("no voting member {wanted:?}; the members are {}", names.join(", "));
            Err(Failure::new(Exit::Error, text))
        }
        _ => {
            let ids: Vec<_> = matching.iter().map(|member| format!("{:x}", member.id)).collect();
            let text = format!(
                "several members are named {wanted:?}; use one of these IDs instead: {}",
                ids.join(", ")
            );
            Err(Failure::new(Exit::Error, text))
        }
    }
}

/// The parts of `http://host:port`. An IPv6 host keeps its brackets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Url<'a> {
    scheme: &'a str,
    host: &'a str,
    port: u16,
}

impl<'a> Url<'a> {
    /// Parses a URL. Returns `None` if it has no port, as with a Unix socket path.
    fn parse(text: &'a str) -> Option<Self> {
        let (scheme, authority) = text.split_once("://")?;
        let (host, port) = authority.rsplit_once(':')?;
        let port = port.parse().ok()?;
        Some(Self { scheme, host, port })
    }

    fn text(&self) -> String {
        format!("{}://{}:{}", self.scheme, self.host, self.port)
    }

    /// Returns the listen URL for this advertised URL. A host name is replaced with `0.0.0.0`, because only an IP
    /// address can be bound.
    fn bindable(&self) -> String {
        let is_address = self.host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let host = if is_address { self.host } else { "0.0.0.0" };
        Self { host, ..*self }.text()
    }
}

fn urls(texts: &[String]) -> Vec<Url<'_>> {
    texts.iter().filter_map(|text| Url::parse(text)).collect()
}

fn join_urls(urls: impl Iterator<Item = String>) -> String {
    urls.collect::<Vec<_>>().join(",")
}

/// Returns the command that starts the new member.
fn command_line(old: &Member, new: &Member, members: &[Member]) -> String {
    let name = if old.name.is_empty() {
        format!("{:x}", old.id)
    } else {
        old.name.clone()
    };
    let peers = urls(&new.peer_ur_ls);
    let clients = client_urls(old, new, members);
    let clients = urls(&clients);
    let others = members.iter().filter(|member| member.id != old.id);
    let mut flags = vec![format!("--name {name}")];
    if port(&new.peer_ur_ls) != port(&old.peer_ur_ls) {
        // Choose a distinct data directory, because the old member on this host may be using the default one.
        flags.push(format!("--data-dir {name}-{:x}.dipper", new.id));
    }
    flags.extend([
        "--initial-cluster-state existing".to_owned(),
        format!("--initial-cluster {}", initial_cluster(others, new.id, &name)),
        format!(
            "--initial-advertise-peer-urls {} --listen-peer-urls {}",
            new.peer_ur_ls.join(","),
            join_urls(peers.iter().map(Url::bindable))
        ),
        format!(
            "--advertise-client-urls {} --listen-client-urls {}",
            join_urls(clients.iter().map(Url::text)),
            join_urls(clients.iter().map(Url::bindable))
        ),
    ]);
    format!("  dipper \\\n    {}", flags.join(" \\\n    "))
}

fn port(urls: &[String]) -> Option<u16> {
    Some(Url::parse(urls.first()?)?.port)
}

/// Returns the new member's client URLs: those of the old member, moved to the new host.
///
/// If the peer port changes, the client ports shift by the same offset, because the old member may be running on the
/// same host. Ports used by any member are skipped regardless of host, since one host can have several names.
fn client_urls(old: &Member, new: &Member, members: &[Member]) -> Vec<String> {
    let peer = |member: &'_ Member| member.peer_ur_ls.first().cloned().unwrap_or_default();
    let (from, to) = (peer(old), peer(new));
    let (from, to) = (Url::parse(&from), Url::parse(&to));
    let known = [old, new].into_iter().chain(members);
    let known = known.flat_map(|member| member.peer_ur_ls.iter().chain(&member.client_ur_ls));
    let mut taken: BTreeSet<u16> = known.filter_map(|url| Url::parse(url)).map(|url| url.port).collect();
    let default = from.or(to).map(|url| Url {
        port: DEFAULT_CLIENT_PORT,
        ..url
    });
    let mut clients = urls(&old.client_ur_ls);
    if clients.is_empty() {
        clients.extend(default);
    }
    let moved = clients.into_iter().map(|url| {
        let (Some(from), Some(to)) = (from, to) else {
            return url.text();
        };
        let host = if from.host == to.host { url.host } else { to.host };
        if from.port == to.port {
            return Url { host, ..url }.text();
        }
        let wanted = url.port.wrapping_add(to.port.wrapping_sub(from.port));
        // Ports below 1024 are privileged.
        let free = (wanted.max(1024)..=u16::MAX)
            .chain(1024..wanted)
            .find(|port| !taken.contains(port));
        let port = free.unwrap_or(wanted);
        taken.insert(port);
        Url { host, port, ..url }.text()
    });
    moved.collect()
}

/// Prints progress until the replacement completes. Interrupting dipperctl does not cancel the replacement.
async fn show_progress(global: &Global, mut client: Client, old: &Member, new: u64) -> Result<(), Failure> {
    let (mut last_line, mut since, mut has_hinted) = (String::new(), Instant::now(), false);
    let mut fallback_endpoints: Vec<String> = Vec::new();
    loop {
        let members = match client.member_list().await {
            Ok(list) => list.members,
            // `--endpoints` may have pointed only at the removed member, so switch to the remaining ones.
            Err(_) if !fallback_endpoints.is_empty() => {
                client = global.client_of(&std::mem::take(&mut fallback_endpoints))?;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let Some(member) = members.iter().find(|member| member.id == new) else {
            return Err(Failure::new(
                Exit::Error,
                format!("member {new:x} was removed before it had caught up"),
            ));
        };
        let is_gone = members.iter().all(|member| member.id != old.id);
        let line = match (member.client_ur_ls.is_empty(), is_gone, member.is_learner) {
            (_, true, false) => return print_line(&format!("Member {new:x} has replaced {:x}.", old.id)),
            (true, ..) => startup_status(global, old, member).await,
            (_, true, _) => format!("Member {:x} was removed; promoting the new member ...", old.id),
            _ => catch_up_status(global, &client, member).await,
        };
        if line != last_line {
            print_note(&line);
            (last_line, since, has_hinted) = (line, Instant::now(), false);
        } else if since.elapsed() > STALL_HINT_DELAY && !has_hinted {
            has_hinted = true;
            print_note(&format!(
                "No progress for {} s. Check the new member's log to see what it is waiting for. Ctrl-C stops only \
                 this display; 'dipperctl member remove {new:x}' cancels the replacement.",
                STALL_HINT_DELAY.as_secs()
            ));
        }
        let others = members.iter().filter(|member| member.id != old.id && member.id != new);
        fallback_endpoints = others.flat_map(|member| member.client_ur_ls.clone()).collect();
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns a status line for a new member that is still starting. Such a member has no client URLs yet, because it
/// publishes them only after receiving the cluster's data. This function therefore probes the peer port to see whether
/// the member is running. The probe works only if this machine can reach that port.
async fn startup_status(global: &Global, old: &Member, new: &Member) -> String {
    let peer_urls = new.peer_ur_ls.join(",");
    if old.peer_ur_ls == new.peer_ur_ls && is_running(global, old).await {
        let name = &old.name;
        return format!("Waiting: {name} is still running at {peer_urls}. Stop it and start the new member ...");
    }
    for url in urls(&new.peer_ur_ls) {
        let connected = TcpStream::connect(format!("{}:{}", url.host, url.port));
        if matches!(timeout(global.options().connect_timeout, connected).await, Ok(Ok(_))) {
            return "The new member is running and receiving a snapshot ...".to_owned();
        }
    }
    format!("Waiting for the new member: {peer_urls} is unreachable. Start it as shown above ...")
}

async fn is_running(global: &Global, member: &Member) -> bool {
    let Ok(client) = global.client_of(&member.client_ur_ls) else {
        return false;
    };
    let header = client.with_deadline(global.options().connect_timeout).status().await;
    header.is_ok_and(|status| status.header.is_some_and(|header| header.member_id == member.id))
}

async fn catch_up_status(global: &Global, client: &Client, new: &Member) -> String {
    let own = async { global.client_of(&new.client_ur_ls).ok()?.status().await.ok() };
    let (own, others): (Option<StatusResponse>, _) = (own.await, client.status().await.ok());
    match (own, others) {
        (Some(own), Some(others)) if others.raft_index > 0 => {
            let behind = others.raft_index.saturating_sub(own.raft_applied_index);
            format!(
                "The new member has started and has {behind} of {} entries left to apply ...",
                others.raft_index
            )
        }
        _ => "The new member has started ...".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str, host: &str, peer: u16, client: u16) -> Member {
        Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![format!("http://{host}:{peer}")],
            client_ur_ls: vec![format!("http://{host}:{client}")],
            ..Member::default()
        }
    }

    #[test]
    fn new_member_inherits_name_and_ports() {
        let old = member(2, "b", "b.example", 2380, 2379);
        let other = member(1, "a", "10.0.0.1", 2380, 2379);
        let new = Member {
            client_ur_ls: Vec::new(),
            ..member(3, "", "c.example", 2380, 0)
        };
        let line = command_line(&old, &new, &[other, old.clone(), new.clone()]);
        assert_eq!(
            line,
            "  dipper \\\n    --name b \\\n    --initial-cluster-state existing \\\n    --initial-cluster \
             a=http://10.0.0.1:2380,b=http://c.example:2380 \\\n    --initial-advertise-peer-urls http://c.example:2380 \
             --listen-peer-urls http://0.0.0.0:2380 \\\n    --advertise-client-urls http://c.example:2379 \
             --listen-client-urls http://0.0.0.0:2379"
        );
    }

    /// Returns the client URL chosen for the replacement of member `b`. `client` is the old member's client URL, and
    /// `to` is the new member's peer URL.
    fn moved(client: &str, to: &str) -> String {
        let mut old = member(2, "b", "127.0.0.1", 2380, 2379);
        old.client_ur_ls = vec![client.to_owned()];
        let new = Member {
            id: 3,
            peer_ur_ls: vec![to.to_owned()],
            ..Member::default()
        };
        let other = member(1, "a", "127.0.0.1", 22380, 22379);
        client_urls(&old, &new, &[other, old.clone(), new.clone()]).join(",")
    }

    #[test]
    fn new_member_on_the_same_host_gets_a_client_port_that_does_not_conflict() {
        for (client, to, wanted) in [
            // The peer URL is unchanged, as when replacing a lost disk, so the client URL is unchanged too.
            (
                "http://127.0.0.1:2379",
                "http://127.0.0.1:2380",
                "http://127.0.0.1:2379",
            ),
            (
                "http://127.0.0.1:2379",
                "http://127.0.0.1:12380",
                "http://127.0.0.1:12379",
            ),
            // 2380 and 2381 are taken.
            (
                "http://127.0.0.1:2379",
                "http://127.0.0.1:2381",
                "http://127.0.0.1:2382",
            ),
            (
                "http://127.0.0.1:2379",
                "http://localhost:2381",
                "http://localhost:2382",
            ),
            (
                "https://127.0.0.1:2379",
                "http://127.0.0.1:22381",
                "https://127.0.0.1:22382",
            ),
            // Clients use a different network than peers.
            (
                "https://b.example:2379",
                "http://127.0.0.1:12380",
                "https://b.example:12379",
            ),
            (
                "https://b.example:2379",
                "http://10.0.0.4:2380",
                "https://10.0.0.4:2379",
            ),
        ] {
            assert_eq!(moved(client, to), wanted, "{client} and {to}");
        }
    }

    #[test]
    fn advertised_host_name_is_bound_on_all_interfaces() {
        for (url, wanted) in [
            ("https://x:2", "https://0.0.0.0:2"),
            ("http://[::1]:1", "http://[::1]:1"),
        ] {
            assert_eq!(Url::parse(url).unwrap().bindable(), wanted);
        }
    }
}
