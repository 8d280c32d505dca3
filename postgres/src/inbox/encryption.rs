//! Refuses a store whose own connections are unencrypted, while those of the user's pool are encrypted.

use std::io::{Write, stderr};

use einmal::__private::{advisory, log_early};
use einmal::{StoreError, StoreErrorKind};
use futures_util::TryFutureExt;
use tracing::subscriber::NoSubscriber;

use super::errors::explain;
use super::{Inbox, TxPool};
use crate::address::PlainText;
use crate::optional::TIME_LIMIT;
use crate::tls::{ENABLE_FEATURE, OWN_ADDRESS};

const IS_ENCRYPTED: &str = "SELECT 1 FROM pg_stat_ssl WHERE pid = pg_backend_pid() AND ssl";
const IS_PLAIN: &str = "SELECT NOT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";

/// Fails only if the server confirms the difference, and never on loopback, because the connections stay on this
/// machine. A role or a server may lack `pg_stat_ssl`, so this consumes `tx`, which such an error aborts.
pub(super) async fn check<P: TxPool>(inbox: &Inbox<P>, mut tx: P::Tx) -> Result<(), StoreError> {
    let store = &inbox.store.inner.connections;
    let Some(cause) = store.plain_text else { return Ok(()) };
    let encrypted = P::execute(&mut tx, IS_ENCRYPTED, &[]).map_err(|error| explain::<P>(&error));
    let encrypted = advisory("encryption", TIME_LIMIT, encrypted).await;
    if encrypted.is_ok() {
        drop(tx)
    } else {
        inbox.abandon(tx)
    }
    let is_plain = store.value::<bool>(IS_PLAIN).map_err(|failure| failure.error);
    let is_certain = encrypted == Ok(1) && advisory("encryption", TIME_LIMIT, is_plain).await == Ok(true);
    let Some(message) = message(cause, is_certain, store.pooler) else { return Ok(()) };
    if is_certain && cause != PlainText::Loopback {
        return Err(StoreError::new(StoreErrorKind::Misuse, message));
    }
    log_early!(WARN; "{message}");
    // A service installs its subscriber only when it runs, after its store was opened.
    if tracing::dispatcher::get_default(|current| current.is::<NoSubscriber>()) {
        let _ = writeln!(stderr(), "warning: {message}");
    }
    Ok(())
}

fn message(cause: PlainText, is_certain: bool, has_pooler: bool) -> Option<String> {
    const FOUND: &str = "your pool's connections to PostgreSQL are encrypted, but the store's own are not";
    // In the pool's own address, that mode would also turn off the application's encryption.
    let opt_out = format!("On a trusted network, call {OWN_ADDRESS} with `sslmode=disable` in `url`");
    match cause {
        PlainText::Loopback if is_certain => {
            let feature =
                if cfg!(feature = "tls") { String::new() } else { format!("{ENABLE_FEATURE}, and ") };
            Some(format!(
                "{FOUND}, because it does not try TLS on a loopback address. If that address is a tunnel or needs TLS for \
                 another reason, {feature}call {OWN_ADDRESS} with `sslmode=verify-ca&sslrootcert=<the server's root \
                 certificate>` in `url`. Otherwise, `sslmode=disable` ends this warning"
            ))
        }
        PlainText::NoFeature if is_certain => Some(format!("{FOUND}: {ENABLE_FEATURE}. {opt_out}")),
        // Behind a pooler, the server sees only the pooler's connections.
        PlainText::NoFeature if has_pooler => Some(format!(
            "the store's own connections to the PostgreSQL pooler are not encrypted, even if your pool's are: \
             {ENABLE_FEATURE}. On a trusted network, `sslmode=disable` ends this warning"
        )),
        PlainText::Fallback if is_certain => Some(format!(
            "{FOUND}, because the server has refused its TLS handshake or its encrypted login: add `sslmode=require` to \
             the address, which forbids that fallback and shows the cause. {opt_out}"
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_without_tls_is_reported_beside_an_encrypted_pool_or_behind_a_pooler() {
        let names_feature = |is_certain, has_pooler| {
            message(PlainText::NoFeature, is_certain, has_pooler).map(|text| text.contains("`postgres-tls`"))
        };
        assert_eq!(names_feature(true, false), Some(true));
        assert_eq!(names_feature(false, true), Some(true));
        assert_eq!(names_feature(false, false), None);
        assert_eq!(message(PlainText::Loopback, false, true), None);
        assert_eq!(message(PlainText::Fallback, false, true), None);
    }
}
