//! Reads the values that change when the store is restored from a backup, or moves to another server.

use std::collections::BTreeMap;
use std::sync::Arc;

use einmal::__private::report_database_identity;
use einmal::check::Finding;
use einmal::store::LocalState;
use tokio::sync::Mutex;

use crate::config::Names;
use crate::error::CallError;
use crate::pool::Connections;

/// The names are stored, so they must not change. Each has its own statement, because a hosted service may refuse it.
const VALUES: [(&str, &str); 4] = [
    ("system identifier", "SELECT system_identifier::text FROM pg_control_system()"),
    // The control file has a new timeline only after the next checkpoint.
    ("timeline", "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)"),
    ("database OID", "SELECT oid::text FROM pg_database WHERE datname = current_database()"),
    ("table OID", "SELECT to_regclass('@@records')::oid::text"),
];

#[derive(Debug)]
pub(crate) struct IdentityReader {
    local: LocalState,
    /// The server whose values were read last.
    server: Mutex<Option<Arc<str>>>,
}

impl IdentityReader {
    pub(crate) fn new(local: &LocalState) -> Self {
        Self { local: local.clone(), server: Mutex::default() }
    }

    /// Reports the values once for each server that the store reaches.
    pub(crate) async fn check(&self, connections: &Connections, names: &Names) -> Result<(), CallError> {
        let mut last = self.server.lock().await;
        let server = Some(connections.current_server.get());
        if *last == server {
            return Ok(());
        }
        report_database_identity(&self.local, read(connections, names).await?.0);
        *last = server;
        Ok(())
    }
}

/// Reports the restore check as unchecked if the server refuses some of the values.
pub(crate) async fn finding(connections: &Connections, names: &Names) -> Result<Option<Finding>, CallError> {
    let (_, refused) = read(connections, names).await?;
    Ok((!refused.is_empty()).then(|| {
        let found =
            format!("the server does not show its {}, so a restore may go unreported", refused.join(" or "));
        Finding::unchecked("restore", found, "")
    }))
}

/// Returns the values, and the names of those that the server refuses.
async fn read(
    connections: &Connections,
    names: &Names,
) -> Result<(BTreeMap<String, String>, Vec<&'static str>), CallError> {
    let mut identity = BTreeMap::new();
    let mut refused = Vec::new();
    for (name, sql) in VALUES {
        match connections.value::<Option<String>>(&names.render(sql)).await {
            Ok(value) => identity.extend(value.map(|value| (name.to_owned(), value))),
            Err(failure) if failure.is_refusal() => refused.push(name),
            Err(failure) => return Err(failure),
        }
    }
    Ok((identity, refused))
}
