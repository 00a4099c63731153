//! The steps of `dipperctl restore`, which restores a backup into a running cluster. They need the root role.
//!
//! Dipper only: etcd returns `Unimplemented`.

/// The record of a restore, and its steps.
pub use proto::node::{
    Restore, RestoreClear, RestoreClose, RestoreCommit, RestoreLoad, RestoreOpen, RestorePrepare, RestoreRecord,
    RestoreStage, RestoreStep, RestoreUsers, RestoredBackup, RestoredKey, StagedChange, StagedChunk, Staging, Standby,
    restore::Phase, restore_step::Step,
};
use proto::restore::restoring_client::RestoringClient;
/// The requests and responses of the `restore_` methods.
pub use proto::restore::{ArchiveCheck, RestoreStatusRequest, RestoreStatusResponse, RestoreStepResponse};

use crate::{Client, Error, transport::attempt::request_under};

impl Client {
    /// Returns the latest restore, and a summary of the state that a new one would replace. Dipper only.
    pub async fn restore_status(&self, request: RestoreStatusRequest) -> Result<RestoreStatusResponse, Error> {
        self.read(|endpoint, attempt| async move {
            let mut client = RestoringClient::new(endpoint.wire.clone());
            client.restore_status(request_under(request, attempt)).await
        })
        .await
    }

    /// Takes one step of a restore. It is safe to retry after [`Error::UnknownOutcome`]. Dipper only.
    pub async fn restore_step(&self, request: &RestoreStep) -> Result<RestoreStepResponse, Error> {
        self.write(|endpoint, attempt| async move {
            let mut client = RestoringClient::new(endpoint.wire.clone()).max_decoding_message_size(usize::MAX);
            client.restore_step(request_under(request.clone(), attempt)).await
        })
        .await
    }
}
