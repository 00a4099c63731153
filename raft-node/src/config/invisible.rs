//! Reports characters in flag values that an editor does not show. They make a valid-looking value invalid, or name
//! another file. They are never removed, because a member may already keep its data under such a name.

use host::StartError;

use super::{LogNote, given::FlagMap};

const CHARACTERS: [(char, &str); 2] = [
    ('\r', "a carriage return, as from a file with Windows line endings"),
    ('\u{a0}', "a no-break space, as in text copied from a web page"),
];

/// Returns a warning for each kind of character that occurs.
pub fn notes(values: &FlagMap) -> impl Iterator<Item = LogNote> {
    find(values).map(|(character, origins)| LogNote::Invisible { character, origins })
}

/// Adds the characters that occur to the message of `error`, as its likely cause.
pub fn explain(error: StartError, values: &FlagMap) -> StartError {
    find(values).fold(error, |error, (character, origins)| {
        let text = format!("{error}. There is {character}, in {origins}");
        StartError::new(error.cause(), text)
    })
}

/// Returns the description of each character that occurs, and the origins of the values that have it.
fn find(values: &FlagMap) -> impl Iterator<Item = (&'static str, String)> {
    CHARACTERS.into_iter().filter_map(|(letter, description)| {
        let affected = values.values().filter(|value| value.text.contains(letter));
        let origins: Vec<&str> = affected.map(|value| value.origin.as_str()).collect();
        (!origins.is_empty()).then(|| (description, origins.join(", ")))
    })
}
