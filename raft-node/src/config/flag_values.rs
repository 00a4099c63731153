//! Typed access to flag values: numbers, durations, URLs and enumerations.
//!
//! A value that does not parse gives an error that names the flag. Combinations are validated in `checks`.

use std::{collections::BTreeMap, time::Duration};

use display::suggestion;
use host::{ListenSocket, ListenUrl, StartError, Url, addresses::url};

use super::{Effect, FLAGS, checks, given::Value, values};

/// Flags that also accept Unix sockets.
const FOR_CLIENTS: [&str; 2] = ["listen-client-urls", "listen-client-http-urls"];

/// One value for each flag of the table.
pub struct Values(pub BTreeMap<&'static str, Value>);

impl Values {
    pub fn get(&self, name: &str) -> &Value {
        self.0.get(name).expect("every flag in the table has a value")
    }

    /// Returns the values of the flags that have an effect.
    pub fn effective(&self) -> BTreeMap<&'static str, String> {
        let acted_on = FLAGS.iter().filter(|flag| flag.effect == Effect::Read);
        acted_on
            .map(|flag| (flag.name, self.text(flag.name).to_owned()))
            .collect()
    }

    pub fn text(&self, name: &str) -> &str {
        &self.get(name).text
    }

    pub fn read<T>(&self, name: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<T, StartError> {
        let value = self.get(name);
        read(&value.text).map_err(|why| checks::bad_value(value, &why))
    }

    /// Returns the entry of `choices` that the flag `name` selects. The error lists all valid choices.
    pub fn choose<T: Copy>(&self, name: &str, choices: &[(&'static str, T)]) -> Result<T, StartError> {
        let value = self.get(name);
        let chosen = choices.iter().find(|(word, _)| *word == value.text);
        chosen.map(|(_, meaning)| *meaning).ok_or_else(|| {
            let words: Vec<&str> = choices
                .iter()
                .map(|(word, _)| *word)
                .filter(|word| !word.is_empty())
                .collect();
            checks::bad_value(value, &one_of(&value.text, &words))
        })
    }

    pub fn bounded(&self, name: &str, min: u64, max: u64) -> Result<u64, StartError> {
        let number = self.read(name, values::whole)?;
        checks::within(self.get(name), number, min, max)?;
        Ok(number)
    }

    pub fn interval(&self, name: &str, min: Duration) -> Result<Duration, StartError> {
        let interval = self.read(name, values::duration)?;
        checks::at_least(self.get(name), interval, min)?;
        Ok(interval)
    }

    pub fn listen(&self, name: &str) -> Result<Vec<ListenUrl>, StartError> {
        let value = self.get(name);
        let (_, urls) = url::split_sockets(&value.text, FOR_CLIENTS.contains(&name));
        url::parse_listen(&urls, &value.origin)
    }

    /// Returns the Unix sockets on which clients are served.
    pub fn sockets(&self) -> Vec<ListenSocket> {
        let of = |name: &&str| url::split_sockets(self.text(name), true).0;
        FOR_CLIENTS.iter().flat_map(of).collect()
    }

    /// Returns the advertised client URLs.
    pub fn client_urls(&self) -> Result<Vec<Url>, StartError> {
        let value = self.get("advertise-client-urls");
        let (sockets, urls) = url::split_sockets(&value.text, true);
        let mut urls = url::parse_advertised(&urls, &value.origin)?;
        urls.extend(sockets.into_iter().map(|socket| socket.url));
        urls.sort();
        checks::not_empty(value, urls)
    }

    /// Returns the advertised peer URLs.
    pub fn peer_urls(&self) -> Result<Vec<Url>, StartError> {
        let value = self.get("initial-advertise-peer-urls");
        checks::not_empty(value, url::parse_peers(&value.text, &value.origin)?)
    }
}

/// Formats an error like `debug, info or warn is needed`, with a suggestion.
fn one_of(given: &str, words: &[&str]) -> String {
    let needed = match words {
        [others @ .., last] if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => words.concat(),
    };
    format!("{needed} is needed{}", suggestion(given, words.iter().copied()))
}
