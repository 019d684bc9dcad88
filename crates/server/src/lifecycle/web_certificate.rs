//! Loads the certificate for browsers, and keeps it current. This is separate from the node's own
//! certificate, whose renewal a bad file here must not hold up.

use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::threads;
use cirrus_tls::{Files, WebCertificate};

use crate::config::ServerConfig;
use crate::error::ServeError;

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the certificate in `tls.web_dir`, if that is set.
pub(crate) fn load(config: &ServerConfig) -> Result<Option<Arc<WebCertificate>>, ServeError> {
    let directory = &config.tls.web_dir;
    if directory.as_os_str().is_empty() {
        return Ok(None);
    }
    WebCertificate::load(Files::at(directory))
        .map(Some)
        .map_err(|error| ServeError::Security(format!("tls.web_dir: {error}")))
}

/// Reloads the files regularly, until the future is dropped. A lasting problem is logged once.
pub(crate) async fn follow(certificate: Arc<WebCertificate>) {
    let mut last_problem = None;
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;

        let outcome = reload(Arc::clone(&certificate)).await;
        match &outcome {
            Ok(true) => tracing::info!("reloaded the web certificate"),
            Err(problem) if last_problem.as_ref() != Some(problem) => {
                tracing::warn!(%problem, "cannot reload the web certificate; the previous \
                                          certificate stays in use");
            }
            Ok(false) | Err(_) => {}
        }
        last_problem = outcome.err();
    }
}

async fn reload(certificate: Arc<WebCertificate>) -> Result<bool, String> {
    threads::spawn_blocking(move || certificate.reload())
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}
