//! The table of ordinary mistakes. The running service must name each of them, and a correct one must stay silent.

mod replica;
mod site;
mod stops;

use std::io::Write;
use std::net::TcpListener;
use std::process::Stdio;

use self::replica::Choice::{ClassicQueue, OrderAll, OrderByKey, Released, SingleActiveConsumer};
use self::replica::{Broker, Replica, Store};
use self::site::Site;
use self::stops::{
    adopted_group_and_idle_upgrade, changed_id_rule, first_start_with_three_replicas, lost_position,
    malformed_confirmation, permanent_confirmations, rebuild_and_a_later_second_consumer, renamed_consumer,
    renamed_scope_of_a_queue, replaced_store,
    second_service_with_another_target_is_refused_until_it_is_confirmed,
};

macro_rules! table {
    ($($scenario:ident: $($name:ident = $broker:ident + $store:ident),+;)+) => {$(
        mod $scenario {$(
            #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
            async fn $name() {
                let Some(mut site) = Box::pin(super::Site::new(super::Broker::$broker, super::Store::$store)).await else { return };
                Box::pin(super::$scenario(&mut site)).await;
            }
        )+}
    )+};
}

table! {
    correct_service_is_silent: kafka_sled = Kafka + Sled, kafka_memory = Kafka + Memory, kafka_postgres = Kafka + Postgres,
        rabbitmq_fjall = RabbitMq + Fjall, rabbitmq_redis = RabbitMq + Redis, nats = Nats + Sled, sqs = Sqs + Sled, mqtt = Mqtt + Sled;
    replaced_store: sled = Kafka + Sled, fjall = Kafka + Fjall, postgres = Kafka + Postgres, redis = Kafka + Redis;
    renamed_consumer: kafka = Kafka + Sled, nats = Nats + Redis;
    renamed_scope_of_a_queue: sled = RabbitMq + Sled, postgres = RabbitMq + Postgres;
    permanent_confirmations: kafka = Kafka + Sled;
    rebuild_and_a_later_second_consumer: kafka = Kafka + Sled;
    first_start_with_three_replicas: kafka = Kafka + Redis, nats = Nats + Postgres;
    adopted_group_and_idle_upgrade: kafka = Kafka + Sled;
    lost_position: kafka = Kafka + Postgres, nats = Nats + Redis;
    second_service_with_another_target_is_refused_until_it_is_confirmed: nats = Nats + Redis;
    malformed_confirmation: nats = Nats + Memory;
    deleted_queue: rabbitmq = RabbitMq + Sled, nats = Nats + Redis;
    restored_database: postgres = RabbitMq + Postgres;
    changed_id_rule: kafka = Kafka + Sled, rabbitmq = RabbitMq + Postgres, nats = Nats + Redis, sqs = Sqs + Fjall,
        mqtt = Mqtt + Sled;
    replicas: kafka = Kafka + Sled, rabbitmq = RabbitMq + Fjall, nats = Nats + Memory, shared = Kafka + Redis;
    ordered_replicas_without_a_shared_store: rabbitmq = RabbitMq + Memory;
    ordered_replicas_with_a_single_active_consumer: rabbitmq = RabbitMq + Redis;
    order_by_key_without_keys: rabbitmq = RabbitMq + Sled, nats = Nats + Sled, kafka = Kafka + Sled;
    transient_messages: rabbitmq = RabbitMq + Sled;
    silent_broker: kafka = Kafka + Memory, rabbitmq = RabbitMq + Memory, nats = Nats + Memory, sqs = Sqs + Memory,
        mqtt = Mqtt + Memory;
    refused_address: kafka = Kafka + Memory;
}

fn count(warnings: &[String], text: &str) -> usize {
    warnings.iter().filter(|line| line.contains(text)).count()
}

/// A first adoption, an upgrade, a restart, and a rolling update if the store allows two processes.
async fn correct_service_is_silent(site: &mut Site) {
    let order = Vec::from_iter((site.setup.broker.0 == Broker::RabbitMq).then_some(OrderAll));
    site.run(&[Released]).await.stop_with(&[]);
    site.run(&order).await.stop_with(&[]);
    let mut old = site.run(&order).await;
    if matches!(site.setup.store.0, Store::Sled | Store::Fjall) {
        return old.stop_with(&[]);
    }
    let mut new = site.start(&order);
    if order.is_empty() {
        old.until("has_others=true")
    } else {
        new.until("stands by")
    };
    old.stop_with(&[]);
    new.until(&site.send().await);
    new.until_alone();
    new.stop_with(&[]);
}

async fn deleted_queue(site: &mut Site) {
    site.run(&[]).await.stop_with(&[]);
    site.delete_queue().await;
    let mut replica = site.run(&[]).await;
    replica.until_issues(0);
    assert_eq!(count(&replica.stop(), "was deleted with its messages"), 1);
}

async fn restored_database(site: &mut Site) {
    site.run(&[]).await.stop_with(&[]);
    let (server, folder) = (site.postgres.take().unwrap(), einmal_services::server_folder().unwrap());
    let execute = |sql: &[u8]| {
        let mut psql = server.client("psql");
        let mut psql =
            psql.arg("--set=ON_ERROR_STOP=1").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        psql.stdin.take().unwrap().write_all(sql).unwrap();
        assert!(psql.wait().unwrap().success());
    };
    let dump = server.client("pg_dump").output().unwrap().stdout;
    execute(einmal_services::postgres::drop_schema_sql("einmal").as_bytes());
    execute(&dump);
    site.start(&[]).stop_with(&["another table OID than"]);

    // A hosted service can lack a function.
    execute(b"ALTER FUNCTION pg_control_system RENAME TO hidden");
    site.start(&[]).stop_with(&[]);

    let standby = server.standby(folder.path()).unwrap();
    standby.start(&[]).and_then(|()| standby.promote()).unwrap();
    site.setup.store.1 = standby.address();
    site.start(&[]).stop_with(&["another timeline than"]);
}

async fn replicas(site: &mut Site) {
    let (mut first, is_shared) = (site.start(&[]), site.setup.store.0 == Store::Redis);
    if !is_shared {
        site.replace_store();
    }
    let _second = site.start(&[]);
    first.outlast_rollout();
    first.until_issues(usize::from(!is_shared));
    let warnings = first.stop();
    assert_eq!(
        count(&warnings, "this store is local to one process"),
        usize::from(!is_shared),
        "{warnings:?}"
    );
    assert_eq!(count(&warnings, "out of order"), 0);
}

async fn ordered_replicas_without_a_shared_store(site: &mut Site) {
    // The second replica waits for three heartbeats, in case the first is its own lost connection.
    site.setup.broker.1.push_str("?heartbeat=5");
    let mut first = site.start(&[OrderAll]);
    first.until("consuming the queue");
    let second = site.start(&[OrderAll]);
    first.outlast_rollout();
    first.until("stop the consumers that don't share");
    first.until("x-single-active-consumer");
    first.until_issues(2);
    second.stop_with(&["the queue still has another consumer"]);
    first.until_issues(0);
}

/// A quorum queue does not even count its standby consumers.
async fn ordered_replicas_with_a_single_active_consumer(site: &mut Site) {
    let [mut first, _second] = [(); 2].map(|()| site.start(&[OrderAll, ClassicQueue, SingleActiveConsumer]));
    first.outlast_rollout();
    assert_eq!(count(&first.stop(), "out of order"), 0);
}

async fn order_by_key_without_keys(site: &mut Site) {
    let mut replica = site.start(&[OrderByKey]);
    replica.until(&site.send_many(100).await);
    // On Kafka, messages without a key have the order of their partition.
    replica.stop_with(if site.setup.broker.0 == Broker::Kafka { &[] } else { &["had an ordering key"] });
}

async fn transient_messages(site: &mut Site) {
    site.delivery_mode = 1;
    site.run(&[]).await.stop_with(&[]);

    let mut site = Site::new(Broker::RabbitMq, Store::Sled).await.unwrap();
    site.run(&[ClassicQueue]).await.stop_with(&[]);
    site.delivery_mode = 1;
    let mut replica = site.run(&[ClassicQueue]).await;
    replica.until(&site.send().await);
    replica.until_issues(1);
    replica.stop_with(&["`delivery_mode` 2"]);
}

fn spawn_on(site: &mut Site, listener: &TcpListener) -> Replica {
    let scheme = site.setup.broker.1.split_once("://").map(|(scheme, _)| format!("{scheme}://"));
    site.setup.broker.1 = format!("{}{}", scheme.unwrap_or_default(), listener.local_addr().unwrap());
    Replica::spawn(&site.setup)
}

async fn silent_broker(site: &mut Site) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut replica = spawn_on(site, &listener);
    replica.until("health: ");
    let _connection = listener.accept().unwrap();
    if site.setup.broker.0 == Broker::Kafka {
        replica.until("checked for other consumers");
    }
    assert!(!replica.log().contains("ready=true"), "{}", replica.log());
}

async fn refused_address(site: &mut Site) {
    let mut replica = spawn_on(site, &TcpListener::bind("127.0.0.1:0").unwrap());
    // This follows the client's first statistics, after five seconds of attempts.
    replica.until("checked for other consumers");
    assert!((1..=4).contains(&replica.log().matches("Connection refused").count()), "{}", replica.log());
}
