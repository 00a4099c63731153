//! The libFuzzer program that `scripts/fuzz` builds. It runs the target that `DIPPER_FUZZ_TARGET` names.

#![no_main]

#[path = "../tests/parts/fuzz/mod.rs"]
mod fuzz;

use std::sync::LazyLock;

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let name = std::env::var("DIPPER_FUZZ_TARGET").unwrap_or_default();
    let target = fuzz::TARGETS.iter().find(|(known, _)| *known == name);
    target
        .expect("DIPPER_FUZZ_TARGET must name a directory in tests/fixtures/fuzz")
        .1
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| TARGET(input));
