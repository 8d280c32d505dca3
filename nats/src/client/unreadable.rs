//! Reads the messages that the client can't parse, such as one with a header that is not UTF-8. The client disconnects
//! at each delivery of such a message, which also discards the rest of the batch.

use std::collections::BTreeMap;

use async_nats::{HeaderName, StatusCode, datetime};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use einmal::Header;
use serde_json::{Value, json};

use super::{Error, Result, Session};
use crate::NatsConfig;
use crate::message::Received;

/// How many messages are read from each starting point.
const WINDOW: usize = 64;

/// Adds unreadable messages to `found`. A new one follows `last_received`, and any other eventually holds back the
/// consumer's ack floor. One that was already acknowledged can be found again, and is then a duplicate.
pub(crate) async fn find(
    session: &Session,
    config: &NatsConfig,
    last_received: u64,
    found: &mut BTreeMap<u64, Received>,
) -> Result<()> {
    let Some(info) = session.consumer(config).await?.filter(|info| info.num_ack_pending > 0) else {
        return Ok(());
    };
    let path = format!("STREAM.MSG.GET.{}", config.stream);
    let floor = info.ack_floor.stream_seq;
    let starts = Some(last_received).filter(|last| *last > floor).into_iter().chain([floor]);
    let queue = &config.queue;
    let filters = info.config.filters();
    let searches: Vec<_> =
        starts.flat_map(|start| filters.iter().map(move |filter| (start, *filter))).collect();
    for (mut sequence, filter) in searches {
        for _ in 0..WINDOW {
            let next = json!({ "seq": sequence.saturating_add(1), "next_by_subj": filter });
            let response: Value = session.call(&path, next).await?.unwrap_or_default();
            let field = |name: &str| response.get("message")?.get(name);
            sequence = field("seq").and_then(Value::as_u64).unwrap_or(u64::MAX);
            if sequence > info.delivered.stream_seq {
                break;
            }
            let text = |name| field(name).and_then(Value::as_str).unwrap_or_default();
            let malformed = || Error::NoResponse(path.clone());
            let decode = |name| BASE64_STANDARD.decode(text(name)).map_err(|_| malformed());
            let subject = text("subject");
            let block = decode("hdrs")?;
            if !is_readable(subject, &block) && !found.contains_key(&sequence) {
                tracing::warn!(queue, sequence, "a malformed header or subject broke the connection");
                // The server identifies an acknowledged message only by its sequence number.
                let reply = format!("$JS.ACK.{queue}.2.{sequence}.{}.0.0", info.delivered.consumer_seq);
                let subject = subject.to_owned().into();
                let time = nanos(text("time")).ok_or_else(malformed)?;
                let headers = headers(&block);
                let payload = decode("data")?.into();
                let message = Received { subject, headers, payload, reply, sequence, time, count: 2 };
                found.insert(sequence, message);
            }
        }
    }
    Ok(())
}

fn nanos(time: &str) -> Option<u64> {
    let time = std::time::SystemTime::from(datetime::parse_rfc3339(time).ok()?);
    time.duration_since(std::time::UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

fn is_readable(subject: &str, block: &[u8]) -> bool {
    let Ok(mut lines) = str::from_utf8(block).map(str::lines) else { return false };
    let Some(status) = lines.next().unwrap_or("NATS/1.0").strip_prefix("NATS/1.0") else { return false };
    let is_header =
        |line: &str| line.split_once(':').is_some_and(|(name, _)| name.parse::<HeaderName>().is_ok());
    let is_folded = |above: &str, line: &str| !above.is_empty() && line.starts_with(char::is_whitespace);
    let mut pairs = std::iter::once("").chain(lines.clone()).zip(lines);
    status.trim().split(' ').next().is_none_or(|code| code.is_empty() || code.parse::<StatusCode>().is_ok())
        && pairs.all(|(above, line)| line.is_empty() || is_header(line) || is_folded(above, line))
        && !subject.contains(|c: char| c.is_whitespace() || c == char::REPLACEMENT_CHARACTER)
}

fn headers(block: &[u8]) -> Vec<Header> {
    let header = |line: &[u8]| {
        let mut parts = line.splitn(2, |byte| *byte == b':').map(<[u8]>::trim_ascii);
        let name = String::from_utf8_lossy(parts.next().filter(|name| !name.is_empty())?);
        Some((name.into(), parts.next().map(Bytes::copy_from_slice)))
    };
    block.split(|byte| *byte == b'\n').skip(1).filter_map(header).collect()
}
