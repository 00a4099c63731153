//! The record of a finished restore, as each tool shows it, and the commands that read the time just after one.

use std::fs;

use jiff::Timestamp;

use super::*;

#[test]
fn every_tool_shows_the_restore_and_only_root_sees_its_files() {
    let mut site = Site::new(1, &[]).with_auth();
    let (archive, audit) = (directory(&site, "archive"), site.path("audit.log"));
    site.add_to_all(&format!("--backup-to={archive}"));
    site.add_to_all(&format!("--audit-log={audit}"));
    let site = site.start();
    site.run(0, &format!("user add app:{PASSWORD}"));
    fill(&site, 0, "saved");
    await_archived(&site);
    let (backup, backup_revision) = (save(&site), site.state(0).0);
    fill(&site, 0, "lost");
    let replaced = site.state(0).0;
    restore(&site, &backup);
    await_archived(&site);

    let [record] = &block_on(site.client(0).restores()).unwrap()[..] else {
        panic!("one restore has finished");
    };
    assert_eq!((record.replaced_revision, record.revision), (replaced, site.state(0).0));
    let revisions = format!("That replaced revision {replaced} with revision {}", record.revision);
    for line in ["doctor --watch=1s", "history key"] {
        let output = site.run(0, line);
        for part in ["by root", &backup, &revisions] {
            assert_contains(&output, part);
        }
    }
    assert_contains(&site.run(0, "doctor --watch=1s"), &record.way_back);
    assert_contains(&site.run(0, &format!("snapshot list --from {archive}")), &revisions);
    let seconds = site.cluster.metric(0, "dipper_restore_timestamp_seconds");
    assert_eq!(seconds as u64, record.time_ms / 1000);
    let audit = fs::read_to_string(audit).unwrap();
    let commit = audit.lines().find(|line| line.contains(r#""step":"commit""#)).unwrap();
    assert_contains(commit, &format!(r#""backup_revision":{backup_revision},"#));
    assert_contains(commit, &record.way_back);

    let _inside = testkit::rpc::runtime().enter();
    let app = Client::builder()
        .endpoints([site.cluster.client_url(0)])
        .user("app", PASSWORD);
    let seen = block_on(app.lazy().unwrap().restores()).unwrap().remove(0);
    assert_eq!(seen.revision, record.revision);
    assert!(seen.user.is_empty() && seen.client.is_empty() && seen.source.is_empty() && seen.way_back.is_empty());
}

#[test]
fn time_just_after_a_restore_can_be_read_and_returned_to() {
    let site = Site::new(1, &[]).start();
    fill(&site, 0, "saved");
    let backup = save(&site);
    fill(&site, 0, "lost");
    restore(&site, &backup);
    let time = Timestamp::now();
    std::thread::sleep(std::time::Duration::from_millis(20));
    site.run(0, "put key later");
    let read = site.run(0, &format!("get key --print-value-only --at {time}"));
    assert_eq!(read.lines().next(), Some("saved"));
    site.run(0, &format!("undo key --to {time} --yes"));
    assert_eq!(site.run(0, "get key --print-value-only"), "saved\n");
}
