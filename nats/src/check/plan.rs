//! Predicts whether a worker can create what it declares. A worker itself just tries.

use std::collections::HashMap;

use einmal::check::Finding;
use serde::Deserialize;
use serde_json::Value;

use super::{permissions, stream, unchecked};
use crate::NatsConfig;
use crate::client::declare::needs_max_bytes;
use crate::client::stream::{Stream, is_reached};
use crate::client::{Result, Session};

const DECLARE: &str = "declare";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Account {
    streams: u64,
    limits: Limits,
    /// The limits for each number of replicas, such as `R3`, if they differ.
    tiers: HashMap<String, Account>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Limits {
    max_streams: i64,
    max_consumers: i64,
    max_bytes_required: bool,
}

/// Returns the stream that a worker would create.
pub(super) fn new_stream(session: &Session, name: &str, subjects: &[String], replicas: u64) -> Stream {
    let mut stream = Stream::default();
    let server = session.client.server_info();
    stream.config.name = name.into();
    stream.config.subjects = if subjects.is_empty() { vec![name.into()] } else { subjects.into() };
    (stream.config.retention, stream.config.num_replicas) = ("limits".into(), replicas);
    // A leaf node that is not in a cluster reports its own name.
    stream.cluster.name = server.cluster.filter(|name| *name != server.server_name).unwrap_or_default();
    stream
}

/// `earlier` is the number of streams that the worker creates before this one.
pub(super) async fn create_stream(session: &Session, stream: &Stream, earlier: u64) -> Result<[Finding; 2]> {
    let name = &stream.config.name;
    let subjects = &stream.config.subjects;
    let obstacle = async {
        let because =
            |text: &str| Some(stream::describe(stream, &format!("can't be declared, because {text}")));
        if session.stream(name).await?.is_some() {
            return Ok(because("its name is already in use; add the subject to that stream"));
        }
        for subject in subjects {
            if let Some(other) = session.stream_for(subject).await? {
                return Ok(because(&format!("its subjects overlap with those of {other:?}; choose others")));
            }
        }
        let Account { streams, limits, .. } = account(session, stream).await?;
        if is_reached(limits.max_streams, streams.saturating_add(earlier)) {
            return Ok(because("the account has its maximum number of streams; raise that limit"));
        }
        Ok(limits.max_bytes_required.then(|| needs_max_bytes(name, subjects)))
    };
    findings(
        session,
        &format!("create the stream {name:?}"),
        &format!("STREAM.CREATE.{name}"),
        obstacle.await,
    )
    .await
}

pub(super) async fn create_consumer(
    session: &Session,
    config: &NatsConfig,
    stream: &Stream,
) -> Result<Vec<Finding>> {
    let queue = &config.queue;
    let count = stream.state.consumer_count;
    let obstacle = async {
        let because = |text: &str| Some(format!("the consumer {queue:?} can't be declared, because {text}"));
        if stream.config.retention == "workqueue"
            && session.has_consumer_for(&config.stream, config.filter.as_deref().unwrap_or(">")).await?
        {
            return Ok(because("another one reads its subjects from a workqueue stream; use that consumer"));
        }
        let is_full = is_reached(stream.config.max_consumers, count)
            || is_reached(account(session, stream).await?.limits.max_consumers, count);
        Ok(because("the stream has its maximum number of consumers; raise that limit").filter(|_| is_full))
    };
    let path = format!("CONSUMER.DURABLE.CREATE.{queue}");
    let mut all = Vec::from(findings(session, "create the consumer", &path, obstacle.await).await?);
    if stream.config.retention == "interest" {
        let found = stream::describe(stream, "retains no message for a consumer that does not exist yet");
        all.push(Finding::warning(DECLARE, found, "create the consumer before anything is published"));
    }
    Ok(all)
}

async fn account(session: &Session, stream: &Stream) -> Result<Account> {
    let mut account: Account = session.call("INFO", Value::Null).await?.unwrap_or_default();
    Ok(account.tiers.remove(&format!("R{}", stream.config.num_replicas)).unwrap_or(account))
}

async fn findings(
    session: &Session,
    action: &str,
    path: &str,
    obstacle: Result<Option<String>>,
) -> Result<[Finding; 2]> {
    let outcome = match obstacle {
        Ok(Some(found)) => Finding::failed(DECLARE, found, ""),
        Ok(None) => Finding::unchecked(
            DECLARE,
            format!("a worker will {action}, subject to the server's own limits and defaults"),
            "check again after its first start",
        ),
        Err(error) => unchecked(DECLARE, &format!("whether a worker can {action}"), error)?,
    };
    Ok([outcome, permissions::call(session, action, path).await?])
}
