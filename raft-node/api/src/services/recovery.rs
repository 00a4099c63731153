//! The Recovery service, for `dipperctl recover`. The node takes the steps, because they involve its peers and its process.

use proto::{
    Error,
    recovery::{RecoverRequest, RecoverResponse},
};

use crate::{member::Admin, rpc::caller::Caller};

pub async fn recover<M: Admin>(member: &M, request: RecoverRequest, _: &Caller) -> Result<RecoverResponse, Error> {
    member.recover(request).await
}
