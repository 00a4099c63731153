//! The steps of a recovery from a lost quorum.

use proto::recovery::{RecoverRequest, RecoverResponse, recovery_client::RecoveryClient};

use crate::{Client, Error, transport::attempt::request_under};

impl Client {
    /// Takes one step of `dipperctl recover`, which is the supported way to use this call. Dipper only.
    #[doc(hidden)]
    pub async fn recover(&self, request: &RecoverRequest) -> Result<RecoverResponse, Error> {
        self.read(|endpoint, attempt| async move {
            let mut client = RecoveryClient::new(endpoint.wire.clone());
            client.recover(request_under(request.clone(), attempt)).await
        })
        .await
    }
}
