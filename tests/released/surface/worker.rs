use std::error::Error;
use std::fmt::{Debug, Display};
use std::time::Duration;

use einmal::worker::{
    Assignment, Chosen, Health, HealthCell, Incoming, Lanes, Limits, Summary, Worker, WorkerBuilder,
    WorkerConfig, WorkerError,
};
use einmal::{
    Delivery, FingerprintPolicy, Idempotent, Identify, InvalidSetting, Mode, Observed, Policy, Scope,
    Settings, SledStore, Unsettled,
};
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;
use tracing::Span;

use super::{InTree, Job, Letters, Own, OwnAck, OwnWorker, With, has};

pub fn worker() {
    let _: fn(&Chosen<Letters>) -> &Settings = |it| &it.settings;
    let _: fn(&Chosen<Letters>) -> &Policy = |it| &it.policy;
    let _: fn(&Chosen<Letters>) -> &WorkerConfig = |it| &it.worker;
    let _: fn(&Chosen<Letters>) -> &Option<Letters> = |it| &it.letters;
    has!(Chosen<Letters>: Clone, Debug, Send, Sync, Unpin);

    let _: fn(Own, WorkerConfig) -> WorkerBuilder<Own> = WorkerBuilder::<Own>::new;
    let _: With<WorkerBuilder<Own>, Scope> = WorkerBuilder::<Own>::scope;
    let _: With<WorkerBuilder<Own>, Identify> = WorkerBuilder::<Own>::identify;
    let _: With<WorkerBuilder<Own>, FingerprintPolicy> = WorkerBuilder::<Own>::fingerprint;
    let _: With<WorkerBuilder<Own>, Policy> = WorkerBuilder::<Own>::policy;
    let _: With<WorkerBuilder<Own>, WorkerConfig> = WorkerBuilder::<Own>::worker;
    let _: With<WorkerBuilder<Own>, Option<Letters>> = WorkerBuilder::<Own>::dead_letters;
    let _: With<WorkerBuilder<Own>, fn(&Span, &Delivery)> = WorkerBuilder::<Own>::on_span;
    let _: With<WorkerBuilder<Own>, Mode> = WorkerBuilder::<Own>::mode;
    let _: fn(WorkerBuilder<Own>, SledStore, Job) -> Result<OwnWorker, InvalidSetting> = WorkerBuilder::build;
    let _: fn(WorkerBuilder<Own>, SledStore, InTree) -> Result<OwnWorker, InvalidSetting> =
        WorkerBuilder::build_in_tx;
    has!(WorkerBuilder<Own>: Clone, Debug, Send, Sync, Unpin);

    let _: fn(bool, bool, Vec<String>) -> Health = |live, ready, reasons| Health { live, ready, reasons };
    has!(Health: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&HealthCell, &'static str) = HealthCell::fatal;
    let _: fn(&HealthCell, &'static str, &'static str) = HealthCell::trouble;
    let _: fn(&HealthCell, &str) = HealthCell::clear;
    let _: fn(&HealthCell) -> Health = HealthCell::read;
    has!(HealthCell: Clone, Debug, Default, Send, Sync, Unpin);

    let _: fn(&Lanes) = |it| match it {
        Lanes::Partition | Lanes::Key | Lanes::None => (),
    };
    has!(Lanes: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(CancellationToken, CancellationToken) -> Assignment =
        |closing, lost| Assignment { closing, lost };
    has!(Assignment: Clone, Debug, Default, Send, Sync, Unpin);

    let _: fn(Delivery, Assignment, OwnAck) -> Incoming<OwnAck> =
        |delivery, assignment, ack| Incoming { delivery, assignment, ack };
    has!(Incoming<OwnAck>: Debug, Send, Sync, Unpin);

    let _: fn(&Summary) -> [u64; 14] = |it| {
        [
            it.received,
            it.in_flight,
            it.ran_ok,
            it.ran_failed,
            it.ignored,
            it.duplicate,
            it.conflict,
            it.parked,
            it.dead_lettered_without_run,
            it.rejected_before_claim,
            it.in_progress,
            it.not_yet,
            it.passed,
            it.unsettled,
        ]
    };
    let _: fn(&Summary) -> &Observed = |it| &it.observed;
    has!(Summary: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(usize, usize, usize, usize) -> Limits =
        |deliveries, bytes, handlers, waiting| Limits { deliveries, bytes, handlers, waiting };
    has!(Limits: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Lanes, Limits, Duration, Duration) -> WorkerConfig =
        |lanes, limits, drain, stalled_after| WorkerConfig { lanes, limits, drain, stalled_after };
    has!(WorkerConfig: Copy, Clone, Debug, Default, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(Unsettled) -> WorkerError = WorkerError::Fatal;
    let _: fn(JoinError) -> WorkerError = WorkerError::Panicked;
    has!(WorkerError: Debug, Display, Error, Send, Sync, Unpin);

    let _: fn(&Idempotent<SledStore, Job>, WorkerConfig) -> Result<Worker, InvalidSetting> = Worker::new;
    let _: fn(&Worker) -> &HealthCell = Worker::health;
    let _: fn(&Worker) -> Summary = Worker::summary;
    has!(Worker: Debug, Send, Sync, Unpin);
}
