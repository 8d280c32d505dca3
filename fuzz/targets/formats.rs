//! Decodes messages in each format. An event that is stored and decoded again must have the same ID and data.
//!
//! The input is a byte that selects the format and the ID sources, and a [message](einmal_fuzz::message).

#![no_main]

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use einmal::format::{CloudEvents, Debezium, JsonArray, KafkaConnect, S3Events};
use einmal::jobs::Jobs;
use einmal::{
    Context, DedupKey, Delivery, Failure, IdSource, Idempotent, Identify, MemoryStore, MissingIdPolicy,
    Scope, Settings,
};
use einmal_fuzz::{block_on, message, reached, seeds};
use tokio_util::sync::CancellationToken;

const FORMATS: [&str; 6] =
    ["CloudEvents", "Debezium", "KafkaConnect", "S3Events", "JsonArray", "JsonArray::at"];

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| {
    if let [selector, rest @ ..] = input {
        block_on(check(usize::from(*selector), &message::delivery(rest)));
    }
});

async fn check(selector: usize, delivery: &Delivery) {
    let dead_letters = Jobs::builder(MemoryStore::default(), "fuzz").build().unwrap();
    let settings = || settings(selector).dead_letters(Arc::new(dead_letters.clone()));
    let events = reject_all(settings(), delivery).await;
    if !events.is_empty() {
        reached(FORMATS[selector % FORMATS.len()]);
    }

    let stored = dead_letters.dead_letters(usize::MAX).await.unwrap();
    // Each of these decodes the whole message again, so a long list is only sampled.
    for (key, data) in events.iter().take(2).chain(events.iter().skip(2).next_back()) {
        let is_rejected = |job: &&einmal::jobs::DeadJob| job.key.as_ref() == Some(key);
        let job = stored.iter().find(is_rejected).expect("a rejected event has a dead letter");
        let again = reject_all(settings(), job.delivery.as_ref().unwrap()).await;
        assert_eq!(again, [(key.clone(), data.clone())]);
    }
}

fn settings(selector: usize) -> Settings {
    let identify = match selector / FORMATS.len() % 4 {
        0 => Identify::default(),
        1 => Identify::default().normalized().or(MissingIdPolicy::Content),
        2 => Identify::new([IdSource::json_pointer("/id"), IdSource::header("id")])
            .or(MissingIdPolicy::Position),
        _ => {
            Identify::new([IdSource::json_fields(["/id", "/source"]), IdSource::cloud_events()]).strict_json()
        }
    };
    let settings = Settings::new(Scope::new("fuzz").unwrap()).identify(identify);
    match selector % FORMATS.len() {
        0 => settings.format(CloudEvents),
        1 => settings.format(Debezium),
        2 => settings.format(KafkaConnect),
        3 => settings.format(S3Events),
        4 => settings.format(JsonArray),
        _ => settings.format(JsonArray::at("/Records")),
    }
}

/// Processes `delivery` on a new store, and returns the key and the data of each event that reached the handler.
async fn reject_all(settings: Settings, delivery: &Delivery) -> Vec<(DedupKey, Option<Bytes>)> {
    let events = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&events);
    let handler = move |context: Context| {
        drop(context.json::<serde_json::Value>());
        seen.lock().unwrap().push((context.key().clone(), context.delivery().data().cloned()));
        std::future::ready(Err::<(), _>(Failure::reject("rejected")))
    };
    let idempotent = Idempotent::new(MemoryStore::default(), handler, settings).unwrap();
    drop(idempotent.process(delivery, &CancellationToken::new()).await);
    events.lock().unwrap().clone()
}

fn write_seeds() {
    let mut messages = seeds::captured_messages();
    let celery = "task: t\nid: 1\nretries: 1\neta: 2027-01-01T00:00:00.000000+01:00";
    messages.push(format!("{celery}\n\n[{{\"id\":1}},{{\"id\":2}}]"));
    let with_formats = messages.iter().flat_map(|message| {
        let formats: &[u8] = match () {
            () if message.starts_with("key: ") => &[1, 8],
            () if message.contains("Records") => &[3, 11],
            () => &[0, 16],
        };
        formats.iter().map(|selector| [&[*selector], message.as_bytes()].concat())
    });
    seeds::write("formats", with_formats);
}
