//! Builds the client for an S3, Google Cloud Storage or Azure bucket.

use std::{fs, sync::Arc, time::Duration};

use object_store::{
    BackoffConfig, Certificate, ClientOptions, ObjectStore, RetryConfig, aws::AmazonS3Builder,
    azure::MicrosoftAzureBuilder, gcp::GoogleCloudStorageBuilder, prefix::PrefixStore,
};

use super::{
    aws_profile,
    aws_renewal::ProfileCredentials,
    describe,
    http::{Connector, IDLE_TIMEOUT},
    location::{Bucket, Provider},
    settings::{self, Setting, Settings, Variables},
};

/// Retries of one request. They bridge a dropped connection or brief throttling, not an outage.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(100),
        max_backoff: Duration::from_secs(1),
        base: 2.0,
    },
    max_retries: 3,
    retry_timeout: Duration::from_secs(5),
};

/// Validates the bucket's settings and returns its client. Sends no request.
pub fn open(
    bucket: &Bucket,
    variables: &Variables,
    warnings: &mut Vec<String>,
) -> Result<Arc<dyn ObjectStore>, String> {
    let mut settings = settings::read(bucket.provider, variables)?;
    if bucket.provider == Provider::Aws {
        aws_profile::apply(&mut settings, variables, warnings)?;
    }
    settings::validate(bucket.provider, &settings, warnings)?;
    let credentials = ProfileCredentials::new(&settings, variables);
    let store = build(bucket, &settings, credentials).map_err(|cause| explain(bucket, &settings, &cause))?;
    Ok(Arc::new(PrefixStore::new(store, bucket.prefix.clone())))
}

/// `credentials` replace the access key in `settings`.
fn build(
    bucket: &Bucket,
    settings: &Settings,
    credentials: Option<ProfileCredentials>,
) -> Result<Box<dyn ObjectStore>, String> {
    let mut options = ClientOptions::new()
        // The default of Google's builder, whose options these replace.
        .with_allow_http(bucket.provider == Provider::Google)
        .with_timeout_disabled()
        .with_read_timeout(IDLE_TIMEOUT);
    if let Some(file) = settings.get("AWS_CA_BUNDLE") {
        options = read_certificates(&file.value)?
            .into_iter()
            .fold(options, ClientOptions::with_root_certificate);
    }
    // The three builders have the same methods but no common trait.
    macro_rules! configure {
        ($builder:expr) => {{
            let mut builder = $builder
                .with_url(bucket.url.as_str())
                .with_client_options(options)
                .with_http_connector(Connector)
                .with_retry(RETRY);
            for (name, setting) in settings {
                if let Ok(key) = name.to_ascii_lowercase().parse() {
                    builder = builder.with_config(key, &setting.value);
                }
            }
            Box::new(builder.build().map_err(|error| describe::with_causes(&error))?)
        }};
    }
    Ok(match bucket.provider {
        Provider::Aws => configure!(match credentials {
            Some(credentials) => AmazonS3Builder::new().with_credentials(Arc::new(credentials)),
            None => AmazonS3Builder::new(),
        }),
        Provider::Google => configure!(GoogleCloudStorageBuilder::new()),
        Provider::Azure => configure!(MicrosoftAzureBuilder::new()),
    })
}

fn read_certificates(path: &str) -> Result<Vec<Certificate>, String> {
    let pem = fs::read(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let certificates = Certificate::from_pem_bundle(&pem).map_err(|error| describe::with_causes(&error))?;
    if certificates.is_empty() {
        return Err(format!("{path} contains no PEM certificate"));
    }
    Ok(certificates)
}

/// Adds the variable to an error of the library, which names none, by finding the one without which the build works.
fn explain(bucket: &Bucket, settings: &Settings, cause: &str) -> String {
    if cause.contains("Account must be specified") {
        return "AZURE_STORAGE_ACCOUNT_NAME is required".to_owned();
    }
    let is_at_fault = |name: &str| {
        let mut others = settings.clone();
        others.remove(name);
        build(bucket, &others, None).is_ok()
    };
    match settings.iter().find(|(name, _)| is_at_fault(name)) {
        Some((_, Setting { origin, .. })) => format!("{origin} is invalid: {cause}"),
        None => format!("cannot configure the storage client: {cause}"),
    }
}
