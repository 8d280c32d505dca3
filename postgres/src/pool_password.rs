//! The password of the user's pool, which the application may renew while the store runs.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// Returns the password for a new connection. Unlike a [`Password`](einmal::Password), it may be absent, and is passed
/// on byte for byte, as the pool does.
#[derive(Clone)]
pub(crate) struct PoolPassword(Arc<AssertUnwindSafe<ReadPassword>>);

type ReadPassword = Box<dyn Fn() -> Option<String> + Send + Sync>;

impl PoolPassword {
    /// Follows the password in the pool's `current` options. The store always connects with the user and the address
    /// of `first`, so while the pool has others, the last password that was read with the first ones applies.
    #[cfg(any(feature = "sqlx-0_8", feature = "sqlx-0_9"))]
    pub(crate) fn follow<O: Send + Sync + 'static>(
        first: Arc<O>,
        current: impl Fn() -> Arc<O> + Send + Sync + 'static,
        has_same_login: fn(&O, &O) -> bool,
        password_of: impl Fn(&O) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        let last = std::sync::Mutex::new((Arc::clone(&first), password_of(&first)));
        let read = move || {
            let (last_options, password) =
                &mut *last.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            let options = current();
            if Arc::ptr_eq(&options, last_options) {
                return password.clone();
            }
            if has_same_login(&first, &options) {
                *password = password_of(&options);
            } else if has_same_login(&first, last_options) {
                tracing::warn!(
                    "the pool has a new user or address, but the store's own connections keep the old one and its \
                     last password; restart the service before that login expires"
                );
            }
            *last_options = options;
            password.clone()
        };
        Self(Arc::new(AssertUnwindSafe(Box::new(read))))
    }

    pub(crate) fn get(&self) -> Option<String> {
        (self.0.0)()
    }
}
