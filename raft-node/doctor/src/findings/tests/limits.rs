//! Tests of the check of the limits on clients.

use super::*;

#[test]
fn refusal_is_a_failure_then_a_note_and_then_forgotten() {
    for (age, expected) in [(0, Some(Verdict::Bad)), (61, Some(Verdict::Advice)), (3601, None)] {
        let metrics = format!("{DIPPER}dipper_limit_refusal_age_seconds{{limit=\"watches\"}} {age}\n");
        let findings = all(&cluster(&[Some(DIPPER), Some(&metrics), Some(DIPPER)]));
        let found = findings.iter().find(|finding| finding.check == "limits");
        assert_eq!(found.map(|finding| finding.verdict), expected);
        let text = format!("m2 refused or delayed a client at its limit on watches {age} s ago");
        assert!(found.is_none_or(|finding| finding.text == text), "{found:?}");
    }
}
