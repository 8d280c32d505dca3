//! [`CertificateAdvice`]: the cause of a certificate error, and whether a renewed certificate needs a restart.
//!
//! The advice is for logs, health and checks. It is not added to an error that a dead letter can store.

use std::fmt::Display;

use super::Tls;
use crate::logs::repeats::log_repeated;

/// The errors for a server whose root is not trusted. The second occurs if a new root has the name of the old one.
const UNTRUSTED_SERVER: [&str; 2] = ["UnknownIssuer", "BadSignature"];
/// The starts of the alerts with which a server refuses a client certificate, such as `CertificateExpired`.
const REFUSED_CLIENT: [&str; 5] =
    ["Certificate", "BadCertificate", "UnsupportedCertificate", "UnknownCA", "DecryptError"];

/// Explains the certificate errors of one connection's settings.
#[derive(Clone, Copy, Debug)]
pub struct CertificateAdvice {
    /// Without them, an untrusted server needs a setting, which only the adapter can name.
    has_own_roots: bool,
    roots_need_restart: bool,
    identity_needs_restart: bool,
}

impl CertificateAdvice {
    /// The advice for an adapter that never reads its certificates again.
    pub const READ_AT_STARTUP: Self =
        Self { has_own_roots: true, roots_need_restart: true, identity_needs_restart: true };

    /// Returns the advice for an adapter that reads the files of `tls` again.
    #[must_use]
    pub fn new(tls: &Tls) -> Self {
        let identity = tls.identity.as_ref();
        Self {
            has_own_roots: tls.authorities.is_some(),
            roots_need_restart: tls.authorities.as_ref().is_some_and(|roots| !roots.has_file()),
            identity_needs_restart: identity
                .is_some_and(|(certificate, key)| !certificate.has_file() || !key.has_file()),
        }
    }

    /// Returns the advice if `error` is one that a renewed certificate can fix. Most clients expose only the text of
    /// rustls's error.
    #[must_use]
    pub fn for_error(self, error: &dyn Display) -> Option<String> {
        let error = error.to_string();
        let contains = |start: &str, names: &[&str]| {
            names.iter().any(|name| error.contains(&format!("{start}: {name}")))
        };
        let (cause, needs_restart) = if contains("received fatal alert", &REFUSED_CLIENT) {
            let cause = "the server needs a client certificate that is valid now and whose issuer it trusts";
            (cause, self.identity_needs_restart)
        } else if self.has_own_roots && contains("invalid peer certificate", &UNTRUSTED_SERVER) {
            (
                "the trusted roots must include the one that has signed the server's certificate",
                self.roots_need_restart,
            )
        } else {
            return None;
        };
        let restart = if needs_restart {
            "; certificates are read at startup, so a renewed one needs a restart"
        } else {
            ""
        };
        Some(format!("{cause}{restart}"))
    }

    /// Formats `error`, followed by its advice if there is any.
    #[must_use]
    pub fn explain(self, error: &dyn Display) -> String {
        self.for_error(error).map_or_else(|| error.to_string(), |advice| format!("{error}; {advice}"))
    }

    /// Logs the advice, if there is any, for a caller whose error must stay as it is. `server` must have no secrets.
    pub fn log(self, server: &dyn Display, error: &dyn Display) {
        if let Some(advice) = self.for_error(error) {
            log_repeated!(warn, format_args!("{server} {advice}"); %server, "the TLS handshake failed: {advice}");
        }
    }
}
