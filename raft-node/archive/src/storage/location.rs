//! Parses an archive's location, and refuses mistyped URLs that would otherwise name a local directory.

use std::path::PathBuf;

use object_store::{ObjectStoreScheme, path::Path};
use url::Url;

const EXPECTED: &str = "expected a directory, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix";

/// URL schemes. A path that starts with one of them and `//` lacks the colon.
const SCHEMES: [&str; 11] = [
    "s3", "s3a", "gs", "az", "adl", "azure", "abfs", "abfss", "http", "https", "file",
];

/// The place where an archive is stored.
pub enum Location {
    Directory(PathBuf),
    Bucket(Bucket),
}

/// A bucket and a prefix in it.
pub struct Bucket {
    pub provider: Provider,
    pub url: Url,
    pub prefix: Path,
}

/// The API of a bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Provider {
    Aws,
    Google,
    Azure,
}

impl Location {
    /// Parses a path or URL. Errors do not repeat a URL, because a mistaken one can contain credentials.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Err(format!("the location is empty; {EXPECTED}"));
        }
        if text.trim() != text || text.contains(char::is_control) {
            return Err("the location contains a control character, or starts or ends with a space".to_owned());
        }
        match text.split_once("://") {
            None => directory(text, EXPECTED).map(Self::Directory),
            Some(("file", "")) => Err("a file URL needs a path, as in file:///mnt/backups".to_owned()),
            Some(("file", path)) => Ok(Self::Directory(path.into())),
            Some(_) => bucket(text).map(Self::Bucket),
        }
    }
}

/// Parses the path of a setting that takes no URL, and refuses the same mistakes as in an archive's location.
pub fn parse_directory(text: &str) -> Result<PathBuf, String> {
    directory(text, "expected a directory, because only --backup-to takes a URL")
}

fn directory(text: &str, expected: &str) -> Result<PathBuf, String> {
    let (first, rest) = text.split_once('/').unwrap_or((text, ""));
    let is_scheme = SCHEMES.contains(&first.to_ascii_lowercase().as_str());
    if first.contains(':') || (is_scheme && rest.starts_with('/')) {
        return Err(format!(
            "the location looks like a mistyped URL; {expected}. For a directory of this name, start it with ./"
        ));
    }
    if first.starts_with(['~', '$']) {
        return Err("~ and variables are not expanded in the location; use an absolute path".to_owned());
    }
    Ok(text.into())
}

fn bucket(text: &str) -> Result<Bucket, String> {
    let url = Url::parse(text).map_err(|error| format!("the location is not a valid URL ({error}); {EXPECTED}"))?;
    let (provider, prefix) = match ObjectStoreScheme::parse(&url) {
        Ok((ObjectStoreScheme::AmazonS3, prefix)) => (Provider::Aws, prefix),
        Ok((ObjectStoreScheme::GoogleCloudStorage, prefix)) => (Provider::Google, prefix),
        Ok((ObjectStoreScheme::MicrosoftAzure, prefix)) => (Provider::Azure, prefix),
        Ok((ObjectStoreScheme::Http, _)) => return Err(server_in_url()),
        Ok((ObjectStoreScheme::Memory, _)) => return Err(format!("memory:// stores nothing durably; {EXPECTED}")),
        _ => {
            return Err(format!(
                "the location has an unknown scheme, no bucket, or an empty path segment; {EXPECTED}"
            ));
        }
    };
    // Azure's URLs can have the form `container@account`.
    if url.password().is_some() || (provider != Provider::Azure && !url.username().is_empty()) {
        return Err("the location must not contain credentials; set them in environment variables".to_owned());
    }
    if url.port().is_some() {
        return Err(server_in_url());
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("the location must not contain ? or #; set options in environment variables".to_owned());
    }
    let name = url.host_str().unwrap_or_default();
    if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
        return Err("a bucket name consists of letters, digits, '-', '_' and '.'".to_owned());
    }
    Ok(Bucket { provider, url, prefix })
}

fn server_in_url() -> String {
    "the location must name a bucket, not a server; use s3://bucket/prefix and set AWS_ENDPOINT to the server's URL"
        .to_owned()
}
