//! [`RenewingTls`]: a TLS configuration that follows its certificate files.
//!
//! A renewal never weakens verification or stops new connections: content that can't be used leaves the last good
//! content in use. The roots and the client's identity are renewed independently, so that a fault in one does not let the
//! other expire.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use super::pem::Pem;
use super::{Tls, rustls_config};
use crate::error::InvalidSetting;
use crate::logs::repeats::log_repeated;

/// An adapter's TLS configuration `T`, which is rebuilt when the content of a file has changed. Clones share it.
#[derive(Clone)]
pub struct RenewingTls<T>(Arc<Mutex<State<T>>>);

type Build<T> = Box<dyn Fn(&Tls) -> Result<T, InvalidSetting> + Send>;

struct State<T> {
    /// The certificates from which `config` was built.
    tls: Tls,
    config: T,
    build: Build<T>,
}

impl<T: Clone> RenewingTls<T> {
    /// Starts with `config`, which was built from `tls`. `build` must refuse a key that does not match its certificate.
    pub fn new(
        tls: Tls,
        config: T,
        build: impl Fn(&Tls) -> Result<T, InvalidSetting> + Send + 'static,
    ) -> Self {
        Self(Arc::new(Mutex::new(State { tls, config, build: Box::new(build) })))
    }

    /// Reads the files, and returns the configuration for a new connection.
    #[must_use]
    pub fn current(&self) -> T {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.renew();
        state.config.clone()
    }
}

impl<T> State<T> {
    fn renew(&mut self) {
        let present = Tls {
            authorities: self.tls.authorities.as_ref().map(present_roots),
            identity: self
                .tls
                .identity
                .as_ref()
                .map(|(certificate, key)| (present(certificate), present(key))),
            ..self.tls.clone()
        };
        let Err(error) = self.switch_to(&present) else { return };
        // The roots are known to be usable, so only the identity has failed.
        let _ = self.switch_to(&Tls { identity: self.tls.identity.clone(), ..present.clone() });
        warn_unusable(&changed_settings(&self.tls, &present), &error);
    }

    fn switch_to(&mut self, tls: &Tls) -> Result<(), InvalidSetting> {
        let settings = changed_settings(&self.tls, tls);
        if settings.is_empty() {
            return Ok(());
        }
        tls.check(None)?;
        self.config = (self.build)(tls)?;
        self.tls = tls.clone();
        // Each consumer and destination of a service has a configuration of its own.
        log_repeated!(info, settings; settings, "new connections use the renewed certificate files");
        Ok(())
    }
}

/// Returns the present content of the file of `last_good`, if it can be read.
fn present(last_good: &Pem) -> Pem {
    last_good.read_again().unwrap_or_else(|error| {
        warn_unusable(
            last_good.setting().unwrap_or_default(),
            &format_args!("the file can't be read: {error}"),
        );
        last_good.clone()
    })
}

/// Like [`present`], but requires a usable root. With the system's roots added, a configuration could be built without.
fn present_roots(last_good: &Pem) -> Pem {
    let roots = present(last_good);
    if roots == *last_good || rustls_config::has_usable_root(roots.text()) {
        return roots;
    }
    warn_unusable(
        last_good.setting().unwrap_or_default(),
        &"the file is empty or has a malformed certificate",
    );
    last_good.clone()
}

/// Lists the settings whose files have different content in `old` and `new`.
fn changed_settings(old: &Tls, new: &Tls) -> String {
    let changed = parts(old).zip(parts(new)).filter(|(old, new)| old != new);
    let mut settings: Vec<_> = changed.filter_map(|(old, _)| old.setting()).collect();
    // One file can have both the certificate and the key.
    settings.dedup();
    settings.join(", ")
}

fn parts(tls: &Tls) -> impl Iterator<Item = &Pem> {
    tls.authorities.iter().chain(tls.identity.iter().flat_map(|(certificate, key)| [certificate, key]))
}

fn warn_unusable(settings: &str, problem: &dyn fmt::Display) {
    log_repeated!(
        warn, format_args!("{settings}: {problem}");
        settings,
        %problem,
        "a certificate file can't be used, so Einmal's new connections use its last good content; unless a renewal is in \
         progress, repair the file now, because a restart and any pool of your own need it"
    );
}

impl<T> fmt::Debug for RenewingTls<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RenewingTls")
    }
}
