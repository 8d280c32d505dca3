//! Tests that default timeouts adapt to those that the user has set. Nothing here connects.

use std::time::Duration;

use einmal::{Context, Failure, MemoryStore, Policy, PolicyBuilder};
use einmal_kafka::{KafkaBuildError, KafkaConfig, KafkaConfigBuilder, KafkaWorker};
use rdkafka::ClientConfig;

const SESSION: &str = "session.timeout.ms";
const MAX_POLL: &str = "max.poll.interval.ms";

/// Takes the session timeout, the poll interval, `drain` and `time_limit` in seconds, and returns the first three as
/// the worker has them. 0 stands for a value that is not set.
fn fitted([session, max_poll, drain, time_limit]: [u64; 4]) -> Result<[u64; 3], &'static str> {
    let set = |seconds| Some(Duration::from_secs(seconds)).filter(|value| !value.is_zero());
    let mut client = ClientConfig::new();
    client.set("group.id", "g").set("bootstrap.servers", "127.0.0.1:1");
    for (field, seconds) in [(SESSION, session), (MAX_POLL, max_poll)] {
        if seconds > 0 {
            client.set(field, format!("{seconds}000"));
        }
    }
    let config = set(drain).into_iter().fold(KafkaConfig::builder(client), KafkaConfigBuilder::drain);
    let config = config.topics(["t"]).build().map_err(|error| error.field())?;
    let policy = set(time_limit).into_iter().fold(Policy::builder(), PolicyBuilder::time_limit);
    let builder = KafkaWorker::builder(config).policy(policy.build().unwrap()).store_dead_letters();
    let shown = match builder.build(MemoryStore::default(), |_: Context| async { Ok::<(), Failure>(()) }) {
        Ok(worker) => format!("{worker:?}"),
        Err(KafkaBuildError::Setting(error)) => return Err(error.field()),
        Err(error) => panic!("{error}"),
    };
    let number = |name: &str| {
        let Some((_, rest)) = shown.split_once(name) else { return 0 };
        rest.split(|c: char| !c.is_ascii_digit()).find_map(|digits| digits.parse::<u64>().ok()).unwrap()
    };
    Ok([number(SESSION) / 1000, number(MAX_POLL) / 1000, number("{ drain:")])
}

#[tokio::test]
async fn default_timeouts_adapt_to_those_that_are_set() {
    for (set, expected) in [
        ([0, 0, 0, 0], [0, 600, 10]),
        ([11, 311, 0, 0], [11, 311, 10]),
        ([6, 0, 0, 0], [6, 600, 3]),
        ([900, 0, 0, 0], [900, 900, 10]),
        ([0, 300, 0, 0], [0, 300, 10]),
        ([0, 20, 0, 0], [20, 20, 5]),
        ([0, 0, 60, 0], [70, 600, 60]),
        ([0, 0, 400, 0], [410, 710, 400]),
        ([0, 0, 0, 3600], [0, 3620, 10]),
        ([0, 300, 0, 296], [0, 300, 2]),
        ([0, 300, 40, 0], [0, 300, 40]),
    ] {
        assert_eq!(fitted(set), Ok(expected), "{set:?}");
    }
}

#[tokio::test]
async fn conflict_between_timeouts_that_are_set_is_refused() {
    for (set, field) in [
        ([6, 0, 6, 0], "drain"),
        ([0, 20, 20, 0], "drain"),
        ([60, 50, 0, 0], SESSION),
        ([0, 300, 0, 300], "time_limit"),
        ([0, 300, 10, 290], "time_limit"),
    ] {
        assert_eq!(fitted(set), Err(field), "{set:?}");
    }
}
