//! Parses `--zone`: one zone, or a list of `name=zone` that all members can share.

/// Maximum length of a zone's name, as for a Kubernetes label value.
const ZONE_BYTES_MAX: usize = 63;

/// Returns the zone that `text` gives to the member `own_name`, or `None` if `text` is empty.
pub fn read(text: &str, own_name: &str) -> Result<Option<String>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    if !text.contains('=') {
        return check_name(text).map(|()| Some(text.to_owned()));
    }
    let entries = entries(text)?;
    if let Some((_, zone)) = entries.iter().find(|(name, _)| *name == own_name) {
        return Ok(Some((*zone).to_owned()));
    }
    Err(format!(
        "the list has no entry for this member, {own_name:?}. Add {own_name}=ZONE, or correct --name"
    ))
}

/// Parses `name=zone,name=zone`. The entries of other members are validated too, so that the first member to restart
/// reveals a mistake in a shared setting.
fn entries(text: &str) -> Result<Vec<(&str, &str)>, String> {
    let mut entries: Vec<(&str, &str)> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let entry = part
            .split_once('=')
            .filter(|(name, zone)| !name.is_empty() && !zone.is_empty());
        let (name, zone) = entry.ok_or_else(|| format!("{part:?} is not of the form name=zone"))?;
        check_name(zone)?;
        if entries.iter().any(|(known, _)| *known == name) {
            return Err(format!("member {name:?} is listed twice"));
        }
        entries.push((name, zone));
    }
    Ok(entries)
}

fn check_name(zone: &str) -> Result<(), String> {
    let is_alphanumeric = |char: char| char.is_ascii_alphanumeric();
    let is_valid = zone.len() <= ZONE_BYTES_MAX
        && zone.starts_with(is_alphanumeric)
        && zone.ends_with(is_alphanumeric)
        && zone.chars().all(|char| is_alphanumeric(char) || "-_.".contains(char));
    if is_valid {
        return Ok(());
    }
    Err(format!(
        "{zone:?} is not a zone name: use at most {ZONE_BYTES_MAX} ASCII letters, digits, '-', '_' and '.', and begin \
         and end with a letter or digit"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_is_a_name_or_the_own_entry_of_a_list() {
        let longest = "z".repeat(ZONE_BYTES_MAX);
        for (text, wanted) in [
            ("", None),
            ("a", Some("a")),
            ("eu-West_1.a", Some("eu-West_1.a")),
            (&longest, Some(&longest[..])),
            ("m1=b", Some("b")),
            ("m0=a, m1=b, m10=c,", Some("b")),
        ] {
            assert_eq!(read(text, "m1").unwrap().as_deref(), wanted, "{text}");
        }
    }

    #[test]
    fn invalid_zone_is_rejected_with_the_cause() {
        for (text, why) in [
            (&"z".repeat(ZONE_BYTES_MAX + 1)[..], "is not a zone name"),
            ("-a", "is not a zone name"),
            ("a.", "is not a zone name"),
            ("a b", "is not a zone name"),
            ("a,b", "is not a zone name"),
            ("zürich", "is not a zone name"),
            ("m0=a/b,m1=b", "\"a/b\" is not a zone name"),
            ("m1=a=b", "\"a=b\" is not a zone name"),
            ("m1=a,b", "\"b\" is not of the form name=zone"),
            ("m1=", "is not of the form name=zone"),
            ("=a", "is not of the form name=zone"),
            ("m1=a,m1=b", "\"m1\" is listed twice"),
            ("m0=a,m10=b", "no entry for this member, \"m1\""),
        ] {
            let refusal = read(text, "m1").unwrap_err();
            assert!(refusal.contains(why), "{text}: {refusal}");
        }
    }
}
