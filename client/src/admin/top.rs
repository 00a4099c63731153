//! Live request statistics, as shown by `dipperctl top`. Dipper only: etcd returns `Unimplemented`.

use proto::usage::{TopRequest, TopResponse, usage_client::UsageClient};
use tonic::{Request, Streaming};

use crate::{Client, Error, error::from_status};

/// A stream of request statistics, created by [`Client::top`]. Dropping it stops the member from collecting them.
#[derive(Debug)]
pub struct Top {
    responses: Streaming<TopResponse>,
}

impl Client {
    /// Streams request statistics by client, user, method and key from the first member that responds. Dipper only.
    pub async fn top(&self, request: &TopRequest) -> Result<Top, Error> {
        let responses = self.read(|endpoint, _| async move {
            let mut client = UsageClient::new(endpoint.wire.clone());
            client.top(Request::new(request.clone())).await
        });
        Ok(Top {
            responses: responses.await?,
        })
    }
}

impl Top {
    /// Returns the statistics for the next interval, or `None` once the member has closed the stream.
    pub async fn next(&mut self) -> Option<Result<TopResponse, Error>> {
        let response = self.responses.message().await.transpose()?;
        Some(response.map_err(|status| from_status(&status)))
    }
}
