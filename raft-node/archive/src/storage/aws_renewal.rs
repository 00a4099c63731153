//! Supplies the access key of an AWS profile, which an agent may renew while the member runs.

use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError},
};

use async_trait::async_trait;
use object_store::{CredentialProvider, aws::AwsCredential};

use super::{
    aws_profile,
    location::Provider,
    settings::{self, Settings, Variables},
};

/// Credentials that are read from the profile's files for each request. That costs far less than the request.
pub struct ProfileCredentials {
    variables: Variables,
    /// The last valid ones. They stay in use while the files are missing or half written.
    last: Mutex<Arc<AwsCredential>>,
}

impl ProfileCredentials {
    /// Returns `None` unless the access key in `settings` comes from a profile.
    pub fn new(settings: &Settings, variables: &Variables) -> Option<Self> {
        let from_variables = settings::read(Provider::Aws, variables).ok()?;
        if from_variables.contains_key("AWS_ACCESS_KEY_ID") {
            return None;
        }
        Some(Self {
            last: Mutex::new(Arc::new(credential(settings)?)),
            variables: variables.clone(),
        })
    }

    fn read(&self) -> Option<AwsCredential> {
        let mut settings = settings::read(Provider::Aws, &self.variables).ok()?;
        aws_profile::apply(&mut settings, &self.variables, &mut Vec::new()).ok()?;
        settings::validate(Provider::Aws, &settings, &mut Vec::new()).ok()?;
        credential(&settings)
    }
}

fn credential(settings: &Settings) -> Option<AwsCredential> {
    let value = |name: &str| settings.get(name).map(|setting| setting.value.clone());
    Some(AwsCredential {
        key_id: value("AWS_ACCESS_KEY_ID")?,
        secret_key: value("AWS_SECRET_ACCESS_KEY")?,
        token: value("AWS_SESSION_TOKEN"),
    })
}

#[async_trait]
impl CredentialProvider for ProfileCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        // This runs on a storage thread, which may block.
        let renewed = self.read();
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(renewed) = renewed {
            *last = Arc::new(renewed);
        }
        Ok(Arc::clone(&last))
    }
}

/// Omits the fields, which hold secrets.
impl fmt::Debug for ProfileCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProfileCredentials").finish_non_exhaustive()
    }
}
