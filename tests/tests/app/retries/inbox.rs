//! A service from Kafka into a dedicated PostgreSQL server, and a failover while its messages wait.

use einmal_app::postgres::PostgresTx;
use einmal_app::{Json, Service, handler, store};
use einmal_services::postgres::Cluster;
use einmal_services::server_folder;
use einmal_tests::inbox_worker::connect;
use einmal_tests::kafka::Topic;
use tokio_postgres::Client;

use super::{
    Consumer, KafkaTopics, PARTITIONS, by_key, kafka_consumer, produce, until_committed, until_count, waiting,
};
use crate::common::Running;

/// Starts the server. A message fails while its number is in the table `broken`.
pub(super) async fn start_ledger(server: &Cluster) -> Client {
    server.start(&[]).unwrap();
    let client = connect(&server.address(), "public").await.unwrap();
    let sql = "CREATE TABLE ledger (number int, version text, position serial);
        CREATE TABLE broken AS SELECT generate_series(0, 2) AS number;
        CREATE FUNCTION book(int, text) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
            IF $1 IN (TABLE public.broken) THEN RAISE 'a bug'; END IF;
            INSERT INTO public.ledger VALUES ($1, $2);
        END $$";
    client.batch_execute(sql).await.unwrap();
    client
}

pub(super) async fn start_service(url: &str, consumer: Consumer<KafkaTopics>) -> Running {
    async fn book(Json(number): Json<i32>, tx: &mut PostgresTx) -> anyhow::Result<()> {
        tx.execute("SELECT public.book($1, 'current')", &[&number]).await?;
        Ok(())
    }
    Running::start(Service::builder(store::postgres(url).await.unwrap()).consume(consumer, handler(book)))
}

pub(super) async fn booked(client: &Client) -> Vec<i32> {
    let rows = client.query("SELECT number FROM ledger ORDER BY position", &[]).await.unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_messages_survive_a_failover_in_order() {
    let Some(topic) = Topic::for_test("failover", PARTITIONS, &[]).await.unwrap() else { return };
    let folders = [server_folder().unwrap(), server_folder().unwrap()];
    let Some(primary) = Cluster::make(folders[0].path()).unwrap() else { return };
    let client = start_ledger(&primary).await;
    let standby = primary.standby(folders[1].path()).unwrap();
    standby.start(&[]).unwrap();
    client.batch_execute("ALTER SYSTEM SET synchronous_standby_names = '*'").await.unwrap();
    client.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let synchronous = "SELECT FROM pg_stat_replication WHERE sync_state = 'sync'";
    until_count("standbys", 1, async || client.query(synchronous, &[]).await.unwrap().len()).await;
    let url = format!("postgres://einmal@127.0.0.1:{},127.0.0.1:{}/postgres", primary.port(), standby.port());
    let running = start_service(&url, kafka_consumer(&topic)).await;
    produce(&topic, 0..100);
    until_committed(&topic, 100).await;

    // The store has the only copy of 30 messages, and more are on their way into it.
    produce(&topic, 100..200);
    primary.kill().unwrap();
    standby.promote().unwrap();
    produce(&topic, 0..250);
    until_committed(&topic, 450).await;
    let client = connect(&standby.address(), "public").await.unwrap();
    let store = store::postgres(standby.address()).await.unwrap();
    assert_eq!((booked(&client).await.len(), waiting(&store).await), (175, 75));

    client.batch_execute("DELETE FROM broken").await.unwrap();
    super::wake(&store).await;
    until_count("waiting messages", 0, async || waiting(&store).await).await;
    running.stop().await.unwrap();
    assert_eq!(by_key(booked(&client).await), by_key(0..250));
}
