//! Reads a profile from AWS's shared `credentials` and `config` files.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
};

use super::settings::{Setting, Settings, Variables};

/// The entries of a section. A nested entry is named `parent.child`.
type Section = BTreeMap<String, String>;

/// Entries and their settings, in order of precedence.
const OPTIONS: [(&str, &str); 4] = [
    ("region", "AWS_REGION"),
    ("s3.endpoint_url", "AWS_ENDPOINT"),
    ("endpoint_url", "AWS_ENDPOINT"),
    ("ca_bundle", "AWS_CA_BUNDLE"),
];

/// Entries that are used together, and only if the environment has no access key.
const CREDENTIALS: [(&str, &str); 6] = [
    ("aws_access_key_id", "AWS_ACCESS_KEY_ID"),
    ("aws_secret_access_key", "AWS_SECRET_ACCESS_KEY"),
    ("aws_session_token", "AWS_SESSION_TOKEN"),
    ("web_identity_token_file", "AWS_WEB_IDENTITY_TOKEN_FILE"),
    ("role_arn", "AWS_ROLE_ARN"),
    ("role_session_name", "AWS_ROLE_SESSION_NAME"),
];

/// Sources of credentials that the client lacks. Ignoring one would silently use another identity.
const UNSUPPORTED: [&str; 6] = [
    "credential_process",
    "credential_source",
    "login_session",
    "source_profile",
    "sso_session",
    "sso_start_url",
];

/// Variables that supply credentials, so that a missing profile does not select another identity.
const IDENTITIES: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
];

/// Adds the selected profile to `settings`, which take precedence. Reads no file unless a variable names a profile or
/// one of the files.
pub fn apply(settings: &mut Settings, variables: &Variables, warnings: &mut Vec<String>) -> Result<(), String> {
    let selectors = ["AWS_PROFILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"];
    if !selectors.iter().any(|name| settings.contains_key(*name)) {
        return Ok(());
    }
    let name = settings.get("AWS_PROFILE").map_or("default", |name| &name.value);
    let name = name.to_owned();
    let profile = match load(&name, settings, variables) {
        Err(problem) if IDENTITIES.iter().any(|variable| settings.contains_key(*variable)) => {
            warnings.push(format!("the AWS profile is ignored: {problem}"));
            return Ok(());
        }
        result => result?,
    };
    let mut entries = OPTIONS.to_vec();
    if settings.contains_key("AWS_DEFAULT_REGION") {
        entries.retain(|(entry, _)| *entry != "region");
    }
    let has_key = settings.contains_key("AWS_ACCESS_KEY_ID") || settings.contains_key("AWS_SECRET_ACCESS_KEY");
    // The client uses these sources by default.
    let source = profile.get("credential_source").map(String::as_str);
    let uses_host_identity = matches!(source, Some("Ec2InstanceMetadata" | "EcsContainer"));
    if !has_key && uses_host_identity && profile.contains_key("role_arn") {
        warnings.push(format!(
            "role_arn of AWS profile {name:?} is ignored; the host's own role is used"
        ));
    }
    if !has_key && !uses_host_identity {
        if let Some(entry) = UNSUPPORTED.iter().find(|entry| profile.contains_key(**entry)) {
            return Err(format!(
                "AWS_PROFILE: profile {name:?} uses {entry}, which is not supported; use a profile with access keys, \
                 or export the variables that `aws configure export-credentials --format env` prints"
            ));
        }
        if profile.contains_key("aws_access_key_id") {
            settings.remove("AWS_SESSION_TOKEN");
        }
        entries.extend(CREDENTIALS);
    }
    for (entry, setting) in entries {
        if let Some(value) = profile.get(entry).filter(|value| !value.is_empty()) {
            settings.entry(setting.to_owned()).or_insert_with(|| Setting {
                value: value.clone(),
                origin: format!("{entry} of AWS profile {name:?}"),
            });
        }
    }
    Ok(())
}

/// Merges a profile's sections from both files.
fn load(name: &str, settings: &Settings, variables: &Variables) -> Result<Section, String> {
    let home = variables.get(OsStr::new("HOME")).map_or(Path::new("/"), Path::new);
    let read = |variable: &str, default: &str| {
        let given = settings.get(variable).map(|file| PathBuf::from(&file.value));
        let path = given.unwrap_or_else(|| home.join(default));
        match fs::read_to_string(&path) {
            Ok(text) => Ok((parse(&text), path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !settings.contains_key(variable) => {
                Ok((BTreeMap::new(), path))
            }
            Err(error) => Err(format!("cannot read {} ({variable}): {error}", path.display())),
        }
    };
    let (mut config, config_path) = read("AWS_CONFIG_FILE", ".aws/config")?;
    let (mut credentials, credentials_path) = read("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials")?;
    let sections = [
        config.remove("default").filter(|_| name == "default"),
        config.remove(&format!("profile {name}")),
        credentials.remove(name),
    ];
    if settings.contains_key("AWS_PROFILE") && sections.iter().all(Option::is_none) {
        return Err(format!(
            "AWS_PROFILE: there is no profile {name:?} in {} or {}; AWS_SHARED_CREDENTIALS_FILE and AWS_CONFIG_FILE \
             select other files",
            credentials_path.display(),
            config_path.display()
        ));
    }
    let mut profile: Section = sections.into_iter().flatten().flatten().collect();
    if let Some(services) = profile.get("services").map(|name| format!("services {name}")) {
        let section = config.remove(&services);
        profile.extend(section.ok_or_else(|| format!("{} has no section [{services}]", config_path.display()))?);
    }
    Ok(profile)
}

/// Parses AWS's INI dialect, in which indented lines belong to a preceding entry without a value.
fn parse(text: &str) -> BTreeMap<String, Section> {
    let mut sections = BTreeMap::<String, Section>::new();
    let mut section = String::new();
    let mut parent: Option<(String, usize)> = None;
    for line in text.trim_start_matches('\u{feff}').lines() {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim();
        if line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            section = header.replace('"', "").split_whitespace().collect::<Vec<_>>().join(" ");
            sections.entry(section.clone()).or_default();
            parent = None;
        } else if let Some((key, value)) = line.split_once('=') {
            let mut key = key.trim().to_ascii_lowercase();
            let value = value.split(" #").next().unwrap_or_default().trim();
            match &parent {
                Some((name, outer)) if indent > *outer => key = format!("{name}.{key}"),
                _ => parent = value.is_empty().then(|| (key.clone(), indent)),
            }
            let entries = sections.entry(section.clone()).or_default();
            entries.insert(key, value.to_owned());
        }
    }
    sections
}
