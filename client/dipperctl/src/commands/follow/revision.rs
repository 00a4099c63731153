//! Reads a cluster's current revision.

use dipper_client::{Client, Error, etcdserverpb::ResponseHeader};

use crate::support::retry::retry;

/// Returns the cluster's current revision.
pub async fn revision_of(client: &Client) -> Result<i64, Error> {
    let response = retry(client, async |client| client.get("\0").count_only().await).await?;
    Ok(response.header.unwrap_or_default().revision)
}

/// Returns the header of a linearizable response. This works even while the CORRUPT alarm is active.
pub async fn linearizable_header(client: &Client) -> Result<ResponseHeader, Error> {
    match client.alarms().await?.header {
        Some(header) => Ok(header),
        // etcd 3.4 lists alarms without a header, but it still serves reads under the CORRUPT alarm.
        None => Ok(client.get("\0").count_only().await?.header.unwrap_or_default()),
    }
}
