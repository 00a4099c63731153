//! The configuration file, from its encoding to the validated settings. The input is the file.

use std::ffi::OsString;

use raft_node::config::{Config, read_file};

use super::{input::MemoryFile, memory::Limit};

/// An unknown key takes 2 bytes of the file, and becomes a token, a node and a warning.
const LIMIT: Limit = Limit {
    fixed_bytes: 512 << 10,
    factor: 512,
};

pub fn run(input: &[u8]) {
    let file = MemoryFile::new(input);
    let values = LIMIT.peak(input, || values_of(&file));
    if let Ok(text) = str::from_utf8(input)
        && !text.contains(['\0', '\u{feff}'])
    {
        let units = [0xfeff].into_iter().chain(text.encode_utf16());
        let utf16: Vec<u8> = units.flat_map(u16::to_le_bytes).collect();
        assert_eq!(values, values_of(&MemoryFile::new(&utf16)), "UTF-16 is read differently");
    }
    // Validation would open the files, directories and buckets that the input names.
    let names_storage = |flag: &str| flag.ends_with("-file") || flag.ends_with("-dir") || flag == "backup-to";
    if values.is_some_and(|values| !values.iter().any(|(flag, _)| names_storage(flag))) {
        let args = [OsString::from("--config-file"), file.path.clone().into()];
        LIMIT.peak(input, || drop(Config::parse(args.into_iter(), std::iter::empty())));
    }
}

fn values_of(file: &MemoryFile) -> Option<Vec<(&'static str, String)>> {
    let values = read_file(&file.path).ok()?.values;
    Some(values.into_iter().map(|(flag, value)| (flag, value.text)).collect())
}
