//! Raises the revision of a cluster that continues without the writes of a lost one.

use clap::Args;
use dipper_client::{
    Client, Code, Error, ServerError,
    follow::{RaiseCause, RaiseRevision},
};
use host::snapshots::Import;
use tokio::time::{Instant, sleep};

use crate::support::filling::{VERSION_POLL_INTERVAL, VERSION_TIMEOUT};
use crate::{
    failure::{Exit, Failure},
    support::{retry::retry, revisions},
};

const NOT_SUPPORTED: &str = "this cluster cannot raise its revision yet, so it would reuse the revisions of the lost \
    writes. Nothing was changed. That needs Dipper 0.7 on all members, and --hold-cluster-version on none: upgrade and \
    start them, or remove those that are lost, and run this command again. To continue without that, add \
    --bump-revision 0, and then restart every client that keeps revisions, such as Kubernetes";

#[derive(Clone, Copy, Debug, Args)]
pub struct Bump {
    /// When writes may be lost: how much to raise the revision, so that clients list again. 0 keeps the revision
    #[arg(long, value_name = "AMOUNT", default_value_t = Import::STEP, value_parser = revisions::parser())]
    bump_revision: i64,
}

impl Bump {
    pub fn keeps_revision(self) -> bool {
        self.bump_revision == 0
    }

    /// Takes the step `cause` and raises the revision, both at most once. Returns the cluster's revision.
    pub async fn raise(self, client: &Client, cause: RaiseCause) -> Result<i64, Failure> {
        let request = RaiseRevision {
            amount: self.bump_revision,
            cause: Some(cause),
        };
        let deadline = Instant::now() + VERSION_TIMEOUT;
        loop {
            let error = match retry(client, async |client| client.raise_revision(&request).await).await {
                Ok(response) => return Ok(response.header.unwrap_or_default().revision),
                Err(error) => error,
            };
            let is_older_release = matches!(error, Error::Server { code, .. } if code == Code::Unimplemented);
            if !is_older_release && error.row() != Some(&ServerError::NotCapable) {
                return Err(error.into());
            }
            if Instant::now() >= deadline {
                return Err(Failure::new(Exit::Error, NOT_SUPPORTED));
            }
            sleep(VERSION_POLL_INTERVAL).await;
        }
    }
}
