//! Guards against an embedded store whose disk does not outlast its container.
//!
//! Invariant: A pod does not start on a store that its next deploy would lose, unless that is confirmed.
//! Tested by `pod_without_a_volume_is_refused_until_that_is_confirmed`.

use std::sync::Arc;

use einmal::__private::environment::is_in_kubernetes;
use einmal::__private::{check_volume, volatile_directory};
use einmal::{DedupStore, SystemClock};

use super::failure::without_repeats;
use super::wiring::{STORE, Wiring};

/// Only on Kubernetes is such a disk certainly lost. Elsewhere, a container can be restarted for years.
pub(super) fn add_check(wiring: &mut Wiring) {
    if !is_in_kubernetes() || volatile_directory(&wiring.local).is_none() || is_in_development() {
        return;
    }
    let clock = wiring.clock.clone().unwrap_or_else(|| Arc::new(SystemClock));
    let check = check_volume(Arc::clone(&wiring.store), wiring.local.clone(), clock);
    wiring.checks.push((STORE.to_owned(), Box::pin(async move { check.await.map_err(without_repeats) })));
}

/// Tests and tutorials also run in pods, such as those of a CI runner or a development container. An image whose command
/// is `cargo run --release` is a deployment.
fn is_in_development() -> bool {
    cfg!(debug_assertions) && std::env::var_os("CARGO_MANIFEST_DIR").is_some()
}

/// Logs the messages that a volatile store still has at the end of a shutdown.
pub(super) async fn warn_of_loss(store: &dyn DedupStore) {
    let Some(directory) = store.local_state().and_then(volatile_directory) else { return };
    let Some(queues) = store.queue() else { return };
    for counts in queues.look().await.unwrap_or_default() {
        let dead_letters: u64 = counts.dead.values().sum();
        if counts.waiting > 0 || dead_letters > 0 {
            tracing::warn!(
                queue = counts.queue.as_str(),
                waiting = counts.waiting,
                dead_letters,
                path = %directory.display(),
                "these messages stay in the store, and are lost with the store's file system if this container is \
                 replaced or this machine restarts: move the store's directory to a persistent volume"
            );
        }
    }
}
