//! Reads a request's token, timeout and other options from its gRPC metadata.

use std::time::Duration;

use tonic::{
    codegen::http::{HeaderMap, HeaderValue, header::USER_AGENT},
    metadata::MetadataMap,
};

use super::metadata_keys;

/// Returns the auth token from the request metadata.
pub fn token_of(metadata: &MetadataMap) -> Option<&[u8]> {
    // etcd's gateway and HTTP clients use `authorization`.
    let token = metadata.get("token").or_else(|| metadata.get("authorization"))?;
    let token = token.as_encoded_bytes();
    Some(token.strip_prefix(b"Bearer ").unwrap_or(token))
}

/// Returns whether the client asked to fail fast when the member has no leader.
pub(super) fn requires_leader(metadata: &MetadataMap) -> bool {
    let value = metadata.as_ref().get(&metadata_keys::HAS_LEADER);
    value.is_some_and(|value| value.as_bytes() == b"true")
}

pub(crate) fn is_dipper_client(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"dipper-client/"))
}

/// Returns whether the `client-api-version` header is absent or valid UTF-8. As in etcd, the value is otherwise used
/// only for metrics.
pub(super) fn client_api_version_is_valid(metadata: &MetadataMap) -> bool {
    let version = metadata.as_ref().get(&metadata_keys::CLIENT_API_VERSION);
    version.is_none_or(|version| std::str::from_utf8(version.as_bytes()).is_ok())
}

pub(super) fn client_timeout(metadata: &MetadataMap) -> Option<Duration> {
    parse_timeout(metadata.as_ref().get(&metadata_keys::TIMEOUT)?)
}

/// Parses the `grpc-timeout` header: a number followed by a unit. The JSON gateway allows more digits than gRPC.
pub(crate) fn parse_timeout(value: &HeaderValue) -> Option<Duration> {
    let text = value.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count.saturating_mul(3600)),
        "M" => Duration::from_secs(count.saturating_mul(60)),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use tonic::metadata::MetadataValue;

    use super::*;

    fn metadata(key: &'static str, value: &str) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert(key, value.parse().expect("test values are ascii"));
        metadata
    }

    #[test]
    fn grpc_timeout_header_is_parsed() {
        for (text, timeout) in [
            ("7S", Some(Duration::from_secs(7))),
            ("250m", Some(Duration::from_millis(250))),
            ("99999999H", Some(Duration::from_hours(99_999_999))),
            ("1s", None),
            ("S", None),
            ("-1S", None),
            ("1", None),
        ] {
            assert_eq!(client_timeout(&metadata("grpc-timeout", text)), timeout, "{text}");
        }
        assert_eq!(client_timeout(&MetadataMap::new()), None);
    }

    #[test]
    fn any_utf8_client_api_version_is_accepted() {
        for (bytes, served) in [
            (&b"3.5"[..], true),
            (&b"2.9"[..], true),
            (&b"unknown"[..], true),
            (&b""[..], true),
            ("\u{e4}".as_bytes(), true),
            (&b"3.\xff"[..], false),
        ] {
            let mut metadata = MetadataMap::new();
            metadata.insert("client-api-version", MetadataValue::try_from(bytes).unwrap());
            assert_eq!(client_api_version_is_valid(&metadata), served, "{bytes:?}");
        }
        assert!(client_api_version_is_valid(&MetadataMap::new()));
    }

    #[test]
    fn hasleader_metadata_applies_only_if_its_value_is_true() {
        assert!(requires_leader(&metadata("hasleader", "true")));
        assert!(!requires_leader(&metadata("hasleader", "1")));
    }
}
