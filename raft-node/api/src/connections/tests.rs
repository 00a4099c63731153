//! Admission, eviction and fair shares, without sockets.

use futures_util::FutureExt as _;

use super::*;
use crate::client_limits::refusals;
use crate::limits::{CONNECTION_ALLOWANCE_BYTES, UNSENT_FRAME_BYTES_MAX};

/// Returns a table for 7 admitted connections and 1 guest.
fn table() -> Arc<Connections> {
    Connections::for_clients(8, MemoryBudget::MIN)
}

fn open(table: &Arc<Connections>, owner: &str) -> OpenSlot {
    let open = table.open(None).now_or_never().unwrap();
    if !owner.is_empty() {
        open.slot.set_owner(owner.as_bytes());
    }
    open
}

fn evicted(connections: &[OpenSlot]) -> Vec<usize> {
    let is_evicted = |at: &usize| connections[*at].slot.evicted().now_or_never().is_some();
    (0..connections.len()).filter(is_evicted).collect()
}

/// Charges `used_for` until that is refused, and returns the charge.
fn fill(connection: &OpenSlot, used_for: Use) -> Charge {
    let mut charge = connection.slot.empty_charge(used_for);
    while charge.grow(1024).is_ok() {
        assert!(charge.bytes < MemoryBudget::MIN.bytes() as usize);
    }
    charge
}

#[test]
fn new_connection_replaces_the_oldest_guest_once_that_is_closed() {
    let table = table();
    let mut connections: Vec<_> = (0..8).map(|_| open(&table, "a")).collect();
    let mut next = Box::pin(table.open(None));
    assert!(next.as_mut().now_or_never().is_none());
    assert_eq!(evicted(&connections), [7]);
    connections.pop();
    assert!(!next.now_or_never().unwrap().slot.is_admitted());
}

#[test]
fn guest_replaces_a_connection_of_a_larger_owner_or_an_idle_one() {
    let (now, later) = (std::time::Duration::ZERO, IDLE_CONNECTION_AGE_MIN);
    // The guest's owner, the delay, the connections without requests, and the connection that is replaced.
    for (guest, delay, idle, replaced) in [
        ("small", now, &[0, 3][..], Some(3)),
        ("new", now, &[], Some(1)),
        ("large", now, &[0, 3], None),
        ("large", later, &[0, 3], Some(0)),
        ("large", later, &[], None),
        ("", now, &[3], None),
        ("", later, &[3], Some(3)),
    ] {
        let table = table();
        let owner = |at| if at == 0 { "small" } else { "large" };
        let connections: Vec<_> = (0..7).map(|at| open(&table, owner(at))).collect();
        let busy = (0..7).filter(|at| !idle.contains(at));
        let _requests: Vec<_> = busy.map(|at| connections[at].slot.charge(Use::Requests, 1)).collect();
        let admitted = open(&table, guest).slot.admit(Instant::now() + delay);
        assert_eq!(admitted.is_ok(), replaced.is_some(), "{guest} {delay:?} {idle:?}");
        assert_eq!(evicted(&connections), Vec::from_iter(replaced), "{guest} {delay:?}");
    }
}

#[test]
fn owner_leaves_memory_for_others_and_gets_it_back() {
    let (table, pool) = (table(), MemoryBudget::MIN.watch_bytes());
    let [first, second, other] = ["", "a", "b"].map(|owner| open(&table, owner));
    let most = fill(&first, Use::Watches);
    first.slot.set_owner(b"a");
    assert_eq!(most.bytes / (pool / 8), 7);
    assert!(fill(&second, Use::Watches).bytes < CONNECTION_ALLOWANCE_BYTES);
    assert!(fill(&other, Use::Watches).bytes > pool / 10);
    assert!(fill(&second, Use::Requests).bytes > pool / 2);
    let bytes = most.bytes;
    drop(most);
    assert_eq!(fill(&second, Use::Watches).bytes, bytes);
}

#[test]
fn unread_frames_close_the_connection_that_holds_the_most() {
    let table = table();
    let connections = ["a", "b"].map(|owner| open(&table, owner));
    let frames = MemoryBudget::MIN.open_request_bytes() / UNSENT_FRAME_BYTES_MAX;
    let unread = |at: usize, count| -> Vec<_> {
        let frame = |_| connections[at].slot.charge_frame(UNSENT_FRAME_BYTES_MAX);
        (0..count).map(frame).collect()
    };
    let _stalled = unread(0, frames * 3 / 2);
    assert_eq!(evicted(&connections), [0; 0]);
    let _reading = unread(1, frames);
    assert_eq!(evicted(&connections), [0]);
}

#[test]
fn unread_responses_stop_only_their_owners_requests() {
    let table = table();
    let connections = ["a", "b"].map(|owner| open(&table, owner));
    let frames = MemoryBudget::MIN.open_request_bytes() / UNSENT_FRAME_BYTES_MAX;
    let frame = |_| connections[0].slot.charge_frame(UNSENT_FRAME_BYTES_MAX);
    let _unread: Vec<_> = (0..frames * 3 / 2).map(frame).collect();
    let is_admitted = |at: usize, bytes| connections[at].slot.charge(Use::Requests, bytes).is_ok();
    assert_eq!((is_admitted(0, 1), is_admitted(1, 100 << 10)), (false, true));
}

#[test]
fn flood_of_connections_from_one_host_does_not_close_a_probe_from_another() {
    let table = Connections::for_probes(3);
    let open = |host: u8| table.open(Some(IpAddr::from([127, 0, 0, host]))).now_or_never();
    let connections = [1, 2, 2].map(|host| open(host).unwrap());
    assert!(open(2).is_none());
    assert_eq!(evicted(&connections), [1]);
    assert!(refusals().contains_key(&Limit::METRICS_CONNECTIONS));
}
