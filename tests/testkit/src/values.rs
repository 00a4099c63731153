//! Values for tests that depend on the number of bytes that a member stores or sends to its peers. A large value that
//! repeats one byte is compressed to almost nothing.

/// Returns incompressible bytes (SplitMix64). Different seeds give unrelated bytes.
pub fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let word = |number: u64| {
        let state = ((seed << 32) + number).wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)).to_le_bytes()
    };
    (0..bytes.div_ceil(8) as u64).flat_map(word).take(bytes).collect()
}

/// Returns a short value as text, and a long one as its length and FNV-1a hash.
pub fn describe(value: &[u8]) -> String {
    if value.len() <= 100 {
        return String::from_utf8_lossy(value).into_owned();
    }
    let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = value.iter().fold(0xcbf2_9ce4_8422_2325, add);
    format!("({} bytes, hash {hash:016x})", value.len())
}
