//! Opens gRPC channels without the client library.

use tonic::transport::Channel;

use crate::failure::Failure;

/// Creates a raw gRPC channel, for workloads whose results the client library would distort. `connection` is the
/// connection's index, which selects an endpoint round-robin.
pub fn connect(endpoints: &[String], connection: usize) -> Result<Channel, Failure> {
    let endpoint = &endpoints[connection % endpoints.len()];
    let url = if endpoint.contains("://") {
        endpoint.clone()
    } else {
        format!("http://{endpoint}")
    };
    if url.starts_with("https://") {
        let why = "only bench put, range, mix, txn, renew, pods and lease support TLS; use http:// endpoints";
        return Err(Failure::arguments(why));
    }
    let endpoint = Channel::from_shared(url).map_err(|error| Failure::arguments(error.to_string()))?;
    Ok(endpoint.tcp_nodelay(true).connect_lazy())
}
