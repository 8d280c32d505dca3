//! Dedicated PostgreSQL servers for tests that kill or reconfigure them.

use einmal_services::postgres::Cluster;
use einmal_services::{Service, address_or_skip, skip};
use tempfile::TempDir;

/// Creates a cluster in its own folder, without starting it. Returns `None` after the test was recorded as skipped.
///
/// The cluster is last in the tuple, so that a destructuring `let` stops it before the folder is deleted.
pub(crate) fn cluster(test: &str) -> Option<(TempDir, Cluster)> {
    address_or_skip(Service::Postgres, test)?;
    let dir = einmal_services::server_folder().unwrap();
    let cluster = Cluster::make(dir.path()).unwrap();
    if cluster.is_none() {
        skip(test, Service::Postgres, ": this test starts its own server, so install the server binaries");
    }
    Some((dir, cluster?))
}

/// Creates a standby of `primary` without starting it, so that it lacks all later writes.
pub(crate) fn standby(primary: &Cluster) -> (TempDir, Cluster) {
    let dir = einmal_services::server_folder().unwrap();
    let standby = primary.standby(dir.path()).unwrap();
    (dir, standby)
}
