//! Servers of a test's own, which it may kill.

use einmal_services::postgres::Cluster;
use einmal_services::{Service, address_or_skip, skip};
use tempfile::TempDir;

/// A new cluster in a folder of its own, not started yet; `None` after the test was written down as skipped.
/// The cluster comes last: so it is dropped, and with that ended, before its folder is gone.
pub(crate) fn cluster(test: &str) -> Option<(TempDir, Cluster)> {
    address_or_skip(Service::Postgres, test)?;
    let dir = einmal_services::server_folder().unwrap();
    let cluster = Cluster::make(dir.path()).unwrap();
    if cluster.is_none() {
        skip(test, Service::Postgres, ": of a test's own: install its programs");
    }
    Some((dir, cluster?))
}
