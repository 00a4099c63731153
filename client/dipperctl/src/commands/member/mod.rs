//! `member list`, `add`, `remove`, `update` and `promote`, compatible with etcdctl.
//!
//! The `replace` module implements `member replace`, which combines adding, promoting and removing a member.

mod initial_cluster;
mod replace;

use std::time::Duration;

use clap::{Args, Subcommand};
use dipper_client::{
    Client,
    etcdserverpb::{Member as Listed, MemberAddResponse, MemberListRequest, ResponseHeader},
};
use prost::Message;

use self::{initial_cluster::initial_cluster, replace::replace};
use crate::{
    args::{global::Global, parse::items},
    failure::{Exit, Failure},
    output::{Fields, Format, Output, json, print_note},
    support::member_id::member_id,
};

/// Default timeout of `member remove`. It leaves a member behind a load balancer its default `--drain-delay`.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between the requests of `member list --wait-for`.
const LIST_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub enum Member {
    /// List all members in the cluster
    List {
        /// Linearizable(l) or Serializable(s)
        #[arg(long, default_value = "l")]
        consistency: String,
        /// First wait until the members have exactly these comma-separated names, and all are voters
        #[arg(long, value_name = "NAMES", value_delimiter = ',')]
        wait_for: Vec<String>,
    },
    /// Add a member to the cluster
    Add {
        /// Member name
        args: Vec<String>,
        #[command(flatten)]
        peers: PeerUrls,
        /// Add the member as a non-voting learner
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member from the cluster
    Remove {
        /// Name or hexadecimal ID of the member
        args: Vec<String>,
    },
    /// Change a member's peer URLs
    Update {
        /// Name or hexadecimal ID of the member
        args: Vec<String>,
        #[command(flatten)]
        peers: PeerUrls,
    },
    /// Promote a learner to a voting member
    Promote {
        /// Name or hexadecimal ID of the member
        args: Vec<String>,
    },
    /// Replace a running or failed member with a new one
    Replace {
        /// Name or hexadecimal ID of the member to replace
        member: String,
        #[command(flatten)]
        peers: PeerUrls,
        /// Exit once the new member can be started; the cluster completes the replacement automatically
        #[arg(long)]
        no_wait: bool,
    },
}

#[derive(Debug, Args)]
pub struct PeerUrls {
    /// Comma separated peer URLs
    #[arg(long, value_delimiter = ',')]
    peer_urls: Vec<String>,
}

impl PeerUrls {
    fn required(&self) -> Result<Vec<String>, Failure> {
        let urls = items(&self.peer_urls);
        if urls.is_empty() {
            return Err(Failure::arguments("member peer urls not provided"));
        }
        Ok(urls)
    }
}

impl Member {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let (output, client) = (global.output()?, global.client()?);
        if !matches!(self, Self::List { .. }) {
            output.require(Format::EXCEPT_FIELDS_AND_TABLE)?;
        }
        match self {
            Self::List { consistency, wait_for } => {
                if !wait_for.is_empty() {
                    await_voters(&client, items(&wait_for)).await?;
                }
                list(&client, output, &consistency).await
            }
            Self::Add { args, peers, learner } => {
                let name = match &args[..] {
                    [name] => name,
                    [] => return Err(Failure::arguments("member name not provided")),
                    _ => return Err(Failure::arguments("too many arguments")),
                };
                let urls = &peers.required()?;
                let added = client.member_add(urls, learner).await?;
                let text = format!("{}\n\n{}", added_line(&added), startup_variables(name, urls, &added));
                let json = json::members(added.header.as_ref(), added.member.as_ref(), &added.members, output.hex);
                output.reply(&added, |output| output.line(&text, &json))
            }
            Self::Remove { args } => {
                let id = id_of(global, &args).await?;
                let client = client.with_deadline(global.command_timeout.unwrap_or(REMOVE_TIMEOUT));
                let remaining = client.member_remove(id).await?;
                print_change(
                    output,
                    id,
                    "removed from",
                    &remaining,
                    (remaining.header.as_ref(), &remaining.members),
                )
            }
            Self::Update { args, peers } => {
                let id = id_of(global, &args).await?;
                let all = client.member_update(id, &peers.required()?).await?;
                print_change(output, id, "updated in", &all, (all.header.as_ref(), &all.members))
            }
            Self::Promote { args } => {
                let id = id_of(global, &args).await?;
                let all = client.member_promote(id).await?;
                print_change(output, id, "promoted in", &all, (all.header.as_ref(), &all.members))
            }
            Self::Replace { member, peers, no_wait } => {
                replace(global, &member, &items(&peers.peer_urls), no_wait).await
            }
        }
    }
}

/// Waits until the cluster consists of the voters `names`.
async fn await_voters(client: &Client, mut names: Vec<String>) -> Result<(), Failure> {
    names.sort();
    let describe = |member: &Listed| match (member.name.as_str(), member.is_learner) {
        ("", _) => format!("{:x} (unstarted)", member.id),
        (name, true) => format!("{name} (learner)"),
        (name, false) => name.to_owned(),
    };
    let mut reported = Vec::new();
    loop {
        let list = client
            .member_list_with(MemberListRequest { linearizable: true })
            .await?;
        let mut members: Vec<_> = list.members.iter().map(describe).collect();
        members.sort();
        if members == names {
            return Ok(());
        }
        if members != reported {
            print_note(&format!("Waiting: the members are {}", members.join(", ")));
            reported = members;
        }
        tokio::time::sleep(LIST_EVERY).await;
    }
}

async fn list(client: &Client, output: Output, consistency: &str) -> Result<(), Failure> {
    if !["l", "s"].contains(&consistency) {
        let text = format!("unknown consistency flag {consistency:?}");
        return Err(Failure::new(Exit::BadFeature, text));
    }
    let request = MemberListRequest {
        linearizable: consistency != "s",
    };
    let list = client.member_list_with(request).await?;
    let headers = ["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"];
    let rows: Vec<_> = list.members.iter().map(row).collect();
    let json = json::members(list.header.as_ref(), None, &list.members, output.hex);
    let fields = |fields: Fields| fields.header(list.header.as_ref()).each(&list.members, Fields::member);
    output.response(&list, fields, |output| output.rows(&headers, &rows, &json))
}

fn row(member: &Listed) -> Vec<String> {
    let status = if member.name.is_empty() { "unstarted" } else { "started" };
    vec![
        format!("{:x}", member.id),
        status.to_owned(),
        member.name.clone(),
        member.peer_ur_ls.join(","),
        member.client_ur_ls.join(","),
        member.is_learner.to_string(),
    ]
}

async fn id_of(global: &Global, args: &[String]) -> Result<u64, Failure> {
    let [id] = args else {
        return Err(Failure::arguments("member ID is not provided"));
    };
    let describe = |why| format!("bad member ID arg ({why}), expecting ID in Hex");
    member_id(global, id, describe).await
}

fn cluster(header: Option<&ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.cluster_id)
}

// Formats the confirmation line of `member add`. The IDs are padded to 16 characters, as in etcdctl.
fn added_line(added: &MemberAddResponse) -> String {
    let new = added.member.clone().unwrap_or_default();
    let how = if new.is_learner { " as learner " } else { " " };
    format!(
        "Member {:16x} added{how}to cluster {:16x}",
        new.id,
        cluster(added.header.as_ref())
    )
}

fn print_change(
    output: Output,
    id: u64,
    how: &str,
    reply: &impl Message,
    (header, members): (Option<&ResponseHeader>, &[Listed]),
) -> Result<(), Failure> {
    let text = format!("Member {id:16x} {how} cluster {:16x}", cluster(header));
    output.reply(reply, |output| {
        output.line(&text, &json::members(header, None, members, output.hex))
    })
}

fn startup_variables(name: &str, urls: &[String], added: &MemberAddResponse) -> String {
    let new = added.member.as_ref().map_or(0, |new| new.id);
    format!(
        "ETCD_NAME={name:?}\nETCD_INITIAL_CLUSTER={:?}\nETCD_INITIAL_ADVERTISE_PEER_URLS={:?}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"",
        initial_cluster(added.members.iter(), new, name),
        urls.join(",")
    )
}
