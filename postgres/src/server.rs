//! Identifies the server that a connection leads to, and reads the user's own settings on it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use einmal::__private::report_server;
use einmal::store::LocalState;
use tokio_postgres::{Client, Error};

use crate::durability::COMMIT_LEVEL;

/// An SQL expression that distinguishes a database from all others that exist, including its standbys. A restart
/// changes it too. It reads no table and computes no `numeric`, because an inbox checks it in each transaction.
pub(crate) const DATABASE: &str =
    "concat((date_part('epoch', pg_postmaster_start_time()) * 1000000)::int8, ' ', current_database())";

/// Returns an SQL expression that also distinguishes a database from an earlier one of the same name.
pub(crate) fn identity() -> String {
    format!("concat((SELECT oid FROM pg_database WHERE datname = current_database()), ' ', {DATABASE})")
}

/// Returns the value of [`DATABASE`] that is part of a value of [`identity`].
pub(crate) fn database_in(identity: &str) -> &str {
    identity.split_once(' ').map_or(identity, |(_, database)| database)
}

/// Returns an SQL expression for a timeout setting in milliseconds. It is NULL if the timeout is off or the server
/// lacks it.
pub(crate) fn timeout_millis(setting: &str) -> String {
    format!("(date_part('epoch', nullif(current_setting('{setting}', true), '0')::interval) * 1000)::int8")
}

/// An SQL condition that is true if the server should be told to notice a disconnected client during a statement. That
/// statement would otherwise keep its locks from the next replica. A server on Windows refuses the setting, and so does
/// PostgreSQL 14 anywhere but on Linux. A refusal would abort the handler's transaction.
pub const NEEDS_CLIENT_CHECK: &str =
    "current_setting('client_connection_check_interval', true) = '0' AND strpos(version(), 'linux') > 0";
/// The value of `client_connection_check_interval` in that case.
pub const CLIENT_CHECK_INTERVAL: &str = "1s";

/// Selects `lz4` for this session if the server has it, and nobody has chosen a method. With the default, `pglz`,
/// storing a large message takes much longer. A pooler, whose sessions are shared, ignores the option `einmal.store`.
const PREFER_LZ4: &str = "SELECT set_config(name, 'lz4', false) FROM pg_settings
    WHERE name = 'default_toast_compression' AND source = 'default' AND 'lz4' = ANY (enumvals)
        AND current_setting('einmal.store', true) = 'on'";

/// Speeds up large messages on a direct connection of the store's pool. A server may refuse that.
pub(crate) async fn prefer_lz4(client: &Client) {
    drop(client.batch_execute(PREFER_LZ4).await);
}

/// The server's identity and settings at the time a connection was opened. The timeouts are in milliseconds.
#[derive(Clone, Debug)]
pub(crate) struct ServerInfo {
    pub(crate) identity: Arc<str>,
    pub(crate) default_isolation: String,
    pub(crate) idle_timeout: Option<u128>,
    pub(crate) statement_timeout: Option<u128>,
    pub(crate) lock_timeout: Option<u128>,
    pub(crate) transaction_timeout: Option<u128>,
    pub(crate) needs_client_check: bool,
}

impl ServerInfo {
    /// Reads the settings. On a connection of the store's pool, this also pins `synchronous_commit`. A startup option
    /// could do that too, but it would hide the level set for the role or database.
    pub(crate) async fn read(client: &Client) -> Result<Self, Error> {
        let timeouts = [
            "idle_in_transaction_session_timeout",
            "statement_timeout",
            "lock_timeout",
            "transaction_timeout",
        ];
        let sql = format!(
            "SELECT {}, current_setting('default_transaction_isolation'), {}, ({NEEDS_CLIENT_CHECK}) IS TRUE,
            CASE current_setting('einmal.store', true) WHEN 'on' THEN set_config('synchronous_commit', {COMMIT_LEVEL}, false) END",
            identity(),
            timeouts.map(timeout_millis).join(", ")
        );
        let row = client.query_typed_one(&sql, &[]).await?;
        let millis = |index: usize| {
            row.try_get::<_, Option<i64>>(index)
                .map(|millis| millis.and_then(|millis| millis.try_into().ok()))
        };
        Ok(Self {
            identity: row.try_get::<_, &str>(0)?.into(),
            default_isolation: row.try_get(1)?,
            idle_timeout: millis(2)?,
            statement_timeout: millis(3)?,
            lock_timeout: millis(4)?,
            transaction_timeout: millis(5)?,
            needs_client_check: row.try_get(6)?,
        })
    }
}

/// The server that was reached last. Connections to any other are discarded, because after a switchover the old primary
/// may keep its sessions, and claims and commits must not go to different servers.
#[derive(Clone, Debug, Default)]
pub(crate) struct CurrentServer(Arc<Mutex<Reached>>);

#[derive(Debug, Default)]
struct Reached {
    identity: Arc<str>,
    /// `None` until the store exists.
    local: Option<LocalState>,
}

impl CurrentServer {
    fn lock(&self) -> MutexGuard<'_, Reached> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self) -> Arc<str> {
        Arc::clone(&self.lock().identity)
    }

    pub(crate) fn set(&self, identity: &Arc<str>) {
        let mut reached = self.lock();
        reached.identity = Arc::clone(identity);
        if let Some(local) = &reached.local {
            report_server(local, identity);
        }
    }

    /// Returns the state that the store's users share, once the store exists.
    pub(crate) fn local(&self) -> Option<LocalState> {
        self.lock().local.clone()
    }

    /// Tells the store's users about this server and each later one.
    pub(crate) fn report_to(&self, local: &LocalState) {
        let mut reached = self.lock();
        report_server(local, &reached.identity);
        reached.local = Some(local.clone());
    }
}
