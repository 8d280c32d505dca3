//! Publishing, collecting and redriving dead letters.

use std::io::Write;
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use async_nats::datetime::parse_rfc3339;
use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::{Context, Failure, IdSource, Identify, MemoryStore};
use einmal_nats::collector;
use einmal_services::wait::until_async;
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT};
use futures_util::StreamExt;
use serde_json::{Value, json};

use crate::broker_support::{parses_json, rejects_first_run};
use crate::fixture::{
    DEAD_LETTER_SUBJECT, DEAD_LETTERS, NOT_STORED, Nats, SECOND, builder, fetch_one, header, start, subscribe,
};

async fn redrive_all(store: &MemoryStore, expected: usize) {
    let operator = Operator::new(store.clone());
    let selection = operator.select(&Filter::default()).await.unwrap();
    assert_eq!(selection.len(), expected);
    operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("test", "fixed")).await.unwrap();
}

/// Publishes a message that the client library could not send.
async fn send_raw(nats: &Nats, subject: &str, headers: &[u8]) {
    let count = async || nats.api("STREAM.INFO.orders", Value::Null).await["state"]["messages"].clone();
    let (before, block) = (count().await, [b"NATS/1.0\r\n", headers, b"\r\n\r\n"].concat());
    let start =
        format!("CONNECT {{\"headers\":true}}\r\nHPUB {subject} {} {}\r\n", block.len(), block.len() + 2);
    let mut socket = TcpStream::connect(("127.0.0.1", nats.server.port)).unwrap();
    socket.write_all(&[start.as_bytes(), &block, b"{}\r\n"].concat()).unwrap();
    until_async("the message to be stored", WAIT_TIMEOUT, async || count().await != before).await;
}

#[tokio::test]
async fn odd_headers_block_no_message_and_survive_collection_and_redrive() {
    let Some(nats) = Nats::start("").await else { return };
    let odd = [("Nats-Msg-Id", "a"), ("Nats-Expected-Stream", "orders"), ("twice", "ü=%41"), ("twice", "")];
    nats.send("orders.odd", &odd, &[0, 255]).await;
    send_raw(&nats, "orders.raw", b"Nats-Msg-Id: b\r\nlatin: \xfc").await;
    send_raw(&nats, "orders.raw", b"Nats-Msg-Id: c\r\nwith space: 1").await;
    send_raw(&nats, "orders.no\u{a0}break", b"Nats-Msg-Id: d").await;
    nats.send_numbered(0..2).await;

    let (store, seen) = (MemoryStore::default(), Arc::new(Mutex::new(Vec::new())));
    let record = Arc::clone(&seen);
    // A message succeeds only if it arrives a second time with the same content.
    let handler = move |context: Context| {
        let mut headers = context.delivery().headers().to_vec();
        headers.retain(|(name, _)| !name.starts_with("einmal-"));
        headers.sort();
        let content = (context.delivery().key().cloned(), headers, context.payload().to_vec());
        let mut seen = record.lock().unwrap();
        let result = seen.contains(&content).then_some(());
        seen.push(content);
        std::future::ready(result.ok_or_else(|| Failure::reject("two lines\r\nNats-Rollup: all")))
    };
    let worker = builder(nats.config().declare().ack_wait(SECOND));
    let running = Running::start(worker.build(store.clone(), handler).unwrap());
    nats.until_settled().await;
    let dead_letters = nats.read(DEAD_LETTERS).await;
    let first = dead_letters.iter().find(|message| header(message, "einmal-id") == "a").unwrap();
    assert_eq!(
        ["einmal-reason", "einmal-subject"].map(|name| header(first, name)),
        ["rejected", "orders.odd"]
    );

    // A dead letter is published again if the connection broke before its confirmation.
    for expected in [dead_letters.len() as u64, 0] {
        let collector = collector(nats.server.address(), DEAD_LETTER_SUBJECT).await.unwrap();
        let moved = collector.collect(&Operator::new(store.clone()), None, |error| panic!("{error}")).await;
        assert_eq!(moved.unwrap().stored, expected);
    }
    redrive_all(&store, 6).await;
    running.until("the redrive", || Ok(running.worker().summary().ran_ok == 6)).await.unwrap();
    let latin = ("latin".into(), Some(vec![0xfc].into()));
    assert!(seen.lock().unwrap().iter().any(|(_, headers, _)| headers.contains(&latin)));
}

#[tokio::test]
async fn only_an_unreadable_message_is_read_from_the_stream_and_it_has_the_usual_position() {
    let Some(nats) = Nats::start("").await else { return };
    let client = subscribe(nats.config().declare()).await;
    for (sequence, headers) in [(1, &b"folded: a\r\n b\r\n\tc"[..]), (2, b"latin: \xfc")] {
        send_raw(&nats, "orders.raw", headers).await;
        let stored = nats.api("STREAM.MSG.GET.orders", json!({ "seq": sequence })).await;
        let time = SystemTime::from(parse_rfc3339(stored["message"]["time"].as_str().unwrap()).unwrap());
        let time = time.duration_since(UNIX_EPOCH).unwrap();
        let pulled = fetch_one(&*client).await;
        assert_eq!(*pulled.broker_id, format!("orders.{sequence}.{}", time.as_nanos()));
        assert_eq!(u128::from(pulled.delivery.sent_at().unwrap().as_micros()), time.as_micros());
    }
}

#[tokio::test]
async fn oversized_dead_letters_go_to_the_store() {
    let Some(nats) = Nats::start("max_payload: 8192").await else { return };
    nats.create_stream(DEAD_LETTERS, DEAD_LETTER_SUBJECT, json!({ "max_msg_size": 2048 })).await;
    for (id, size) in [("server", 8150), ("stream", 4000), ("fits", 10)] {
        nats.send("orders.a", &[("Nats-Msg-Id", id)], &vec![7; size]).await;
    }
    let (store, runs) = (MemoryStore::default(), Runs::default());
    let worker = builder(nats.config().declare()).build(store.clone(), rejects_first_run(&runs));
    let running = Running::start(worker.unwrap());
    nats.until_settled().await;
    assert_eq!(nats.read(DEAD_LETTERS).await.len(), 1);
    redrive_all(&store, 2).await;
    running.until("the redrive", || Ok(runs.again() == 2)).await.unwrap();
}

#[tokio::test]
async fn message_stays_unacknowledged_until_a_stream_stores_its_dead_letter() {
    let Some(nats) = Nats::start("").await else { return };
    nats.create_consumer(json!({})).await;
    nats.send("orders.a", &[("Nats-Msg-Id", "a")], b"not JSON").await;
    let runs = Runs::default();
    let running = start(nats.config(), parses_json(&runs));
    let issues = || running.worker().health().read_with_details().reasons.concat();
    running.until("the health issue", || Ok(issues().contains(DEAD_LETTER_SUBJECT))).await.unwrap();
    assert_eq!(nats.pending().await, Some(1));
    let error = collector(nats.server.address(), DEAD_LETTER_SUBJECT).await.unwrap_err();
    assert!(error.to_string().contains("no stream stores"), "{error}");
    nats.create_stream(DEAD_LETTERS, DEAD_LETTER_SUBJECT, json!({})).await;
    nats.until_settled().await;
    assert_eq!((nats.read(DEAD_LETTERS).await.len(), runs.count("a")), (1, 1));
}

#[tokio::test]
async fn reply_that_stored_nothing_does_not_confirm_a_dead_letter() {
    let Some(nats) = Nats::start("").await else { return };
    let mut requests = nats.client.subscribe(DEAD_LETTER_SUBJECT).await.unwrap();
    nats.create_consumer(json!({})).await;
    nats.send("orders.a", &[("Nats-Msg-Id", "a")], b"not JSON").await;
    let _running = start(nats.config(), parses_json(&Runs::default()));
    for reply in [NOT_STORED[0], r#"{"stream":"s","seq":1}"#] {
        let request = tokio::select! {
            request = requests.next() => request.unwrap(),
            () = nats.until_settled() => panic!("no stream has the dead letter"),
        };
        nats.client.publish(request.reply.unwrap(), reply.into()).await.unwrap();
    }
    nats.until_settled().await;
}

#[tokio::test]
async fn delete_marker_is_acknowledged_without_a_run_or_a_dead_letter() {
    let Some(nats) = Nats::start("").await else { return };
    let marker = ("Nats-Marker-Reason", "MaxAge");
    nats.send("orders.a", &[marker], b"").await;
    nats.send("orders.a", &[marker, ("Nats-Msg-Id", "forwarded")], b"").await;
    nats.send("orders.a", &[marker], b"no ID").await;
    let runs = Runs::default();
    let _running = start(nats.config().declare(), runs.counter());
    nats.until_settled().await;
    assert_eq!((nats.read(DEAD_LETTERS).await.len(), runs.count("forwarded")), (1, 1));
}

/// This is how a consumer of a key-value bucket learns that a key has expired.
#[tokio::test]
async fn delete_marker_runs_if_the_worker_finds_an_id_for_it() {
    let Some(nats) = Nats::start("").await else { return };
    nats.send("orders.a", &[("Nats-Marker-Reason", "MaxAge")], b"").await;
    let worker =
        builder(nats.config().declare()).identify(Identify::new([IdSource::header("stream-position")]));
    let running = Running::start(worker.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    nats.until_settled().await;
    assert_eq!(running.stop().await.unwrap().ran_ok, 1);
}

#[tokio::test]
async fn ttl_becomes_an_expiry_time_that_survives_collection_and_redrive() {
    let Some(nats) = Nats::start("").await else { return };
    nats.update_stream("orders", json!({ "allow_msg_ttl": true })).await;
    let ttls =
        [("0", None), ("1.5h", Some(5400)), ("1h0m5s", Some(3605)), ("600", Some(600)), ("never", None)];
    for (text, _) in ttls {
        nats.send("orders.a", &[("Nats-Msg-Id", text), ("Nats-TTL", text)], b"{}").await;
    }
    let (store, seen) = (MemoryStore::default(), Arc::new(Mutex::new(Vec::new())));
    let record = Arc::clone(&seen);
    let handler = move |context: Context| {
        let delivery = context.delivery();
        let ttl = delivery.expires_at().map(|at| at.since(delivery.sent_at().unwrap()));
        record.lock().unwrap().push((context.key().id().as_str().to_owned(), ttl));
        let is_redriven = delivery.header("einmal-redrives").next().is_some();
        std::future::ready(if is_redriven { Ok(()) } else { Err(Failure::reject("stuck")) })
    };
    let running = Running::start(builder(nats.config().declare()).build(store.clone(), handler).unwrap());
    nats.until_settled().await;
    let collector = collector(nats.server.address(), DEAD_LETTER_SUBJECT).await.unwrap();
    collector.collect(&Operator::new(store.clone()), None, |error| panic!("{error}")).await.unwrap();
    redrive_all(&store, ttls.len()).await;
    running.until("the redrive", || Ok(seen.lock().unwrap().len() == 2 * ttls.len())).await.unwrap();
    let seen = std::collections::BTreeSet::from_iter(seen.lock().unwrap().clone());
    assert_eq!(
        Vec::from_iter(seen),
        ttls.map(|(text, seconds)| (text.to_owned(), seconds.map(|count| count * SECOND)))
    );
}
