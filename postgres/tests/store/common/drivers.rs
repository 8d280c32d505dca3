//! Every supported client behind one trait, so that a test is written once.

use einmal::TransactionalStore;
use einmal_postgres::{PostgresConfig, PostgresStore, migrate};

use super::ledger::Sql;

/// The number of connections that handlers have.
pub(crate) const POOL_SIZE: usize = 4;

pub(crate) trait Driver {
    type Store: TransactionalStore<Tx: Sql> + Clone;
    /// How many connections one consumer may use. One stays free for other consumers, and in a pool that the
    /// application shares, another for the application.
    const USABLE_CONNECTIONS: usize = POOL_SIZE - 2;
    /// Whether the store can tell when a handler sends its first statement.
    const SEES_FIRST_STATEMENT: bool = true;
    /// Whether the store can find the SQLSTATE if the handler's error type hides the client's.
    const REVEALS_HIDDEN_SQLSTATE: bool = true;

    async fn wrap(store: PostgresStore, address: &str) -> Self::Store;

    /// Migrates the default schema and opens it.
    async fn open(address: &str) -> Self::Store {
        let config = PostgresConfig::builder(address).tx_connections(POOL_SIZE).build().unwrap();
        migrate(&config).await.unwrap();
        Self::wrap(PostgresStore::connect(config).await.unwrap(), address).await
    }
}

pub(crate) struct TokioPostgres;

impl Driver for TokioPostgres {
    type Store = PostgresStore;
    const USABLE_CONNECTIONS: usize = POOL_SIZE - 1;

    async fn wrap(store: PostgresStore, _: &str) -> PostgresStore {
        store
    }
}

macro_rules! sqlx_driver {
    ($name:ident, $feature:literal, $sqlx:ident) => {
        #[cfg(feature = $feature)]
        pub(crate) struct $name;

        #[cfg(feature = $feature)]
        impl Driver for $name {
            type Store = einmal_postgres::Inbox<$sqlx::PgPool>;
            const SEES_FIRST_STATEMENT: bool = false;

            async fn wrap(store: PostgresStore, address: &str) -> Self::Store {
                let options =
                    $sqlx::postgres::PgPoolOptions::new().max_connections(POOL_SIZE.try_into().unwrap());
                einmal_postgres::Inbox::new(store, options.connect(address).await.unwrap()).await.unwrap()
            }
        }
    };
}

sqlx_driver!(Sqlx08, "sqlx-0_8", sqlx);
sqlx_driver!(Sqlx09, "sqlx-0_9", sqlx_0_9);

/// Only the long suite enables both versions. The short suite tests SeaORM in `tests/clients`.
#[cfg(all(feature = "sea-orm-1", feature = "sea-orm-2"))]
mod with_sea_orm {
    use einmal_postgres::{Inbox, PostgresStore, TxPool};

    use super::{Driver, POOL_SIZE, Sql};

    macro_rules! driver {
        ($orm:ident) => {
            impl Driver for $orm::Database {
                type Store = Inbox<$orm::DatabaseConnection>;
                const SEES_FIRST_STATEMENT: bool = false;

                async fn wrap(store: PostgresStore, address: &str) -> Self::Store {
                    let mut options = $orm::ConnectOptions::new(address);
                    options.max_connections(POOL_SIZE.try_into().unwrap());
                    Inbox::new(store, Self::connect(options).await.unwrap()).await.unwrap()
                }
            }

            #[async_trait::async_trait]
            impl Sql for $orm::DatabaseTransaction {
                async fn run(&mut self, sql: String) -> Result<(), einmal::Failure> {
                    Ok(<$orm::DatabaseConnection as TxPool>::execute(self, &sql, &[]).await.map(drop)?)
                }
            }
        };
    }

    driver!(sea_orm);
    driver!(sea_orm_2);

    #[tokio::test]
    async fn inbox_guarantees_hold() {
        async fn check<D: Driver>() {
            let Some(ledger) = crate::common::ledger::Ledger::create().await else { return };
            let inbox = D::wrap(ledger.schema.store().await, ledger.schema.address()).await;
            crate::clients::assert_inbox_guarantees(&ledger, inbox).await;
        }
        check::<sea_orm::Database>().await;
        check::<sea_orm_2::Database>().await;
    }
}

#[cfg(feature = "diesel-async")]
pub(crate) struct Diesel;

#[cfg(feature = "diesel-async")]
impl Driver for Diesel {
    type Store = einmal_postgres::Inbox<einmal_postgres::DieselPool>;
    const REVEALS_HIDDEN_SQLSTATE: bool = false;

    async fn wrap(store: PostgresStore, address: &str) -> Self::Store {
        use diesel_async::pooled_connection::{AsyncDieselConnectionManager, deadpool::Pool};

        let manager = AsyncDieselConnectionManager::<diesel_async::AsyncPgConnection>::new(address);
        let pool = Pool::builder(manager).max_size(POOL_SIZE).build().unwrap();
        let pool = einmal_postgres::DieselPool::new(pool, async |pool| pool.get().await).max_size(POOL_SIZE);
        einmal_postgres::Inbox::new(store, pool).await.unwrap()
    }
}

/// Turns each `async fn name<D: Driver>()` into one test per client.
macro_rules! test_every_driver {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            use crate::common::drivers;

            #[tokio::test]
            async fn tokio_postgres() {
                super::$name::<drivers::TokioPostgres>().await;
            }

            #[cfg(feature = "sqlx-0_8")]
            #[tokio::test]
            async fn sqlx_0_8() {
                super::$name::<drivers::Sqlx08>().await;
            }

            #[cfg(feature = "sqlx-0_9")]
            #[tokio::test]
            async fn sqlx_0_9() {
                super::$name::<drivers::Sqlx09>().await;
            }

            #[cfg(all(feature = "sea-orm-1", feature = "sea-orm-2"))]
            #[tokio::test]
            async fn sea_orm_1() {
                super::$name::<sea_orm::Database>().await;
            }

            #[cfg(all(feature = "sea-orm-1", feature = "sea-orm-2"))]
            #[tokio::test]
            async fn sea_orm_2() {
                super::$name::<sea_orm_2::Database>().await;
            }

            #[cfg(feature = "diesel-async")]
            #[tokio::test]
            async fn diesel() {
                super::$name::<drivers::Diesel>().await;
            }
        }
    )+};
}

pub(crate) use test_every_driver;
