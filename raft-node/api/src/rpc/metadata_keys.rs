//! Names of headers that are looked up on every request. They are pre-parsed, because a string name would be parsed
//! again on each lookup.

use tonic::codegen::http::HeaderName;

pub(crate) static CLIENT_API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
pub(crate) static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
pub(crate) static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
pub(crate) static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
