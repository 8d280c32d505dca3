//! The shared broker tests that need a worker process, on NATS and SQS: kills at named points, and the log's privacy.

use std::collections::HashMap;
use std::ops::Range;
use std::os::unix::process::ExitStatusExt;

use einmal_nats::async_nats::{self, HeaderMap, jetstream};
use einmal_services::wait::until_async;
use einmal_services::{nats, sqs};
use einmal_sqs::aws_sdk_sqs::types::{MessageAttributeValue, SendMessageBatchRequestEntry};
use einmal_tests::kill_points::KillPoint;
use einmal_tests::kill_test::KillTest;
use einmal_tests::log_broker::id_of;
use einmal_tests::running::WAIT_TIMEOUT;

use crate::support::{check_dead_letters_after_kills, check_log, kill_at, stop_gracefully, trace_log};

const SIGKILL: i32 = 9;
const STREAM: &str = "orders";
const PASSWORD: &str = "hunter2";

type Headers = HashMap<String, String>;

fn payload_of(number: usize) -> String {
    format!("payload of {}", id_of(number))
}

trait Broker: Sized {
    /// Text that shows that the login is in a log.
    const SECRET: &str;

    async fn start() -> Option<Self>;
    /// Returns the `SOURCE` argument of `kill-worker`.
    fn source(&self) -> String;
    async fn publish(&self, numbers: Range<usize>);
    async fn is_empty(&self) -> bool;
    async fn dead_letters(&self) -> Vec<Headers>;
}

struct Nats(nats::Server, jetstream::Context);

impl Broker for Nats {
    const SECRET: &str = PASSWORD;

    async fn start() -> Option<Self> {
        let login = format!("authorization {{ user: app, password: {PASSWORD} }}");
        let server = nats::Server::start(&nats::program_or_skip()?, &login).unwrap();
        let options = async_nats::ConnectOptions::with_user_and_password("app".into(), PASSWORD.into());
        let mut context = jetstream::new(Box::pin(options.connect(server.address())).await.unwrap());
        context.set_timeout(WAIT_TIMEOUT);
        context.create_stream(STREAM).await.unwrap();
        Some(Self(server, context))
    }

    fn source(&self) -> String {
        format!("nats://app:{PASSWORD}@127.0.0.1:{}#{STREAM}", self.0.port)
    }

    async fn publish(&self, numbers: Range<usize>) {
        for number in numbers {
            // With `Nats-Msg-Id`, the stream would drop the duplicates.
            let mut headers = HeaderMap::new();
            headers.insert("message-id", id_of(number));
            headers.insert("number", number.to_string());
            let sent = self.1.publish_with_headers(STREAM, headers, payload_of(number).into());
            sent.await.unwrap().await.unwrap();
        }
    }

    async fn is_empty(&self) -> bool {
        let info = self.1.get_stream(STREAM).await.unwrap().consumer_info(STREAM).await.unwrap();
        (info.num_pending, info.num_ack_pending) == (0, 0)
    }

    async fn dead_letters(&self) -> Vec<Headers> {
        let stream = self.1.get_stream(format!("{STREAM}-{STREAM}-dead-letter")).await.unwrap();
        let mut all = Vec::new();
        for sequence in 1..=stream.cached_info().state.messages {
            let headers = stream.get_raw_message(sequence).await.unwrap().headers;
            all.push(
                headers.iter().map(|(name, values)| (name.to_string(), values[0].to_string())).collect(),
            );
        }
        all
    }
}

struct Sqs(sqs::Queue);

impl Broker for Sqs {
    const SECRET: &str = "dummy";

    async fn start() -> Option<Self> {
        sqs::Queue::for_test("pull", false).await.map(Self)
    }

    fn source(&self) -> String {
        format!("{}#{}", self.0.endpoint, self.0.name)
    }

    async fn publish(&self, numbers: Range<usize>) {
        let text = |text: String| {
            MessageAttributeValue::builder().data_type("String").string_value(text).build().unwrap()
        };
        let entries = Vec::from_iter(numbers.map(|number| {
            SendMessageBatchRequestEntry::builder()
                .id(number.to_string())
                .message_body(payload_of(number))
                .message_attributes("message-id", text(id_of(number)))
                .message_attributes("number", text(number.to_string()))
                .build()
                .unwrap()
        }));
        for batch in entries.chunks(10) {
            let request =
                self.0.client.send_message_batch().queue_url(&self.0.url).set_entries(Some(batch.to_vec()));
            assert_eq!(Box::pin(request.send()).await.unwrap().failed, []);
        }
    }

    async fn is_empty(&self) -> bool {
        self.0.count().await == 0
    }

    async fn dead_letters(&self) -> Vec<Headers> {
        let text = |(name, value): &einmal::Header| {
            (name.to_string(), String::from_utf8_lossy(value.as_deref().unwrap_or_default()).into_owned())
        };
        let headers = |message| einmal_sqs::delivery_from(message, "").headers().iter().map(text).collect();
        self.0.dead_letters().await.take().await.into_iter().map(headers).collect()
    }
}

fn kill_test(broker: &impl Broker, messages: usize, lanes: &'static str, effect: &'static str) -> KillTest {
    KillTest::new(env!("CARGO_BIN_EXE_kill-worker"), broker.source(), messages, lanes, effect).unwrap()
}

async fn run_to_completion(kill_test: &KillTest, broker: &impl Broker) {
    let mut worker = kill_test.spawn(None).unwrap();
    kill_test.until_settled(&mut worker).unwrap();
    until_async("all acknowledgements", WAIT_TIMEOUT, async || broker.is_empty().await).await;
    stop_gracefully(worker);
}

async fn kill_at_each_point<B: Broker>() {
    const PER_POINT: usize = 50;
    // Outcomes move to the database only after thousands of messages, and without the broker.
    let mut points = KillPoint::ALL.to_vec();
    points.retain(|point| !matches!(point, KillPoint::BeforeMoving | KillPoint::AfterMoving));
    let Some(broker) = B::start().await else { return };
    let (kill_test, mut interrupted) = (kill_test(&broker, points.len() * PER_POINT, "none", "inbox"), 0);
    for (round, point) in points.into_iter().enumerate() {
        broker.publish(round * PER_POINT..(round + 1) * PER_POINT).await;
        let nth = match point {
            KillPoint::BeforeSettle | KillPoint::AfterSettle => 1,
            // The first batch is written when the store opens.
            KillPoint::BeforeFlush | KillPoint::AfterFlush | KillPoint::AfterSync => 2,
            _ => 7,
        };
        let mut worker = kill_test.spawn(Some((point, nth))).unwrap();
        // `wait` would close standard input, which shuts the worker down.
        let _stdin = worker.stdin.take();
        assert_eq!(worker.wait().unwrap().signal(), Some(SIGKILL), "{point:?}");
        interrupted += kill_test.after(worker.id()).unwrap();
    }
    assert!(interrupted > 0);
    run_to_completion(&kill_test, &broker).await;
    kill_test.all_done_once(interrupted).unwrap();
}

async fn kill_around_a_publish<B: Broker>() {
    const MESSAGES: usize = 220;
    for point in KillPoint::DEAD_LETTER {
        let Some(broker) = B::start().await else { return };
        broker.publish(0..MESSAGES).await;
        let kill_test = kill_test(&broker, MESSAGES, "partition", "strict");
        kill_at(&kill_test, point, [1, 2, 2]);
        run_to_completion(&kill_test, &broker).await;
        let header = |headers: &Headers, name: &str| headers.get(name).cloned();
        check_dead_letters_after_kills(&kill_test, point, MESSAGES, &broker.dead_letters().await, header);
    }
}

async fn log_at_trace_level<B: Broker>() {
    const MESSAGES: usize = 120;
    let Some(broker) = B::start().await else { return };
    broker.publish(0..MESSAGES).await;
    let kill_test = kill_test(&broker, MESSAGES, "partition", "strict");
    let log = trace_log(&kill_test, |worker| kill_test.until_settled(worker).unwrap());
    assert!(!log.contains(B::SECRET), "the login is in the log");
    check_log(&log, MESSAGES);
}

macro_rules! broker_tests {
    ($($name:ident: $test:ident;)*) => {$(
        mod $name {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn on_nats() {
                Box::pin(super::$test::<super::Nats>()).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn on_sqs() {
                Box::pin(super::$test::<super::Sqs>()).await;
            }
        }
    )*};
}

broker_tests! {
    kill_at_each_point_neither_loses_nor_repeats_an_effect: kill_at_each_point;
    kill_around_a_publish_loses_no_dead_letter_and_repeats_no_run: kill_around_a_publish;
    log_names_messages_and_shows_no_payload_or_login: log_at_trace_level;
}
