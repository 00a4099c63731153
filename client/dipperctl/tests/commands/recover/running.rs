//! Raises of the revision in a running cluster: a standby that opens without its source, and restored volumes.

use std::fs;

use dipper_client::Error;
use testkit::{
    files,
    rpc::block_on,
    site::{PASSWORD, STEP, Site, WITHIN},
    text::assert_contains,
};

use super::await_archived;
use crate::{follow::fill, members::wait_for};

/// Returns a source with authentication and some keys.
fn source() -> Site {
    let source = Site::new(1, &["--bcrypt-cost=4"]).with_auth().start();
    source.fill(0, "before");
    source
}

fn end_following(standby: &Site) -> String {
    format!(
        "follow --end --dest-user=root:{PASSWORD} {}",
        standby.cluster.client_url(0)
    )
}

#[test]
fn standby_that_opens_without_its_source_skips_the_revisions_that_it_lacks() {
    let mut source = source();
    let mut standby = Site::new(2, &["--bcrypt-cost=4"]);
    let archive = standby.path("archive");
    standby.add_to_all(&format!("--backup-to={archive}"));
    let mut standby = standby.start();
    let logins = [
        format!("--user=root:{PASSWORD}"),
        format!("--dest-user=root:{PASSWORD}"),
    ];
    let (from, to) = (source.cluster.endpoints(), standby.cluster.endpoints());
    fill(&["--endpoints", &from, &logins[0], &logins[1], &to]);
    let (revision, state) = source.state(0);
    source.fill(0, "lost");
    // This client comes from the source, so it waits for a revision that the standby has yet to reach.
    let (client, seen) = (standby.client(1), source.state(0).0);
    let mut watcher = block_on(client.watch("key/1").start_revision(seen + 1).into_future()).unwrap();

    source.assert_fails(0, &end_following(&standby), "is not lost");
    source.cluster.kill(0);
    let raised = revision + STEP;
    assert_contains(
        &source.run(0, &end_following(&standby)),
        &format!("after revision {raised}"),
    );
    let ended = block_on(watcher.next()).unwrap();
    assert!(
        matches!(ended, Err(Error::Compacted { compact_revision }) if compact_revision == raised),
        "{ended:?}"
    );
    source.assert_fails(0, &end_following(&standby), "does not follow");
    (0..2).for_each(|i| standby.cluster.kill(i));
    standby = standby.start();
    (0..2).for_each(|i| standby.assert_raised(i, revision, &state));
    await_archived(&archive, raised);
}

#[test]
fn restored_volumes_of_different_ages_continue_above_the_lost_revisions() {
    let mut site = Site::new(2, &[]);
    let archive = site.path("archive");
    site.add_to_all(&format!("--backup-to={archive}"));
    let mut site = site.start();
    site.cluster.await_version();
    let older_id = site.report(0).id;
    let copy_of = |site: &Site, i: usize| site.cluster.directory().join(format!("copy-{i}"));
    let take_copy = |site: &mut Site, i: usize| {
        site.cluster.stop(i, WITHIN);
        files::copy_tree(&site.cluster.member(i).data_dir, &copy_of(site, i));
        site.cluster.restart_ready(i);
    };
    take_copy(&mut site, 0);
    site.fill(0, "kept");
    let (revision, state) = site.state(1);
    let index = site.cluster.rpc(0).status().unwrap().raft_applied_index;
    wait_for("the watermark that shows the older copy", || {
        let text = fs::read_to_string(site.cluster.member(1).data_dir.join("WATERMARKS")).unwrap_or_default();
        let line = text.lines().find(|line| line.starts_with(&format!("{older_id:x}: ")));
        line.and_then(|line| line.rsplit(' ').next()?.parse().ok()) >= Some(index)
    });
    take_copy(&mut site, 1);
    assert_eq!(site.state(1).0, revision, "a restart raises nothing");
    site.fill(0, "lost");
    let revision = site.state(0).0;
    await_archived(&archive, revision);

    (0..2).for_each(|i| site.cluster.kill(i));
    (0..2).for_each(|i| files::replace_tree(&copy_of(&site, i), &site.cluster.member(i).data_dir));
    site = site.start();
    (0..2).for_each(|i| site.assert_raised(i, revision, &state));
    await_archived(&archive, revision + STEP);
    site.fill(1, "after");
    await_archived(&archive, site.state(0).0);
}
