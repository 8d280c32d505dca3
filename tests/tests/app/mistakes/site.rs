//! The broker and the store on which replicas run.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use einmal_amqp::Queues;
use einmal_services::postgres::Cluster;
use einmal_services::redis::Flavour;
use einmal_services::{Service, address_or_skip, mosquitto, nats, redis, server_folder, skip};
use einmal_tests::amqp::Queue;
use einmal_tests::kafka::{CustomRecord, Topic};
use lapin::BasicProperties;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::{Offset, TopicPartitionList};
use tempfile::TempDir;

use super::replica::{Broker, Choice, Replica, Setup, Store};

const TEST: &str = "mistakes";

enum Producer {
    Kafka(Topic),
    RabbitMq(Box<Queue>),
    Nats(nats::Server),
    Sqs { url: String },
    Mqtt(mosquitto::Server),
}

pub(super) struct Site {
    pub(super) setup: Setup,
    pub(super) delivery_mode: u8,
    pub(super) postgres: Option<Cluster>,
    redis: Option<redis::Server>,
    producer: Producer,
    sent: u32,
    folders: Vec<TempDir>,
}

impl Site {
    pub(super) async fn new(broker: Broker, store: Store) -> Option<Self> {
        let mut name = format!("orders-{:x}", rand::random::<u32>());
        let (address, producer) = match broker {
            Broker::Kafka => {
                let topic = Topic::for_test(TEST, 2, &[]).await.unwrap()?;
                name.clone_from(&topic.name);
                (topic.brokers.clone(), Producer::Kafka(topic))
            }
            Broker::RabbitMq => {
                let address = address_or_skip(Service::RabbitMq, TEST)?;
                let queue = Queue::watch(address.clone(), name.clone(), Queues::quorum()).await.unwrap();
                (address, Producer::RabbitMq(Box::new(queue)))
            }
            Broker::Nats => {
                let server = nats::Server::start(&nats::program_or_skip()?, "").unwrap();
                let stream = serde_json::json!({ "name": name, "max_age": 86_400_000_000_000_u64 });
                request(&server, &format!("$JS.API.STREAM.CREATE.{name}"), &stream.to_string());
                (server.address(), Producer::Nats(server))
            }
            Broker::Sqs => {
                let address = address_or_skip(Service::Sqs, TEST)?;
                let created =
                    Box::pin(einmal_services::sqs::client(&address).create_queue().queue_name(&name).send());
                (address, Producer::Sqs { url: created.await.unwrap().queue_url.unwrap() })
            }
            Broker::Mqtt => {
                let server = mosquitto::Server::start(&mosquitto::program_or_skip()?, "").unwrap();
                (server.address(), Producer::Mqtt(server))
            }
        };
        let setup = Setup {
            broker: (broker, address),
            store: (store, String::new()),
            consumers: vec![name.clone()],
            name,
            choices: Vec::new(),
            scope: None,
            target: None,
            accept: String::new(),
        };
        let mut site = Self {
            setup,
            delivery_mode: 2,
            postgres: None,
            redis: None,
            producer,
            sent: 0,
            folders: Vec::new(),
        };
        site.replace_store()?;
        Some(site)
    }

    /// Gives the next replicas an empty store.
    pub(super) fn replace_store(&mut self) -> Option<()> {
        let folder = server_folder().unwrap();
        self.setup.store.1 = match self.setup.store.0 {
            Store::Memory | Store::Sled | Store::Fjall => folder.path().display().to_string(),
            Store::Postgres => {
                let Some(server) = Cluster::make(folder.path()).unwrap() else {
                    skip(TEST, Service::Postgres, "");
                    return None;
                };
                server.start(&[]).unwrap();
                self.postgres.insert(server).address()
            }
            Store::Redis => {
                let mut server =
                    redis::Server::new(&Flavour::Redis.program_or_skip()?, folder.path(), &[]).unwrap();
                server.start().unwrap();
                self.redis.insert(server).address()
            }
        };
        self.folders.push(folder);
        Some(())
    }

    pub(super) fn start(&self, choices: &[Choice]) -> Replica {
        let mut replica = Replica::start(&Setup { choices: choices.to_vec(), ..self.setup.clone() });
        if self.setup.store.0 == Store::Postgres {
            replica.until("checked for a restore");
        }
        replica
    }

    /// Starts a replica, and has it handle a message.
    pub(super) async fn run(&mut self, choices: &[Choice]) -> Replica {
        let mut replica = self.start(choices);
        replica.until(&self.send().await);
        if self.setup.store.0 != Store::Memory {
            replica.until("recorded the ID rule");
        }
        replica
    }

    pub(super) async fn send(&mut self) -> String {
        self.send_many(1).await
    }

    /// Sends new messages, and returns the line that the handler prints for the last of them.
    pub(super) async fn send_many(&mut self, count: u32) -> String {
        let payloads =
            Vec::from_iter((1..=count).map(|number| format!(r#"{{"id": "{}"}}"#, self.sent + number)));
        self.sent += count;
        match &self.producer {
            Producer::Kafka(topic) => {
                let record = |payload| CustomRecord {
                    partition: 0,
                    id: None,
                    key: None,
                    payload,
                    headers: Vec::new(),
                };
                topic
                    .send(&Vec::from_iter(payloads.iter().map(|payload| record(Some(payload.as_bytes())))))
                    .unwrap();
            }
            Producer::RabbitMq(queue) => {
                for payload in payloads {
                    let properties = BasicProperties::default().with_delivery_mode(self.delivery_mode);
                    queue.send(payload.into_bytes(), properties).await.unwrap();
                }
            }
            Producer::Nats(server) => {
                payloads.iter().for_each(|payload| request(server, &self.setup.name, payload))
            }
            Producer::Sqs { url } => {
                for payload in payloads {
                    let message = einmal_services::sqs::client(&self.setup.broker.1).send_message();
                    Box::pin(message.queue_url(url).message_body(payload).send()).await.unwrap();
                }
            }
            Producer::Mqtt(server) => server.publish(&self.setup.name, payloads, &[]).unwrap(),
        }
        format!("handled {}.", self.sent)
    }

    /// Sets the stopped consumer's position, as an operator would, so that it skips the first `count` messages.
    pub(super) fn set_offset(&self, count: i64) {
        let name = &self.setup.name;
        match &self.producer {
            Producer::Kafka(topic) => {
                let consumer: BaseConsumer = topic.client().set("group.id", name).create().unwrap();
                let mut offsets = TopicPartitionList::new();
                offsets.add_partition_offset(name, 0, Offset::Offset(count)).unwrap();
                consumer.commit(&offsets, CommitMode::Sync).unwrap();
            }
            Producer::Nats(server) => {
                self.lose_position();
                let settings = serde_json::json!({
                    "durable_name": name,
                    "ack_policy": "explicit",
                    "deliver_policy": "by_start_sequence",
                    "opt_start_seq": count + 1,
                });
                let body = serde_json::json!({ "stream_name": name, "config": settings });
                request(server, &format!("$JS.API.CONSUMER.DURABLE.CREATE.{name}.{name}"), &body.to_string());
            }
            _ => panic!("a queue has no position"),
        }
    }

    /// Makes the stopped consumer start at the beginning again.
    pub(super) fn lose_position(&self) {
        let name = &self.setup.name;
        match &self.producer {
            Producer::Nats(server) => request(server, &format!("$JS.API.CONSUMER.DELETE.{name}.{name}"), ""),
            _ => self.set_offset(0),
        }
    }

    pub(super) async fn delete_queue(&self) {
        match &self.producer {
            Producer::RabbitMq(queue) => queue.delete().await.unwrap(),
            Producer::Nats(server) => {
                request(server, &format!("$JS.API.STREAM.DELETE.{}", self.setup.name), "")
            }
            _ => panic!("Einmal declares nothing on this broker"),
        }
    }
}

/// Publishes to NATS, and waits for the reply.
fn request(server: &nats::Server, subject: &str, payload: &str) {
    let mut stream = TcpStream::connect(("127.0.0.1", server.port)).unwrap();
    write!(stream, "CONNECT {{}}\r\nSUB reply 1\r\nPUB {subject} reply {}\r\n{payload}\r\n", payload.len())
        .unwrap();
    assert!(BufReader::new(stream).lines().any(|line| line.unwrap().starts_with("MSG reply")));
}
