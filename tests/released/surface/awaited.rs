//! What is awaited, by tasks of their own too.
#![allow(dead_code, clippy::too_many_arguments, reason = "to compile is the test")]

use std::convert::Infallible;
use std::ops::DerefMut;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Failing, SettleAnswer, Verb};
use einmal::worker::{Summary, Worker, WorkerError};
use einmal::{
    Answer, DedupKey, DedupStoreExt, Delivery, Disposition, Effect, Idempotent, MessageId, RunError,
    SledConfig, SledStore, SledTx, StoreError, Unsettled,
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
use einmal_testkit::{Fate, Faults, Hand, Handle, ManualClock};
use tokio_util::sync::CancellationToken;

use super::Job;

/// Can be spawned, and gives this.
fn gives<T>(_: impl Future<Output = T> + Send) {}

fn once(once: &Idempotent<SledStore, Job>, key: &DedupKey, delivery: &Delivery, stop: &CancellationToken) {
    gives::<Disposition>(once.process(delivery, stop));
    let work = || async { Ok::<_, Infallible>(1_u8) };
    gives::<Result<Answer<u8>, RunError<Infallible>>>(once.run(key, None, work));
    let work = |claim: Claim| async move {
        Ok::<Effect, Infallible>(Bytes::from(vec![0; claim.attempt() as usize]).into())
    };
    gives::<Result<Answer<Bytes>, RunError<Infallible>>>(once.run_claimed(key, None, work));
    gives::<Result<bool, StoreError>>(once.has_answer(key));
    gives::<Result<bool, Unsettled>>(once.commit_alone(Effect::from(())));
    gives::<()>(once.after_conflict(1));
    gives::<()>(once.wait_for(key, Duration::ZERO));
}

fn store(store: &SledStore, config: SledConfig, request: ClaimRequest, claim: &Claim) {
    gives::<Result<SledStore, StoreError>>(SledStore::open(config));
    gives::<Result<ClaimAnswer, StoreError>>(store.claim(request));
    gives::<Result<SettleAnswer, StoreError>>(store.settle(claim, Verb::Renew));
    gives::<Result<SettleAnswer, StoreError>>(store.started(claim));
    gives::<Result<SettleAnswer, StoreError>>(store.renew(claim));
    gives::<Result<SettleAnswer, StoreError>>(store.complete(claim, None));
    gives::<Result<SettleAnswer, StoreError>>(store.fail(claim, Failing::Retry { delay: Duration::ZERO }));
    gives::<Result<SettleAnswer, StoreError>>(store.release(claim, Duration::ZERO));
    gives::<Result<SettleAnswer, StoreError>>(store.dead_lettered(claim));
    gives::<Result<(), StoreError>>(store.close());
}

fn worker(worker: &Arc<Worker>, source: AmqpSource, member: AmqpConsumer, stop: CancellationToken) {
    gives::<Result<Summary, AmqpWorkerError>>(worker.run_member(source, member, stop));
}

fn worker_alone(worker: &Worker, source: AmqpSource, stop: CancellationToken) {
    gives::<Result<Summary, WorkerError>>(worker.run(source, stop));
}

fn kafka(worker: &KafkaWorker, consumer: KafkaConsumer, stop: CancellationToken) {
    gives::<Result<Summary, KafkaWorkerError>>(worker.run(stop));
    gives::<Result<(), KafkaError>>(consumer.close());
}

fn amqp(worker: &AmqpWorker, consumer: AmqpConsumer, config: &AmqpConfig, stop: CancellationToken) {
    gives::<Result<Summary, AmqpWorkerError>>(worker.run(stop));
    gives::<Result<(), AmqpError>>(consumer.close());
    gives::<Result<(), AmqpError>>(config.declare_queues(Some(&DeadLetterQueue::default())));
}

fn http(layer: &IdempotencyLayer, receiver: &WebhookReceiver, inbox: Inbox<SledStore>) {
    gives::<usize>(layer.drain(Duration::ZERO));
    gives::<usize>(receiver.drain(Duration::ZERO));
    gives::<Result<(), StoreError>>(async move {
        fn writes(mut tx: impl DerefMut<Target = SledTx>) -> Result<(), StoreError> {
            tx.put("tree", b"key", "value")
        }
        writes(inbox.tx().await?)
    });
}

fn client(keys: &KeptKeys<SledStore>, order: MessageId) {
    gives::<Result<OperationKey, StoreError>>(keys.key_of(order.clone()));
    gives::<Result<(), StoreError>>(keys.confirmed(order));
}

fn postgres(store: &PostgresStore, config: &PostgresConfig, tx: &PostgresTx) {
    gives::<Result<(), StoreError>>(migrate(config));
    gives::<Result<PostgresStore, StoreError>>(PostgresStore::connect(config.clone()));
    gives::<()>(store.rest());
    gives::<Result<Vec<Row>, StoreError>>(tx.query("SELECT $1::integer", &[&1]));
    gives::<Result<u64, StoreError>>(tx.execute("DELETE FROM t WHERE id = $1", &[&"1"]));
}

fn testkit(clock: &ManualClock, faults: &Faults, hand: &Hand, handle: &Handle) {
    gives::<()>(clock.wait_for_sleepers(1));
    gives::<()>(faults.wait_hanging(1));
    gives::<()>(hand.wait_taken(1));
    gives::<()>(hand.wait_idle());
    gives::<Vec<Fate>>(hand.wait_all());
    gives::<Fate>(handle.wait());
}
