//! The keys under which an API server stores its objects.
//!
//! ```text
//!   /registry/  pods/                 shop/  web     built in
//!   /registry/  services/specs/       shop/  web
//!   /registry/  pay.example/widgets/  shop/  w       custom: its group always has a dot
//!   /registry/  namespaces/                  shop    without a namespace
//!   root        directory             namespace, name
//! ```

/// The default of the API server's `--etcd-prefix`, with the slash that it adds.
pub const DEFAULT_ROOT: &str = "/registry/";

/// The built-in resources whose directory has another name.
const RENAMED: [(&str, &str); 5] = [
    ("endpoints", "services/endpoints"),
    ("ingresses", "ingress"),
    ("nodes", "minions"),
    ("replicationcontrollers", "controllers"),
    ("services", "services/specs"),
];

/// Returns the directory of a built-in resource.
pub fn directory_of(resource: &str) -> String {
    let renamed = RENAMED.iter().find(|(name, _)| *name == resource);
    format!("{}/", renamed.map_or(resource, |(_, directory)| directory))
}

/// Returns the name by which kubectl knows the resource in `directory`.
pub fn resource_in(directory: &str) -> String {
    let directory = directory.trim_end_matches('/');
    match (
        RENAMED.iter().find(|(_, own)| *own == directory),
        directory.split_once('/'),
    ) {
        (Some((name, _)), _) => (*name).to_owned(),
        (None, Some((group, plural))) => format!("{plural}.{group}"),
        (None, None) => directory.to_owned(),
    }
}

/// Returns the directory with which `path`, a key without its root, begins.
pub fn directory_in(path: &[u8]) -> Option<&[u8]> {
    let mut ends = (1..=path.len()).filter(|end| path[end - 1] == b'/');
    let first = &path[..ends.next()?];
    if first.contains(&b'.') || first == b"services/" {
        return Some(&path[..ends.next()?]);
    }
    Some(first)
}
