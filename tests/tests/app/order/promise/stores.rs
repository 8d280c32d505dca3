//! The persistent stores. On PostgreSQL, the handler writes in the store's transaction, where it can meet a locked row.

use std::sync::Arc;

use einmal::DedupStore;
use einmal_app::postgres::{Inbox, PostgresConfig, PostgresStore, PostgresTx};
use einmal_app::{Failure, Json, State, handler, store};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::redis::{Flavour, Server};
use einmal_services::{Service, address_or_skip};
use einmal_tests::inbox_worker::connect;
use sqlx::{PgPool, PgTransaction};

use super::application::{Application, Message, Trouble, book};
use super::assert_promise;
use super::inputs::SourceKind;
use crate::retries::redis_with_everysec;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoreKind {
    Sled,
    Fjall,
    Postgres,
    /// PostgreSQL with the user's pool.
    Sqlx,
    RedisAlways,
    RedisEverysec,
}

impl StoreKind {
    pub(super) const ALL: [Self; 6] =
        [Self::Sled, Self::Fjall, Self::Postgres, Self::Sqlx, Self::RedisAlways, Self::RedisEverysec];

    pub(super) const fn has_row_locks(self) -> bool {
        matches!(self, Self::Postgres | Self::Sqlx)
    }
}

pub(super) async fn run(source: SourceKind, kind: StoreKind) {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let without_transaction = async |store: Arc<dyn DedupStore>| {
        let application = Arc::<Application>::default();
        let book = handler(book).with_state(Arc::clone(&application));
        Box::pin(assert_promise((source, kind), store, &application, book, async {})).await;
    };
    match kind {
        StoreKind::Sled => without_transaction(Arc::new(store::sled(&folder).await.unwrap())).await,
        StoreKind::Fjall => without_transaction(Arc::new(store::fjall(&folder).await.unwrap())).await,
        StoreKind::Postgres | StoreKind::Sqlx => Box::pin(run_on_postgres(source, kind)).await,
        StoreKind::RedisAlways => {
            let Some(program) = Flavour::Redis.program_or_skip() else { return };
            let mut server = Server::new(&program, folder.path(), &[]).unwrap();
            server.start().unwrap();
            without_transaction(Arc::new(store::redis(server.address()).await.unwrap())).await;
        }
        StoreKind::RedisEverysec => {
            let Some((_server, store)) = redis_with_everysec().await else { return };
            without_transaction(Arc::new(store)).await;
        }
    }
}

/// The application, and the statement that needs the locked row.
type WithRow = State<(Arc<Application>, Arc<str>)>;

async fn book_in_tx(
    Json(message): Json<Message>,
    State((application, update)): WithRow,
    tx: &mut PostgresTx,
) -> Result<(), Failure> {
    if message.trouble == Some(Trouble::MeetsLockedRow) {
        tx.execute(&update, &[]).await?;
    }
    application.book(message).await
}

async fn book_with_sqlx(
    Json(message): Json<Message>,
    State((application, update)): WithRow,
    tx: &mut PgTransaction<'static>,
) -> Result<(), Failure> {
    if message.trouble == Some(Trouble::MeetsLockedRow) {
        sqlx::query(&update).execute(&mut **tx).await?;
    }
    application.book(message).await
}

async fn run_on_postgres(source: SourceKind, kind: StoreKind) {
    let Some(url) = address_or_skip(Service::Postgres, "order::promise") else { return };
    let schema = format!("promise_{:08x}", rand::random::<u32>());
    // By default, each try would wait for 27 s.
    let impatient =
        format!("{url}{}options=-c%20lock_timeout%3D1s", if url.contains('?') { '&' } else { '?' });
    let config = PostgresConfig::builder(&impatient).schema(&schema).build().unwrap();
    let store = PostgresStore::migrate_and_connect(config).await.unwrap();
    let other = connect(&url, &schema).await.unwrap();
    let update = format!("UPDATE {schema}.tenant SET entries = entries + 1");
    other.batch_execute("CREATE TABLE tenant AS SELECT 0 AS entries").await.unwrap();
    other.batch_execute(&format!("BEGIN; {update}")).await.unwrap();
    let unlock = async { other.batch_execute("ROLLBACK").await.unwrap() };

    let application = Arc::<Application>::default();
    let state = (Arc::clone(&application), update.into());
    if kind == StoreKind::Sqlx {
        let inbox = Inbox::new(store, PgPool::connect(&impatient).await.unwrap()).await.unwrap();
        let book = handler(book_with_sqlx).with_state(state);
        Box::pin(assert_promise((source, kind), inbox, &application, book, unlock)).await;
    } else {
        let book = handler(book_in_tx).with_state(state);
        Box::pin(assert_promise((source, kind), store, &application, book, unlock)).await;
    }
    other.batch_execute(&format!("ROLLBACK; {}", drop_schema_sql(&schema))).await.unwrap();
}
