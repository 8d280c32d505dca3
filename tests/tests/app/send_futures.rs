//! Checks that the public async functions return `Send` futures, so that users can spawn them.
#![allow(dead_code, clippy::too_many_arguments, reason = "these functions only have to compile")]

use std::convert::Infallible;
use std::future::Ready;
use std::ops::DerefMut;
use std::sync::Arc;
use std::time::Duration;

use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Failing, SettleAnswer, Transition};
use einmal::store::DedupStoreExt;
use einmal::worker::{Summary, Worker, WorkerError};
use einmal::{
    Answer, Context, DedupKey, Delivery, Disposition, Failure, Idempotent, MessageId, RunError, SledConfig,
    SledStore, SledTx, StoreError,
};
use einmal_amqp::{
    AmqpConfig, AmqpConsumer, AmqpError, AmqpSource, AmqpWorker, AmqpWorkerError, DeadLetterQueue,
};
use einmal_http::client::{KeptKeys, OperationKey};
use einmal_http::webhook::WebhookReceiver;
use einmal_http::{IdempotencyLayer, Inbox};
use einmal_kafka::{KafkaConsumer, KafkaError, KafkaWorker, KafkaWorkerError};
use einmal_postgres::tokio_postgres::Row;
use einmal_postgres::{PostgresConfig, PostgresStore, PostgresTx, migrate};
use einmal_testkit::{Faults, Handle, ManualClock, Settlement, SourceController};
use tokio_util::sync::CancellationToken;

type HandlerFn = fn(Context) -> Ready<Result<(), Failure>>;

/// Compiles only if the future is `Send` and its output is `T`.
fn assert_send<T>(_: impl Future<Output = T> + Send) {}

fn idempotent(
    idempotent: &Idempotent<SledStore, HandlerFn>,
    key: &DedupKey,
    delivery: &Delivery,
    stop: &CancellationToken,
) {
    assert_send::<Disposition>(idempotent.process(delivery, stop));
    let work = || async { Ok::<_, Infallible>(1_u8) };
    assert_send::<Result<Answer<u8>, RunError<Infallible>>>(idempotent.run(key, None, work));
    assert_send::<()>(idempotent.wait_for(key, Duration::ZERO));
}

fn store(store: &SledStore, config: SledConfig, request: ClaimRequest, claim: &Claim) {
    assert_send::<Result<SledStore, StoreError>>(SledStore::open(config));
    assert_send::<Result<ClaimAnswer, StoreError>>(store.claim(request));
    assert_send::<Result<SettleAnswer, StoreError>>(store.settle(claim, Transition::Renew));
    assert_send::<Result<SettleAnswer, StoreError>>(store.started(claim));
    assert_send::<Result<SettleAnswer, StoreError>>(store.renew(claim));
    assert_send::<Result<SettleAnswer, StoreError>>(store.complete(claim, None));
    assert_send::<Result<SettleAnswer, StoreError>>(
        store.fail(claim, Failing::Retry { delay: Duration::ZERO }),
    );
    assert_send::<Result<SettleAnswer, StoreError>>(store.release(claim, Duration::ZERO));
    assert_send::<Result<SettleAnswer, StoreError>>(store.dead_lettered(claim));
    assert_send::<Result<(), StoreError>>(store.close());
}

fn worker(worker: &Arc<Worker>, source: AmqpSource, member: AmqpConsumer, stop: CancellationToken) {
    assert_send::<Result<Summary, AmqpWorkerError>>(worker.run_member(source, member, stop));
}

fn worker_without_member(worker: &Worker, source: AmqpSource, stop: CancellationToken) {
    assert_send::<Result<Summary, WorkerError>>(worker.run(source, stop));
}

fn kafka(worker: &KafkaWorker, consumer: KafkaConsumer, stop: CancellationToken) {
    assert_send::<Result<Summary, KafkaWorkerError>>(worker.run(stop));
    assert_send::<Result<(), KafkaError>>(consumer.close());
}

fn amqp(worker: &AmqpWorker, consumer: AmqpConsumer, config: &AmqpConfig, stop: CancellationToken) {
    assert_send::<Result<Summary, AmqpWorkerError>>(worker.run(stop));
    assert_send::<Result<(), AmqpError>>(consumer.close());
    assert_send::<Result<(), AmqpError>>(config.declare_queues(Some(&DeadLetterQueue::default())));
}

fn http(layer: &IdempotencyLayer, receiver: &WebhookReceiver, inbox: Inbox<SledStore>) {
    assert_send::<usize>(layer.drain(Duration::ZERO));
    assert_send::<usize>(receiver.drain(Duration::ZERO));
    assert_send::<Result<(), StoreError>>(async move {
        fn writes(mut tx: impl DerefMut<Target = SledTx>) -> Result<(), StoreError> {
            tx.put("tree", b"key", "value")
        }
        writes(inbox.tx().await?)
    });
}

fn client(keys: &KeptKeys<SledStore>, order: MessageId) {
    assert_send::<Result<OperationKey, StoreError>>(keys.key_of(order.clone()));
    assert_send::<Result<(), StoreError>>(keys.confirmed(order));
}

fn postgres(store: &PostgresStore, config: &PostgresConfig, tx: &PostgresTx) {
    assert_send::<Result<(), StoreError>>(migrate(config));
    assert_send::<Result<PostgresStore, StoreError>>(PostgresStore::connect(config.clone()));
    assert_send::<()>(store.rest());
    assert_send::<Result<Vec<Row>, StoreError>>(tx.query("SELECT $1::integer", &[&1]));
    assert_send::<Result<u64, StoreError>>(tx.execute("DELETE FROM t WHERE id = $1", &[&"1"]));
}

fn testkit(clock: &ManualClock, faults: &Faults, controller: &SourceController, handle: &Handle) {
    assert_send::<()>(clock.wait_for_sleepers(1));
    assert_send::<()>(faults.wait_hanging(1));
    assert_send::<()>(controller.wait_taken(1));
    assert_send::<()>(controller.wait_idle());
    assert_send::<Vec<Settlement>>(controller.wait_all());
    assert_send::<Settlement>(handle.wait());
}
