//! Licence and advisory checks that `cargo deny` cannot perform offline. `scripts/lint` runs `cargo deny` itself.

use std::fs;

fn read(file: &str) -> String {
    fs::read_to_string(crate::root().join(file)).expect(file)
}

#[test]
fn every_advisory_ignored_in_deny_toml_names_a_current_dependency_and_a_reason() {
    let (deny, lock) = (read("deny.toml"), read("Cargo.lock"));
    for row in deny.lines().filter(|row| row.contains("id = \"RUSTSEC-")) {
        let (_, reason) = row.split_once("reason = \"").expect("an advisory has a reason");
        let (name, why) = reason.split_once(": ").expect("the reason begins with the crate");
        assert!(
            lock.contains(&format!("name = \"{name}\"")),
            "{name} is no longer a dependency: remove its advisory from deny.toml"
        );
        assert!(why.len() > 20, "explain why the advisory for {name} is harmless");
    }
}

#[test]
fn license_file_has_the_full_apache_text() {
    let licence = read("LICENSE");
    assert!(licence.trim_start().starts_with("Apache License"));
    assert!(licence.contains("END OF TERMS AND CONDITIONS"));
}
