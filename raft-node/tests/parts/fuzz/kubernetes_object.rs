//! The decoder of Kubernetes objects that `dipperctl` uses. The input is a stored value.

use super::memory::Limit;

/// The fixed part is the table of fields. A line break in a deeply nested string becomes a line with 200 spaces.
const LIMIT: Limit = Limit {
    fixed_bytes: 2 << 20,
    factor: 512,
};

pub fn run(input: &[u8]) {
    let value = bytes::Bytes::copy_from_slice(input);
    LIMIT.peak(input, || kubernetes::Stored::read(&value));
    let Some(Ok(lines)) = LIMIT.peak(input, || kubernetes::decode(input)) else {
        return;
    };
    for line in lines {
        assert_eq!(display::escape(&line.text), line.text, "a line is not printable");
    }
}
