//! Tests of an inbox beside an encrypted pool.
//!
//! The clients may be built without TLS, so `openssl s_client` encrypts a pool's connections.

use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};

use einmal::StoreError;
use einmal_postgres::{Inbox, PostgresConfig, PostgresStore, TxPool, inbox};
use einmal_services::postgres::{Cluster, Programs};
use einmal_test_support::logs::Logs;
use tempfile::TempDir;
use tracing::instrument::WithSubscriber;

use crate::common::dedicated;

const REPORT: &str = "are encrypted, but the store's own are not";

/// Starts a server with a self-signed certificate for `localhost`, whose path is returned too. It admits the role
/// `plain` only without TLS.
fn server(test: &str, constraints: &str) -> Option<(TempDir, Cluster, String)> {
    let (dir, server) = dedicated::cluster(test)?;
    let [pem, key] = ["server.pem", "server.key"].map(|name| dir.path().join(name).display().to_string());
    let made = Command::new("openssl")
        .args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=einmal".split(' '))
        .args(["-addext", &format!("basicConstraints=critical,{constraints}")])
        .args(["-addext", "subjectAltName=DNS:localhost", "-keyout", &key, "-out", &pem])
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    Programs::find().unwrap().chown_dir(key.as_ref()).unwrap();
    let rules = "host all einmal 127.0.0.1/32 trust\nhostnossl all plain 127.0.0.1/32 trust\n";
    std::fs::write(dir.path().join("data/pg_hba.conf"), rules).unwrap();
    server.start(&["ssl=on", &format!("ssl_cert_file={pem}"), &format!("ssl_key_file={key}")]).unwrap();
    Some((dir, server, pem))
}

/// Returns an address whose connections reach the server on `port` encrypted. Each tunnel ends with the server.
fn tunnel(port: u16) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("postgres://einmal@{}/postgres?sslmode=disable", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for socket in listener.incoming().map(|socket| OwnedFd::from(socket.unwrap())) {
            let mut client = Command::new("openssl");
            client.args([
                "s_client",
                "-quiet",
                "-starttls",
                "postgres",
                "-connect",
                &format!("127.0.0.1:{port}"),
            ]);
            client.stdin(socket.try_clone().unwrap()).stdout(socket).stderr(Stdio::null());
            std::thread::spawn(move || client.status());
        }
    });
    address
}

/// Returns a pool that shows the address `$url`, and whose only connection was opened through `$tunnel`.
macro_rules! pool {
    ($sqlx:ident, $tunnel:expr, $url:expr) => {{
        let pool = $sqlx::postgres::PgPoolOptions::new().max_connections(1).connect($tunnel).await.unwrap();
        pool.set_connect_options($url.parse().unwrap());
        pool
    }};
}

/// Returns the log lines of a start about encryption.
async fn reports<P: TxPool>(start: impl Future<Output = Result<Inbox<P>, StoreError>>) -> Vec<String> {
    // With a single subscriber in the process, `tracing` disables an event that another thread reaches first.
    let (logs, _second) = (Logs::default(), Logs::default().subscriber(tracing::Level::WARN));
    Box::pin(start).with_subscriber(logs.subscriber(tracing::Level::WARN)).await.unwrap();
    logs.lines(&["encrypted"])
}

async fn store(address: &str) -> PostgresStore {
    PostgresStore::migrate_and_connect(PostgresConfig::new(address).unwrap()).await.unwrap()
}

#[tokio::test]
async fn unencrypted_store_beside_an_encrypted_pool_is_reported_with_a_remedy_that_works() {
    const TEST: &str = "unencrypted_store_beside_an_encrypted_pool_is_reported_with_a_remedy_that_works";
    const ADDRESSES: &str = "EINMAL_TEST_POOL_ADDRESSES";
    if let Ok(addresses) = std::env::var(ADDRESSES) {
        let (tunnel, url) = addresses.split_once(' ').unwrap();
        Box::pin(inbox(pool!(sqlx, tunnel, url))).await.unwrap();
        return;
    }
    let Some((_dir, server, pem)) = server(TEST, "CA:FALSE") else { return };
    let (tunnel, url) = (&tunnel(server.port()), &server.address());
    let assert_reported = |lines: Vec<String>| {
        let parts = ["WARN", REPORT, "loopback", "`sslmode=verify-ca&sslrootcert="];
        assert!(lines.len() == 1 && parts.iter().all(|part| lines[0].contains(part)), "{lines:?}");
        assert_eq!(lines[0].contains("`postgres-tls`"), !cfg!(feature = "tls"));
    };
    assert_reported(reports(inbox(pool!(sqlx, tunnel, url))).await);
    #[cfg(feature = "sqlx-0_9")]
    assert_reported(reports(inbox(pool!(sqlx_0_9, tunnel, url))).await);
    #[cfg(feature = "sea-orm-1")]
    assert_reported(reports(inbox(sea_orm::DatabaseConnection::from(pool!(sqlx, tunnel, url)))).await);
    #[cfg(feature = "diesel-async")]
    {
        use diesel_async::pooled_connection::{AsyncDieselConnectionManager, deadpool::Pool};
        let manager = AsyncDieselConnectionManager::<diesel_async::AsyncPgConnection>::new(tunnel);
        let pool = Pool::builder(manager).build().unwrap();
        let pool = einmal_postgres::DieselPool::new(pool, async |pool| pool.get().await);
        assert_reported(reports(Inbox::new(store(url).await, pool)).await);
    }

    // This child process has no subscriber, like a service before `run`.
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", &format!("pool_tls::{TEST}")]).env(ADDRESSES, format!("{tunnel} {url}"));
    let output = child.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stderr).matches(REPORT).count(), 1, "{output:?}");

    assert_eq!(
        reports(inbox(pool!(sqlx, &format!("{url}?sslmode=disable"), url))).await,
        [""; 0],
        "the pool is not encrypted either"
    );
    let beside_pool =
        async |address: &str| reports(Inbox::new(store(address).await, pool!(sqlx, tunnel, url))).await;
    assert_eq!(beside_pool(&format!("{url}?sslmode=disable")).await, [""; 0]);
    if cfg!(feature = "tls") {
        assert_eq!(beside_pool(&format!("{url}?sslmode=verify-ca&sslrootcert={pem}")).await, [""; 0]);
    }
}

#[tokio::test]
async fn unencrypted_store_on_another_host_is_refused_beside_an_encrypted_pool() {
    let test = "unencrypted_store_on_another_host_is_refused_beside_an_encrypted_pool";
    let Some((_dir, server, _)) = server(test, "CA:FALSE") else { return };
    let (tunnel, url) = (&tunnel(server.port()), &server.address());
    let plain_pool = pool!(sqlx, &format!("{url}?sslmode=disable"), url);
    sqlx::query("CREATE ROLE plain SUPERUSER LOGIN").execute(&plain_pool).await.unwrap();
    // With `hostaddr`, the host's name is not resolved.
    let remote = async |login: &str| {
        store(&format!("host=db.test hostaddr=127.0.0.1 port={} dbname=postgres {login}", server.port()))
            .await
    };

    let start = Box::pin(Inbox::new(remote("user=plain").await, pool!(sqlx, tunnel, url)));
    let error = start.await.map(drop).unwrap_err().to_string();
    let remedy = if cfg!(feature = "tls") { "`sslmode=require`" } else { "`postgres-tls`" };
    assert!(error.contains(REPORT) && error.contains(remedy), "{error}");
    assert!(error.find(remedy) < error.find("`sslmode=disable`"), "{error}");

    assert_eq!(reports(Inbox::new(remote("user=plain").await, plain_pool)).await, [""; 0]);
    let beside_pool =
        async |login: &str| reports(Inbox::new(remote(login).await, pool!(sqlx, tunnel, url))).await;
    assert_eq!(beside_pool("user=plain sslmode=disable").await, [""; 0]);
    if cfg!(feature = "tls") {
        assert_eq!(beside_pool("user=einmal").await, [""; 0]);
    }
}

#[tokio::test]
async fn pool_that_requires_tls_gets_the_next_change_in_each_error() {
    let test = "pool_that_requires_tls_gets_the_next_change_in_each_error";
    let Some((_dir, server, pem)) = server(test, "CA:FALSE") else { return };
    let tunnel = &tunnel(server.port());
    let start = async |host: &str, root: &str| {
        let url = format!("postgres://einmal@{host}:{}/postgres?sslmode=require{root}", server.port());
        Box::pin(inbox(pool!(sqlx, tunnel, url))).await.map(drop).map_err(|error| error.to_string())
    };
    let error = start("localhost", "").await.unwrap_err();
    assert!(error.contains("add `sslrootcert=<file>`") && !error.contains("Inbox::new"), "{error}");
    assert_eq!(error.contains("`postgres-tls` of einmal-app"), !cfg!(feature = "tls"), "{error}");
    if cfg!(feature = "tls") {
        let root = format!("&sslrootcert={pem}");
        let error = start("127.0.0.1", &root).await.unwrap_err();
        assert!(
            error.contains("a name that is in the certificate") && error.contains("localhost"),
            "{error}"
        );
        start("localhost", &root).await.unwrap();
    }
}

/// `openssl req -x509` creates such a certificate by default.
#[cfg(feature = "tls")]
#[tokio::test]
async fn certificate_of_an_authority_is_refused_with_the_options_that_replace_it() {
    let test = "certificate_of_an_authority_is_refused_with_the_options_that_replace_it";
    let Some((_dir, server, pem)) = server(test, "CA:TRUE") else { return };
    let url = format!("{}?sslmode=require&sslrootcert={pem}", server.address());
    let error = Box::pin(inbox(pool!(sqlx, &tunnel(server.port()), url))).await.unwrap_err().to_string();
    assert!(error.contains("-addext basicConstraints=critical,CA:FALSE"), "{error}");
}
