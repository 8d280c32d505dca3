//! Keeps a worker from reading at a wrong position: at the beginning under a new name, or past the stream's end.
//!
//! Invariant: A consumer that is past its stream's end is recreated or stopped before it fetches.
//! Tested by `declared_consumer_past_the_end_is_recreated_by_one_of_two_replicas`.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use einmal::__private::{Gap, LogSource, LogStart};
use einmal::worker::pull::PullError;
use einmal::{Clock, StoreError, SystemClock, Timestamp};
use serde_json::{Value, json};

use super::Source;
use crate::client::api::Consumer;
use crate::client::stream::Stream;
use crate::client::{Error, Result, Session};
use crate::message::Received;
use crate::position::{CATCH_UP, PositionWatch};
use crate::subject;

/// How long the other replicas leave the repair to the one that has found the gap.
const REPAIR_TIME: Duration = Duration::from_secs(30);

fn store_failed(error: StoreError) -> PullError {
    PullError::unavailable(format!("the consumer's position can't be checked while the store fails: {error}"))
}

impl Source {
    /// Returns `None` if the stream is missing, or if this user or server does not show it. The periodic poll
    /// then repeats the check.
    async fn visible_stream(&self, session: &Session) -> Result<Option<Stream>> {
        match session.stream(&self.config.stream).await {
            Err(Error::Denied(_) | Error::NoResponse(_) | Error::Api(..)) if !self.config.declares => {
                Ok(None)
            }
            result => result,
        }
    }

    /// Waits until the worker's start check allows the consumer to be created and read.
    pub(super) async fn await_admission(&self, session: &Session) -> Result<()> {
        if self.deployment.needs_survey() {
            let consumer = session.consumer(&self.config).await?;
            let stream = match session.stream(&self.config.stream).await {
                Err(Error::Denied(_)) if !self.config.declares => None,
                result => result?,
            };
            let sources = stream.iter().map(|stream| self.survey(stream, consumer.as_ref()));
            self.deployment.submit_survey(sources.collect());
        }
        self.deployment.admitted().await;
        Ok(())
    }

    fn survey(&self, stream: &Stream, consumer: Option<&Consumer>) -> LogSource {
        let is_new = |consumer: &Consumer| {
            consumer.config.deliver_policy == "all"
                && consumer.delivered.consumer_seq == 0
                && consumer.num_pending > 0
        };
        // A work queue has removed the messages that were handled.
        let replays = stream.config.retention != "workqueue" && stream.state.messages > 0;
        let subjects = match consumer {
            Some(consumer) => consumer.config.filters().into_iter().map(str::to_owned).collect(),
            None => Vec::from_iter(self.config.filter.clone()),
        };
        LogSource {
            name: self.config.stream.clone(),
            start: if replays && consumer.is_none_or(is_new) {
                LogStart::Beginning
            } else {
                LogStart::Elsewhere
            },
            location: Some(self.config.broker()),
            cluster: None,
            log: Some(stream.id()),
            subjects,
            overlap: subject::overlap,
        }
    }

    /// Reports the consumer's ack floor, unless it is unchanged.
    pub(super) fn observe_ack_floor(&self, consumer: &Consumer) {
        let mut state = self.state();
        let Some(log) = state.log.clone() else { return };
        let next = consumer.ack_floor.stream_seq.cast_signed().saturating_add(1);
        if state.reported_floor.replace(next) != Some(next) {
            self.deployment.observe_commit(&self.config.stream, &log, &consumer.config.filters(), 0, next);
        }
    }

    pub(super) fn observe_publish_times(&self, batch: &[Received]) {
        let times = batch.iter().map(|message| Timestamp::from_micros(message.time / 1000));
        let mut state = self.state();
        state.earliest_received = times.chain(state.earliest_received).min();
    }

    /// Stores the earliest publish time, which limits a replay. If the store fails, the next call tries again.
    pub(super) async fn record_earliest(&self) {
        let unrecorded = {
            let state = self.state();
            state.earliest_received.filter(|at| Some(*at) != state.earliest_recorded)
        };
        let Some(at) = unrecorded else { return };
        match self.deployment.record_received(&self.config.stream, at).await {
            Ok(true) => self.state().earliest_recorded = Some(at),
            Ok(false) => self.state().earliest_received = None,
            Err(error) => tracing::debug!(%error, "the time of the first message could not be stored"),
        }
    }

    /// Returns where the replacement of a consumer starts, or `None` if no start is known to be safe.
    async fn replay_start(&self) -> Result<Option<String>, PullError> {
        self.record_earliest().await;
        // The IDs at the very end of the retention would expire before the replay reached them.
        let replayed = self.policy.unwrap_or_default().rules().retention / 10 * 9;
        let start = self.deployment.replay_start(&self.config.stream, SystemClock.wall(), replayed).await;
        let format = |at: Timestamp| {
            humantime::format_rfc3339_micros(UNIX_EPOCH + at.since(Timestamp::MIN)).to_string()
        };
        Ok(start.map_err(store_failed)?.map(format))
    }

    /// Reads the consumer and then its stream, and looks for a gap between them.
    async fn poll_position(
        &self,
        session: &Session,
        watch: &mut PositionWatch,
    ) -> Result<(Option<Consumer>, Option<Stream>)> {
        let consumer = session.consumer(&self.config).await?;
        let stream = self.visible_stream(session).await?;
        let log = stream.as_ref().map(Stream::id);
        log.iter().for_each(|log| self.deployment.observe_log(&self.config.stream, log));
        {
            let mut state = self.state();
            state.log = log;
            state.reported_floor = None;
        }
        if let Some((consumer, stream)) = consumer.as_ref().zip(stream.as_ref()) {
            watch.observe(&self.config.queue, consumer, stream);
        }
        Ok((consumer, stream))
    }

    /// Repairs a consumer that is past its stream's end, or stops the worker.
    pub(super) async fn check_position(&self, session: &Arc<Session>) -> Result<(), PullError> {
        // A collector of dead letters has no worker.
        if self.policy.is_some() {
            let watch = &mut self.discards.lock().await.position;
            self.state().position_checked_on = std::sync::Weak::new();
            if let Some((gap, age, stream)) = self.find_gap(session, watch).await? {
                self.close_gap(session, &gap, age, stream.as_ref()).await?;
                self.poll_position(session, watch).await?;
            }
        }
        self.state().position_checked_on = Arc::downgrade(session);
        Ok(())
    }

    /// Returns the gap with the age of its record, and the stream.
    async fn find_gap(
        &self,
        session: &Session,
        watch: &mut PositionWatch,
    ) -> Result<Option<(Gap, Duration, Option<Stream>)>, PullError> {
        let mut polled = self.poll_position(session, watch).await?;
        if watch.has_suspicion() {
            tokio::time::sleep(CATCH_UP).await;
        }
        // The stream may also have been replaced between the two requests.
        if watch.has_suspicion() || watch.finding().is_some() {
            polled = self.poll_position(session, watch).await?;
        }
        let (consumer, stream) = polled;
        // A replica records the gap before it deletes the consumer, so the record is read last.
        if let Some((gap, age)) = self.deployment.gap(&self.config.queue).await.map_err(store_failed)? {
            // A consumer that is missing can be in the middle of its repair.
            let is_repairing = gap.settings.is_some() && stream.is_some();
            if consumer.as_ref().map_or(is_repairing, |consumer| consumer.created == gap.created) {
                return Ok(Some((gap, age, stream)));
            }
            self.deployment.remove_gap(&gap).await.map_err(store_failed)?;
        }
        let (Some(finding), Some(consumer), Some(stream)) = (watch.finding(), consumer, stream) else {
            return Ok(None);
        };
        let may_repair = self.config.declares && stream.config.retention != "interest";
        let gap = Gap {
            consumer: self.config.queue.clone(),
            created: consumer.created.clone(),
            finding: finding.to_string(),
            settings: if may_repair {
                Some(self.raw_settings(session, &consumer.created).await?)
            } else {
                None
            },
            finder: self.token,
        };
        let recorded = self.deployment.add_gap(&gap).await.map_err(store_failed)?;
        let (gap, age) = recorded.unwrap_or((Gap { settings: None, ..gap }, Duration::ZERO));
        Ok(Some((gap, age, Some(stream))))
    }

    /// Returns all settings of the consumer, including those that this crate does not know.
    async fn raw_settings(&self, session: &Session, created: &str) -> Result<Value> {
        let info = session.call::<Value>(&format!("CONSUMER.INFO.{}", self.config.queue), json!({})).await?;
        let info = info.filter(|info| info.get("created").and_then(Value::as_str) == Some(created));
        let settings = info.and_then(|info| info.get("config").cloned());
        settings.ok_or_else(|| Error::Unavailable("the consumer is being replaced".to_owned()))
    }

    async fn close_gap(
        &self,
        session: &Session,
        gap: &Gap,
        age: Duration,
        stream: Option<&Stream>,
    ) -> Result<(), PullError> {
        let stop = |reason: String| {
            self.deployment.stop(reason.clone(), self.state().generation > 0);
            PullError::unavailable(reason)
        };
        let Some((settings, stream)) = gap.settings.as_ref().zip(stream).filter(|_| self.config.declares)
        else {
            return Err(stop(gap.finding.clone()));
        };
        // A work queue refuses a start time, and holds no acknowledged messages.
        let is_work_queue = stream.config.retention == "workqueue";
        let start = if is_work_queue { None } else { self.replay_start().await? };
        if start.is_none() && !is_work_queue {
            return Err(stop(format!(
                "{}. The worker does not do that itself, because it can't tell which messages were handled before this \
                 service first started",
                gap.finding
            )));
        }
        if gap.finder != self.token && age < REPAIR_TIME {
            return Err(PullError::unavailable(
                "another replica is recreating the consumer, which skips messages",
            ));
        }
        match self.recreate(session, settings.clone(), start.as_deref()).await {
            Err(error @ (Error::Denied(_) | Error::Api(..))) => {
                return Err(stop(format!("{}. The worker could not do that itself: {error}", gap.finding)));
            }
            result => result?,
        }
        tracing::warn!(
            queue = self.config.queue,
            start,
            "the consumer was past the end of its stream, as after a power loss, and was recreated to read the messages \
             that it has skipped; have the producers resend the messages that the stream has lost"
        );
        self.deployment.reset_position(&stream.id()).await.map_err(store_failed)?;
        self.deployment.remove_gap(gap).await.map_err(store_failed)
    }

    async fn recreate(&self, session: &Session, mut settings: Value, start: Option<&str>) -> Result<()> {
        if let Some((settings, start)) = settings.as_object_mut().zip(start) {
            settings.remove("opt_start_seq");
            settings.insert("deliver_policy".into(), "by_start_time".into());
            settings.insert("opt_start_time".into(), start.into());
        }
        let queue = &self.config.queue;
        session.call::<Value>(&format!("CONSUMER.DELETE.{queue}"), json!({})).await?;
        let body = json!({ "stream_name": self.config.stream, "config": settings });
        session.call::<Value>(&format!("CONSUMER.DURABLE.CREATE.{queue}"), body).await.map(drop)
    }
}
