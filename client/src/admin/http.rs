//! Plain HTTP GET requests to a member, such as for `/metrics`.

use std::{future::poll_fn, pin::Pin};

use bytes::{Bytes, BytesMut};
use http_body::Body;
use tonic::{
    Response, Status,
    codegen::http::{Request, StatusCode, Uri},
};

use crate::{
    Client, Error,
    transport::{unary::status_of_http, wire::Wire},
};

impl Client {
    /// Sends an HTTP GET for `path`, such as `/metrics` or `/health`, and returns the response body.
    ///
    /// The request goes to the first member that responds, over the client's existing HTTP/2 connection. etcd serves
    /// such requests only on TLS connections. Any HTTP status other than 200 is an error.
    ///
    /// Despite its name, this method is unrelated to pagination. To paginate a range, use
    /// [`Get::pages`](crate::Get::pages).
    pub async fn page(&self, path: &str) -> Result<Bytes, Error> {
        self.read(|endpoint, _| async move { http_get(&endpoint.wire, path).await })
            .await
    }
}

async fn http_get(wire: &Wire, path: &str) -> Result<Response<Bytes>, Status> {
    let uri = Some(path).filter(|path| path.starts_with('/')).map(Uri::try_from);
    let Some(Ok(uri)) = uri else {
        return Err(Status::invalid_argument(format!(
            "invalid path {path:?}: expected an absolute path such as /metrics"
        )));
    };
    let mut request = Request::new(());
    *request.uri_mut() = uri;
    let (head, mut body) = wire.call(request, Bytes::new()).await?.into_parts();
    if head.status != StatusCode::OK {
        return Err(status_of_http(head.status));
    }
    let mut read = BytesMut::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        if let Ok(data) = frame?.into_data() {
            read.extend_from_slice(&data);
        }
    }
    Ok(Response::new(read.freeze()))
}
