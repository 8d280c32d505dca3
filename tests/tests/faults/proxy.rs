//! Tests of the fault-injecting TCP proxy that the network fault tests rely on.

use std::io::ErrorKind;

use einmal_services::proxy::{Direction, Flow, Proxy};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// A client and a broker that are connected through the proxy.
struct Pair {
    proxy: Proxy,
    listener: TcpListener,
    client: TcpStream,
    broker: TcpStream,
}

impl Pair {
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Proxy::start(listener.local_addr().unwrap().to_string()).await.unwrap();
        let (client, broker) = connect(&proxy, &listener).await;
        Self { proxy, listener, client, broker }
    }
}

async fn connect(proxy: &Proxy, listener: &TcpListener) -> (TcpStream, TcpStream) {
    let client = TcpStream::connect(proxy.address()).await.unwrap();
    let (broker, _) = listener.accept().await.unwrap();
    (client, broker)
}

async fn read(stream: &mut TcpStream, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.unwrap();
    bytes
}

/// Sends a few bytes and waits for them, which proves that all earlier bytes in this direction have been forwarded.
async fn ping(from: &mut TcpStream, to: &mut TcpStream) {
    from.write_all(b"ping").await.unwrap();
    assert_eq!(read(to, 4).await, b"ping");
}

async fn assert_reset(stream: &mut TcpStream) {
    let error = stream.read(&mut [0; 8]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn proxy_forwards_and_counts_bytes_in_both_directions() {
    let mut pair = Pair::new().await;
    ping(&mut pair.client, &mut pair.broker).await;
    pair.broker.write_all(b"and back").await.unwrap();
    assert_eq!(read(&mut pair.client, 8).await, b"and back");
    assert_eq!((pair.proxy.accepted(), pair.proxy.open(), pair.proxy.refused()), (1, 1, 0));

    drop(pair.client);
    // The proxy forwards the close too, and has updated both byte counts by then.
    assert_eq!(pair.broker.read(&mut [0; 8]).await.unwrap(), 0);
    drop(pair.broker);
    pair.proxy.wait_for_open(0).await;
    assert_eq!(pair.proxy.forwarded(Direction::ToBroker), 4);
    assert_eq!(pair.proxy.forwarded(Direction::ToClient), 8);
}

#[tokio::test]
async fn large_transfer_arrives_intact() {
    let mut pair = Pair::new().await;
    let sent: Vec<u8> = (0..4_000_000u32).map(|number| number.to_le_bytes()[0]).collect();
    let expected = sent.clone();
    let writer = tokio::spawn(async move {
        pair.client.write_all(&sent).await.unwrap();
        pair.client
    });
    assert!(read(&mut pair.broker, expected.len()).await == expected);
    drop(writer.await.unwrap());
}

#[tokio::test]
async fn cut_resets_both_sides_and_accepts_new_connections() {
    let mut pair = Pair::new().await;
    ping(&mut pair.client, &mut pair.broker).await;
    pair.proxy.cut();
    assert_reset(&mut pair.client).await;
    assert_reset(&mut pair.broker).await;
    pair.proxy.wait_for_open(0).await;

    let (mut client, mut broker) = connect(&pair.proxy, &pair.listener).await;
    ping(&mut client, &mut broker).await;
    assert_eq!((pair.proxy.accepted(), pair.proxy.open()), (2, 1));
}

#[tokio::test]
async fn cut_resets_a_stalled_connection() {
    let mut pair = Pair::new().await;
    ping(&mut pair.client, &mut pair.broker).await;
    pair.proxy.stall();
    pair.proxy.cut();
    assert_reset(&mut pair.client).await;
    assert_reset(&mut pair.broker).await;
}

#[tokio::test]
async fn refuse_new_keeps_existing_connections() {
    let mut pair = Pair::new().await;
    pair.proxy.refuse_new();
    // The operating system can report the reset either on connect or on the first read.
    if let Ok(mut refused) = TcpStream::connect(pair.proxy.address()).await {
        assert_reset(&mut refused).await;
    }
    assert_eq!((pair.proxy.accepted(), pair.proxy.refused()), (1, 1));
    ping(&mut pair.client, &mut pair.broker).await;

    pair.proxy.down();
    assert_reset(&mut pair.client).await;
    pair.proxy.resume();
    let (mut client, mut broker) = connect(&pair.proxy, &pair.listener).await;
    ping(&mut client, &mut broker).await;
}

#[tokio::test]
async fn stall_holds_back_one_direction_and_loses_nothing() {
    let mut pair = Pair::new().await;
    ping(&mut pair.client, &mut pair.broker).await;
    pair.proxy.set(Direction::ToBroker, Flow::Stall);
    pair.client.write_all(b"held").await.unwrap();
    // The other direction keeps working. After ten pings, the stalled bytes would have arrived if they were
    // forwarded.
    for _ in 0..10 {
        ping(&mut pair.broker, &mut pair.client).await;
    }
    assert_eq!(pair.broker.try_read(&mut [0; 8]).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(pair.proxy.forwarded(Direction::ToBroker), 4);

    pair.proxy.resume();
    assert_eq!(read(&mut pair.broker, 4).await, b"held");
}

#[tokio::test]
async fn close_of_a_stalled_connection_arrives_after_its_bytes() {
    let mut pair = Pair::new().await;
    pair.proxy.stall();
    pair.client.write_all(b"last words").await.unwrap();
    drop(pair.client);
    pair.proxy.resume();
    let mut all = Vec::new();
    pair.broker.read_to_end(&mut all).await.unwrap();
    assert_eq!(all, b"last words");
}

#[tokio::test]
async fn swallowed_bytes_are_never_delivered() {
    let mut pair = Pair::new().await;
    ping(&mut pair.client, &mut pair.broker).await;
    pair.proxy.set(Direction::ToClient, Flow::Swallow);
    pair.broker.write_all(b"confirmed").await.unwrap();
    while pair.proxy.swallowed() < 9 {
        tokio::task::yield_now().await;
    }
    // Requests still arrive, and only the responses are lost.
    ping(&mut pair.client, &mut pair.broker).await;
    pair.proxy.resume();
    pair.broker.write_all(b"later").await.unwrap();
    assert_eq!(read(&mut pair.client, 5).await, b"later");
    assert_eq!(pair.proxy.swallowed(), 9);
}

#[tokio::test]
async fn half_close_ends_one_direction_of_open_connections() {
    let mut pair = Pair::new().await;
    ping(&mut pair.client, &mut pair.broker).await;
    pair.proxy.half_close(Direction::ToClient);
    assert_eq!(pair.client.read(&mut [0; 8]).await.unwrap(), 0);
    ping(&mut pair.client, &mut pair.broker).await;
    assert_eq!(pair.proxy.open(), 1);

    let (mut client, mut broker) = connect(&pair.proxy, &pair.listener).await;
    ping(&mut broker, &mut client).await;
}

#[tokio::test]
async fn unreachable_broker_resets_the_client() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = Proxy::start(listener.local_addr().unwrap().to_string()).await.unwrap();
    drop(listener);
    let mut client = TcpStream::connect(proxy.address()).await.unwrap();
    assert_reset(&mut client).await;
    proxy.wait_for_open(0).await;
}

#[tokio::test]
async fn dropped_proxy_stops_listening_and_closes_its_connections() {
    let mut pair = Pair::new().await;
    ping(&mut pair.client, &mut pair.broker).await;
    let address = pair.proxy.address();
    drop(pair.proxy);
    // The connection is either reset or closed, depending on when its task was aborted.
    assert!(matches!(pair.client.read(&mut [0; 8]).await, Ok(0) | Err(_)));
    while TcpStream::connect(address).await.is_ok() {
        tokio::task::yield_now().await;
    }
}
