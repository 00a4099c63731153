//! Checks the lines of an audit log in order, for `dipperctl audit verify`.
//!
//! The hashes have no key. They show an edit or a gap, unless all later hashes were computed again. Only a [`Head`] that
//! was collected earlier, on another host, shows that, or the removal of the last lines.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
};

use super::line::{Head, Line, is_cut_line};
use crate::limits::AUDIT_RECENT_LINES_MAX;

/// Evidence that lines were changed, removed or added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    NotAnAuditLine,
    /// The line does not match its own hash.
    Edited,
    /// The lines from the first number to the second are missing.
    Gap(u64, u64),
    /// The line with this number does not have the hash of the line before it.
    Unlinked(u64),
    /// The first number follows the second.
    OutOfOrder(u64, u64),
    /// Neither a later line nor a collected head has the hash of the lines from this number to this head.
    Uncovered(u64, Head),
    /// An incomplete line precedes this one, without a restart or a complete copy to explain it.
    Fragment,
}

/// An irregularity that a member itself can cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remark {
    Torn,
    /// The member had lost its last head. Removing the lines before this one is no easier than removing a log's last.
    NewChain,
    /// The member reports that it has not recorded everything.
    Omissions,
    /// A restarted member did not know of the lines from the first number to the second, and used their numbers again.
    Renumbered(u64, u64),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::NotAnAuditLine => f.write_str("this is not a line of an audit log as a member writes it"),
            Self::Edited => f.write_str("the line was edited: it does not match its hash"),
            Self::Gap(first, last) if first == last => write!(f, "seq {first} is missing"),
            Self::Gap(first, last) => write!(f, "seq {first} to {last} are missing"),
            Self::Unlinked(seq) => write!(
                f,
                "seq {seq} does not follow from seq {}: a line was replaced, or they are of different members",
                seq - 1
            ),
            Self::Uncovered(first, last) => write!(
                f,
                "no hash covers seq {first} to {} before this line: they were inserted, or the member lost its last \
                 hash. If they are genuine, add {last} to --heads",
                last.seq
            ),
            Self::Fragment => f.write_str("an incomplete line was inserted before this one: no line completes it"),
            Self::OutOfOrder(seq, last) => write!(
                f,
                "seq {seq} follows seq {last}: lines were reordered, or they are of different members"
            ),
        }
    }
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Torn => f.write_str("ignoring an incomplete line"),
            Self::NewChain => {
                f.write_str("a new chain starts here: the member had lost its last hash, or is another one")
            }
            Self::Omissions => f.write_str("the member reports that events before this line were not recorded"),
            Self::Renumbered(first, last) => write!(
                f,
                "the member restarted without knowing of seq {first} to {last}, so no later hash covers those lines"
            ),
        }
    }
}

/// The state of a check.
#[derive(Debug, Default)]
pub struct Verifier {
    /// The latest lines, with consecutive numbers.
    recent: VecDeque<Head>,
    first_seq: Option<u64>,
    /// The incomplete lines since the last new line.
    torn: BTreeSet<Vec<u8>>,
    collected: BTreeSet<Head>,
    /// The collected heads that no line has matched yet.
    unmatched: BTreeSet<Head>,
}

impl Verifier {
    /// Starts a check of lines that must include `heads`.
    pub fn new(heads: BTreeSet<Head>) -> Self {
        Self {
            unmatched: heads.clone(),
            collected: heads,
            ..Self::default()
        }
    }

    /// Returns the number of a line, if it is one of an audit log.
    pub fn seq_of(text: &[u8]) -> Option<u64> {
        Line::parse(trimmed(text)).map(|line| line.head.seq)
    }

    /// Checks the next line. After a fault, the check continues from that line, to find further faults.
    pub fn push(&mut self, text: &[u8]) -> Result<Option<Remark>, Fault> {
        let text = trimmed(text);
        let Some(line) = Line::parse(text) else {
            return match text {
                [] => Ok(None),
                _ if is_cut_line(text) => {
                    self.torn.insert(text.to_vec());
                    Ok(Some(Remark::Torn))
                }
                _ => Err(Fault::NotAnAuditLine),
            };
        };
        let (head, last) = (line.head, self.last());
        if !line.is_intact() {
            let seq = last.map_or(head.seq, |last| last.seq + 1);
            self.continue_at(Head { seq, ..head });
            return Err(Fault::Edited);
        }
        self.torn.retain(|torn| !text.starts_with(torn));
        // A member repeats lines after a failed write, and so do log collectors.
        if self.is_recent(head) {
            return Ok(None);
        }
        let before = Head {
            seq: head.seq - 1,
            hash: line.prev,
        };
        let follows_fragment = !std::mem::take(&mut self.torn).is_empty() && !line.is_start();
        let is_uncovered = |last| !self.collected.is_empty() && !self.collected.contains(&last);
        let result = match last {
            None => Ok(None),
            Some(last) if before == last && follows_fragment => Err(Fault::Fragment),
            Some(last) if before == last => Ok(None),
            Some(last) if before.seq == last.seq => Err(Fault::Unlinked(head.seq)),
            Some(last) if before.seq > last.seq => Err(Fault::Gap(last.seq + 1, before.seq)),
            Some(last) if line.is_start() && is_uncovered(last) => Err(Fault::Uncovered(head.seq, last)),
            Some(last) if self.is_recent(before) && line.is_start() => Ok(Some(Remark::Renumbered(head.seq, last.seq))),
            Some(_) if before == Head::EMPTY && line.is_start() => Ok(Some(Remark::NewChain)),
            Some(last) => Err(Fault::OutOfOrder(head.seq, last.seq)),
        };
        self.continue_at(head);
        self.unmatched.remove(&head);
        result.map(|remark| line.has_omissions().then_some(Remark::Omissions).or(remark))
    }

    /// Returns the lowest number and the head of the last, or `None` if there were no lines.
    pub fn range(&self) -> Option<(u64, Head)> {
        self.first_seq.zip(self.last())
    }

    /// Returns the heads that no line has matched.
    pub fn unmatched(&self) -> &BTreeSet<Head> {
        &self.unmatched
    }

    fn last(&self) -> Option<Head> {
        self.recent.back().copied()
    }

    fn position(&self, seq: u64) -> Option<usize> {
        seq.checked_sub(self.recent.front()?.seq)?.try_into().ok()
    }

    fn is_recent(&self, head: Head) -> bool {
        self.position(head.seq).and_then(|at| self.recent.get(at)) == Some(&head)
    }

    fn continue_at(&mut self, head: Head) {
        let kept = self.position(head.seq).filter(|at| *at <= self.recent.len());
        self.recent.truncate(kept.unwrap_or(0));
        if self.recent.len() == AUDIT_RECENT_LINES_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(head);
        self.first_seq = Some(self.first_seq.map_or(head.seq, |first| first.min(head.seq)));
    }
}

/// Removes the line ending, and what an editor on Windows adds.
fn trimmed(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text).trim_ascii()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::{Event, Fields, START};

    /// Returns the lines of `operations` after `head`.
    fn chain(mut head: Head, operations: &[&'static str]) -> Vec<Vec<u8>> {
        let line = |operation: &&'static str| {
            let event = Event {
                time: jiff::Timestamp::UNIX_EPOCH,
                operation,
                fields: Fields::default().text("key", r#"","operation":"Start""#),
            };
            let mut text = Vec::new();
            head = head.append(&Fields::default(), &event, &mut text);
            text
        };
        operations.iter().map(line).collect()
    }

    fn head_of(line: &[u8]) -> Head {
        Line::parse(trimmed(line)).unwrap().head
    }

    fn findings(text: &[u8]) -> Vec<Result<Remark, Fault>> {
        let mut verifier = Verifier::default();
        let lines = text.split(|byte| *byte == b'\n');
        lines.filter_map(|line| verifier.push(line).transpose()).collect()
    }

    #[test]
    fn every_changed_byte_is_a_fault() {
        let text = chain(Head::EMPTY, &[START, "Put", "Range"]).concat();
        assert_eq!(findings(&text), []);
        for at in 0..text.len() {
            let mut edited = text.clone();
            edited[at] ^= 1;
            assert!(findings(&edited).iter().any(Result::is_err), "byte {at}");
        }
    }

    #[test]
    fn gaps_and_foreign_lines_are_faults_but_traces_of_a_crash_are_not() {
        let lines = chain(Head::EMPTY, &[START, "Put", "Put", "Put"]);
        let [a, b, c, d] = [0, 1, 2, 3].map(|at| &lines[at][..]);
        let after_b = |operation| chain(head_of(b), &[operation]).remove(0);
        let (restart, other_c) = (after_b(START), after_b("Range"));
        let other_a = chain(Head::EMPTY, &["Range"]).remove(0);
        let torn = [&c[..40], b"\n"].concat();
        let cases: [(&[&[u8]], &[_]); 13] = [
            (&[a, &torn, b, c], &[Ok(Remark::Torn), Err(Fault::Fragment)]),
            (&[a, b, &c[..c.len() - 9], b"\n", &restart], &[Ok(Remark::Torn)]),
            (&[c, d], &[]),
            (&[a, b, c, b, c, d], &[]),
            (&["\u{feff}".as_bytes(), a.trim_ascii(), b"\r\n\r\n", b], &[]),
            (&[a, b, &torn, c], &[Ok(Remark::Torn)]),
            (&[a, b, c, d, &restart], &[Ok(Remark::Renumbered(3, 4))]),
            (&[a, b, c, d, &other_c], &[Err(Fault::OutOfOrder(3, 4))]),
            (&[a, d], &[Err(Fault::Gap(2, 3))]),
            (&[a, b, &torn, d], &[Ok(Remark::Torn), Err(Fault::Gap(3, 3))]),
            (&[a, b, &other_c, d], &[Err(Fault::Unlinked(4))]),
            (&[a, b, &other_a], &[Err(Fault::OutOfOrder(1, 2))]),
            (
                &[a, b"{\"seq\":2,\"user\":\"bob\"}\n", b],
                &[Err(Fault::NotAnAuditLine)],
            ),
        ];
        for (case, (parts, expected)) in cases.into_iter().enumerate() {
            assert_eq!(findings(&parts.concat()), expected, "case {case}");
        }
    }

    #[test]
    fn lines_that_a_restart_skips_need_a_collected_head() {
        let first = chain(Head::EMPTY, &[START, "Stop", "DeleteRange"]);
        let skipped = head_of(&first[2]);
        for (kept, resumed) in [(0, head_of(&first[1])), (1, Head::EMPTY)] {
            let restart = chain(resumed, &[START]).remove(0);
            let check = |heads: &[Head]| {
                let mut verifier = Verifier::new(heads.iter().copied().collect());
                assert!(first[kept..].iter().all(|line| verifier.push(line) == Ok(None)));
                verifier.push(&restart).map(drop)
            };
            assert_eq!(
                check(&[head_of(&restart)]),
                Err(Fault::Uncovered(resumed.seq + 1, skipped))
            );
            assert_eq!(check(&[head_of(&restart), skipped]), Ok(()));
        }
    }

    #[test]
    fn collected_head_exposes_a_rewritten_or_shortened_chain() {
        let lines = chain(Head::EMPTY, &[START, "Put", "Put"]);
        let head: Head = head_of(&lines[2]).to_string().parse().unwrap();
        let rewritten = chain(Head::EMPTY, &[START, "Range", "Put", "Put"]);
        for (lines, is_matched) in [(&lines[..], true), (&lines[..2], false), (&rewritten[..], false)] {
            let mut verifier = Verifier::new([head].into());
            assert!(lines.iter().all(|line| verifier.push(line) == Ok(None)));
            assert_eq!(verifier.unmatched().is_empty(), is_matched);
        }
    }
}
