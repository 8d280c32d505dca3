//! Restores the releases' PostgreSQL dumps, each into a new database on the shared server, and checks and migrates
//! them.

use std::time::Duration;

use einmal::{Answer, DedupKey, Idempotent, MessageId, Scope, Settings};
use einmal_postgres::{PostgresConfig, PostgresStore, migrate, migrations};
use einmal_services::wait::until;
use einmal_services::{Service, address_or_skip};
use einmal_test_support::logs::Logs;
use tokio_postgres::{Client, NoTls};

use super::records::{ClaimOwners, check_all_records};
use super::{Release, ReleasedStore, unfinished};

#[tokio::test]
async fn postgres_dump_of_0_1_0_is_migrated_with_all_its_records() {
    let Some(server) = Server::find("postgres_dump_of_0_1_0_is_migrated_with_all_its_records").await else {
        return;
    };
    let (released, database) =
        (ReleasedStore::unpack(Release::V0_1_0, "postgres"), server.database("released").await);
    let dump = std::fs::read_to_string(released.path("dump.sql")).unwrap();
    connect(&database).await.batch_execute(&dump).await.unwrap();

    let config = PostgresConfig::new(&database).unwrap();
    migrate(&config).await.unwrap();
    let store = PostgresStore::connect(config.clone()).await.unwrap();
    check_all_records(&store, &released, ClaimOwners::Remote).await;
    drop(store);

    // The user's table must be unchanged.
    let client = connect(&database).await;
    let row = client.query_one("SELECT was, menge FROM lager", &[]).await.unwrap();
    assert_eq!((row.get(0), row.get(1)), ("Äpfel", 7));

    // During a rolling upgrade, workers of the release keep sending their statements.
    for statement in
        std::fs::read_to_string(Release::V0_1_0.data().join("statements.sql")).unwrap().split(";\n")
    {
        client.prepare(statement).await.unwrap_or_else(|error| panic!("{error:?}: {statement}"));
    }

    // No released migration may change, so an upgraded schema must equal a new one.
    assert_same_as_new_schema(&server, &client).await;
    let version: i32 = client.query_one("SELECT version FROM einmal.meta", &[]).await.unwrap().get(0);
    assert_eq!(Some(version), migrations(&config).last().map(|step| step.version));
    drop(client);
    server.drop_all().await;
}

#[tokio::test]
async fn postgres_dump_of_0_1_1_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_1_1).await;
}

#[tokio::test]
async fn postgres_dump_of_0_1_2_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_1_2).await;
}

#[tokio::test]
async fn postgres_dump_of_0_1_3_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_1_3).await;
}

#[tokio::test]
async fn postgres_dump_of_0_1_4_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_1_4).await;
}

#[tokio::test]
async fn postgres_dump_of_0_1_5_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_1_5).await;
}

#[tokio::test]
async fn postgres_dump_of_0_1_6_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_1_6).await;
}

#[tokio::test]
async fn postgres_dump_of_0_1_7_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_1_7).await;
}

#[tokio::test]
async fn postgres_dump_of_0_1_8_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_1_8).await;
}

#[tokio::test]
async fn postgres_dump_of_0_1_9_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_1_9).await;
}

#[tokio::test]
async fn postgres_dump_of_0_1_10_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_1_10).await;
}

#[tokio::test]
async fn postgres_dump_of_0_2_0_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_2_0).await;
}

#[tokio::test]
async fn postgres_dump_of_0_3_0_is_migrated_without_disturbing_its_workers_and_its_work_is_finished() {
    migrate_and_check(Release::V0_3_0).await;
}

async fn migrate_and_check(release: Release) {
    let Some(server) = Server::find("postgres_dump_of_a_release_is_migrated").await else { return };
    let (released, database) = server.restore(release).await;
    let client = connect(&database).await;
    if release < Release::V0_2_0 {
        let refusal = PostgresStore::connect(PostgresConfig::new(&database).unwrap()).await.err().unwrap();
        assert!(refusal.to_string().contains("lacks additive migrations"), "{refusal:?}");
    }
    let before = seen_by_released_workers(&client, &released).await;
    migrate(&PostgresConfig::new(&database).unwrap()).await.unwrap();
    for (after, before) in seen_by_released_workers(&client, &released).await.iter().zip(&before) {
        assert_eq!(after, before);
    }
    assert_same_as_new_schema(&server, &client).await;
    check_and_finish_work(&released, &database).await;
    server.drop_all().await;
}

#[tokio::test]
async fn database_identity_of_0_1_6_reveals_that_its_dump_was_restored() {
    let Some(server) = Server::find("database_identity_of_0_1_6").await else { return };
    let logs = Logs::default();
    let _capture = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    let config = PostgresConfig::new(server.restore(Release::V0_1_6).await.1).unwrap();
    let store = PostgresStore::migrate_and_connect(config).await.unwrap();
    let user = Idempotent::without_handler(store, Settings::new(Scope::new("restored").unwrap())).unwrap();
    let key = DedupKey::new(Scope::new("restored").unwrap(), MessageId::new("a").unwrap());
    assert_eq!(user.run(&key, None, async || Ok::<_, ()>(7)).await.unwrap(), Answer::Ran(7));
    until("the warning", Duration::from_secs(60), || logs.count(&["restore", "system identifier"]) > 0).await;
    server.drop_all().await;
}

#[tokio::test]
async fn postgres_jobs_of_0_1_1_are_cancelled_and_rescheduled() {
    let Some(server) = Server::find("postgres_jobs_of_0_1_1_are_cancelled_and_rescheduled").await else {
        return;
    };
    let config = PostgresConfig::new(server.restore(Release::V0_1_1).await.1).unwrap();
    unfinished::amend_jobs(&PostgresStore::migrate_and_connect(config).await.unwrap()).await;
    server.drop_all().await;
}

async fn check_and_finish_work(released: &ReleasedStore, database: &str) {
    let store = PostgresStore::connect(PostgresConfig::new(database).unwrap()).await.unwrap();
    check_all_records(&store, released, ClaimOwners::Remote).await;
    unfinished::finish(&store, released).await;
    if released.release >= Release::V0_1_2 {
        // The release has handled the first 20 messages in each of the two scopes.
        assert_eq!(Box::pin(crate::single_write::consume(&store, 25)).await.unwrap(), 10);
    }
}

/// Returns what a migration must not change for the running workers of a release: the versions of the record schema
/// and the queue schema, and the parameter and column types of each statement that they send.
async fn seen_by_released_workers(client: &Client, released: &ReleasedStore) -> Vec<String> {
    let versions = "SELECT concat_ws(' ', m.version, q.version) FROM einmal.meta m, einmal.queue_meta q";
    let mut seen = vec![client.query_one(versions, &[]).await.unwrap().get(0)];
    for sql in released.read("statements.sql").split(";\n") {
        // `statements.sql` lacks the types of parameters, so a few statements can't be prepared. They must fail with
        // the same error code before and after the migration.
        let prepared = client.prepare(sql).await.map_err(|error| error.code().cloned());
        let types = prepared.map(|prepared| {
            let columns: Vec<_> =
                prepared.columns().iter().map(|column| (column.name(), column.type_())).collect();
            format!("{:?} {columns:?}", prepared.params())
        });
        seen.push(format!("{sql}: {types:?}"));
    }
    seen
}

async fn assert_same_as_new_schema(server: &Server, migrated: &Client) {
    let new = server.database("new").await;
    migrate(&PostgresConfig::new(&new).unwrap()).await.unwrap();
    let (upgraded, fresh) = (definitions(migrated).await, definitions(&connect(&new).await).await);
    assert!(upgraded.len() > 20, "{upgraded:#?}");
    for (upgraded, fresh) in upgraded.iter().zip(&fresh) {
        assert_eq!(upgraded, fresh);
    }
    assert_eq!(upgraded.len(), fresh.len());
}

/// Returns the definitions of the schema's tables, indexes and functions.
async fn definitions(client: &Client) -> Vec<String> {
    let all = "SELECT pg_get_functiondef(p.oid) FROM pg_proc p WHERE pronamespace = 'einmal'::regnamespace
        UNION ALL SELECT indexdef FROM pg_indexes WHERE schemaname = 'einmal'
        UNION ALL SELECT concat_ws(' ', table_name, ordinal_position, column_name, data_type, is_nullable, column_default)
            FROM information_schema.columns WHERE table_schema = 'einmal'
        ORDER BY 1";
    client.query(all, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

/// The shared PostgreSQL server, on which a test creates its own databases.
pub struct Server {
    address: String,
    /// A unique prefix for database names, because other tests use the same server.
    name: String,
}

impl Server {
    pub async fn find(test: &str) -> Option<Self> {
        let address = address_or_skip(Service::Postgres, test)?;
        Some(Self { address, name: format!("released_{:08x}", rand::random::<u32>()) })
    }

    /// Creates a database, and returns its URL.
    pub async fn database(&self, name: &str) -> String {
        let name = format!("{}_{name}", self.name);
        connect(&self.address).await.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
        let (server, _) = self.address.rsplit_once('/').unwrap();
        format!("{server}/{name}")
    }

    async fn restore(&self, release: Release) -> (ReleasedStore, String) {
        let (released, database) =
            (ReleasedStore::unpack(release, "postgres"), self.database("released").await);
        connect(&database).await.batch_execute(&released.read("dump.sql")).await.unwrap();
        (released, database)
    }

    pub async fn drop_all(self) {
        let client = connect(&self.address).await;
        for name in ["released", "new"] {
            client
                .batch_execute(&format!("DROP DATABASE IF EXISTS {}_{name} WITH (FORCE)", self.name))
                .await
                .unwrap();
        }
    }
}

pub async fn connect(address: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(address, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}
