//! Reads the member's TLS certificates.

use std::sync::Arc;

use api::tls::{Handshakes, Tls, TlsSettings};
use host::{Cause, StartError};
use slog::{Logger, warn};

use super::audit;
use crate::config::Config;

/// The TLS configurations for clients and peers.
#[derive(Clone, Default)]
pub struct Certificates {
    pub clients: Option<Arc<Tls>>,
    pub peers: Option<Arc<Tls>>,
}

impl Certificates {
    pub fn read(config: &Config, logger: &Logger) -> Result<Self, StartError> {
        if config.client_tls.is_none() && config.peer_tls.is_none() {
            return Ok(Self::default());
        }
        let handshakes = Handshakes::start()
            .map_err(|error| StartError::new(Cause::Unusable, format!("cannot use threads: {error}")))?;
        let handshakes = Arc::new(handshakes);
        for (flag, urls, settings) in [
            ("listen-client-urls", &config.listen_client_urls, &config.client_tls),
            ("listen-peer-urls", &config.listen_peer_urls, &config.peer_tls),
        ] {
            let requires_certificate = settings
                .as_ref()
                .is_some_and(|settings| settings.trusted_ca_file.is_some());
            if requires_certificate && urls.iter().any(|listen| !listen.url.is_tls()) {
                warn!(logger, "nobody is asked for a certificate at http:// URLs"; "flag" => flag);
            }
        }
        let read = |settings: &Option<TlsSettings>| {
            let tls = settings
                .clone()
                .map(|settings| Tls::start(settings, &handshakes, logger));
            tls.transpose()
        };
        let clients = read(&config.client_tls)?;
        if let Some((tls, log)) = clients.as_ref().zip(audit::log()) {
            tls.audit_to(Arc::clone(log));
        }
        Ok(Self {
            clients,
            peers: read(&config.peer_tls)?,
        })
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Tls>> {
        self.clients.iter().chain(&self.peers)
    }
}
