//! Prints the `snapshot restore` commands for the other members of a new cluster. A relative time, or the newest state
//! of a live archive, would give each host a different state.

use archive::Until;
use host::{Url, snapshots::restore::NewMember};

use crate::output::{print_note, shell::quote, timestamp};

/// The flags that the printed commands replace.
const REPLACED: [&str; 4] = ["--at", "--cluster", "--name", "--initial-advertise-peer-urls"];
/// Flags that a restore ignores and that may hold a password.
const SECRET: [&str; 2] = ["--user", "--password"];

/// Prints one command per other member, which restores `timeline` to `until`.
pub fn print_commands_for_other_hosts(own: &NewMember<'_>, timeline: u64, until: Until) {
    let moment = match until {
        Until::Time(time_ms) => Some(format!("--at={}", timestamp::format(time_ms))),
        Until::Revision(revision) => Some(format!("--revision={revision}")),
        Until::Index(index) => Some(format!("--log-index={index}")),
        Until::End => None,
    };
    let others: Vec<_> = own.members.iter().filter(|member| member.name != own.name).collect();
    if !others.is_empty() {
        print_note("All members must be restored to the same state. Run these commands on the other hosts:");
    }
    let given = std::env::args_os()
        .skip(1)
        .map(|word| word.to_string_lossy().into_owned());
    let common = without_flags(given);
    for member in others {
        let urls: Vec<&str> = member.peer_urls.iter().map(Url::as_str).collect();
        let flags = [
            format!("--cluster={timeline:016x}"),
            format!("--name={}", member.name),
            format!("--initial-advertise-peer-urls={}", urls.join(",")),
        ];
        let words: Vec<String> = common
            .iter()
            .chain(&moment)
            .chain(&flags)
            .map(|word| quote(word))
            .collect();
        print_note(&format!("  dipperctl {}", words.join(" ")));
    }
}

/// Removes the replaced and the secret flags, with their values.
fn without_flags(mut words: impl Iterator<Item = String>) -> Vec<String> {
    let mut kept = Vec::new();
    while let Some(word) = words.next() {
        let flag = word.split('=').next().unwrap_or_default();
        if !REPLACED.contains(&flag) && !SECRET.contains(&flag) {
            kept.push(word);
        } else if flag == word {
            words.next();
        }
    }
    kept
}
