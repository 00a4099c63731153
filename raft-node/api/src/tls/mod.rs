//! TLS for a member's connections: the certificates that it presents, and the clients and peers that it accepts.
//!
//! ```text
//!   accepted -> Acceptor::admit --plain--------------------------------> Accepted
//!                       \--TLS-> handshake thread -> certificate checks -> Accepted, with its user
//!   dialled  -> Tls::connect --> handshake thread
//! ```
//! Certificates, keys, CAs and revocation lists are reloaded when their files change. Existing connections stay open,
//! unless their certificate is revoked or its CA is removed. If the new files are invalid, the error is logged and the
//! previous ones stay in use until the files are fixed.
//!
//! The flags are parsed in `config::tls`. User permissions are checked elsewhere.
//!
//! ```text
//!   files         loads certificates, keys, CAs and revocation lists
//!   self_signed   generates and stores the certificate of --auto-tls
//!   handshakes    the handshake thread
//!   certificate   parses the identity in a certificate
//!   expiry        finds the first certificate of a chain to expire
//!   revocation    closes the connections of revoked certificates and of removed CAs
//!   address       checks a peer's source address against its certificate
//! ```

mod address;
mod certificate;
mod expiry;
mod files;
mod handshakes;
mod revocation;
mod self_signed;

use std::{
    io,
    net::{TcpListener, TcpStream as StdTcpStream},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock, PoisonError},
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use host::{Cause, StartError, audit::AuditLog, data_dir::CertificateFiles};
use proto::{
    stream::{Duplex, Moving, Stream, Tcp},
    tls::server_name,
};
use rustls::{
    ClientConnection, StreamOwned, SupportedProtocolVersion,
    pki_types::{CertificateDer, ServerName},
};
use slog::{Logger, info, warn};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use self::{
    address::Lookups,
    files::{Files, Stamp},
    revocation::Certified,
};
pub use self::{
    certificate::{Certificate, now as seconds_since_1970},
    expiry::Expiry,
    files::is_supported_suite,
    handshakes::Handshakes,
    revocation::Presented,
};
use crate::limits;

/// The kind of connection that a TLS configuration applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Connections from clients.
    Clients,
    /// Connections between members.
    Peers,
}

impl Side {
    /// Returns the name used in messages and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Clients => "client",
            Self::Peers => "peer",
        }
    }
}

/// The certificate that a member presents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OwnCertificate {
    /// Loaded from a certificate file and a key file.
    Files { certificate: PathBuf, key: PathBuf },
    /// A certificate for `hosts`, generated and self-signed by the member. Other members cannot know the certificate
    /// in advance, so they do not verify it.
    SelfSigned { hosts: Vec<String>, years: u32 },
}

/// Restricts which valid certificates are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Allowed {
    /// Any valid certificate.
    Any,
    /// Certificates with one of these common names.
    Names(Vec<String>),
    /// Certificates that are valid for one of these hosts.
    Hosts(Vec<String>),
}

/// The TLS settings of one side, from the flags.
#[derive(Clone, Debug, PartialEq)]
pub struct TlsSettings {
    pub side: Side,
    pub certificate: OwnCertificate,
    /// Certificate and key to present on outgoing connections instead of `certificate`.
    pub outgoing_certificate: Option<(PathBuf, PathBuf)>,
    /// The trusted CA file. If it is set, every client or peer must present a certificate.
    pub trusted_ca_file: Option<PathBuf>,
    /// Whether a certificate's common name is used as the user name.
    pub common_name_is_user: bool,
    pub revoked: Option<PathBuf>,
    pub allowed: Allowed,
    /// Whether the connection's source address must match the certificate. Certificates that list no IP address or host
    /// name are exempt.
    pub checks_address: bool,
    pub versions: Vec<&'static SupportedProtocolVersion>,
    /// Names of the TLS 1.2 cipher suites to enable; empty enables all supported ones. Unsupported names are ignored.
    pub suites: Vec<String>,
}

/// The TLS state of one side, ready for handshakes.
pub struct Tls {
    settings: TlsSettings,
    files: ArcSwap<Files>,
    stamps: Mutex<Vec<Stamp>>,
    handshakes: Arc<Handshakes>,
    lookups: Lookups,
    /// Empty unless there is a revocation list or a trusted CA file.
    certified: Certified,
    audit_log: OnceLock<Arc<AuditLog>>,
    /// The files of a self-signed certificate. They are unknown until the member has opened its data directory.
    stored: OnceLock<CertificateFiles>,
    logger: Logger,
}

/// An accepted connection.
pub struct Accepted {
    pub stream: Moving,
    /// The user named by the client certificate.
    pub user: Option<Bytes>,
    /// Whether the connection is plaintext instead of TLS.
    pub is_plain: bool,
    /// The client's certificates, if the member may stop trusting them.
    pub presented: Option<Arc<Presented>>,
}

impl Accepted {
    /// Wraps an anonymous connection without TLS.
    pub fn plain(stream: Moving) -> Self {
        Self {
            stream,
            user: None,
            is_plain: true,
            presented: None,
        }
    }
}

/// Admits the incoming connections of a port, with or without TLS.
#[derive(Clone, Default)]
pub struct Acceptor {
    tls: Option<Arc<Tls>>,
    /// Whether the port accepts plaintext connections in addition to TLS.
    allows_plaintext: bool,
}

/// A bound TCP port or Unix socket, and the `Acceptor` for its connections.
pub struct Listener<L = TcpListener> {
    pub socket: L,
    pub acceptor: Acceptor,
}

impl Listener {
    /// Returns another handle to the same port, which stays open until all are dropped.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self {
            socket: self.socket.try_clone()?,
            acceptor: self.acceptor.clone(),
        })
    }
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Self {
        let acceptor = Acceptor::default();
        Self { socket, acceptor }
    }
}

impl Acceptor {
    /// Creates an acceptor for TLS and, if `allows_plaintext`, for plaintext as well.
    pub fn new(tls: Arc<Tls>, allows_plaintext: bool) -> Self {
        let tls = Some(tls);
        Self { tls, allows_plaintext }
    }

    /// Returns whether this acceptor has no TLS configuration.
    pub fn is_plain(&self) -> bool {
        self.tls.is_none()
    }

    /// Admits a connection, running the TLS handshake and certificate checks if they are required.
    pub async fn admit(&self, stream: StdTcpStream) -> io::Result<Accepted> {
        match &self.tls {
            None => Ok(Accepted::plain(stream.into())),
            Some(tls) => tls.accept(stream, self.allows_plaintext).await,
        }
    }

    /// Admits a connection like [`Self::admit`], but registers the resulting stream with the calling runtime.
    pub async fn admit_here(&self, stream: TcpStream) -> io::Result<Stream> {
        if self.is_plain() {
            Ok(stream.into())
        } else {
            self.admit(stream.into_std()?).await?.stream.enter()
        }
    }
}

impl Tls {
    /// Loads the TLS files.
    pub fn start(
        settings: TlsSettings,
        handshakes: &Arc<Handshakes>,
        logger: &Logger,
    ) -> Result<Arc<Self>, StartError> {
        let stamps = files::stamps(&settings);
        let files = Files::read(&settings, None, logger).map_err(|why| setup_error(settings.side, &why))?;
        for suite in settings.suites.iter().filter(|suite| !is_supported_suite(suite)) {
            warn!(logger, "ignoring unsupported cipher suite";
                "side" => settings.side.name(), "suite" => suite);
        }
        Ok(Arc::new(Self {
            settings,
            files: ArcSwap::from_pointee(files),
            stamps: Mutex::new(stamps),
            handshakes: Arc::clone(handshakes),
            lookups: Lookups::default(),
            certified: Certified::default(),
            audit_log: OnceLock::new(),
            stored: OnceLock::new(),
            logger: logger.clone(),
        }))
    }

    /// Records each rejected client certificate in `log`.
    pub fn audit_to(&self, log: Arc<AuditLog>) {
        self.audit_log.get_or_init(|| log);
    }

    /// Keeps a self-signed certificate in `data_dir` from now on, and switches to the one that is stored there. Has no
    /// effect on any other certificate.
    pub fn keep_self_signed_in(&self, data_dir: &Path) -> Result<(), StartError> {
        if self.is_self_signed() {
            let stored = self.stored.get_or_init(|| CertificateFiles::of(data_dir));
            let files = Files::read(&self.settings, Some(stored), &self.logger);
            let files = files.map_err(|why| setup_error(self.side(), &why))?;
            self.files.store(Arc::new(files));
        }
        Ok(())
    }

    fn is_self_signed(&self) -> bool {
        matches!(self.settings.certificate, OwnCertificate::SelfSigned { .. })
    }

    /// Returns the side that this configuration applies to.
    pub fn side(&self) -> Side {
        self.settings.side
    }

    /// Returns whether every connection must present a certificate signed by a trusted CA.
    pub fn requires_certificate(&self) -> bool {
        self.settings.trusted_ca_file.is_some()
    }

    /// Returns the first expiry among this member's certificates and the CAs that it depends on.
    pub fn expiry(&self) -> Expiry {
        self.files.load().expiry.clone()
    }

    /// Reloads the files if they have changed, and renews a self-signed certificate that expires soon. Call it periodically,
    /// because it also closes the connections of a removed CA.
    pub fn refresh(&self) {
        self.certified.close_overdue();
        let stamps = files::stamps(&self.settings);
        let mut known = self.stamps.lock().unwrap_or_else(PoisonError::into_inner);
        let seconds_left = self.files.load().own_expires_at - seconds_since_1970();
        let expires_soon = seconds_left < limits::CERTIFICATE_EXPIRY_MARGIN_SECONDS;
        if stamps == *known && !(self.is_self_signed() && expires_soon) {
            return;
        }
        *known = stamps;
        let side = self.settings.side.name();
        match Files::read(&self.settings, self.stored.get(), &self.logger) {
            Ok(files) => {
                let files = Arc::new(files);
                self.files.store(Arc::clone(&files));
                info!(self.logger, "TLS files have changed: new connections use them"; "side" => side);
                let closed = self.certified.close_revoked(&files.revoked);
                if closed > 0 {
                    warn!(self.logger, "closed the connections of revoked certificates";
                        "side" => side, "connections" => closed);
                }
                let distrusted = self.certified.distrust(&files);
                if distrusted > 0 {
                    warn!(self.logger, "closing the connections of a CA that is no longer trusted";
                        "side" => side, "connections" => distrusted);
                }
            }
            Err(why) => {
                warn!(self.logger, "TLS files have changed and cannot be used: keeping the previous ones";
                    "side" => side, "error" => why);
            }
        }
    }

    async fn accept(self: &Arc<Self>, stream: StdTcpStream, allows_plaintext: bool) -> io::Result<Accepted> {
        // A Unix socket has no peer address.
        let (tls, address) = (Arc::clone(self), stream.peer_addr().ok());
        let accepted = self.handshakes.run(async move {
            let stream = TcpStream::from_std(stream)?;
            if allows_plaintext && !speaks_tls(&stream).await? {
                let stream = Stream::from(stream).leave()?;
                return Ok(Accepted::plain(stream));
            }
            let files = tls.files.load_full();
            let acceptor = TlsAcceptor::from(Arc::clone(&files.server));
            let mut stream = Stream::tls(acceptor.accept(Tcp::from(stream)).await?);
            let presented = tls.track(&mut stream, None, &files)?;
            let certificate = tls.authorize(stream.certificates())?;
            if let Some(certificate) = &certificate
                && tls.settings.checks_address
            {
                let address = address.ok_or_else(|| refused("cannot determine the remote address"))?;
                tls.lookups
                    .check(certificate.clone(), address.ip())
                    .await
                    .map_err(refused)?;
            }
            let user = certificate
                .and_then(|certificate| certificate.name)
                .filter(|_| tls.settings.common_name_is_user);
            let stream = stream.leave()?;
            Ok(Accepted {
                stream,
                user,
                is_plain: false,
                presented,
            })
        });
        accepted.await.inspect_err(|error| {
            if let Some(log) = self.audit_log.get().filter(|_| is_denial(error)) {
                crate::rpc::audit::record_rejected_certificate(log, address, error);
            }
            let side = self.settings.side.name();
            let address = address.map_or_else(|| "unix".to_owned(), |address| address.to_string());
            warn!(self.logger, "rejected connection on {side} endpoint"; "remote-addr" => address, "error" => %error);
        })
    }

    /// Performs the client side of the TLS handshake with the member at `host`.
    pub async fn connect(self: &Arc<Self>, stream: TcpStream, host: &str) -> io::Result<Stream> {
        let (tls, name, stream) = (
            Arc::clone(self),
            server_name(host).map_err(refused)?,
            stream.into_std()?,
        );
        let connected = self.handshakes.run(async move {
            let files = tls.files.load_full();
            let connector = TlsConnector::from(Arc::clone(&files.client));
            let stream = connector
                .connect(name.clone(), TcpStream::from_std(stream)?.into())
                .await?;
            let mut stream = Stream::tls(stream);
            tls.track(&mut stream, Some(name), &files)?;
            tls.authorize(stream.certificates())?;
            stream.leave()
        });
        connected.await?.enter()
    }

    /// Like [`Self::connect`], for one short request on a blocking thread.
    pub fn connect_blocking(&self, mut stream: StdTcpStream, host: &str) -> io::Result<Box<dyn Duplex>> {
        let (name, files) = (server_name(host).map_err(refused)?, self.files.load_full());
        let mut session = ClientConnection::new(Arc::clone(&files.client), name).map_err(io::Error::other)?;
        while session.is_handshaking() {
            session.complete_io(&mut stream)?;
        }
        self.authorize(session.peer_certificates().unwrap_or_default())?;
        Ok(Box::new(StreamOwned::new(session, stream)))
    }

    /// Closes `stream` if its certificate is later revoked, or its CA is removed. The handshake has used the files `used`,
    /// and has dialled `server` unless it was accepted.
    ///
    /// This must precede [`Self::authorize`], so that a concurrent reload either finds the stream or precedes the checks.
    fn track(
        &self,
        stream: &mut Stream,
        server: Option<ServerName<'static>>,
        used: &Arc<Files>,
    ) -> io::Result<Option<Arc<Presented>>> {
        if self.settings.revoked.is_none() && !self.requires_certificate() {
            return Ok(None);
        }
        let chain = read_chain(stream.certificates())?;
        let presented = self.certified.add(stream, &chain, server);
        let files = self.files.load();
        if !Arc::ptr_eq(&files, used) && !presented.is_trusted_by(&files) {
            return Err(refused(revocation::DISTRUSTED));
        }
        Ok(Some(presented))
    }

    /// Checks a verified certificate chain against the revocation list and the allowed names or hosts, and returns the
    /// leaf certificate. Returns `None` for an empty chain, which occurs when no certificate is required.
    fn authorize(&self, chain: &[CertificateDer<'_>]) -> io::Result<Option<Certificate>> {
        let Some(first) = chain.first() else { return Ok(None) };
        let chain = read_chain(chain)?;
        let serials = chain.iter().map(|certificate| &certificate.serial);
        revocation::check(serials, &self.files.load().revoked).map_err(refused)?;
        let leaf = chain.into_iter().next();
        let is_allowed = match &self.settings.allowed {
            Allowed::Any => true,
            Allowed::Names(names) => {
                let name = leaf.as_ref().and_then(|leaf| leaf.name.as_deref()).unwrap_or_default();
                names.iter().any(|allowed| allowed.as_bytes() == name)
            }
            Allowed::Hosts(hosts) => hosts.iter().any(|host| certificate::is_valid_for(first, host)),
        };
        if is_allowed {
            Ok(leaf)
        } else {
            Err(refused("client certificate authentication failed"))
        }
    }
}

fn read_chain(chain: &[CertificateDer<'_>]) -> io::Result<Vec<Certificate>> {
    let read = |certificate| Certificate::read(certificate).map_err(refused);
    chain.iter().map(read).collect()
}

fn setup_error(side: Side, why: &str) -> StartError {
    StartError::new(Cause::Certificate, format!("cannot set up {} TLS: {why}", side.name()))
}

fn refused(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why.into())
}

/// Returns whether a handshake failed because of the client's certificate, unlike that of a load balancer's TCP check.
fn is_denial(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    error.kind() == io::ErrorKind::PermissionDenied
        || matches!(
            cause,
            Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented)
        )
}

/// Returns whether the first byte starts a TLS handshake. No other protocol served here starts with that byte.
async fn speaks_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    Ok(first == [0x16])
}
