//! One librdkafka client and the threads that share it. A consumer replaces its session when the client can't recover.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer};

use crate::client::context::GroupContext;
use crate::client::state::{ConsumerState, RestartReason, SETTLE_POLL_INTERVAL, now};
use crate::client::survey::{self, PendingJoin};
use crate::client::threads::{Completion, Threads};
use crate::client::{commit, metadata, probe};
use crate::config::KafkaConfig;
use crate::error::{KafkaError, KafkaErrorKind};
use crate::source::Command;

/// How long a new session waits for the old client to close. With an unresponsive broker, closing can take much
/// longer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a consumer that the coordinator has refused tries again.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct Session {
    pub(crate) consumer: Arc<BaseConsumer<GroupContext>>,
    /// The threads that share the client.
    helpers: [Completion; 2],
}

impl Session {
    /// Creates a client, subscribes it if it may, and starts its helper threads. After an error, the caller must call
    /// [`ConsumerState::stop_helper_threads`].
    pub(crate) fn start(
        config: &KafkaConfig,
        state: &Arc<Mutex<ConsumerState>>,
        commands: &Sender<Command>,
        threads: &Threads,
    ) -> Result<Self, KafkaError> {
        let setup =
            |action: &'static str| move |error| KafkaError::from_client(KafkaErrorKind::Setup, action, error);
        let mut consumer: BaseConsumer<GroupContext> = config
            .with_debug_log()
            .create_with_context(GroupContext::new(state.clone(), config))
            .map_err(setup("the Kafka client could not be created"))?;
        let wake = commands.clone();
        // librdkafka's own threads call this, so it must not block.
        consumer.set_nonempty_callback(move || {
            let _ = wake.send(Command::Poll);
        });
        {
            let mut state = consumer.context().state();
            state.pending_join = Some(PendingJoin::new(config, state.stopped.clone()));
        }
        if consumer.context().state().deployment.may_read() {
            survey::join_if_allowed(&consumer)?;
        }

        let consumer = Arc::new(consumer);
        let (committer, jobs) = channel();
        let (metadata_thread, metadata_requests) = channel();
        let (prober, requests) = channel();
        {
            let mut state = consumer.context().state();
            (state.committer, state.metadata_thread, state.prober) =
                (Some(committer), Some(metadata_thread), Some(prober));
        }
        let committing = consumer.clone();
        let results = commands.clone();
        let committer =
            threads.spawn("einmal-kafka-commit", move || commit::run(&committing, &jobs, &results))?;
        let metadata_client = consumer.clone();
        let responses = commands.clone();
        let timeout = metadata::response_timeout(&config.client);
        let metadata_thread = threads.spawn("einmal-kafka-ask", move || {
            metadata::run(&metadata_client, &metadata_requests, timeout, &responses)
        })?;
        let config = config.clone();
        let results = commands.clone();
        let stopped = consumer.context().state().stopped.clone();
        threads.spawn("einmal-kafka-probe", move || probe::run(&config, &requests, &results, &stopped))?;
        Ok(Self { consumer, helpers: [committer, metadata_thread] })
    }

    /// Closes this session in the background, and waits up to [`CLOSE_TIMEOUT`] for that to finish.
    pub(crate) fn retire(self, restart: RestartReason, threads: &Threads) -> Result<(), KafkaError> {
        let context = self.consumer.context().clone();
        context.retire();
        context.state().end_session();
        let closing = threads.spawn("einmal-kafka-close", move || self.close())?;
        let deadline = now() + CLOSE_TIMEOUT;
        let retry_at =
            now() + if restart == RestartReason::JoinRefused { REFUSED_RETRY_DELAY } else { Duration::ZERO };
        let mut state = context.state();
        let until = || if closing.is_finished() { retry_at } else { deadline };
        while now() < until() && state.close_by.is_none() {
            state.process_commands(SETTLE_POLL_INTERVAL);
        }
        state.membership.client_replaced(now());
        if restart == RestartReason::JoinLost {
            state.membership.interrupted();
        }
        Ok(())
    }

    /// Waits for the stopped helper threads and drops the client. An unresponsive broker can block this.
    pub(crate) fn close(self) {
        let Self { consumer, helpers } = self;
        helpers.into_iter().for_each(Completion::wait);
        // Dropping the client leaves the group and runs callbacks. Offsets are only ever committed explicitly, so the
        // client can't commit the messages that it discards here.
        let _ = catch_unwind(AssertUnwindSafe(move || {
            close_if_starved(&consumer);
            drop(consumer);
        }));
    }
}

/// Closes a [starved](GroupContext::is_starved) client, whose drop would wait forever for the revocation.
fn close_if_starved(consumer: &BaseConsumer<GroupContext>) {
    // The poll interval may have expired while the helper threads were finishing.
    let _ = consumer.poll(SETTLE_POLL_INTERVAL);
    if consumer.context().is_starved() && consumer.close_queue().is_ok() {
        while !consumer.closed() {
            // A closing client gives up all partitions, whichever are listed.
            let _ = consumer.incremental_unassign(&TopicPartitionList::new());
            std::thread::sleep(SETTLE_POLL_INTERVAL);
        }
    }
}
