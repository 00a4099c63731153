//! Classifies and formats errors of the storage library.
//!
//! The library exposes HTTP status codes and response bodies only through the text of its errors.

use object_store::Error;

/// Maximum length of one cause. A proxy can respond with a whole HTML page.
const CAUSE_CHARS_MAX: usize = 700;

/// Parts of an error's text, and the next step for each.
const ADVICE: [(&str, &str); 7] = [
    (
        "UnknownIssuer",
        ". Set AWS_CA_BUNDLE (S3) or SSL_CERT_FILE to a PEM file with the certificate of the server's CA",
    ),
    (
        "InvalidContentType",
        ". The server does not seem to use TLS; check the endpoint's scheme and port",
    ),
    (
        "/latest/api/token",
        ". No credentials are configured, so the EC2 metadata service was tried. Set AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY, or AWS_PROFILE",
    ),
    (
        "x-amz-checksum-",
        ". The bucket demands a checksum; set AWS_CHECKSUM_ALGORITHM=sha256",
    ),
    ("RequestTimeTooSkewed", ". Correct this host's clock"),
    ("403 Forbidden", ". Check the credentials and their permissions"),
    // The response to a HEAD request has no body that could say `ExpiredToken`.
    (
        "400 Bad Request",
        ". Temporary credentials may have expired. Renewed ones are read from an AWS profile, but variables need a \
         restart",
    ),
];

/// Formats an error and its chain of causes on one line.
pub fn with_causes(error: &Error) -> String {
    // The text of these variants only adds the path, which for a bulk delete is a list of 1,000 paths.
    let first: &dyn std::error::Error = match error {
        Error::Generic { source, .. }
        | Error::NotFound { source, .. }
        | Error::PermissionDenied { source, .. }
        | Error::Unauthenticated { source, .. } => source.as_ref(),
        other => other,
    };
    let mut seen = String::new();
    let mut causes = Vec::new();
    for cause in std::iter::successors(Some(first), |error| error.source()) {
        let text = cause.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        // Some errors repeat their cause in their own text.
        if !seen.contains(&text) {
            causes.push(text.chars().take(CAUSE_CHARS_MAX).collect::<String>());
            seen.push_str(&text);
        }
    }
    causes.join(": ")
}

/// Returns a sentence to append to `cause`, or an empty string.
pub fn advice(cause: &str) -> &'static str {
    let known = ADVICE.iter().find(|(part, _)| cause.contains(part));
    known.map_or("", |(_, advice)| advice)
}

/// Returns true if an object does not exist. A missing bucket and a missing bulk delete API are also reported as 404.
pub fn is_missing_object(error: &Error) -> bool {
    let Error::NotFound { source, .. } = error else {
        return false;
    };
    let text = source.to_string();
    let other = ["NoSuchBucket", "ContainerNotFound", "Error performing POST"];
    !other.iter().any(|part| text.contains(part))
}

/// Returns true if a conditional write failed because the storage does not implement the condition.
pub fn rejects_conditional_writes(error: &Error) -> bool {
    let text = error.to_string();
    let names_condition = text.contains("NotImplemented") || text.to_ascii_lowercase().contains("if-none-match");
    matches!(error, Error::NotImplemented { .. })
        || text.contains("501 Not Implemented")
        || (text.contains("400 Bad Request") && names_condition)
}
