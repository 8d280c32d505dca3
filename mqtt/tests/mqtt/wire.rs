//! Addresses, and packets that Mosquitto does not send, from a scripted broker.

use std::time::Duration;

use bytes::BytesMut;
use einmal::{Context, Failure, MemoryStore};
use einmal_mqtt::{MqttConfig, MqttConfigBuilder, MqttConnection, MqttWorker};
use rumqttc::{Packet, PubAck, PubComp, PubRec, PubRel, Publish, PublishProperties, QoS};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

const RESUMED: &[u8] = b"\x20\x03\x01\0\0";
const GRANTED: u8 = 1;
const REFUSED: u8 = 0x87;

struct Peer(TcpStream, BytesMut);

impl Peer {
    /// Accepts a connection, resumes its session, and grants its subscription.
    async fn accept(listener: &TcpListener) -> Self {
        let mut peer = Self::connect(listener, RESUMED).await;
        peer.respond(&[GRANTED]).await;
        peer
    }

    async fn connect(listener: &TcpListener, response: &[u8]) -> Self {
        let mut peer = Self(listener.accept().await.unwrap().0, BytesMut::new());
        assert!(matches!(peer.next().await, Packet::Connect(..)));
        peer.write(response).await;
        peer
    }

    /// Responds to the next subscription with `codes`, and returns its filters.
    async fn respond(&mut self, codes: &[u8]) -> String {
        let Packet::Subscribe(request) = self.next().await else { panic!("expected a subscription") };
        let [high, low] = request.pkid.to_be_bytes();
        self.write(&[&[0x90, 3 + u8::try_from(codes.len()).unwrap(), high, low, 0], codes].concat()).await;
        Vec::from_iter(request.filters.into_iter().map(|filter| filter.path)).join(" ")
    }

    /// Returns when the worker has stored a message, and so has read all earlier packets.
    async fn deliver(&mut self) {
        self.send(Packet::Publish(message(1, &[("message-id", "a")], 1))).await;
        self.expect_acks(1).await;
    }

    async fn next(&mut self) -> Packet {
        loop {
            match Packet::read(&mut self.1, None) {
                Ok(Packet::PingReq) => {}
                Ok(packet) => return packet,
                Err(_) => assert_ne!(self.0.read_buf(&mut self.1).await.unwrap(), 0, "the client has left"),
            }
        }
    }

    async fn write(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    async fn send(&mut self, packet: Packet) {
        let mut bytes = BytesMut::new();
        packet.write(&mut bytes, None).unwrap();
        self.write(&bytes).await;
    }

    async fn expect_acks(&mut self, last: u16) {
        for pkid in 1..=last {
            assert_eq!(self.next().await, Packet::PubAck(PubAck::new(pkid, None)));
        }
    }
}

fn message(pkid: u16, headers: &[(&str, &str)], bytes: usize) -> Publish {
    let user_properties = headers.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    let properties = PublishProperties { user_properties, ..Default::default() };
    Publish { pkid, ..Publish::new("t", QoS::AtLeastOnce, vec![b'x'; bytes], Some(properties)) }
}

async fn with_worker(
    configure: impl FnOnce(MqttConfigBuilder) -> MqttConfigBuilder,
    script: impl AsyncFnOnce(&TcpListener, &MqttWorker),
) {
    async fn handle(_: Context) -> Result<(), Failure> {
        Ok(())
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = configure(MqttConfig::builder(listener.local_addr().unwrap().to_string(), "t", "wire"));
    let worker = MqttWorker::builder(config.build().unwrap()).build(MemoryStore::default(), handle).unwrap();
    tokio::select! {
        ended = worker.run(CancellationToken::new()) => panic!("{ended:?}"),
        () = tokio::time::sleep(Duration::from_secs(60)) => panic!("{:?}", worker.health().read()),
        () = script(&listener, &worker) => {}
    }
}

#[tokio::test]
async fn unreadable_messages_are_dead_lettered_and_acknowledged_in_order() {
    with_worker(
        |config| config.max_payload(10),
        async |listener, worker| {
            let (mut peer, long) = (Peer::accept(listener).await, "x".repeat(60_000));
            peer.send(Packet::Publish(message(1, &[("message-id", "first")], 10))).await;
            // The property 0x7f does not exist.
            peer.write(b"\x32\x0a\0\x01t\0\x02\x02\x7f\0hi").await;
            peer.send(Packet::Publish(message(3, &[("message-id", "large")], 11))).await;
            peer.send(Packet::Publish(message(4, &[("message-id", "huge")], 3 << 20))).await;
            peer.send(Packet::Publish(message(5, &[("long", long.as_str()); 4], 1))).await;
            peer.send(Packet::Publish(message(6, &[("message-id", "last")], 1))).await;
            peer.expect_acks(6).await;

            let dead = worker.jobs().dead_letters(10).await.unwrap();
            let mut sizes: Vec<_> =
                dead.into_iter().map(|job| job.delivery.unwrap().payload().map(bytes::Bytes::len)).collect();
            sizes.sort();
            assert_eq!(sizes, [None, None, Some(2), Some(11)]);
            assert!(worker.jobs().status("last").await.unwrap().is_some());
        },
    )
    .await;
}

#[tokio::test]
async fn cloud_event_is_deduplicated_by_its_unprefixed_attributes() {
    with_worker(
        |config| config,
        async |listener, worker| {
            let mut peer = Peer::accept(listener).await;
            let event = [("specversion", "1.0"), ("id", "100%"), ("source", "boiler"), ("type", "reading")];
            for pkid in 1..=2 {
                peer.send(Packet::Publish(message(pkid, &event, 1))).await;
            }
            peer.expect_acks(2).await;
            assert_eq!((worker.summary().duplicate, worker.summary().rejected_before_claim), (1, 0));
        },
    )
    .await;
}

#[tokio::test]
async fn inherited_subscription_with_qos_2_is_handled_and_reported() {
    with_worker(
        |config| config,
        async |listener, worker| {
            let (mut peer, publish) = (Peer::accept(listener).await, message(7, &[("message-id", "a")], 1));
            peer.send(Packet::Publish(Publish { qos: QoS::ExactlyOnce, topic: "old".into(), ..publish }))
                .await;
            assert_eq!(peer.next().await, Packet::PubRec(PubRec::new(7, None)));
            assert!(worker.jobs().status("a").await.unwrap().is_some());
            peer.send(Packet::PubRel(PubRel::new(7, None))).await;
            assert_eq!(peer.next().await, Packet::PubComp(PubComp::new(7, None)));
            assert!(worker.health().has_issue("mqtt subscription"));
        },
    )
    .await;
}

#[tokio::test]
async fn worker_reconnects_after_silence_and_reports_a_stated_takeover() {
    with_worker(
        |config| config.keep_alive(Duration::from_secs(1)),
        async |listener, worker| {
            let _silent = Peer::accept(listener).await;
            let mut evicted = Peer::accept(listener).await;
            assert!(!worker.health().has_issue("mqtt client id"));
            evicted.write(b"\xe0\x01\x8e").await;
            Peer::accept(listener).await;
            assert!(worker.health().has_issue("mqtt client id"));
        },
    )
    .await;
}

#[tokio::test]
async fn refused_filter_is_retried_while_the_others_keep_working() {
    with_worker(
        |config| config.filter("forbidden"),
        async |listener, worker| {
            let mut peer = Peer::connect(listener, RESUMED).await;
            peer.respond(&[GRANTED, REFUSED]).await;
            assert!(matches!(peer.next().await, Packet::Subscribe(_)));
            peer.send(Packet::Publish(message(1, &[("message-id", "a")], 1))).await;
            peer.expect_acks(1).await;
            assert_eq!(worker.health().readiness_issues(), ["mqtt broker"]);
        },
    )
    .await;
}

/// RabbitMQ also refuses the rest of the packet, and then closes the connection.
#[tokio::test]
async fn filter_whose_refusal_ends_the_connection_does_not_stall_the_others() {
    with_worker(
        |config| config.filter("x").filter("y").filter("z").filter("u"),
        async |listener, worker| {
            for (filters, refused) in [("t x y z u", 4), ("t y z u", 3), ("t z u", 2)] {
                let mut peer = Peer::connect(listener, RESUMED).await;
                assert_eq!(peer.respond(&[vec![GRANTED], vec![REFUSED; refused]].concat()).await, filters);
            }
            let mut peer = Peer::connect(listener, RESUMED).await;
            assert_eq!(peer.respond(&[GRANTED; 2]).await, "t u");
            assert!(worker.health().read().reasons.concat().contains(r#"refused the subscription to "x""#));
            assert!(!worker.health().has_issue("mqtt client id"));
            assert_eq!(peer.respond(&[GRANTED; 3]).await, "x y z");
            peer.deliver().await;
            assert!(!worker.health().has_issue("mqtt broker"));
        },
    )
    .await;
}

/// AWS IoT Core disconnects a client that sends more.
#[tokio::test]
async fn no_packet_has_more_than_eight_filters() {
    with_worker(
        |config| {
            (1..10).fold(config, |config, n| config.filter(n.to_string()).unsubscribe(format!("old/{n}")))
        },
        async |listener, worker| {
            let mut peer = Peer::connect(listener, RESUMED).await;
            assert_eq!(peer.respond(&[GRANTED; 8]).await, "t 1 2 3 4 5 6 7");
            assert_eq!(peer.respond(&[GRANTED; 2]).await, "8 9");
            for count in [8, 1] {
                assert!(matches!(peer.next().await, Packet::Unsubscribe(old) if old.filters.len() == count));
            }
            peer.deliver().await;
            assert!(!worker.health().has_issue("mqtt broker"));
        },
    )
    .await;
}

#[tokio::test]
async fn shared_filter_fails_readiness_while_the_broker_does_not_support_it() {
    with_worker(
        |config| config.filter("$share/g/u"),
        async |listener, worker| {
            let mut peer = Peer::connect(listener, b"\x20\x05\x01\0\x02\x2a\0").await;
            assert_eq!(peer.respond(&[GRANTED]).await, "t");
            peer.deliver().await;
            assert_eq!(worker.health().readiness_issues(), ["mqtt broker"]);
            assert!(worker.health().read().reasons.concat().contains("no shared subscriptions"));
            drop(peer);
            let mut peer = Peer::connect(listener, RESUMED).await;
            assert_eq!(peer.respond(&[GRANTED; 2]).await, "t $share/g/u");
            peer.deliver().await;
            assert!(!worker.health().has_issue("mqtt broker"));
        },
    )
    .await;
}

#[tokio::test]
async fn broker_that_speaks_only_version_3_is_reported_with_the_bridge_as_its_fix() {
    with_worker(
        |config| config,
        async |listener, worker| {
            let _refused = Peer::connect(listener, b"\x20\x02\0\x01").await;
            let _retry = listener.accept().await.unwrap();
            assert!(worker.health().read().reasons.concat().contains("bridge"));
        },
    )
    .await;
}

#[tokio::test]
async fn only_the_newest_dead_letters_are_kept() {
    with_worker(
        |config| config.max_dead_letters(2),
        async |listener, worker| {
            let mut peer = Peer::accept(listener).await;
            for pkid in 1..=100 {
                peer.send(Packet::Publish(message(pkid, &[], pkid.into()))).await;
                peer.next().await;
            }
            while worker.jobs().dead_letters(3).await.unwrap().len() > 2 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let dead = worker.jobs().dead_letters(3).await.unwrap();
            let sizes: Vec<_> =
                dead.into_iter().map(|job| job.delivery.unwrap().payload().unwrap().len()).collect();
            assert_eq!(sizes, [99, 100]);
        },
    )
    .await;
}

#[tokio::test]
async fn max_dead_letters_also_limits_those_of_the_hook() {
    async fn reject(_: Context) -> Result<(), Failure> {
        Err(Failure::reject("unknown sensor"))
    }
    let store = MemoryStore::default();
    let hook = einmal::jobs::Jobs::builder(store.clone(), "failed").build().unwrap();
    for offset in 0..5 {
        let job = einmal::Delivery::new(einmal::Position::in_log("t", 0, offset), None);
        let reason = einmal::DeadLetterReason::Tombstone;
        let dead_letter = einmal::DeadLetter::from_message(job, reason, einmal::Timestamp::MIN);
        einmal::DeadLetters::publish(&hook, dead_letter).await.unwrap();
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = MqttConfig::builder(listener.local_addr().unwrap().to_string(), "t", "wire");
    let builder = MqttWorker::builder(config.max_dead_letters(2).build().unwrap());
    let worker = einmal::__private::with_dead_letter_hook(builder, Some(&hook)).build(store, reject).unwrap();
    let trimmed = async {
        while hook.dead_letters(5).await.unwrap().len() != 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        ended = worker.run(CancellationToken::new()) => panic!("{ended:?}"),
        trimmed = tokio::time::timeout(Duration::from_secs(60), trimmed) => trimmed.unwrap(),
    }
}

#[test]
fn addresses_are_read_in_their_usual_spellings_and_never_show_a_password() {
    for (text, shown) in [
        ("localhost", "mqtt://localhost:1883"),
        (" \"TCP://localhost:7/\"\n", "mqtt://localhost:7"),
        ("ssl://ada:secret@x@[::1]", "mqtts://[::1]:8883"),
        ("ada:secret@[::1]:7", "mqtt://[::1]:7"),
    ] {
        assert_eq!(MqttConnection::new(text).address(), shown);
    }
    for text in
        ["", "ws://h", "h:0", "h/topic", "a,b", "ada:secret", "mqtt://ada:secret/x@h", "h?password=secret"]
    {
        let builder = MqttConfig::builder(text, "t", "wire");
        let shown = format!("{} {builder:?}", builder.clone().build().unwrap_err());
        assert!(shown.starts_with("address") && !shown.contains("secret"), "{shown}");
    }
}
