//! The whole state of a member as text, limited to the services that the fixture's release has.
//!
//! Fixtures store the text, so a line's format must not change. Add a new kind of state only for newer formats.

use std::fmt::Write as _;

use dipper_client::{Client, Error, etcdserverpb::LeaseTimeToLiveRequest, follow::MoveStatusRequest, mvccpb::KeyValue};
use testkit::{
    Cluster,
    old_data::describe_moves,
    rpc::{CALL_WITHIN, block_on},
    state::dump,
    values,
};

use super::saved::{HISTORY_FORMAT, LOGINS, MOVES_FORMAT, Saved, ZONES_FORMAT};

/// The `history_from` at which [`dump`] reads no history.
const NO_HISTORY: i64 = -1;

/// Returns the state of member `i`.
pub fn describe(saved: &Saved, cluster: &Cluster, i: usize) -> String {
    let client = saved.client(cluster, i);
    let mut text = String::new();
    let compacted = block_on(keys_and_events(&client, &mut text)).unwrap();
    block_on(leases_and_members(&client, &mut text)).unwrap();
    if saved.format >= HISTORY_FORMAT {
        text += &dump(cluster.client_url(i), compacted, LOGINS);
    } else if saved.has_users() {
        text += &dump(cluster.client_url(i), NO_HISTORY, LOGINS);
    }
    if saved.format >= ZONES_FORMAT {
        block_on(zones(&client, &mut text)).unwrap();
    }
    text + &moves(saved, &client)
}

/// Returns the part of member `i`'s state that a backup file holds.
pub fn describe_backup(saved: &Saved, cluster: &Cluster, i: usize) -> String {
    dump(cluster.client_url(i), NO_HISTORY, LOGINS) + &moves(saved, &saved.client(cluster, i))
}

/// Returns the start of the line of a put's event.
pub fn describe_put(revision: i64, key: &str, value: &str) -> String {
    format!("event at {revision}: PUT {key}={}", values::describe(value.as_bytes()))
}

/// Adds the current and the oldest keys, their hash, and all events between them. Returns the compacted revision.
async fn keys_and_events(client: &Client, text: &mut String) -> Result<i64, Error> {
    let last = client.get("a").await?.header.unwrap().revision;
    let hash = client.hash_kv(last).await?;
    let compacted = hash.compact_revision;
    writeln!(text, "revision {last}, compacted {compacted}, hash {:08x}", hash.hash).unwrap();
    for revision in [last, compacted] {
        for kv in client.get("").prefix().revision(revision).await?.kvs {
            writeln!(text, "key at {revision}: {}", describe_key(&kv)).unwrap();
        }
    }
    let mut seen = compacted;
    let mut watcher = client.watch("").prefix().start_revision(seen + 1).prev_kv().await?;
    while seen < last {
        let batch = tokio::time::timeout(CALL_WITHIN, watcher.next()).await;
        for event in batch.expect("events in time").expect("a watch never ends")?.events {
            let kind = event.r#type().as_str_name();
            let kv = event.kv.unwrap();
            let previous = event.prev_kv.as_ref().map_or("absent".to_owned(), describe_key);
            seen = kv.mod_revision;
            writeln!(text, "event at {seen}: {kind} {}, was {previous}", describe_key(&kv)).unwrap();
        }
    }
    Ok(compacted)
}

async fn leases_and_members(client: &Client, text: &mut String) -> Result<(), Error> {
    let mut ids: Vec<i64> = client.lease_list().await?.leases.iter().map(|lease| lease.id).collect();
    ids.sort_unstable();
    for id in ids {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let lease = client.lease_time_to_live(request).await?;
        assert!((1..=lease.granted_ttl).contains(&lease.ttl), "{lease:?}");
        let mut keys: Vec<_> = lease.keys.iter().map(|key| key.escape_ascii().to_string()).collect();
        keys.sort();
        writeln!(text, "lease {id}: granted {}, keys {keys:?}", lease.granted_ttl).unwrap();
    }
    let mut list = client.member_list().await?;
    writeln!(text, "cluster {:x}", list.header.unwrap().cluster_id).unwrap();
    list.members.sort_by_key(|member| member.id);
    for member in list.members {
        let urls = member.peer_ur_ls.join(",");
        let role = if member.is_learner { "learner" } else { "voter" };
        writeln!(text, "{role} {:x}: {} at {urls}", member.id, member.name).unwrap();
    }
    Ok(())
}

async fn zones(client: &Client, text: &mut String) -> Result<(), Error> {
    let mut zones = client.zone_list().await?;
    writeln!(
        text,
        "zones: preferred {:?}, drained {:?}",
        zones.preferred, zones.drained
    )
    .unwrap();
    zones.members.sort_by_key(|member| member.id);
    for member in zones.members {
        writeln!(text, "zone of {:x}: {}", member.id, member.zone).unwrap();
    }
    Ok(())
}

fn moves(saved: &Saved, client: &Client) -> String {
    if saved.format < MOVES_FORMAT {
        return String::new();
    }
    describe_moves(&block_on(client.move_status(&MoveStatusRequest::default())).unwrap())
}

fn describe_key(kv: &KeyValue) -> String {
    format!(
        "{}={} create {} mod {} version {} lease {}",
        kv.key.escape_ascii(),
        values::describe(&kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        kv.lease
    )
}
