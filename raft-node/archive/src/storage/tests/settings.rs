//! Locations, environment variables and AWS profiles.

use std::{ffi::OsString, fs, os::unix::ffi::OsStringExt as _};

use testkit::s3::{Fault, S3};

use super::{assert_fails, open};
use crate::{
    Archive,
    storage::{location::Provider, settings},
};

#[test]
fn mistyped_locations_are_refused() {
    let s3 = S3::start();
    for (location, part) in [
        ("s3:/bucket/prefix", "mistyped URL"),
        ("s3:bucket", "mistyped URL"),
        ("s3//bucket", "mistyped URL"),
        ("nas:/export", "mistyped URL"),
        ("s3:///bucket", "no bucket"),
        ("s3://bucket/a//b", "empty path segment"),
        ("s4://bucket", "unknown scheme"),
        ("memory://", "nothing durably"),
        ("memory:///a", "nothing durably"),
        ("file://", "needs a path"),
        ("http://127.0.0.1:1/bucket", "AWS_ENDPOINT"),
        ("s3://127.0.0.1:1/bucket", "AWS_ENDPOINT"),
        ("s3://key:hunter2@bucket", "credentials"),
        ("s3://bucket/prefix?region=x", "? or #"),
        ("s3://${BUCKET}/prefix", "bucket name"),
        ("s3://bucket\n", "control character"),
        (" s3://bucket", "space"),
        ("~/backups", "not expanded"),
        ("", "empty"),
    ] {
        let text = assert_fails(Archive::open_with(location, s3.variables()), part);
        assert!(!text.contains("hunter2"), "{text}");
    }
    for location in [
        "s3://bucket",
        "s3a://bucket/a/b/",
        "backups",
        "./s3:/a",
        "../a",
        "/a//b:c",
        "file:///a",
        "file://backups",
        "data//backups",
    ] {
        Archive::open_with(location, s3.variables()).unwrap();
    }
    assert!(s3.requests().is_empty());
}

#[test]
fn error_for_an_invalid_environment_variable_names_it_but_omits_its_value() {
    let s3 = S3::start();
    let json = r#"{"private_key": "hunter2"}"#;
    for (name, value, problem) in [
        ("AWS_ENDPOINT", "127.0.0.1:1", "must start with https://"),
        ("AWS_ENDPOINT", "localhost:1", "must start with https://"),
        ("AWS_ENDPOINT", "http:/localhost", "must start with https://"),
        ("AWS_ENDPOINT", "http:///localhost", "not a valid URL"),
        ("AWS_ENDPOINT", "http://localhost:port", "not a valid URL"),
        ("AWS_ENDPOINT", "http://localhost/a b", "not a valid URL"),
        ("AWS_ENDPOINT", "http://key:hunter2@localhost", "credentials"),
        ("AWS_ENDPOINT", "", "is empty"),
        ("AWS_ENDPOINT_URL", "http://localhost:1", "different values"),
        ("AWS_ENDPOINT_URL_STS", "localhost", "must start with https://"),
        ("AWS_ALLOW_HTTP", "false", "http:// URL"),
        ("AWS_ACCESS_KEY_ID", "hunter2\n", "newline"),
        ("AWS_ACCESS_KEY_ID", "hunter2\u{a0}x", "not ASCII"),
        ("AWS_SECRET_ACCESS_KEY", "hunter2\r\n", "newline"),
        ("AWS_SECRET_ACCESS_KEY", "hunter2 ", "space"),
        ("AWS_SECRET_ACCESS_KEY", "", "is required"),
        ("AWS_SESSION_TOKEN", "hunter2\u{7f}x", "control character"),
        ("AWS_REGION", "us-east-1\n", "newline"),
        ("AWS_REGION", "US East", "only letters"),
        ("AWS_SSE_CUSTOMER_KEY_BASE64", "hunter2", "AWS_SERVER_SIDE_ENCRYPTION"),
        ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "maybe", "boolean"),
        ("AWS_READ_TIMEOUT", "soon", "Duration"),
        ("AWS_CA_BUNDLE", "/dev/null/ca.pem", "cannot read"),
        ("AWS_CA_BUNDLE", "/dev/null", "no PEM certificate"),
        ("GOOGLE_BASE_URL", "localhost:1", "must start with https://"),
        ("GOOGLE_BEARER_TOKEN", "hunter2\n", "newline"),
        ("GOOGLE_SERVICE_ACCOUNT", json, "not its content"),
        ("GOOGLE_SERVICE_ACCOUNT_KEY", "hunter2", "JSON"),
        ("AZURE_ENDPOINT", "localhost:1", "must start with https://"),
        ("AZURE_ENDPOINT", "http://localhost:1", "AZURE_ALLOW_HTTP"),
        ("AZURE_STORAGE_ACCOUNT_NAME", "a/b", "only letters"),
        ("AZURE_STORAGE_ACCOUNT_NAME", "", "is required"),
        ("AZURE_STORAGE_ACCOUNT_KEY", "hunter2\n", "newline"),
        ("AZURE_STORAGE_ACCOUNT_KEY", "hunter2!", "is invalid"),
    ] {
        let location = match name.split('_').next() {
            Some("GOOGLE") => "gs://bucket",
            Some("AZURE") => "az://container",
            _ => S3::LOCATION,
        };
        // These cases only open the archive, which sends no request.
        let mut variables = s3.variables();
        variables.push(("AZURE_STORAGE_ACCOUNT_NAME".into(), "account".into()));
        variables.push((name.into(), value.into()));
        let text = assert_fails(Archive::open_with(location, variables), problem);
        assert!(text.contains(name) && !text.contains("hunter2"), "{text}");
    }
}

#[test]
fn unused_aws_settings_are_accepted() {
    let s3 = S3::start();
    for (name, value, warnings) in [
        ("AWS_PROFILE", "no-such-profile", 1),
        ("AWS_CONFIG_FILE", "/dev/null/config", 1),
        ("AWS_SSE_KMS_KEY_ID", "key", 1),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "/dev/null/token", 0),
    ] {
        let archive = open(&s3, &[("HOME", "/dev/null"), (name, value)]);
        assert_eq!(archive.warnings().len(), warnings, "{name}");
    }
}

#[test]
fn sas_token_may_end_with_a_newline_and_google_allows_http_by_default() {
    // Opening sends no request.
    let endpoint = "http://127.0.0.1:1";
    let variables = [
        ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
        ("AZURE_STORAGE_SAS_TOKEN", "sv=1&sig=a\n"),
        ("AZURE_ENDPOINT", "https://127.0.0.1:1"),
    ];
    Archive::open_with("az://container", variables).unwrap();
    let mut variables = vec![("GOOGLE_BASE_URL", endpoint), ("GOOGLE_BEARER_TOKEN", "token")];
    Archive::open_with("gs://bucket", variables.clone()).unwrap();
    variables.push(("GOOGLE_ALLOW_HTTP", "false"));
    assert_fails(Archive::open_with("gs://bucket", variables), "http:// URL");
}

#[test]
fn unrelated_variables_are_ignored() {
    let s3 = S3::start();
    let binary = || OsString::from_vec(vec![0xff]);
    let variables = s3.variables().into_iter();
    let mut variables: Vec<(OsString, OsString)> = variables.map(|(a, b)| (a.into(), b.into())).collect();
    for name in ["TOKEN", "AWS_PAGER", "AZURE_ENDPOINT"] {
        variables.push((name.into(), binary()));
    }
    variables.push((binary(), binary()));
    Archive::open_with(S3::LOCATION, variables.clone()).unwrap();
    variables.push(("AWS_REGION".into(), binary()));
    assert_fails(
        Archive::open_with(S3::LOCATION, variables),
        "AWS_REGION is not valid UTF-8",
    );
}

#[test]
fn debug_output_has_no_credentials() {
    let text = format!("{:?}", open(&S3::start(), &[]));
    assert!(!text.contains("test-key") && !text.contains("test-secret"), "{text}");
}

#[tokio::test]
async fn aws_profile_supplies_settings_that_are_missing_from_the_environment() {
    let s3 = S3::start();
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join(".aws")).unwrap();
    let credentials = "[default]\naws_access_key_id = other\n\n# a comment\n[backup]\r\naws_access_key_id=from-file\r\n\
                       aws_secret_access_key = secret\naws_session_token = a=b\n[half]\naws_access_key_id = a\n";
    let config = format!(
        "[profile backup]\nservices = local\nregion = eu-north-1 # Stockholm\n\
         [profile sso]\nsso_session = company\n[services local]\ns3 =\n  endpoint_url = {}\n",
        s3.endpoint()
    );
    fs::write(home.path().join(".aws/credentials"), credentials).unwrap();
    fs::write(home.path().join(".aws/config"), config).unwrap();
    let open = |profile: &str, more: &[(&str, &str)]| {
        let home = home.path().to_str().unwrap();
        let variables = [("HOME", home), ("AWS_PROFILE", profile)];
        Archive::open_with(S3::LOCATION, variables.iter().chain(more).copied())
    };
    // This error shows that the profile's endpoint is in effect, before any request is sent.
    assert_fails(
        open("backup", &[]),
        "s3.endpoint_url of AWS profile \"backup\" is an http:// URL",
    );
    assert_fails(open("missing", &[]), "no profile \"missing\"");
    assert_fails(open("sso", &[]), "uses sso_session");
    assert_fails(open("half", &[]), "AWS_SECRET_ACCESS_KEY is required");
    assert_fails(
        open("backup", &[("AWS_CONFIG_FILE", "/dev/null/config")]),
        "AWS_CONFIG_FILE",
    );

    let endpoint = s3.endpoint();
    let mut variables = vec![("AWS_ALLOW_HTTP", "true"), ("AWS_METADATA_ENDPOINT", endpoint.as_str())];
    open("backup", &variables).unwrap().directories().await.unwrap();
    let headers = s3.requests().pop().unwrap().headers;
    assert!(headers["authorization"].contains("=from-file/"), "{headers:?}");
    assert!(headers["authorization"].contains("/eu-north-1/"), "{headers:?}");
    assert_eq!(headers["x-amz-security-token"], "a=b");

    variables.extend([("AWS_ACCESS_KEY_ID", "from-env"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
    open("backup", &variables).unwrap().directories().await.unwrap();
    let headers = s3.requests().pop().unwrap().headers;
    assert!(headers["authorization"].contains("=from-env/"), "{headers:?}");
    assert!(!headers.contains_key("x-amz-security-token"), "{headers:?}");
}

#[tokio::test]
async fn renewed_credentials_of_a_profile_are_used_and_invalid_ones_are_not() {
    let s3 = S3::start();
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("credentials");
    let profile = |name: &str| {
        format!("[default]\naws_access_key_id = {name}\naws_secret_access_key = secret\naws_session_token = {name}\n")
    };
    fs::write(&file, profile("first")).unwrap();
    let mut variables = s3.variables();
    variables.retain(|(name, _)| !name.contains("ACCESS_KEY"));
    variables.extend([
        ("AWS_SHARED_CREDENTIALS_FILE".into(), file.display().to_string()),
        ("AWS_METADATA_ENDPOINT".into(), s3.endpoint()),
        ("HOME".into(), home.path().display().to_string()),
    ]);
    let archive = Archive::open_with(S3::LOCATION, variables).unwrap();
    for (content, expected) in [
        (profile("first"), "first"),
        (profile("second"), "second"),
        ("[default]\naws_access_key_id = half\n".to_owned(), "second"),
        (profile("not ASCII: é"), "second"),
        (profile("third"), "third"),
    ] {
        fs::write(&file, content).unwrap();
        archive.directories().await.unwrap();
        let headers = s3.requests().pop().unwrap().headers;
        assert!(
            headers["authorization"].contains(&format!("={expected}/")),
            "{headers:?}"
        );
        assert_eq!(headers["x-amz-security-token"], expected);
    }
    s3.inject(|_| Some(Fault::Refuse(400)));
    assert_fails(archive.exists(&super::path("a")).await, "may have expired");
}

#[test]
fn identity_endpoint_is_a_setting_of_azure_only() {
    let url = "http://127.0.0.1:1/token";
    let variables = [("IDENTITY_ENDPOINT".into(), url.into())].into();
    let azure = settings::read(Provider::Azure, &variables).unwrap();
    assert_eq!(azure["AZURE_MSI_ENDPOINT"].value, url);
    assert!(settings::read(Provider::Aws, &variables).unwrap().is_empty());
}
