//! HTTP timeouts under which slow transfers finish and stalled ones fail.

use std::{io, time::Duration};

use async_trait::async_trait;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
    },
};

/// Maximum wait for a response, or for its next bytes.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Slowest upload that is allowed to finish. A dead connection fails sooner, by the client's 30 s TCP user timeout.
const UPLOAD_BYTES_PER_SECOND_MIN: usize = 16 << 10;

/// Creates HTTP clients that give an upload a deadline by its size.
///
/// The client's read timeout also runs while a request is sent, so it would fail every upload that takes longer.
#[derive(Debug)]
pub struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let connector = ReqwestConnector::default();
        Ok(HttpClient::new(Clients {
            uploads: connector.connect(&options.clone().with_read_timeout_disabled())?,
            others: connector.connect(options)?,
        }))
    }
}

#[derive(Debug)]
struct Clients {
    uploads: HttpClient,
    others: HttpClient,
}

#[async_trait]
impl HttpService for Clients {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.method() != "PUT" {
            return self.others.execute(request).await;
        }
        let bytes = request.body().content_length();
        let limit = IDLE_TIMEOUT + Duration::from_secs((bytes / UPLOAD_BYTES_PER_SECOND_MIN) as u64);
        let upload = async {
            let (head, body) = self.uploads.execute(request).await?.into_parts();
            Ok(HttpResponse::from_parts(head, body.bytes().await?.into()))
        };
        tokio::time::timeout(limit, upload).await.unwrap_or_else(|_| {
            let text = format!("an upload of {bytes} bytes timed out after {} s", limit.as_secs());
            Err(HttpError::new(HttpErrorKind::Timeout, io::Error::other(text)))
        })
    }
}
