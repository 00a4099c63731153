//! Tells `mutants` whether this is a release build, which never contains an injected bug.

#![allow(clippy::disallowed_macros, reason = "cargo reads the standard output")]

fn main() {
    let profile = std::env::var("PROFILE").expect("cargo sets PROFILE");
    println!("cargo::rustc-env=DIPPER_BASE_PROFILE={profile}");
    println!("cargo::rerun-if-changed=build.rs");
}
