//! Test helpers that serve the fake member over TLS and connect to it with client certificates.

use std::{future::Future, io, net::SocketAddr, pin::Pin, sync::Arc, task};

use api::tls::{Acceptor, Allowed, Handshakes, OwnCertificate, Side, Tls, TlsSettings};
use hyper_util::rt::TokioIo;
use proto::tls::{Trust, VERSIONS, certificates, client_config, key, provider, server_name};
use rustls::ClientConfig;
use testkit::ca::{Authority, Certified};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{
    codegen::{Service, http::Uri},
    transport::{Channel, Endpoint},
};

use crate::fake::{Served, limits};

/// A fake member served over TLS, and the CA that signs its clients' certificates.
pub struct OverTls {
    pub served: Served,
    authority: Authority,
    _directory: tempfile::TempDir,
}

impl OverTls {
    /// Starts the member. If `is_mutual`, every client must present a certificate.
    pub fn start(is_mutual: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::new(directory.path(), "ca");
        let own = authority.certify("member", 1);
        let settings = TlsSettings {
            side: Side::Clients,
            certificate: OwnCertificate::Files {
                certificate: own.certificate,
                key: own.key,
            },
            outgoing_certificate: None,
            trusted_ca_file: is_mutual.then(|| authority.file()),
            common_name_is_user: is_mutual,
            revoked: None,
            allowed: Allowed::Any,
            checks_address: false,
            versions: VERSIONS.to_vec(),
            suites: Vec::new(),
        };
        let handshakes = Arc::new(Handshakes::start().unwrap());
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let acceptor = Acceptor::new(Tls::start(settings, &handshakes, &logger).unwrap(), false);
        let mut served = Served::behind(limits(), 64 << 20, acceptor);
        // The default client's certificate has an empty common name, so it identifies no user.
        let own = is_mutual.then(|| authority.certify("", 2));
        served.channel = channel(served.address, &authority, own.as_ref());
        Self {
            served,
            authority,
            _directory: directory,
        }
    }

    /// Returns a handle to the same member whose client certificate has the common name `name`.
    pub fn of_user(&self, name: &str) -> Served {
        let mut served = self.served.share();
        let own = self.authority.certify(name, 3);
        served.channel = channel(served.address, &self.authority, Some(&own));
        served
    }
}

impl OverTls {
    /// Posts to the JSON gateway with a client certificate for `name` and returns the raw response.
    pub async fn post(&self, name: &str, path: &str, headers: &str, body: &str) -> String {
        let config = config(&self.authority, Some(&self.authority.certify(name, 4)));
        let tcp = TcpStream::connect(self.served.address).await.unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        let mut stream = connector.connect(server_name("127.0.0.1").unwrap(), tcp).await.unwrap();
        let length = body.len();
        let request = format!("POST {path} HTTP/1.0\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }
}

fn config(authority: &Authority, own: Option<&Certified>) -> ClientConfig {
    let trust = Trust::Signed(certificates(authority.pem().as_bytes()).unwrap());
    let own = own.map(|own| {
        let (certificate, private_key) = own.texts();
        (certificates(&certificate).unwrap(), key(&private_key).unwrap())
    });
    client_config(Arc::new(provider()), VERSIONS, &trust, own).unwrap()
}

fn channel(address: SocketAddr, authority: &Authority, own: Option<&Certified>) -> Channel {
    let mut config = config(authority, own);
    config.alpn_protocols = vec![b"h2".to_vec()];
    let dialler = Dialler {
        address,
        config: Arc::new(config),
    };
    Endpoint::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_with_connector_lazy(dialler)
}

#[derive(Clone)]
struct Dialler {
    address: SocketAddr,
    config: Arc<ClientConfig>,
}

impl Service<Uri> for Dialler {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> task::Poll<io::Result<()>> {
        task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (address, connector) = (self.address, TlsConnector::from(Arc::clone(&self.config)));
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            let name = server_name("127.0.0.1").map_err(io::Error::other)?;
            Ok(TokioIo::new(connector.connect(name, stream).await?))
        })
    }
}
