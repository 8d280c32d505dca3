//! The password of the user's pool, which the application may renew while the store runs.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// Returns the password for a new connection. Unlike a [`Password`](einmal::Password), it may be absent, and is passed
/// on byte for byte, as the pool does.
#[derive(Clone)]
pub(crate) struct PoolPassword(Arc<AssertUnwindSafe<ReadPassword>>);

type ReadPassword = Box<dyn Fn() -> Option<String> + Send + Sync>;

impl PoolPassword {
    /// Follows the password that `read` returns together with the pool's user and address. While those differ from
    /// the first ones, with which the store still connects, the last password that was read with them applies.
    #[cfg(any(feature = "sqlx-0_8", feature = "sqlx-0_9"))]
    pub(crate) fn follow<L>(read: impl Fn() -> (L, Option<String>) + Send + Sync + 'static) -> Self
    where
        L: PartialEq + Send + Sync + 'static,
    {
        let (first_login, password) = read();
        let last = std::sync::Mutex::new(password);
        let current = move || {
            let mut last = last.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            let (login, password) = read();
            if login == first_login {
                *last = password;
            }
            last.clone()
        };
        Self(Arc::new(AssertUnwindSafe(Box::new(current))))
    }

    pub(crate) fn get(&self) -> Option<String> {
        (self.0.0)()
    }
}
