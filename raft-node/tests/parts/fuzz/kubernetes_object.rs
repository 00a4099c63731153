//! The decoder of Kubernetes objects that `dipperctl` uses. The input is a stored value. If it is compressed,
//! its checksum is corrected first, because the fuzzer would not find the right one.

use super::memory::Limit;

/// The fixed part is the table of fields. A line break in a deeply nested string becomes a line with 200 spaces.
const LIMIT: Limit = Limit {
    fixed_bytes: 2 << 20,
    factor: 512,
};

/// The largest contents, and the inflater's state.
const DECOMPRESSION_LIMIT: Limit = Limit {
    fixed_bytes: (4 << 20) + (256 << 10),
    factor: 0,
};

pub fn run(input: &[u8]) {
    let mut value = input.to_vec();
    if kubernetes::is_compressed(input) && input.len() >= 9 {
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&input[..5]), &input[9..]);
        value[5..9].copy_from_slice(&checksum.to_le_bytes());
    }
    let value = bytes::Bytes::from(value);
    let Ok(contents) = DECOMPRESSION_LIMIT.peak(input, || kubernetes::decompress(&value)) else {
        return;
    };
    LIMIT.peak(&contents, || kubernetes::Stored::read(&value));
    let Some(Ok(lines)) = LIMIT.peak(&contents, || kubernetes::decode(&value)) else {
        return;
    };
    for line in lines {
        assert_eq!(display::escape(&line.text), line.text, "a line is not printable");
    }
}
