//! Tests `Delays::by_the_broker`, which uses the delayed retries of RabbitMQ 4.3 and later.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::worker::DurableRetries;
use einmal::{Context, Failure, MemoryStore};
use einmal_amqp::{AmqpConfig, Delays, Queues};
use einmal_services::Service;
use einmal_tests::amqp::{Queue, properties};
use einmal_tests::running::{Running, Runs};
use lapin::uri::AMQPUri;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};

type SeenMethods = Arc<Mutex<Vec<&'static str>>>;

/// Reads one AMQP frame: a 7-byte header that ends with the payload's length, the payload, and an end byte.
async fn frame(from: &mut OwnedReadHalf) -> std::io::Result<Vec<u8>> {
    let mut frame = vec![0; 7];
    from.read_exact(&mut frame).await?;
    frame.resize(8 + u32::from_be_bytes(frame[3..].try_into().unwrap()) as usize, 0);
    from.read_exact(&mut frame[7..]).await?;
    Ok(frame)
}

/// Proxies one connection. It makes the broker look like a newer version, and records the client's rejects and nacks.
async fn intercept(
    client: TcpStream,
    broker: (String, u16),
    version: String,
    seen: SeenMethods,
) -> std::io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_broker, mut to_broker) = TcpStream::connect(broker).await?.into_split();
    to_broker.write_u64(from_client.read_u64().await?).await?;
    let mut start = frame(&mut from_broker).await?;
    let at = start.windows(version.len()).rposition(|bytes| bytes == version.as_bytes()).unwrap();
    // Change the major version in `connection.start` to 9.
    start[at] = b'9';
    to_client.write_all(&start).await?;
    tokio::spawn(async move { copy(&mut from_broker, &mut to_client).await });
    loop {
        let frame = frame(&mut from_client).await?;
        // Frame type 1 is a method, class 60 is `basic`, and its methods 90 and 120 are `reject` and `nack`.
        match (frame[0], &frame[7..]) {
            (1, [0, 60, 0, 90, ..]) => seen.lock().unwrap().push("reject"),
            (1, [0, 60, 0, 120, ..]) => seen.lock().unwrap().push("nack"),
            _ => {}
        }
        to_broker.write_all(&frame).await?;
    }
}

/// Returns an address at which the queue's broker seems to support delayed retries.
async fn newer_broker(queue: &Queue, seen: &SeenMethods) -> String {
    let version = queue.version().await.unwrap();
    let broker = queue.address.parse::<AMQPUri>().unwrap().authority;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = Service::RabbitMq.address_at("127.0.0.1", listener.local_addr().unwrap().port());
    let recorded = Arc::clone(seen);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(intercept(
                client,
                (broker.host.clone(), broker.port),
                version.clone(),
                recorded.clone(),
            ));
        }
    });
    address
}

/// The queue has no delay arguments, so the message is redelivered immediately, before its retry is due.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_failed_attempt_is_requeued_with_reject() {
    let test = "only_a_failed_attempt_is_requeued_with_reject";
    let Some(queue) = Queue::for_test(test, Queues::quorum()).await.unwrap() else { return };
    let (version, seen) = (queue.version().await.unwrap(), SeenMethods::default());
    let release: Vec<u32> = version.split('.').filter_map(|number| number.parse().ok()).collect();
    let address = newer_broker(&queue, &seen).await;
    queue.send(b"x".to_vec(), properties("a")).await.unwrap();
    let wait = Duration::from_secs(300);
    let config = AmqpConfig::builder(address, &queue.name).delays(Delays::by_the_broker(wait, wait));
    let fails = move |_: Context| async move { Err::<(), _>(Failure::retry_after(wait)) };
    let running = Running::start(queue.worker(config).unwrap().build(MemoryStore::default(), fails).unwrap());
    running.until("three requeues", || Ok(seen.lock().unwrap().len() >= 3)).await.unwrap();
    running.stop().await.unwrap();
    assert_eq!(seen.lock().unwrap()[..3], ["reject", "nack", "nack"]);
    queue.until_count(&queue.name, 1).await.unwrap();
    if release >= vec![4, 3] {
        // The broker's delay grows with the delivery count. That count includes the failed attempt, and also the end
        // of the channel if the message was unacknowledged at that time.
        let mut message = queue.take(&queue.name).await.unwrap().remove(0);
        let attempt = einmal_amqp::delivery_of("q", &mut message).attempt_hint();
        assert!(matches!(attempt, Some(2 | 3)), "{attempt:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delays_are_a_health_issue_only_beside_an_order() {
    let Some(queue) = Queue::for_test("broker-delays", Queues::quorum()).await.unwrap() else { return };
    let (address, wait) = (newer_broker(&queue, &SeenMethods::default()).await, Duration::from_secs(1));
    for (has_keys, overtakes) in [(false, false), (true, false), (true, true)] {
        let config = AmqpConfig::builder(&address, &queue.name).delays(Delays::by_the_broker(wait, wait));
        let builder = queue.worker(config).unwrap();
        let mut builder = if has_keys { builder.order_by_key() } else { builder };
        if overtakes {
            builder = builder.durable_retries(DurableRetries::default().overtake(true));
        }
        let is_ordered = has_keys && !overtakes;
        let running =
            Running::start(builder.build(MemoryStore::default(), Runs::default().counter()).unwrap());
        running.until("the start", || Ok(running.worker().health().read().ready)).await.unwrap();
        let reasons = running.worker().health().read().reasons;
        assert_eq!(reasons.concat().contains("`Delays::by_the_broker`"), is_ordered, "{reasons:?}");
        running.stop().await.unwrap();
    }
    queue.delete().await.unwrap();
}
