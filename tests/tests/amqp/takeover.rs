//! Checks how an ordered worker waits for its queue's other consumer.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use einmal::MemoryStore;
use einmal_amqp::{AmqpConfig, Queues};
use einmal_services::proxy::{Action, Direction, Hook, Proxy};
use einmal_services::{Service, Url};
use einmal_tests::amqp::Queue;
use einmal_tests::running::Running;
use lapin::options::{BasicConsumeOptions, BasicQosOptions};
use lapin::types::FieldTable;
use lapin::{Connection, ConnectionProperties};

use crate::delivery_limits::{Gate, send};
use crate::imitations::frame_len;

/// The class and method IDs at the start of a method frame's payload.
const CHANNEL_CLOSE: [u8; 4] = [0, 20, 0, 40];
const QUEUE_DECLARE: [u8; 4] = [0, 50, 0, 10];
const QUEUE_DECLARE_OK: [u8; 4] = [0, 50, 0, 11];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Response {
    True,
    /// No messages and no consumers, as from a quorum queue without a leader.
    Zeros,
    Error,
}

/// Changes the responses to the next polls of a queue.
struct Script {
    queue: String,
    responses: Arc<Mutex<VecDeque<Response>>>,
}

impl Hook for Script {
    fn frame_len(&self, _: Direction, buffer: &[u8]) -> Option<usize> {
        frame_len(buffer)
    }

    async fn on_frame(&self, _: Direction, frame: &mut Vec<u8>) -> Action {
        if frame[0] != 1 {
            return Action::Forward;
        }
        let mut responses = self.responses.lock().unwrap();
        let has_name = |at: usize| frame[at + 1..][..frame[at].into()] == *self.queue.as_bytes();
        let is_passive = || frame[14 + usize::from(frame[13])] & 1 == 1;
        match frame[7..11].try_into().unwrap() {
            // The broker refuses the changed name, and its reply is changed below.
            QUEUE_DECLARE if has_name(13) && is_passive() && responses.front() == Some(&Response::Error) => {
                responses.pop_front();
                frame[14] = b'?';
            }
            CHANNEL_CLOSE if frame[11..13] == 404_u16.to_be_bytes() => {
                frame[11..13].copy_from_slice(&406_u16.to_be_bytes());
            }
            QUEUE_DECLARE_OK if has_name(11) => {
                let response = responses.pop_front_if(|next| *next != Response::Error);
                if response == Some(Response::Zeros) {
                    let end = frame.len() - 1;
                    frame[end - 8..end].fill(0);
                }
            }
            _ => {}
        }
        Action::Forward
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_for_another_consumer_is_reported_and_outlasts_false_and_failed_counts() {
    use Response::{Error, True, Zeros};
    let case = async |fails_first: bool, script: &[Response]| {
        let Some(queue) = Queue::for_test("takeover", Queues::quorum()).await.unwrap() else { return };
        let ids = send(&queue, 0..10).await;
        let other = Connection::connect(&queue.address, ConnectionProperties::default()).await.unwrap();
        let channel = other.create_channel().await.unwrap();
        channel.basic_qos(5, BasicQosOptions::default()).await.unwrap();
        let (name, options) = (queue.name.as_str().into(), BasicConsumeOptions::default());
        let _consumer = channel.basic_consume(name, "".into(), options, FieldTable::default()).await.unwrap();
        queue.until_count(&queue.name, 5).await.unwrap();

        let (url, responses) = (Url::parse(&queue.address).unwrap(), Arc::<Mutex<VecDeque<_>>>::default());
        if fails_first {
            responses.lock().unwrap().extend([Error; 10]);
        }
        let (name, shared) = (queue.name.clone(), Arc::clone(&responses));
        let hook = move |_| Script { queue: name.clone(), responses: Arc::clone(&shared) };
        let upstream = format!("{}:{}", url.host, url.port.unwrap_or(5672));
        let proxy = Proxy::start_with_hook(upstream, hook).await.unwrap();
        let address = Service::RabbitMq.address_at("127.0.0.1", proxy.address().port());
        let gate = Gate::default();
        gate.open.cancel();
        let builder = queue.worker(AmqpConfig::builder(address, &queue.name).declare(Queues::quorum()));
        let worker = builder.unwrap().strict_partition_order().build(MemoryStore::default(), gate.handler());
        let running = Running::start(worker.unwrap());
        running.until("the start", || Ok(running.worker().health().read().ready)).await.unwrap();

        if fails_first {
            let reasons = || running.worker().health().read().reasons.concat();
            let has_reacted = || Ok(reasons().contains("consumers is unknown") || !gate.started().is_empty());
            running.until("the failed count", has_reacted).await.unwrap();
        }

        *responses.lock().unwrap() = script.iter().copied().collect();
        let has_ended = || Ok(responses.lock().unwrap().is_empty() || !gate.started().is_empty());
        running.until("the polls", has_ended).await.unwrap();
        assert_eq!(gate.started(), [""; 0], "{script:?}");
        let reason = running.until_degraded_by("it has another consumer").await.unwrap();
        assert!(reason.contains("for up to 90 s"), "{reason}");

        other.close(200, "done".into()).await.unwrap();
        running.until("all to run", || Ok(gate.started().len() == ids.len())).await.unwrap();
        assert_eq!(gate.started(), ids);
        running.until_no_issue().await.unwrap();
        running.stop().await.unwrap();
        queue.delete().await.unwrap();
    };
    tokio::join!(
        Box::pin(case(false, &[Zeros, Zeros, True, True, Zeros, Zeros, True, True])),
        Box::pin(case(false, &[True, Error, True])),
        Box::pin(case(true, &[True])),
    );
}
