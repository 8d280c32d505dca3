//! Passes one NATS or SQS message of each kind through its adapter, and records its key and fingerprint.

use std::path::Path;

use anyhow::{Result, ensure};
use einmal::handling::Settled;
use einmal::identity::Fingerprint;
use einmal::{
    Context, DedupKey, Disposition, Failure, IdSource, Idempotent, Identify, MemoryStore, Scope, Settings,
};
use einmal_nats::async_nats::{ConnectOptions, HeaderMap, jetstream};
use einmal_nats::{NatsConfig, NatsWorker};
use einmal_services::nats::Server;
use einmal_sqs::aws_sdk_sqs::types::{Message, MessageAttributeValue};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::recording_store::RecordingStore;
use crate::service::until;

type Store = RecordingStore<MemoryStore>;

const ORDER: &str = r#"{"id": "42", "total": "7 €"}"#;
const CLOUD_EVENT: &str =
    r#"{"specversion":"1.0","id":"e-1","source":"/shop","type":"placed","data":{"id":"42"}}"#;

/// Returns the claims of all messages, and how many of the messages were duplicates in `store`.
pub async fn consume(
    store: MemoryStore,
    nats_server: &Path,
) -> Result<(Vec<(DedupKey, Option<Fingerprint>)>, u64)> {
    let store = RecordingStore::new(store);
    let duplicates = Box::pin(nats(&store, nats_server)).await? + sqs(&store).await?;
    Ok((store.take_claims(), duplicates))
}

async fn no_op(_: Context) -> Result<(), Failure> {
    Ok(())
}

fn in_payload() -> Identify {
    Identify::new([IdSource::json_pointer("/id")]).strict_json()
}

async fn nats(store: &Store, program: &Path) -> Result<u64> {
    let binary_event =
        vec![("ce-specversion", "1.0"), ("ce-id", "e-1"), ("ce-source", "/shop"), ("ce-type", "placed")];
    let cases = [
        ("own-id", Identify::default(), vec![("Nats-Msg-Id", "m-1")], ORDER),
        ("two-ids", Identify::default(), vec![("Nats-Msg-Id", "m-1"), ("message-id", "m-2")], ORDER),
        ("empty", Identify::default(), vec![("Nats-Msg-Id", "m-1")], ""),
        ("per-topic", Identify::default().per_topic(), vec![("Nats-Msg-Id", "m-1")], ORDER),
        ("binary", Identify::default(), binary_event, ORDER),
        (
            "structured",
            Identify::default(),
            vec![("content-type", "application/cloudevents+json")],
            CLOUD_EVENT,
        ),
        ("payload", in_payload(), vec![], ORDER),
    ];
    let (server, mut duplicates) = (Server::start(program, "")?, 0);
    let client =
        jetstream::new(ConnectOptions::new().retry_on_initial_connect().connect(server.address()).await?);
    for (stream, identify, pairs, payload) in cases {
        until("the stream exists", async || Ok(client.create_stream(stream).await.is_ok())).await?;
        let mut headers = HeaderMap::new();
        pairs.into_iter().for_each(|(name, value)| headers.insert(name, value));
        client.publish_with_headers(stream, headers, payload.into()).await?.await?;

        let config = NatsConfig::builder(server.address(), stream, "ledger").declare().build()?;
        let worker = NatsWorker::builder(config).identify(identify).build(store.clone(), no_op)?;
        let stop = CancellationToken::new();
        let settled = async {
            let _stop = stop.clone().drop_guard();
            until(stream, async || Ok(worker.summary().ran_ok + worker.summary().duplicate > 0)).await
        };
        duplicates += tokio::try_join!(settled, async { Ok(worker.run(stop.clone()).await?) })?.1.duplicate;
    }
    Ok(duplicates)
}

async fn sqs(store: &Store) -> Result<u64> {
    let sns = |message: &str| {
        let attributes = json!({"type": {"Type": "String", "Value": "placed"}});
        json!({"Type": "Notification", "TopicArn": "arn:orders", "MessageId": "n-1", "Message": message, "MessageAttributes": attributes})
            .to_string()
    };
    let event = format!(
        r#"{{"id":"b-1","detail-type":"OrderPlaced","source":"shop","account":"1","region":"r","time":"t","detail":{ORDER}}}"#
    );
    let body = |body: &str| Message::builder().message_id("q-1").body(body);
    let attribute = MessageAttributeValue::builder().data_type("String").string_value("m-1").build()?;
    let cases = [
        ("attribute", Identify::default(), body(ORDER).message_attributes("message-id", attribute)),
        ("MessageId", Identify::new([einmal_sqs::sqs_message_id()]), body(ORDER)),
        ("payload", in_payload(), body(ORDER)),
        ("SNS", Identify::default(), body(&sns(ORDER))),
        ("SNS with a CloudEvent", Identify::default(), body(&sns(CLOUD_EVENT))),
        ("SNS payload", in_payload(), body(&sns(ORDER))),
        ("EventBridge", Identify::default(), body(&event)),
        ("EventBridge detail", in_payload(), body(&event)),
        ("EventBridge through SNS", Identify::default(), body(&sns(&event))),
    ];
    let mut duplicates = 0;
    for (scope, identify, message) in cases {
        let consumer =
            Idempotent::new(store.clone(), no_op, Settings::new(Scope::new(scope)?).identify(identify))?;
        let delivery = einmal_sqs::delivery_from(message.build(), "orders");
        let disposition = consumer.process(&delivery, &CancellationToken::new()).await;
        ensure!(matches!(disposition, Disposition::Settle(_)), "{scope}: {disposition:?}");
        duplicates += u64::from(matches!(disposition, Disposition::Settle(Settled::Duplicate(_))));
    }
    Ok(duplicates)
}
