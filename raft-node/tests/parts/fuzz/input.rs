//! Turns a fuzzer's input into the forms that the parsers take, and provides the store that some of them fill.

use std::{fs::File, io::Write, os::fd::AsRawFd, path::PathBuf};

use kv::{MemoryEngine, Store, StoreOptions};
use rustix::fs::{MemfdFlags, memfd_create};

/// Separator between the parts of an input. Unlike a length prefix, it stays valid when a mutation resizes a part.
const SEPARATOR: &[u8] = b"\n--\n";

/// Splits `input` into at least 1 part.
pub fn parts(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some(end) = input.windows(SEPARATOR.len()).position(|bytes| bytes == SEPARATOR) {
        parts.push(&input[..end]);
        input = &input[end + SEPARATOR.len()..];
    }
    parts.push(input);
    parts
}

/// A file that has a path, but exists only in memory.
pub struct MemoryFile {
    pub path: PathBuf,
    _file: File,
}

impl MemoryFile {
    pub fn new(contents: &[u8]) -> Self {
        let mut file = File::from(memfd_create("input", MemfdFlags::CLOEXEC).unwrap());
        file.write_all(contents).unwrap();
        Self {
            path: format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
            _file: file,
        }
    }
}

/// Opens a store whose caches are small, so that opening it is cheap.
pub fn open_store(engine: MemoryEngine) -> Store<MemoryEngine> {
    let options = StoreOptions {
        cached_keys: 16,
        ..StoreOptions::default()
    };
    Store::open(engine, options)
}
