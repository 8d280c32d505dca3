//! Tests of an inbox whose pool gets another login with `set_connect_options`.

use einmal::DedupStore;
use einmal_postgres::{Inbox, PostgresConfigBuilder, TxPool, inbox_with};
use einmal_services::postgres::Cluster;
use einmal_services::wait;
use sqlx::PgPool;
use sqlx::postgres::PgConnectOptions;
use tempfile::TempDir;

use crate::common::{WAIT_TIMEOUT, dedicated};

/// A server on which the roles `app` and `other` need their passwords, which are both `first`.
struct Server {
    cluster: Cluster,
    admin: PgPool,
    _dir: TempDir,
}

impl Server {
    async fn start(test: &str) -> Option<Self> {
        let (dir, cluster) = dedicated::cluster(test)?;
        let rules = "host all einmal 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 password\n";
        std::fs::write(dir.path().join("data/pg_hba.conf"), rules).unwrap();
        cluster.start(&[]).unwrap();
        let admin = PgPool::connect(&cluster.address()).await.unwrap();
        let server = Self { cluster, admin, _dir: dir };
        server.run("CREATE ROLE app SUPERUSER LOGIN PASSWORD 'first'").await;
        server.run("CREATE ROLE other SUPERUSER LOGIN PASSWORD 'first'").await;
        Some(server)
    }

    async fn run(&self, sql: &str) {
        sqlx::raw_sql(sql).execute(&self.admin).await.unwrap();
    }

    async fn set_password(&self, role: &str, password: &str) {
        self.run(&format!("ALTER ROLE {role} PASSWORD '{password}'")).await;
    }

    fn login(&self, user: &str, password: &str) -> PgConnectOptions {
        self.cluster.address().parse::<PgConnectOptions>().unwrap().username(user).password(password)
    }

    async fn pool(&self) -> PgPool {
        PgPool::connect_with(self.login("app", "first")).await.unwrap()
    }

    /// Ends the store's connections, and waits until it works on a new one.
    async fn reconnect(&self, store: &impl DedupStore) {
        self.run(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE application_name = 'einmal'",
        )
        .await;
        wait::until_async("a new connection", WAIT_TIMEOUT, async || match store.stats().await {
            Ok(_) => true,
            Err(error) if error.to_string().contains("28P01") => panic!("the login was refused: {error}"),
            Err(_) => false,
        })
        .await;
    }
}

async fn open<P: TxPool>(pool: P) -> Inbox<P> {
    open_with(pool, std::convert::identity).await
}

async fn open_with<P: TxPool>(
    pool: P,
    configure: fn(PostgresConfigBuilder) -> PostgresConfigBuilder,
) -> Inbox<P> {
    Box::pin(inbox_with(pool, configure)).await.unwrap()
}

async fn check_renewals(server: &Server, store: &impl DedupStore, renew: impl Fn(&str)) {
    for password in ["token?a=b%2F&c=d +\\", "line\n", "first"] {
        server.set_password("app", password).await;
        renew(password);
        server.reconnect(store).await;
    }
}

#[tokio::test]
async fn store_uses_the_renewed_password_of_its_pool() {
    let Some(server) = Server::start("store_uses_the_renewed_password_of_its_pool").await else { return };
    let pool = server.pool().await;
    let renew = |password: &str| pool.set_connect_options(server.login("app", password));
    check_renewals(&server, &open(pool.clone()).await, renew).await;
    #[cfg(feature = "sea-orm-1")]
    check_renewals(&server, &open(sea_orm::DatabaseConnection::from(pool.clone())).await, renew).await;
    #[cfg(feature = "sqlx-0_9")]
    {
        let options = server.cluster.address().parse::<sqlx_0_9::postgres::PgConnectOptions>().unwrap();
        let login = |password: &str| options.clone().username("app").password(password);
        let pool = sqlx_0_9::PgPool::connect_with(login("first")).await.unwrap();
        let renew = |password: &str| pool.set_connect_options(login(password));
        check_renewals(&server, &open(pool.clone()).await, renew).await;
    }
}

#[tokio::test]
async fn store_keeps_its_last_password_when_the_pool_changes_its_user_or_address() {
    let test = "store_keeps_its_last_password_when_the_pool_changes_its_user_or_address";
    let Some(server) = Server::start(test).await else { return };
    let pool = server.pool().await;
    let store = open(pool.clone()).await;
    server.set_password("app", "second").await;
    pool.set_connect_options(server.login("app", "second"));
    // The store's connections stay open until the pool has another login.
    store.stats().await.unwrap();

    server.set_password("other", "foreign").await;
    let foreign = server.login("app", "foreign");
    for options in [
        foreign.clone().username("other"),
        foreign.clone().host("localhost"),
        foreign.clone().port(einmal_services::free_port().unwrap()),
        foreign.database("template1"),
    ] {
        pool.set_connect_options(options);
        server.reconnect(&store).await;
    }
}

#[tokio::test]
async fn store_with_its_own_password_or_user_ignores_the_pools_password() {
    let test = "store_with_its_own_password_or_user_ignores_the_pools_password";
    let Some(server) = Server::start(test).await else { return };
    let pool = server.pool().await;
    let with_password = open_with(pool.clone(), |config| config.password("first")).await;
    let with_user = open_with(pool.clone(), |config| config.user("other")).await;
    pool.set_connect_options(server.login("app", "second"));
    server.reconnect(&with_password).await;
    server.reconnect(&with_user).await;
}

#[tokio::test]
async fn pool_with_an_empty_password_or_none_connects() {
    let Some(server) = Server::start("pool_with_an_empty_password_or_none_connects").await else { return };
    open(server.admin.clone()).await;
    open(PgPool::connect_with(server.login("einmal", "")).await.unwrap()).await;
}
