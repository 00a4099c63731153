//! The lines of an audit log, as `dipperctl audit verify` reads them.

use host::audit::{Head, Verifier};

use super::memory::Limit;

/// An incomplete line is parsed as JSON, in which an object of 7 bytes takes 700.
const LIMIT: Limit = Limit {
    fixed_bytes: 16 << 10,
    factor: 128,
};

pub fn run(input: &[u8]) {
    let range = LIMIT.peak(input, || {
        let mut verifier = Verifier::default();
        for line in input.split(|byte| *byte == b'\n') {
            drop(verifier.push(line).map_err(|fault| fault.to_string()));
        }
        verifier.range()
    });
    // The number of an edited line is counted on from the line before it, and can exceed those that a member writes.
    if let Some((_, last)) = range.filter(|(_, last)| i64::try_from(last.seq).is_ok()) {
        assert_eq!(last.to_string().parse::<Head>(), Ok(last));
    }
}
