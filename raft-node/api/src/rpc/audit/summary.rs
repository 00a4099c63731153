//! The fields that describe a successful response in the audit log.

use host::audit::Fields;
use prost::Message;
use proto::etcdserverpb::{
    DeleteRangeResponse, LeaseGrantResponse, ResponseHeader, TxnResponse, response_op::Response,
};

use crate::rpc::table::Rpc;

/// The parts of a response that its line shows.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub revision: Option<i64>,
    pub fields: Fields,
}

impl Summary {
    pub fn of(header: Option<ResponseHeader>) -> Self {
        Self::with(header, Fields::default())
    }

    pub fn of_delete(response: &DeleteRangeResponse) -> Self {
        Self::with(response.header, Fields::default().raw("deleted", response.deleted))
    }

    pub fn of_txn(response: &TxnResponse) -> Self {
        let mut nested = Vec::new();
        add_nested_results(response, &mut nested);
        let mut fields = Fields::default().raw("succeeded", response.succeeded);
        if !nested.is_empty() {
            fields = fields.raw("nested_succeeded", serde_json::Value::from(nested));
        }
        Self::with(response.header, fields)
    }

    /// Summarizes an encoded response of `rpc`. All of etcd's responses have their header in field 1.
    pub fn of_encoded(rpc: Rpc, response: &[u8]) -> Self {
        #[derive(Message)]
        struct WithHeader {
            #[prost(message, optional, tag = "1")]
            header: Option<ResponseHeader>,
        }
        match rpc {
            Rpc::LeaseGrant => {
                let granted = LeaseGrantResponse::decode(response).unwrap_or_default();
                Self::with(granted.header, super::details::lease(granted.id))
            }
            _ if rpc.service().starts_with("dipper.") => Self::default(),
            _ => Self::of(WithHeader::decode(response).unwrap_or_default().header),
        }
    }

    fn with(header: Option<ResponseHeader>, fields: Fields) -> Self {
        // The Cluster service's headers have revision 0.
        let revision = header.map(|header| header.revision).filter(|revision| *revision != 0);
        Self { revision, fields }
    }
}

/// Adds the result of each nested transaction that has run, in the order in which they started.
fn add_nested_results(response: &TxnResponse, results: &mut Vec<bool>) {
    for op in &response.responses {
        if let Some(Response::ResponseTxn(nested)) = &op.response {
            results.push(nested.succeeded);
            add_nested_results(nested, results);
        }
    }
}
