//! Decides whether a source still has every write of its standby. Only then may `follow` replace the standby's keys without
//! an operator.
//!
//! The standby stores the latest term of its source that `follow` has seen. A source that was rolled back, recovered or
//! founded again either lacks that term, or has ended it at an earlier revision.

use host::snapshots::Import;
use proto::{
    node::{Lineage, RestoreRecord, SourceMark},
    restore::RestoreStatusResponse,
};

/// The reason why a standby may have writes that its source lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The source was rolled back, recovered or founded again, or it is another cluster.
    OtherHistory,
    /// One of the clusters does not record enough, or `follow` stopped just as the source elected a leader.
    Unknown,
}

/// Returns the position of the cluster with `status`.
pub fn mark_of(status: &RestoreStatusResponse) -> SourceMark {
    let header = status.header.unwrap_or_default();
    let lineage = status.lineage.as_ref();
    SourceMark {
        id: header.cluster_id,
        revision: header.revision,
        term: lineage.map(Lineage::last_term).filter(|term| term.id != 0),
        forced_ms: lineage.map_or(0, |lineage| lineage.forced_ms),
    }
}

/// Returns whether `source` has certainly lost a write that a standby at `revision` with `mark` has. A cluster with another
/// ID may have got the source's history by a move, which only a comparison of keys shows.
pub fn has_lost_writes(mark: SourceMark, revision: i64, source: &RestoreStatusResponse) -> bool {
    let is_same_cluster = mark_of(source).id == mark.id;
    match end_of_term(mark, source) {
        Ok(end) => end < revision.min(mark.revision),
        Err(doubt) => doubt == Doubt::OtherHistory && is_same_cluster,
    }
}

/// Returns whether the terms leave open that `source` has all of a standby at `revision` with `mark`. The standby's last
/// revisions may be from a later term, or may have been lost. The mark must stay until a comparison of all keys has told.
pub fn needs_comparison(mark: SourceMark, revision: i64, source: &RestoreStatusResponse) -> bool {
    let is_other_term = mark.term.is_some() && mark.term != mark_of(source).term;
    is_other_term && !end_of_term(mark, source).is_ok_and(|end| end >= revision)
}

/// Fails unless the history of `source` includes all of a standby at `revision` with `mark`. A restore is part of that
/// history, and has saved the state that it replaced.
pub fn check_refill(mark: Option<SourceMark>, revision: i64, source: &RestoreStatusResponse) -> Result<(), Doubt> {
    let mark = mark.ok_or(Doubt::Unknown)?;
    let end = end_of_term(mark, source)?;
    if end < revision.min(mark.revision) || mark_of(source).forced_ms != mark.forced_ms {
        return Err(Doubt::OtherHistory);
    }
    // A source that is a standby may have been refilled by an operator.
    if end < revision || source.follows {
        return Err(Doubt::Unknown);
    }
    Ok(())
}

/// Like [`check_refill`], for the archive's `timeline`, which has reached the revision `newest` through `restores`. A
/// recovery shows as a step of the revision that no restore explains.
pub fn check_archive_refill(
    mark: Option<SourceMark>,
    revision: i64,
    (timeline, newest): (u64, i64),
    restores: &[RestoreRecord],
) -> Result<(), Doubt> {
    if mark.ok_or(Doubt::Unknown)?.id != timeline {
        return Err(Doubt::OtherHistory);
    }
    let later = restores.iter().filter(|restore| restore.revision > revision);
    let mut from = revision;
    for (end, next) in later
        .map(|restore| (restore.replaced_revision, restore.revision))
        .chain([(newest, newest)])
    {
        if !(0..Import::STEP).contains(&(end - from)) {
            return Err(Doubt::OtherHistory);
        }
        from = next;
    }
    Ok(())
}

/// Returns the last revision that `source` has in the term of `mark`.
fn end_of_term(mark: SourceMark, source: &RestoreStatusResponse) -> Result<i64, Doubt> {
    let (Some(term), Some(lineage)) = (mark.term, &source.lineage) else {
        return Err(Doubt::Unknown);
    };
    let is_marked = |own: &proto::node::TermStart| (own.term, own.id) == (term.term, term.id);
    match lineage.terms.iter().rev().position(is_marked) {
        Some(0) => Ok(mark_of(source).revision),
        Some(later_terms) => {
            let next = lineage.start_revisions.iter().rev().nth(later_terms - 1);
            next.copied().ok_or(Doubt::Unknown)
        }
        None if lineage.terms.iter().all(|own| own.term > term.term || own.id == 0) => Err(Doubt::Unknown),
        None => Err(Doubt::OtherHistory),
    }
}

#[cfg(test)]
mod tests {
    use proto::{etcdserverpb::ResponseHeader, node::TermStart};

    use super::{Doubt::*, *};

    /// Returns a cluster at `revision` with terms that are each a number, an ID and the revision before it.
    fn source(revision: i64, terms: &[(u64, u64, i64)]) -> RestoreStatusResponse {
        let start = |&(term, id, _): &(u64, u64, i64)| TermStart { term, index: 0, id };
        RestoreStatusResponse {
            header: Some(ResponseHeader {
                revision,
                ..ResponseHeader::default()
            }),
            lineage: Some(Lineage {
                terms: terms.iter().map(start).collect(),
                start_revisions: terms.iter().map(|(.., revision)| *revision).collect(),
                ..Lineage::default()
            }),
            ..RestoreStatusResponse::default()
        }
    }

    #[test]
    fn refill_needs_a_source_with_every_write_of_the_standby() {
        const SEEN: (u64, u64, i64) = (3, 33, 10);
        let mark = mark_of(&source(50, &[(2, 22, 1), SEEN]));
        let mut recovered = source(900, &[SEEN, (4, 44, 70)]);
        recovered.lineage.as_mut().unwrap().forced_ms = 1;
        let etcd = RestoreStatusResponse::default();
        // The standby has 5 revisions more than its mark.
        for (case, source, is_lost, refill) in [
            ("same term", source(900, &[SEEN]), false, Ok(())),
            (
                "later elections",
                source(900, &[SEEN, (4, 44, 55), (6, 66, 800)]),
                false,
                Ok(()),
            ),
            (
                "election just after the mark",
                source(900, &[SEEN, (4, 44, 52)]),
                false,
                Err(Unknown),
            ),
            (
                "rolled back in the term",
                source(900, &[SEEN, (4, 44, 49)]),
                true,
                Err(OtherHistory),
            ),
            (
                "rolled back before it",
                source(900, &[(2, 22, 1), (3, 77, 8)]),
                true,
                Err(OtherHistory),
            ),
            ("founded again", source(900, &[(2, 88, 1)]), true, Err(OtherHistory)),
            ("recovered", recovered, false, Err(OtherHistory)),
            ("too many elections", source(900, &[(70, 99, 800)]), false, Err(Unknown)),
            ("etcd", etcd, false, Err(Unknown)),
        ] {
            assert_eq!(has_lost_writes(mark, 55, &source), is_lost, "{case}");
            assert_eq!(check_refill(Some(mark), 55, &source), refill, "{case}");
            let is_proven = refill.is_ok() || case == "recovered";
            assert_eq!(needs_comparison(mark, 55, &source), !is_proven, "{case}");
        }
        assert_eq!(check_refill(None, 55, &source(900, &[SEEN])), Err(Unknown));
    }

    #[test]
    fn refill_from_an_archive_needs_a_restore_for_each_step_of_the_revision() {
        let mark = Some(SourceMark {
            id: 7,
            ..SourceMark::default()
        });
        let restore = |replaced_revision, revision| RestoreRecord {
            replaced_revision,
            revision,
            ..RestoreRecord::default()
        };
        let far = Import::STEP + 100;
        for (case, end, restores, refill) in [
            ("outage or retention", (7, 900), vec![restore(5, 9)], Ok(())),
            ("restore", (7, far + 5), vec![restore(55, far)], Ok(())),
            (
                "restore of an older state",
                (7, far),
                vec![restore(54, far)],
                Err(OtherHistory),
            ),
            ("recovery", (7, far), vec![], Err(OtherHistory)),
            (
                "recovery, then restore",
                (7, far + 9),
                vec![restore(far, far + 9)],
                Err(OtherHistory),
            ),
            ("lost objects", (7, 40), vec![], Err(OtherHistory)),
            ("other timeline", (8, 900), vec![], Err(OtherHistory)),
        ] {
            assert_eq!(check_archive_refill(mark, 55, end, &restores), refill, "{case}");
        }
    }
}
