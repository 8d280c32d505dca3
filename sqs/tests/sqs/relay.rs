//! The relay's destination.

use einmal::store::queue::ListKind;
use einmal_services::proxy::{Direction, Flow, Proxy};
use einmal_services::sqs::{Queue, attribute, client};
use einmal_sqs::SqsDestination;

use crate::gateway::{Fault, Gateway};
use crate::support::relay::{TRACEPARENT, TestRelay, assert_in_order, message, numbered, single_attempt};
use crate::{header, new_queue, take_deliveries};

fn start(endpoint: &str, queue: &Queue) -> TestRelay {
    TestRelay::start(
        SqsDestination::queue(client(endpoint), &queue.url).policy(single_attempt()).build().unwrap(),
    )
}

#[tokio::test]
async fn lost_responses_neither_reorder_nor_duplicate_messages_on_a_fifo_queue() {
    let Some(queue) = new_queue(true).await else { return };
    let proxy = Proxy::start(queue.endpoint.trim_start_matches("http://")).await.unwrap();
    proxy.set(Direction::ToClient, Flow::Swallow);
    let relay = start(&format!("http://{}", proxy.address()), &queue);
    relay.send(numbered(0..60, 4)).await;
    relay.until_health_issue("the destination ").await;
    proxy.resume();
    relay.until_sent(60, 0).await;
    relay.until_healthy().await;
    let arrived = take_deliveries(&queue).await;
    assert_eq!(arrived.len(), 60);
    assert!(arrived.iter().all(|delivery| delivery.payload().unwrap().starts_with(delivery.key().unwrap())));
    let read = arrived
        .iter()
        .map(|delivery| (header(delivery, "message-id").to_owned(), delivery.payload().unwrap().to_vec()));
    assert_in_order(read, 60, 4);
}

#[tokio::test]
async fn message_within_the_limits_is_readable_without_einmal() {
    let Some(queue) = new_queue(false).await else { return };
    let gateway = Gateway::start(&queue).await;
    let relay = start(&gateway.endpoint, &queue);
    let event =
        message().cloud_event("/shop", "paid").header("traceparent", TRACEPARENT).json("ü😀").unwrap();
    let id = relay.send([event.in_order_of("a")]).await.remove(0);
    relay.until_sent(1, 0).await;
    let arrived = queue.take().await.remove(0);
    assert_eq!((arrived.body(), attribute(&arrived, "einmal-headers")), (Some("\"ü😀\""), None));
    let values =
        ["message-id", "ce_id", "content-type", "traceparent"].map(|name| attribute(&arrived, name).unwrap());
    assert_eq!(values, [&id, &id, "application/json", TRACEPARENT]);
}

#[tokio::test]
async fn payloads_headers_and_keys_beyond_the_limits_are_encoded_and_restored() {
    let Some(queue) = new_queue(true).await else { return };
    let gateway = Gateway::start(&queue).await;
    let relay = start(&gateway.endpoint, &queue);
    let values: [&[u8]; 6] = [b"", b"-", b"a\0b", b"\xff\xfe", "\u{FFFF}".as_bytes(), &[b'k'; 129]];
    let names = [
        "AWS.x",
        "amazon.x",
        ".a",
        "a.",
        "a..b",
        "a b",
        "ü\u{FFFE}",
        "einmal-encoding",
        "einmal-headers",
        "twice",
        "twice",
    ];
    let names = Vec::from_iter(names.map(String::from).into_iter().chain((0..12).map(|n| format!("h{n}"))));
    for (count, value) in (1..).zip(values) {
        let outgoing = names.iter().fold(message(), |message, name| message.header(name.clone(), value));
        relay.send([outgoing.payload(value).key(value)]).await;
        relay.until_sent(count, 0).await;
        let delivery = take_deliveries(&queue).await.remove(0);
        assert_eq!(delivery.payload().unwrap(), value);
        assert!(names.iter().all(|name| delivery.header(name).next().flatten().unwrap() == value));
        assert_eq!(header(&delivery, "sqs-deduplication-id"), header(&delivery, "message-id"));
        assert_eq!(delivery.headers().len(), names.len() + 3);
    }
    relay.send([message().tombstone()]).await;
    relay.until_sent(7, 0).await;
    assert_eq!(take_deliveries(&queue).await[0].payload(), None);
}

#[tokio::test]
async fn only_an_error_of_the_message_itself_counts_as_an_attempt() {
    let (Some(queue), Some(other)) = (new_queue(false).await, new_queue(true).await) else { return };
    other.delete().await;
    let gateway = Gateway::start(&queue).await;
    gateway.inject("SendMessage", Fault::Refuse(400, "KMS.AccessDeniedException"));
    let relay = start(&gateway.endpoint, &queue);
    relay.send([message().payload("a")]).await;
    relay.until_health_issue("kms:GenerateDataKey").await;
    gateway.clear_faults();
    relay.until_sent(1, 0).await;

    // The body fits, but the attribute `message-id` counts too.
    let too_large = message().payload(vec![b'a'; 1 << 20]);
    let ids = relay.send([too_large]).await;
    relay.until_error(ListKind::Dead, &ids[0], "SQS allows 1048576").await;
    let ids = relay.send([message().address("a/b"), message().address(&other.name)]).await;
    relay.until_error(ListKind::Dead, &ids[0], "not a valid queue name").await;
    relay.until_error(ListKind::Waiting, &ids[1], "does not exist").await;
    assert!(relay.is_delivering());
    Queue::create(&other.endpoint, &other.name, &[]).await;
    relay.until_sent(2, 2).await;
    assert_eq!(other.count().await, 1);
}

#[tokio::test]
async fn message_that_gets_the_status_413_is_dead_lettered() {
    let Some(queue) = new_queue(false).await else { return };
    let gateway = Gateway::start(&queue).await;
    gateway.inject("SendMessage", Fault::Refuse(413, ""));
    let relay = start(&gateway.endpoint, &queue);
    let ids = relay.send([message().payload("a")]).await;
    relay.until_error(ListKind::Dead, &ids[0], "too large").await;
}

#[tokio::test]
async fn standard_queue_gets_the_key_as_its_group_only_on_request() {
    let Some(queue) = new_queue(false).await else { return };
    for is_fair in [false, true] {
        let gateway = Gateway::start(&queue).await;
        gateway.inject("SendMessage", Fault::Respond(r#"{"MessageId": "1"}"#));
        let destination = SqsDestination::queue(client(&gateway.endpoint), &queue.url);
        let destination = if is_fair { destination.fair_queue(true) } else { destination };
        let relay = TestRelay::start(destination.build().unwrap());
        relay.send([message().in_order_of("tenant")]).await;
        relay.until_sent(1, 0).await;
        assert_eq!(gateway.requests("Send")[0]["MessageGroupId"].as_str(), is_fair.then_some("tenant"));
    }
}
