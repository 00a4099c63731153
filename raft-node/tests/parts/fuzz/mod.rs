//! Fuzz targets. Each passes one input to a parser, and panics if the parser breaks a property or allocates too much.
//!
//! `examples/fuzz.rs` links these modules to libFuzzer for `make fuzz`. As tests, they run the inputs in
//! `tests/fixtures/fuzz/<target>`, which also seed the fuzzer.

mod input;
mod memory;

macro_rules! targets {
    ($($name:ident)*) => {
        $(mod $name;)*

        /// The targets by name.
        #[cfg(not(test))]
        pub const TARGETS: &[(&str, fn(&[u8]))] = &[$((stringify!($name), $name::run)),*];

        #[cfg(test)]
        mod corpus {
            $(#[test]
            fn $name() {
                super::run_corpus(stringify!($name), super::$name::run);
            })*
        }
    };
}

targets! {
    authority x509 jwt grpc_framing request_size json_gateway
    peer_frames archive_objects bbolt etcd_wal config_file kubernetes_object audit_log
}

#[cfg(test)]
fn run_corpus(name: &str, target: fn(&[u8])) {
    let directory = format!("{}/tests/fixtures/fuzz/{name}", env!("CARGO_MANIFEST_DIR"));
    let entries = std::fs::read_dir(&directory).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    assert!(!paths.is_empty(), "{directory} has no inputs");
    paths.retain(|path| {
        let input = std::fs::read(path).unwrap();
        std::panic::catch_unwind(|| target(&input)).is_err()
    });
    assert!(paths.is_empty(), "these inputs failed: {paths:#?}");
}
