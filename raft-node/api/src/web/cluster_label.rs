//! Tells the console which cluster this is, and the member's condition. It shows both on every page.
//!
//! The label needs no login. It reveals nothing that `/debug/vars`, `/health` and `/metrics` on the same port do not.

use proto::{node::Membership, overview::Condition};
use serde_json::json;

/// The default of `--initial-cluster-token`, which tells no clusters apart.
const DEFAULT_TOKEN: &str = "etcd-cluster";
/// Limits on a word of a name. Beyond them, the token is probably random.
const WORD_LETTERS_MAX: usize = 15;
const WORD_DIGITS_MAX: usize = 4;

/// Returns the label as JSON. `token` is the value of `--initial-cluster-token`.
pub(super) fn to_json(cluster_id: u64, token: &str, membership: &Membership, condition: Condition) -> String {
    let names = membership.members.iter().map(|member| member.name.as_str());
    let mut members: Vec<_> = names.filter(|name| !name.is_empty()).collect();
    members.sort_unstable();
    let label = json!({
        "id": cluster_id.to_string(),
        "name": name_of(token),
        "members": members,
        "condition": condition.as_str_name(),
    });
    label.to_string()
}

/// Returns the token if it reads as a name. A random token helps no reader, and its owner may regard it as a secret
/// that must stay out of screenshots and the browser's history.
fn name_of(token: &str) -> Option<&str> {
    // The Helm chart's token is `NAME-headless.NAMESPACE.svc.DOMAIN`.
    let name = token.split_once(".svc.").map_or(token, |(service, _)| service);
    let is_word = |word: &str| {
        let letters = word.trim_end_matches(|char: char| char.is_ascii_digit());
        // `k8s` and `e2e` are words too.
        let is_numeronym = word.len() == 3 && word.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let has_one_case = letters.chars().skip(1).all(char::is_lowercase) || letters.chars().all(char::is_uppercase);
        let is_short = letters.chars().count() <= WORD_LETTERS_MAX && word.len() - letters.len() <= WORD_DIGITS_MAX;
        is_numeronym || (letters.chars().all(char::is_alphabetic) && has_one_case && is_short)
    };
    let is_name = name.chars().any(char::is_alphabetic) && name.split(['-', '_', '.', ' ']).all(is_word);
    (is_name && token != DEFAULT_TOKEN).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_readable_token_names_the_cluster() {
        for name in [
            "orders",
            "Staging",
            "PROD_EU",
            "k8s-prod-eu1",
            "etcd-cluster-2",
            "prüfung 2026",
        ] {
            assert_eq!(name_of(name), Some(name));
        }
        assert_eq!(name_of("db-headless.prod.svc.cluster.local"), Some("db-headless.prod"));
        for token in [
            "",
            DEFAULT_TOKEN,
            "550e8400-e29b-41d4-a716-446655440000",
            "9f86d081884c7d65",
            "prod-xKqTzvBn",
            "qhzvkwpxmtrbjdlsnfgc",
            "c2VjcmV0=",
            "1234",
            "<b>prod</b>",
        ] {
            assert_eq!(name_of(token), None, "{token}");
        }
    }
}
