//! Suggests a correction for a misspelled word.

/// Minimum length of a word that gets a suggestion.
const TYPED_BYTES_MIN: usize = 3;

/// Returns the known name that `typed` probably means, ignoring case and the difference between `-` and `_`. A wrong
/// suggestion is worse than none, so only these count, in this order:
///
/// 1. the only name that starts with `typed`: `cert` for `cert-file`;
/// 2. the closest name that has all its words: `ca-file`, of older releases of etcd, for `trusted-ca-file`;
/// 3. the closest name with at most 1 typo per 5 letters.
pub fn nearest<'a>(typed: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let normalized = |name: &str| name.to_lowercase().replace('_', "-");
    let typed = normalized(typed);
    if typed.len() < TYPED_BYTES_MIN {
        return None;
    }
    let known = known.into_iter().map(|name| (normalized(name), name));
    // A far shorter name cannot match, and comparing takes time for each typed letter.
    let known: Vec<_> = known.filter(|(name, _)| typed.len() <= 2 * name.len()).collect();
    let longer: Vec<_> = known.iter().filter(|(name, _)| name.starts_with(&typed)).collect();
    if let [(_, only)] = longer[..] {
        return Some(only);
    }
    let closest = |is_candidate: &dyn Fn(&str) -> bool| {
        let candidates = known.iter().filter(|(name, _)| is_candidate(name));
        candidates
            .map(|(name, original)| (strsim::osa_distance(&typed, name), *original))
            .min()
    };
    let has_all_parts = |name: &str| parts(&typed).all(|part| parts(name).any(|own| own == part));
    if parts(&typed).count() > 1
        && let Some((_, name)) = closest(&has_all_parts)
    {
        return Some(name);
    }
    // The first letter is rarely mistyped, and tells `--port` from `--sort`.
    let (typos, name) = closest(&|name| name.chars().next() == typed.chars().next())?;
    (typos <= (name.len() / 5).max(1)).then_some(name)
}

fn parts(name: &str) -> impl Iterator<Item = &str> {
    name.split('-').filter(|part| !part.is_empty())
}

/// Returns `; did you mean ...?` for the end of an error message, or an empty string.
pub fn suggestion<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    nearest(word, known).map_or_else(String::new, |near| format!("; did you mean {near}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_the_most_similar_word() {
        let known = [
            "listen-client-urls",
            "listen-client-http-urls",
            "listen-peer-urls",
            "name",
            "cert-file",
            "trusted-ca-file",
            "peer-crl-file",
            "peer-trusted-ca-file",
        ];
        for (word, near) in [
            ("listen-client-url", Some("listen-client-urls")),
            ("LISTEN_PEER_URLS", Some("listen-peer-urls")),
            ("nmae", Some("name")),
            ("listen-peer", Some("listen-peer-urls")),
            ("ca-file", Some("trusted-ca-file")),
            ("peer-ca-file", Some("peer-trusted-ca-file")),
            ("same", None),
            ("bogus", None),
        ] {
            assert_eq!(nearest(word, known), near, "{word}");
        }
        assert_eq!(suggestion("nam", known), "; did you mean name?");
        assert_eq!(suggestion("", known), "");
    }
}
