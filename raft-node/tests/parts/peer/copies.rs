//! Tests of a second process with a member's ID and incarnation, as on a copy of its data directory.

use super::*;

/// Returns the state of a copy of `original` at another address.
fn copy_of(original: &MemberState) -> MemberState {
    MemberState {
        table: Arc::clone(&original.table),
        ..MemberState::new(original.id)
    }
}

/// Waits until member 1 has refused `copy` for long enough that it reports a failure, and asserts that it never got in.
fn wait_refused(copy: &Member) {
    copy.wait(|heard| match heard {
        Event::Unreachable(1) => Some(()),
        Event::Connected(_) | Event::Removed | Event::Amnesia(_) => panic!("{heard:?}"),
        _ => None,
    });
}

#[test]
fn copy_is_refused_and_reported_while_the_original_runs() {
    let (a, b, first, second) = pair();
    let copy = copy_of(&b).start(&[(1, a.url())]);
    wait_refused(&copy);
    first.wait_stats(|stats| stats.peers[&2].duplicate == Some(b.address.ip()));
    assert_eq!(second.net.stats().peers[&1].disconnects, 0);
    assert_eq!(first.net.stats().peers[&2].disconnects, 0);
}

#[test]
fn copy_is_refused_while_the_original_is_down_and_does_not_delay_its_return() {
    let (a, mut b, first, second) = pair();
    second.net.stop();
    let copy = copy_of(&b).start(&[(1, a.url())]);
    wait_refused(&copy);
    let second = b.start(&[(1, a.url())]);
    second.wait(|heard| match heard {
        Event::Connected(1) => Some(()),
        other => panic!("a restart is not a failure: {other:?}"),
    });
    first.wait_connected(2);
}

#[test]
fn known_copy_is_not_dialled_at_the_url_it_announces() {
    let (a, b, first, second) = pair();
    let mut moved = copy_of(&b);
    moved.table = table(&[(1, a.url()), (2, moved.url())], &[]);
    let copy = moved.start(&[(1, a.url())]);
    first.wait_stats(|stats| stats.peers[&2].duplicate.is_some());
    second.net.stop();
    wait_refused(&copy);
    assert!(!first.net.stats().peers[&2].connected);
}

#[test]
fn undeclared_urls_of_a_copy_and_of_its_new_member_are_not_dialled() {
    let (mut a, b) = (MemberState::new(1), MemberState::new(2));
    let (mut moved, mut added) = (copy_of(&b), MemberState::new(3));
    let (ours, theirs) = (
        [(1, a.url()), (2, b.url())],
        [(1, a.url()), (2, moved.url()), (3, added.url())],
    );
    (a.table, a.declared) = (table(&ours, &[]), Some([a.url(), b.url()].concat()));
    (moved.table, added.table) = (table(&theirs, &[]), table(&theirs, &[]));
    let (first, copy, _added) = (a.start(&ours), moved.start(&theirs[..1]), added.start(&theirs[..1]));
    wait_refused(&copy);
    first.wait_stats(|stats| stats.refused >= 8);
    let peers = first.net.stats().peers;
    assert!(!peers[&2].connected && !peers.contains_key(&3), "{peers:?}");
}

#[test]
fn removal_by_the_original_cluster_does_not_stop_a_copy_with_its_own_list() {
    let (mut a, mut b) = (MemberState::new(1), MemberState::new(2));
    (a.table, b.declared) = (table(&[(1, a.url())], &[2]), Some(b.url()));
    let (_first, copy) = (a.start(&[]), b.start(&[(1, a.url())]));
    wait_refused(&copy);
}

#[test]
fn suggested_urls_replace_an_open_connection() {
    let (a, b, first, _second) = pair();
    let mut moved = copy_of(&b);
    let third = moved.start(&[(1, a.url())]);
    first.net.suggest_urls(2, moved.url());
    third.wait_connected(1);
    first.wait_stats(|stats| stats.peers[&2].disconnects == 2 && stats.peers[&2].connected);
    first.net.suggest_urls(2, moved.url());
    assert_eq!(send(&first.net, 2, Lane::Bulk, raft("moved".into())), Sent::Queued);
    third.wait(|heard| matches!(heard, Event::Frame(1, _)).then_some(()));
    assert_eq!(first.net.stats().peers[&2].disconnects, 2);
}
