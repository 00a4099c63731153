//! Parses `--auth-token`, in etcd's syntax.

use std::{path::PathBuf, time::Duration};

use api::auth::{SignMethod, Signing};

use super::values::duration;

/// etcd's default `ttl` of a JSON Web Token.
const JWT_TTL: Duration = Duration::from_mins(5);

/// Reads `simple`, or `jwt,sign-method=...,pub-key=...,priv-key=...,ttl=...`.
pub fn signing(text: &str) -> Result<Signing, String> {
    let (kind, options) = text.split_once(',').unwrap_or((text, ""));
    match kind {
        "simple" if options.is_empty() => Ok(Signing::Simple),
        "jwt" => jwt(options),
        _ => Err("'simple', or 'jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m' is needed".to_owned()),
    }
}

fn jwt(options: &str) -> Result<Signing, String> {
    let (mut method, mut ttl, mut public_key, mut private_key) = (None, None, None, None);
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').ok_or_else(|| format!("{option} has no value"))?;
        let is_first = match name {
            "sign-method" => {
                let known = SignMethod::ALL.iter().find(|known| known.name() == value);
                let known = known.ok_or_else(|| {
                    let all: Vec<_> = SignMethod::ALL.iter().map(|known| known.name()).collect();
                    format!("sign-method {value} is not supported: use one of {}", all.join(", "))
                })?;
                method.replace(*known).is_none()
            }
            "pub-key" => public_key.replace(PathBuf::from(value)).is_none(),
            "priv-key" => private_key.replace(PathBuf::from(value)).is_none(),
            "ttl" => ttl.replace(duration(value)?).is_none(),
            _ => {
                return Err(format!(
                    "unknown option {name}: the options are sign-method, pub-key, priv-key and ttl"
                ));
            }
        };
        if !is_first {
            return Err(format!("{name} is given twice"));
        }
    }
    Ok(Signing::Jwt {
        method: method.ok_or("jwt needs a sign-method")?,
        public_key,
        private_key,
        ttl: ttl.unwrap_or(JWT_TTL),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_token_options_are_parsed_in_etcd_syntax() {
        assert_eq!(signing("simple"), Ok(Signing::Simple));
        let read = signing("jwt,pub-key=/a.pub,priv-key=/a.key,sign-method=ES256,ttl=10m").unwrap();
        let wanted = Signing::Jwt {
            method: SignMethod::ES256,
            public_key: Some("/a.pub".into()),
            private_key: Some("/a.key".into()),
            ttl: Duration::from_mins(10),
        };
        assert_eq!(read, wanted);
        for (text, why) in [
            ("", "is needed"),
            ("simple,ttl=1m", "is needed"),
            ("jwt", "needs a sign-method"),
            ("jwt,sign-method=none", "not supported"),
            ("jwt,sign-method=ES256,sign-method=ES384", "twice"),
            ("jwt,sign-method=ES256,ttl", "no value"),
            ("jwt,sign-method=ES256,ttl=soon", "duration"),
            ("jwt,sign-method=ES256,key=a", "unknown option key"),
        ] {
            let refused = signing(text).unwrap_err();
            assert!(refused.contains(why), "{text}: {refused}");
        }
    }
}
