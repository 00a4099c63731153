//! Reloads TLS files when they change, and warns when a certificate expires soon.

use std::time::Duration;

use api::tls::seconds_since_1970;
use slog::{Logger, warn};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

use crate::{limits, node::certificates::Certificates};

/// Interval between expiry warnings.
const WARN_EVERY: Duration = Duration::from_hours(24);

/// Monitors the certificates. Returns immediately if TLS is not configured.
pub async fn watch(certificates: Certificates, logger: Logger) {
    let mut warned_at: Option<Instant> = None;
    while certificates.iter().next().is_some() {
        let reloaded = certificates.clone();
        // The files may be on a network file system, so reading them can block.
        drop(spawn_blocking(move || reloaded.iter().for_each(|tls| tls.refresh())).await);
        if warned_at.is_none_or(|warned_at| warned_at.elapsed() > WARN_EVERY) {
            for tls in certificates.iter() {
                let expiry = tls.expiry();
                let left = expiry.at - seconds_since_1970();
                if left < api::limits::CERTIFICATE_EXPIRY_MARGIN_SECONDS {
                    warn!(logger, "a certificate expires soon: replace its files, which are reloaded automatically";
                        "side" => tls.side().name(), "subject" => expiry.subject, "hours_left" => left / 3600);
                    warned_at = Some(Instant::now());
                }
            }
        }
        sleep(limits::CERTIFICATES_EVERY).await;
    }
}
