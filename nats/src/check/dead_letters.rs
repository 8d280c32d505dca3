//! Checks that a stream accepts the dead letters and keeps them.

use std::time::Duration;

use einmal::check::Finding;

use super::{DEAD_LETTERS, stream, unchecked, version};
use crate::client::stream::Stream;
use crate::client::{Result, Session};
use crate::{NatsConfig, subject};

/// `filters` are those of the worker's consumer.
pub(super) async fn check(
    session: &Session,
    config: &NatsConfig,
    filters: &[&str],
    to: &str,
) -> Result<Vec<Finding>> {
    let stream = match session.stream_for(to).await? {
        Some(name) if name == config.stream && filters.iter().any(|filter| subject::covers(filter, to)) => {
            return Ok(vec![consumed(to)]);
        }
        Some(name) => session.stream(&name).await?,
        None => None,
    };
    let Some(stream) = stream else {
        let found = format!("the dead-letter subject {to:?} has no stream");
        return Ok(vec![Finding::warning(DEAD_LETTERS, found, "create or declare one")]);
    };
    let retains = match retains(session, &stream, to).await {
        Ok(true) => limits(&stream),
        Ok(false) => {
            let found = stream::describe(&stream, "discards dead letters, as it has no consumer for them");
            Finding::failed(DEAD_LETTERS, found, "use limits retention")
        }
        Err(error) => unchecked(DEAD_LETTERS, "whether a consumer retains the dead letters", error)?,
    };
    let replicas = stream::replicas(DEAD_LETTERS, &stream, version(session));
    Ok([retains, stream::storage(DEAD_LETTERS, &stream)].into_iter().chain(replicas).collect())
}

pub(super) fn consumed(to: &str) -> Finding {
    Finding::failed(
        DEAD_LETTERS,
        format!("the dead-letter subject {to:?} is read by this consumer"),
        "choose another",
    )
}

/// With interest retention, a stream confirms even the messages that it drops for lack of a consumer.
async fn retains(session: &Session, stream: &Stream, to: &str) -> Result<bool> {
    Ok(stream.config.retention != "interest"
        || stream.state.consumer_count > 0 && session.has_consumer_for(&stream.config.name, to).await?)
}

fn limits(stream: &Stream) -> Finding {
    let warn = |text: &str, fix| Finding::warning(DEAD_LETTERS, stream::describe(stream, text), fix);
    let blocks = |cause, fix| warn(&format!("{cause}, so failed messages stay unacknowledged"), fix);
    let config = &stream.config;
    let limits = stream::discarding_limits(stream, Duration::MAX);
    match () {
        () if config.sealed => blocks("is sealed", "use another stream"),
        () if config.allow_msg_counter => blocks("accepts only counters", "use another stream"),
        () if config.no_ack => blocks("confirms nothing", "turn NoAck off"),
        () if config.discard == "new" && stream.is_full() => blocks("is full", "raise its limits"),
        () if !limits.is_empty() => warn(
            &format!("removes dead letters because of {}", limits.join(" and ")),
            "run `einmal collect nats` in time, or remove the limits",
        ),
        () => {
            Finding::passed(DEAD_LETTERS, stream::describe(stream, "has no limit that removes dead letters"))
        }
    }
}
