//! Prunes the scheduled backups of removed members, and finds the old backups that no member prunes.
//!
//! A removed member may live on in another cluster that was started from copies of the disks. Its files are therefore
//! left alone while it keeps writing them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    time::{Duration, SystemTime},
};

use host::snapshots::{Schedule, checksum_path};
use proto::node::Membership;

use super::{
    files::{BackupFiles, Kind, Listed, unless_missing},
    writers::Tag,
};

/// Number of intervals without a backup after which a member has stopped writing them. It allows for a slow backup.
const STOPPED_AFTER_INTERVALS: f64 = 1.5;

/// The old backups that remain in a directory although they exceed `--backup-keep`.
#[derive(Debug, Default)]
pub struct Unpruned {
    pub names: Vec<String>,
    /// The last failure to delete a file.
    pub error: Option<io::Error>,
}

/// Deletes each backup of a removed member once `schedule.keep` backups of this member or of removed ones are newer.
/// `related` are the tags of this member's history. No file with another tag, or without one, is deleted.
pub fn prune(
    files: &BackupFiles,
    membership: &Membership,
    related: &BTreeSet<Tag>,
    schedule: &Schedule,
    now: SystemTime,
) -> io::Result<Unpruned> {
    let mut by_member = BTreeMap::<(u64, Option<Tag>), Vec<Listed>>::new();
    for file in files.list_all()? {
        by_member.entry((file.member_id, file.tag)).or_default().push(file);
    }
    let mut unpruned = Unpruned {
        names: files.expired(&files.oldest_first()?, schedule.keep)?,
        error: None,
    };
    let extras = files.extras()?;
    let (mut counted, mut expired) = (Vec::new(), Vec::new());
    let own = files.writer();
    for (&(id, tag), listed) in &by_member {
        let backups = listed.iter().filter(|file| file.kind == Kind::Backup);
        let is_related = tag.is_some_and(|tag| related.contains(&tag));
        if (id, tag) == (own.member_id, Some(own.tag)) {
            counted.extend(backups.filter(|file| !extras.contains(&file.name)));
        } else if (is_related && membership.member(id).is_some()) || is_writing(listed, schedule.interval, now) {
            // That member prunes them.
        } else if is_related && membership.removed.contains(&id) {
            counted.extend(backups);
            expired.extend(listed.iter().filter(|file| file.kind == Kind::Unfinished));
        } else {
            unpruned.names.extend(backups.map(|file| file.name.clone()));
        }
    }
    counted.sort_by_key(|file| file.time);
    counted.truncate(counted.len().saturating_sub(schedule.keep));
    expired.extend(counted.into_iter().filter(|file| file.writer() != Some(own)));
    for file in &expired {
        let same_writer = &by_member[&(file.member_id, file.tag)];
        let path = files.directory().join(&file.name);
        let checksum = checksum_path(&path);
        let mut paths = vec![path, checksum];
        if let Some(writer) = file.writer()
            && same_writer.iter().all(|other| expired.contains(&other))
        {
            paths.push(writer.order_path(files.directory()));
            paths.push(writer.extra_path(files.directory()));
            paths.push(writer.peers_path(files.directory()));
            paths.push(writer.tag.claim_path(files.directory()));
        }
        // Members that share the directory delete the same files.
        let removed = paths.iter().try_for_each(|path| unless_missing(fs::remove_file(path)));
        if let Err(error) = removed {
            unpruned.names.push(file.name.clone());
            unpruned.error = Some(error);
        }
    }
    Ok(unpruned)
}

/// Returns whether the member with the files `listed`, oldest first, still writes backups. Its interval is taken to be
/// the shortest time between two of them, but at least `own_interval`.
fn is_writing(listed: &[Listed], own_interval: Duration, now: SystemTime) -> bool {
    let distance = |a: SystemTime, b: SystemTime| a.duration_since(b).unwrap_or_else(|error| error.duration());
    let gaps = listed.windows(2).map(|pair| distance(pair[0].time, pair[1].time));
    let interval = gaps.min().unwrap_or_default().max(own_interval);
    let is_recent =
        |file: &Listed| distance(now, file.time).as_secs_f64() < interval.as_secs_f64() * STOPPED_AFTER_INTERVALS;
    listed.iter().any(is_recent)
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use proto::node::Member;

    use super::{super::writers::Writer, *};

    /// Prunes on day 20 for member `a`, which keeps 3 daily backups. `b` is its peer, and `c` and `d` were removed.
    /// A file is written as its member, its day and any suffix. A leading `~` stands for another history with the same
    /// IDs, and `_` for a name without a tag. Returns the files that are left, and the unpruned ones.
    fn prune_on_day_20(before: &str, is_encrypted: bool) -> (String, String) {
        let directory = tempfile::tempdir().unwrap();
        let name = |file: &str| {
            let (tag, file) = match file.split_at(1) {
                ("~", rest) => ("-00000002", rest),
                ("_", rest) => ("", rest),
                _ => ("-00000001", file),
            };
            match file.split_at(1) {
                (member, kind @ ("-order" | "-peers")) => format!(".dipper-{member}{tag}{kind}"),
                (member, rest) => format!("dipper-{member}-197001{}T000000Z{tag}.db{}", &rest[..2], &rest[2..]),
            }
        };
        let path = |file: &str| directory.path().join(name(file));
        for file in before.split(' ') {
            fs::write(path(file), "").unwrap();
        }
        let members = [0xa, 0xb].map(|id| Member {
            id,
            ..Member::default()
        });
        let membership = Membership {
            members: members.into(),
            removed: vec![0xc, 0xd],
            ..Membership::default()
        };
        let schedule = Schedule {
            interval: Duration::from_hours(24),
            directory: directory.path().to_owned(),
            keep: 3,
        };
        let writer = Writer {
            member_id: 0xa,
            tag: Tag(1),
        };
        let files = BackupFiles::new(schedule.directory.clone(), writer);
        let files = if is_encrypted { files.encrypted() } else { files };
        let now = UNIX_EPOCH + 19 * schedule.interval;
        let unpruned = prune(&files, &membership, &[writer.tag].into(), &schedule, now).unwrap();
        let select = |is_selected: &dyn Fn(&str) -> bool| {
            let selected: Vec<_> = before.split(' ').filter(|file| is_selected(file)).collect();
            selected.join(" ")
        };
        (
            select(&|file| path(file).exists()),
            select(&|file| unpruned.names.contains(&name(file))),
        )
    }

    #[test]
    fn backups_of_removed_members_count_towards_the_limit() {
        for (case, before, after) in [
            ("no backup yet", "c10 c11 c12", "c10 c11 c12"),
            ("one replacement", "c10 c11 c12 a20", "c11 c12 a20"),
            ("two replacements", "d07 d08 d09 c10 c11 a20", "c10 c11 a20"),
            (
                "all expired",
                "c-order c-peers c10 c11 c12.part a18 a19 a20",
                "a18 a19 a20",
            ),
            ("some expired", "c-order c10 c11 a19 a20", "c-order c11 a19 a20"),
            (
                "newer than ours",
                "a10 a11 a12 c11 c12 c13 c14",
                "a10 a11 a12 c12 c13 c14",
            ),
            ("a wrong clock", "c10 c11 c30 a19 a20", "c30 a19 a20"),
        ] {
            assert_eq!(
                prune_on_day_20(before, false),
                (after.to_owned(), String::new()),
                "{case}"
            );
        }
        assert_eq!(
            prune_on_day_20("c10 c11.age a18.age a19.age a20.age", true).0,
            "a18.age a19.age a20.age"
        );
    }

    #[test]
    fn other_backups_are_kept_and_reported_if_no_member_prunes_them() {
        for (case, others, unpruned) in [
            ("a peer", "b01 b02 b03.part", ""),
            ("another cluster", "e17 e18 e19", ""),
            ("a former cluster", "e01 e02", "e01 e02"),
            ("a wiped cluster", "~a01 ~b01 ~c01 ~c02.part", "~a01 ~b01 ~c01"),
            ("a running cluster with the same IDs", "~a17 ~a18 ~a19 ~a20", ""),
            ("an earlier release", "_a01 _b19 _c01", "_a01 _c01"),
            ("a removed member in a copy of the cluster", "c16 c17 c18 c19", ""),
            ("the same, with a longer interval", "c02 c09 c16", ""),
            ("the same, during a backup", "c10 c11 c20.part", ""),
            ("an operator's files", "c01.age c02.keep", ""),
            ("a failed deletion", "a17", "a17"),
        ] {
            let before = format!("{others} a18 a19 a20");
            assert_eq!(prune_on_day_20(&before, false), (before, unpruned.to_owned()), "{case}");
        }
    }
}
