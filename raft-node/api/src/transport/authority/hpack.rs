//! Finds `:authority` in an HTTP/2 header block, in any encoding that HPACK (RFC 7541) allows:
//!
//! ```text
//!   41      0e 127.0.0.1:2379      the name is entry 1 of the static table: Go, Java, Node
//!   40 0a :authority      0e ...   the name is a literal: gRPC's C core
//!   7e      0e ...                 the name refers to a dynamic table entry
//!   c3                             name and value refer to a dynamic entry, which was checked when it was added
//! ```
//! A dynamic table index depends only on how many newer entries exist, so one bit per entry is enough to track which
//! entries are authorities. Evictions need no tracking: clients do not refer to evicted entries, and `h2` rejects any
//! client that does.
//!
//! Frames are parsed in the parent module. Other header fields are skipped.

use std::borrow::Cow;
use tonic::codegen::http::uri;

/// Index of `:authority` in the static table. The entry has an empty value.
const AUTHORITY: usize = 1;
const AUTHORITY_LITERALS: [(bool, &[u8]); 2] = [(false, b":authority"), (true, b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f")];
/// Index of the newest dynamic table entry.
const NEWEST_ENTRY: usize = 62;
/// First-byte patterns of an indexed field, a literal that is added to the table, and a table size update.
const INDEXED: u8 = 0x80;
const WITH_INDEXING: u8 = 0x40;
const TABLE_SIZE: u8 = 0x20;

/// A valid placeholder authority, `x`, which the server never uses. `VALUE` encodes only the value, and `FIELD` the
/// complete header field.
const VALUE: &[u8] = b"\x01x";
const FIELD: &[u8] = b"\x01\x01x";

/// Tracks which entries of the client's dynamic table are authorities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// One bit per table entry, with the newest entry in the lowest bit. hyper keeps the default table size of 4 KiB,
    /// which fits at most 128 entries.
    is_authority: u128,
}

impl Table {
    /// Replaces every invalid `:authority` in a header block, in one pass. Returns the updated table and the block,
    /// which is borrowed if it needs no repair. Returns `None` if the block is not valid HPACK.
    ///
    /// A replacement is no longer than the original, so `h2` never evicts a table entry that the client still has. The
    /// exception is an empty authority, which grows by 1 byte.
    pub fn repair(mut self, block: &[u8]) -> Option<(Self, Cow<'_, [u8]>)> {
        let mut fields = Fields { block, at: 0 };
        // `repaired` stands for the first `copied` bytes of the block.
        let (mut repaired, mut copied) = (Vec::new(), 0);
        let mut replace = |from, to, replacement| {
            repaired.extend_from_slice(&block[copied..from]);
            repaired.extend_from_slice(replacement);
            copied = to;
        };
        while let Some(&first) = block.get(fields.at) {
            let from = fields.at;
            if first & INDEXED != 0 {
                if fields.integer(7)? == AUTHORITY {
                    replace(from, fields.at, FIELD);
                }
            } else if first & WITH_INDEXING == 0 && first & TABLE_SIZE != 0 {
                fields.integer(5)?;
            } else {
                let adds_entry = first & WITH_INDEXING != 0;
                let is_authority = match fields.integer(if adds_entry { 6 } else { 4 })? {
                    0 => AUTHORITY_LITERALS.contains(&fields.string()?),
                    name => name == AUTHORITY || self.is_authority(name),
                };
                let from = fields.at;
                let value = fields.string()?;
                if is_authority && !is_valid_authority(value)? {
                    replace(from, fields.at, VALUE);
                }
                if adds_entry {
                    self.is_authority = self.is_authority << 1 | u128::from(is_authority);
                }
            }
        }
        if repaired.is_empty() {
            return Some((self, Cow::Borrowed(block)));
        }
        repaired.extend_from_slice(&block[copied..]);
        Some((self, Cow::Owned(repaired)))
    }

    fn is_authority(self, entry: usize) -> bool {
        let newer = entry
            .checked_sub(NEWEST_ENTRY)
            .and_then(|newer| u32::try_from(newer).ok());
        newer.is_some_and(|newer| self.is_authority.checked_shr(newer).unwrap_or(0) & 1 == 1)
    }
}

/// Returns whether `h2` accepts the string as an authority, or `None` if its Huffman coding is invalid.
fn is_valid_authority((is_huffman, text): (bool, &[u8])) -> Option<bool> {
    if is_huffman {
        let text = huffman::decoded(text)?;
        return Some(uri::Authority::try_from(&*text).is_ok());
    }
    Some(uri::Authority::try_from(text).is_ok())
}

/// A cursor into a header block.
struct Fields<'a> {
    block: &'a [u8],
    at: usize,
}

impl<'a> Fields<'a> {
    /// Decodes an HPACK integer whose prefix is the low `bits` bits of the next byte.
    fn integer(&mut self, bits: u32) -> Option<usize> {
        let mask = (1 << bits) - 1;
        let mut value = usize::from(self.byte()? & mask);
        if value < usize::from(mask) {
            return Some(value);
        }
        // `h2` also reads at most 4 continuation bytes.
        for shift in [0, 7, 14, 21] {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    /// Reads a string literal. Returns whether it is Huffman-coded, and its raw bytes.
    fn string(&mut self) -> Option<(bool, &'a [u8])> {
        let is_huffman = self.block.get(self.at)? & 0x80 != 0;
        let length = self.integer(7)?;
        let text = self.block.get(self.at..self.at + length)?;
        self.at += length;
        Some((is_huffman, text))
    }

    fn byte(&mut self) -> Option<u8> {
        let byte = *self.block.get(self.at)?;
        self.at += 1;
        Some(byte)
    }
}

/// Decoder for HPACK's Huffman code (RFC 7541, appendix B). The code is canonical: codes of one length are consecutive,
/// and the first code of each length follows from the last code of the previous length.
mod huffman {
    /// All byte values, sorted by code.
    const BYTES: &[u8; 256] = b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz&*,;XZ\
        !\"()?'+|#>\0$@[]~^}<`{\\\xc3\xd0\x80\x82\x83\xa2\xb8\xc2\xe0\xe2\x99\xa1\xa7\xac\xb0\xb1\xb3\xd1\xd8\xd9\xe3\
        \xe5\xe6\x81\x84\x85\x86\x88\x92\x9a\x9c\xa0\xa3\xa4\xa9\xaa\xad\xb2\xb5\xb9\xba\xbb\xbd\xbe\xc4\xc6\xe4\xe8\xe9\
        \x01\x87\x89\x8a\x8b\x8c\x8d\x8f\x93\x95\x96\x97\x98\x9b\x9d\x9e\xa5\xa6\xa8\xae\xaf\xb4\xb6\xb7\xbc\xbf\xc5\xe7\
        \xef\x09\x8e\x90\x91\x94\x9f\xab\xce\xd7\xe1\xec\xed\xc7\xcf\xea\xeb\xc0\xc1\xc8\xc9\xca\xcd\xd2\xd5\xda\xdb\xee\
        \xf0\xf2\xf3\xff\xcb\xcc\xd3\xd4\xd6\xdd\xde\xdf\xf1\xf4\xf5\xf6\xf7\xf8\xfa\xfb\xfc\xfd\xfe\x02\x03\x04\x05\x06\
        \x07\x08\x0b\x0c\x0e\x0f\x10\x11\x12\x13\x14\x15\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\x1f\x7f\xdc\xf9\x0a\x0d\x16";
    const SHORTEST: u32 = 5;
    /// Number of codes with 5, 6, ... bits. The last 30-bit code (EOS) encodes no byte and is omitted.
    const COUNTS: [u32; 26] = [
        10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 3,
    ];

    /// Decodes `coded`, or returns `None` if it is invalid.
    pub fn decoded(coded: &[u8]) -> Option<Vec<u8>> {
        let bits_of = |byte: &u8| {
            let byte = u32::from(*byte);
            (0..8).rev().map(move |bit| byte >> bit & 1)
        };
        let mut bits = coded.iter().flat_map(bits_of);
        let mut text = Vec::with_capacity(coded.len() * 8 / 5);
        loop {
            match next(&mut bits) {
                Ok(byte) => text.push(byte),
                // The padding in the last byte must consist of 1 bits only.
                Err((rest, length)) => return (length < 8 && rest + 1 == 1 << length).then_some(text),
            }
        }
    }

    /// Decodes the next byte. On failure, returns the bits read and their count.
    fn next(bits: &mut impl Iterator<Item = u32>) -> Result<u8, (u32, u32)> {
        let (mut code, mut read) = (0, 0);
        // The first code of the current length, and the number of shorter codes.
        let (mut first, mut shorter) = (0, 0);
        for (length, count) in (SHORTEST..).zip(COUNTS) {
            while read < length {
                let bit = bits.next().ok_or((code, read))?;
                (code, read) = (code << 1 | bit, read + 1);
            }
            if code - first < count {
                return Ok(BYTES[(shorter + code - first) as usize]);
            }
            (first, shorter) = ((first + count) << 1, shorter + count);
        }
        Err((code, read))
    }
}
