//! Tells a job queue whether the group has passed the high watermarks that its topics had at some time.
//!
//! Only the broker is asked, so the partitions of other replicas count too. A committed offset rests before the
//! transaction markers, aborted records and compacted gaps at the end of a log. So where an offset has stopped short of
//! its end, the log is read to find out whether a record is left.

mod clients;
mod sample;
mod thread;

use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use einmal::__private::{EndSampler, SourceEnd};
use regex_lite::Regex;

use self::sample::Sample;
use self::thread::ClientThread;
use crate::client::health::topics::is_pattern;
use crate::config::KafkaConfig;

pub(crate) struct KafkaSampler(Arc<ClientThread>);

impl KafkaSampler {
    /// Creates no client. The error is the reason why this consumer can't be followed.
    pub(crate) fn new(config: &KafkaConfig) -> Result<Self, &'static str> {
        // A partition without an offset has either skipped its records, or is still handling the first of them.
        if config.resets_to_end() {
            return Err(
                "with `auto.offset.reset=latest`, its offsets can't tell a skipped message from an unfinished one",
            );
        }
        if config.topics.iter().any(|topic| is_pattern(topic) && Regex::new(topic).is_err()) {
            return Err("Einmal can't tell which topics its pattern matches");
        }
        Ok(Self(Arc::new(ClientThread::new(config.clone()))))
    }
}

#[async_trait]
impl EndSampler for KafkaSampler {
    async fn sample(&self) -> Result<Box<dyn SourceEnd>, String> {
        let sample = self.0.call(Sample::take).await?;
        let topics = sample.topics.clone();
        Ok(Box::new(KafkaEnd { thread: Arc::clone(&self.0), topics, sample: Arc::new(Mutex::new(sample)) }))
    }
}

struct KafkaEnd {
    thread: Arc<ClientThread>,
    topics: Vec<Arc<str>>,
    /// Only the thread locks this. It records its progress here, so that a cancelled check is not wasted.
    sample: Arc<Mutex<Sample>>,
}

#[async_trait]
impl SourceEnd for KafkaEnd {
    async fn is_passed(&mut self) -> Result<bool, String> {
        let sample = Arc::clone(&self.sample);
        self.thread
            .call(move |clients| sample.lock().unwrap_or_else(PoisonError::into_inner).is_passed(clients))
            .await
    }

    fn sources(&self) -> Vec<Arc<str>> {
        self.topics.clone()
    }
}
