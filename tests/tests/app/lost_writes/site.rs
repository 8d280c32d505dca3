//! A topic, and a PostgreSQL server behind an address that a failover moves.

use std::ops::Range;
use std::sync::Arc;

use einmal_services::postgres::Cluster;
use einmal_services::proxy::Proxy;
use einmal_services::{Service, server_folder, skip};
use einmal_test_support::example::until;
use einmal_test_support::service::TIMEOUT;
use einmal_tests::kafka::{CustomRecord, Topic, options};
use einmal_tests::kafka_proxy::KafkaProxy;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::{Offset, TopicPartitionList};
use sqlx::{Connection, PgConnection};
use tempfile::TempDir;

use super::program::{Event, Kind, Program, Replica, Setup};

pub(super) const TEST: &str = "lost_writes";
const TABLES: &str = "CREATE TABLE public.ledger (number serial, account int, amount int);
    CREATE TABLE public.winners (account int, amount int)";

pub(super) struct Server {
    pub(super) cluster: Cluster,
    folder: TempDir,
}

impl Server {
    /// Runs `sql`, and returns the numbers of each row.
    pub(super) fn query(&self, sql: &str) -> Vec<Vec<i32>> {
        let output = self.cluster.client("psql").args(["-qAt", "--command", sql]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let numbers = |line: &str| line.split('|').map(|number| number.parse().unwrap()).collect();
        String::from_utf8(output.stdout).unwrap().lines().map(numbers).collect()
    }

    pub(super) fn count(&self, from: &str) -> i32 {
        self.query(&format!("SELECT count(*) FROM {from}"))[0][0]
    }

    /// Holds up all writes to `table`, until the connection is closed.
    pub(super) async fn lock(&self, table: &str) -> PgConnection {
        let mut blocker = PgConnection::connect(&self.cluster.address()).await.unwrap();
        sqlx::raw_sql(&format!("BEGIN; LOCK TABLE {table} IN SHARE MODE"))
            .execute(&mut blocker)
            .await
            .unwrap();
        blocker
    }

    /// Holds up the saves of positions, until the connection is closed.
    pub(super) async fn block_saves(&self) -> PgConnection {
        self.lock("einmal.queue_dead").await
    }

    /// Returns a standby that receives nothing from now on, because it starts only when it is promoted.
    pub(super) fn standby(&self) -> Self {
        let folder = server_folder().unwrap();
        Self { cluster: self.cluster.standby(folder.path()).unwrap(), folder }
    }

    /// Starts a standby as a server that was restored from a snapshot of its disk.
    pub(super) fn start_as_copy(&self) {
        std::fs::remove_file(self.folder.path().join("data/standby.signal")).unwrap();
        self.cluster.start(&[]).unwrap();
    }

    pub(super) fn promote(&self) {
        self.cluster.start(&[]).unwrap();
        self.cluster.promote().unwrap();
    }
}

pub(super) struct Site {
    pub(super) setup: Setup,
    pub(super) topic: Arc<Topic>,
    pub(super) server: Server,
    pub(super) address: Proxy,
}

impl Site {
    pub(super) async fn new(program: Program, partitions: usize) -> Option<Self> {
        let topic = Topic::for_test(TEST, partitions, &[]).await.unwrap()?;
        let folder = server_folder().unwrap();
        let Some(cluster) = Cluster::make(folder.path()).unwrap() else {
            skip(TEST, Service::Postgres, "");
            return None;
        };
        cluster.start(&[]).unwrap();
        let address = Proxy::start(format!("127.0.0.1:{}", cluster.port())).await.unwrap();
        let server = Server { cluster, folder };
        server.query(TABLES);
        let setup = Setup {
            program,
            brokers: topic.brokers.clone(),
            database: Service::Postgres.address_at("127.0.0.1", address.address().port()),
            topic: topic.name.clone(),
            group: topic.name.clone(),
            accept: String::new(),
            offset_reset: "earliest".to_owned(),
            is_time_lapse: false,
        };
        Some(Self { setup, topic: Arc::new(topic), server, address })
    }

    pub(super) fn spawn(&self) -> Replica {
        Replica::spawn(&self.setup)
    }

    /// Puts a proxy between the replicas and their broker.
    pub(super) async fn proxy_broker(&mut self) -> KafkaProxy {
        let broker = KafkaProxy::start(&self.topic).await.unwrap();
        broker.member(&self.topic).get("bootstrap.servers").unwrap().clone_into(&mut self.setup.brokers);
        broker
    }

    /// Sends a payment for each number, whose ID and amount it is.
    pub(super) fn pay(&self, numbers: Range<i32>) {
        let payment = |number| event(Kind::Booking, number % 6, number);
        send(&self.topic, &Vec::from_iter(numbers.map(payment)));
    }

    /// Runs a replica until it has committed these payments, and returns its log.
    pub(super) fn book(&self, numbers: Range<i32>) -> String {
        let replica = self.spawn();
        self.pay(numbers);
        self.until_committed();
        replica.stop()
    }

    pub(super) fn until_committed(&self) {
        // A new client knows the partitions that were just added.
        let client = self.group_client();
        let end = |partition| {
            client.fetch_watermarks(&self.topic.name, partition, TIMEOUT).unwrap().1.try_into().unwrap()
        };
        let ends = Vec::<usize>::from_iter((0..).take(self.topic.partitions).map(end));
        until("the commits", || self.topic.committed().unwrap() == ends);
    }

    /// Waits until the record of each commit has the commit's offset as its field `index`.
    fn until_recorded(&self, description: &str, index: usize) {
        let client = self.group_client();
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(
            &self.topic.name,
            0,
            i32::try_from(self.topic.partitions).unwrap() - 1,
        );
        until(description, || {
            let Ok(committed) = client.committed_offsets(partitions.clone(), TIMEOUT) else { return false };
            committed.elements().iter().all(|element| {
                let Offset::Offset(offset) = element.offset() else { return true };
                let record = element.metadata().split([':', '.']).nth(2).unwrap_or_default();
                // The short form has only the first field, which stands for all.
                let field = record.split(',').take(index + 1).last().unwrap();
                field.split('@').next().unwrap() == offset.to_string()
            })
        });
    }

    /// Waits until all messages are committed, and the commits say that the store has saved their offsets.
    pub(super) fn until_saved(&self) {
        self.until_committed();
        self.until_recorded("the saves", 0);
    }

    /// Runs an idle replica for more than twenty minutes, after which the loss of any message is a restore.
    pub(super) fn let_time_pass(&self) {
        let replica = Replica::spawn(&Setup { is_time_lapse: true, ..self.setup.clone() });
        self.until_recorded("two rolls", 2);
        replica.stop();
    }

    fn group_client(&self) -> BaseConsumer {
        self.topic.client().set("group.id", &self.setup.group).create().unwrap()
    }

    /// Sets an offset of the stopped group, as a tool would.
    pub(super) fn set_offset(&self, partition: i32, offset: i64, metadata: &str) {
        let mut offsets = TopicPartitionList::new();
        let mut element = offsets.add_partition(&self.topic.name, partition);
        element.set_offset(Offset::Offset(offset)).unwrap();
        element.set_metadata(metadata);
        self.group_client().commit(&offsets, CommitMode::Sync).unwrap();
    }

    /// Deletes the messages of the first partition before `offset`, as retention would.
    pub(super) async fn delete_before(&self, offset: i64) {
        let mut offsets = TopicPartitionList::new();
        offsets.add_partition_offset(&self.topic.name, 0, Offset::Offset(offset)).unwrap();
        self.topic.admin().unwrap().delete_records(&offsets, &options()).await.unwrap();
    }

    pub(super) fn restart_server(&self) {
        self.server.cluster.kill().unwrap();
        self.server.cluster.start(&[]).unwrap();
    }

    pub(super) fn kill_server(&self) {
        self.address.down();
        self.server.cluster.kill().unwrap();
    }

    /// Moves the address to `server`, which is running.
    pub(super) fn switch_to(&mut self, server: Server) {
        self.address.set_upstream(format!("127.0.0.1:{}", server.cluster.port()));
        self.address.resume();
        self.server = server;
    }

    pub(super) fn fail_over(&mut self, standby: Server) {
        self.kill_server();
        standby.promote();
        self.switch_to(standby);
    }

    /// Waits for these payments, and asserts that the ledger has only them, each once and in the order of its account.
    #[track_caller]
    pub(super) fn assert_booked(&self, numbers: impl IntoIterator<Item = i32>) {
        let expected = Vec::from_iter(numbers);
        until("the payments", || self.server.count("ledger") >= i32::try_from(expected.len()).unwrap());
        let rows = self.server.query("SELECT account, amount FROM ledger ORDER BY account, number");
        assert!(rows.is_sorted(), "out of order: {:?}", rows.windows(2).find(|pair| pair[0] > pair[1]));
        let mut booked = Vec::from_iter(rows.iter().map(|row| row[1]));
        booked.sort_unstable();
        assert_eq!(booked, expected);
    }
}

pub(super) fn event(kind: Kind, account: i32, amount: i32) -> Event {
    let id = if kind == Kind::Closing { format!("closing-{account}") } else { amount.to_string() };
    Event { id, account, amount, kind }
}

pub(super) fn send(topic: &Topic, events: &[Event]) {
    let encode =
        |event: &Event| (event.account, event.account.to_string(), serde_json::to_vec(event).unwrap());
    let encoded = Vec::from_iter(events.iter().map(encode));
    let records = encoded.iter().map(|(account, key, payload)| CustomRecord {
        partition: account % i32::try_from(topic.partitions).unwrap(),
        key: Some(key.as_bytes()),
        payload: Some(payload),
        ..CustomRecord::default()
    });
    topic.send(&Vec::from_iter(records)).unwrap();
}
