//! Tests the pool options for the application's own queries, whose connections Einmal can't close.

use std::time::Duration;

use einmal_services::Url;
use einmal_services::proxy::{Proxy, Tripwire};
use einmal_test_support::service::until;
use sqlx::Executor;

use super::Database;
use super::pool_options::pool_options;

#[tokio::test]
async fn pool_options_close_the_silent_connection_of_a_cancelled_query() {
    let Some(database) = Database::create().await else { return };
    let (Url { host, port, .. }, wire) = (Url::parse(&database.url).unwrap(), Tripwire::default());
    let (upstream, hooks) = (format!("{host}:{}", port.unwrap()), wire.clone());
    let proxy = Proxy::start_with_hook(&upstream, move |_| hooks.hook()).await.unwrap();
    let url = database.url.replace(&upstream, &proxy.address().to_string());
    let pool = pool_options(Duration::from_secs(1)).max_connections(1).connect_lazy(&url).unwrap();
    wire.arm(&["SELECT"]);
    tokio::select! {
        response = pool.execute("SELECT") => panic!("{response:?}"),
        () = until("the connection to go silent", || wire.has_fired()) => {}
    }
    until("the connection to be closed", || proxy.silent() == 0).await;
    pool.execute("SELECT").await.unwrap();
    database.remove().await;
}
