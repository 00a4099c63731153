//! Password handling: a wrapper that redacts debug output, and password prompts.

use std::{convert::Infallible, fmt, io, str::FromStr};

use crate::failure::Failure;

/// A string that is redacted in `Debug` output.
#[derive(Clone, Default)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("...")
    }
}

impl FromStr for Secret {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.to_owned()))
    }
}

impl Secret {
    /// Splits `name:password` at the first colon.
    pub fn name_and_password(&self) -> (&str, Option<&str>) {
        match self.0.split_once(':') {
            Some((name, password)) => (name, Some(password)),
            None => (&self.0, None),
        }
    }
}

/// Prompts for a password on the terminal, without echo.
pub fn prompt_password(prompt: &str) -> Result<String, Failure> {
    let failed = |error| Failure::arguments(format!("failed to ask password: {error}"));
    rpassword::prompt_password(prompt).map_err(failed)
}

/// Prompts for a user's new password, and again for confirmation.
pub fn prompt_new_password(user: &str) -> Result<String, Failure> {
    let password = prompt_password(&format!("Password of {user}: "))?;
    if password.is_empty() {
        return Err(Failure::arguments("empty password"));
    }
    if prompt_password(&format!("Type password of {user} again for confirmation: "))? != password {
        return Err(Failure::arguments("given passwords are different"));
    }
    Ok(password)
}

/// Reads a password from standard input: the first word of the first line.
pub fn read() -> Result<String, Failure> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    Ok(line.split_whitespace().next().unwrap_or_default().to_owned())
}
