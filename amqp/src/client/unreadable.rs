//! Dead-letters messages that lapin can't parse. lapin closes its connection on such a message, so the broker would
//! redeliver it forever.
//!
//! The broker accepts strings that are not UTF-8, for example in `message_id`. This module finds such messages at the
//! frame level, publishes them unchanged to the dead-letter queue, and acknowledges each after its confirm. All other
//! messages are requeued.

use std::sync::Arc;
use std::time::Duration;

use amq_protocol::frame::AMQPFrame;
use amq_protocol::protocol::basic::{self, AMQPMethod as BasicMethod, Ack, Consume, Publish, Qos};
use amq_protocol::protocol::{AMQPClass, AMQPErrorKind, AMQPHardError, confirm, constants};
use bytes::Bytes;
use einmal::{Clock, DeadLetter, DeadLetterReason, Delivery, Position, SystemClock};
use lapin::ErrorKind;
use lapin::types::FieldTable;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::client::close::ACK_FLUSH_TIME;
use crate::client::connection::{Broker, BrokerError};
use crate::client::consumer::BACKOFF;
use crate::client::publisher::PublishError;
use crate::client::wire::{Frame, Wire};
use crate::config::{AmqpConfig, short_string};
use crate::dead_letter::DeadLetterQueue;
use crate::message::properties::{Properties, Reader};
use crate::message::{EXCHANGE, ROUTING_KEY};
use crate::names;

/// How many messages to examine beyond the prefetch, because others may have moved ahead in the queue.
const EXTRA_PREFETCH: u16 = 8;
/// How long to wait for each delivery while no unparsable message has been found. The broker may still be requeuing
/// the messages of the lost channel.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for each delivery once an unparsable message has been found.
const NEXT_MESSAGE_TIMEOUT: Duration = Duration::from_millis(200);
/// The largest message size that any broker accepts.
const MAX_MESSAGE_BYTES: u64 = 512 << 20;

/// Returns whether lapin closed its connection because it could not parse a frame.
pub(crate) fn is_parse_failure(error: &lapin::Error) -> bool {
    match error.kind() {
        ErrorKind::ParsingError(_) => true,
        // The headers exceed the `frame_max` in the address.
        ErrorKind::ProtocolError(error) => {
            matches!(error.kind(), AMQPErrorKind::Hard(AMQPHardError::FRAMEERROR))
        }
        _ => false,
    }
}

/// A message that lapin may be unable to parse. The properties, exchange and routing key are raw bytes, and need not
/// be UTF-8.
pub(crate) struct RawMessage {
    pub(crate) exchange: Vec<u8>,
    pub(crate) routing_key: Vec<u8>,
    pub(crate) properties: Vec<u8>,
    pub(crate) body: Vec<u8>,
}

/// Dead-letters the unparsable messages at the head of the queue, requeues the others, and returns how many it found.
///
/// If the dead-letter queue is missing or rejects a message, the message is held and retried, and each error goes to
/// `report`. When `stop` is cancelled, a dead letter in flight is still awaited, and its message acknowledged.
///
/// # Cancel safety
/// Dropping the future requeues all messages that were not dead-lettered. One dead letter may be published twice,
/// with the same ID.
pub(crate) async fn dead_letter_unreadable(
    broker: &Broker,
    config: &AmqpConfig,
    dead_letters: Option<&DeadLetterQueue>,
    report: impl Fn(&PublishError),
    stop: &CancellationToken,
) -> Result<usize, PublishError> {
    let Some(to) = dead_letters.map(|dead_letters| dead_letters.for_source(&config.queue)) else {
        return Err(BrokerError::Other("no dead-letter queue is configured".to_owned()).into());
    };
    // Use a consumer instead of `basic.get`. It waits for messages that are still being requeued, and it works with a
    // single-active-consumer queue.
    let mut source = Wire::open(broker, "unreadable messages", config.address.first.query.frame_max).await?;
    let window = config.limits.prefetch.saturating_add(EXTRA_PREFETCH);
    source.call(AMQPClass::Basic(BasicMethod::Qos(Qos { prefetch_count: window, global: false }))).await?;
    source.call(consume(&config.queue, "einmal-unreadable")).await?;

    let mut found = 0;
    let mut publisher = None;
    for _ in 0..window {
        let first =
            timeout(if found == 0 { FIRST_MESSAGE_TIMEOUT } else { NEXT_MESSAGE_TIMEOUT }, source.next());
        let first = match stop.run_until_cancelled(first).await {
            None | Some(Err(_) | Ok(Err(BrokerError::Timeout(_)))) => break,
            Some(Ok(frame)) => frame?,
        };
        let keep_readable = false;
        let (tag, message) = receive(&mut source, &first, keep_readable).await?;
        let Some(message) = message else { continue };
        let publisher = match &mut publisher {
            Some(publisher) => publisher,
            none => none.insert(open_publisher(broker).await?),
        };
        let mut failures = 0;
        while let Err(error) = publish(publisher, &to, &config.queue, &message).await {
            if let PublishError::Broker(_) = error {
                return Err(error);
            }
            // Hold the message. Requeuing it repeatedly would use up the delivery limit of all prefetched messages,
            // and some brokers then delete them.
            failures += 1;
            report(&error);
            if stop.run_until_cancelled(sleep(BACKOFF.delay(failures))).await.is_none() {
                return Err(error);
            }
        }
        source
            .send_method(AMQPClass::Basic(BasicMethod::Ack(Ack { delivery_tag: tag, multiple: false })))
            .await?;
        found += 1;
        let queue = &*config.queue;
        let bytes = message.body.len();
        metrics::counter!(names::UNREADABLE, "queue" => Arc::clone(&config.queue)).increment(1);
        tracing::error!(queue, bytes, to, "a message that the client can't read was dead-lettered");
    }
    if found > 0 {
        sleep(ACK_FLUSH_TIME).await;
    }
    source.close().await?;
    Ok(found)
}

/// Returns the `basic.consume` method for `queue`, with the consumer tag `consumer`.
pub(crate) fn consume(queue: &str, consumer: &str) -> AMQPClass {
    AMQPClass::Basic(BasicMethod::Consume(Consume {
        queue: short_string(queue),
        consumer_tag: short_string(consumer),
        no_local: false,
        no_ack: false,
        exclusive: false,
        nowait: false,
        arguments: FieldTable::default(),
    }))
}

/// Reads the rest of the delivery that starts with the frame `first`. Returns its tag, and the message if lapin can't
/// parse it or `keep_readable` is set.
pub(crate) async fn receive(
    source: &mut Wire,
    first: &Frame,
    keep_readable: bool,
) -> Result<(u64, Option<RawMessage>), BrokerError> {
    let malformed = || BrokerError::Other("the broker sent something other than a message".to_owned());
    let (tag, exchange, routing_key) = parse_deliver(first).ok_or_else(malformed)?;
    let header = source.next().await?;
    let mut reader = Reader(header.payload());
    // Skip the class ID and the weight.
    reader.take(4).ok_or_else(malformed)?;
    let size = reader.number::<8>().ok_or_else(malformed)?;
    if !header.has_type(constants::FRAME_HEADER) || size > MAX_MESSAGE_BYTES {
        return Err(malformed());
    }
    let is_wanted = keep_readable
        || ![first, &header]
            .into_iter()
            .all(|frame| frame.len() <= source.frame_max() && frame.read().is_some());
    let mut left = size;
    let mut body = Vec::new();
    while left > 0 {
        let frame = source.next().await?;
        let chunk = frame.payload();
        left = left
            .checked_sub(chunk.len() as u64)
            .filter(|_| frame.has_type(constants::FRAME_BODY))
            .ok_or_else(malformed)?;
        if is_wanted {
            body.extend(chunk);
        }
    }
    let message = || RawMessage {
        exchange: exchange.to_vec(),
        routing_key: routing_key.to_vec(),
        properties: reader.0.to_vec(),
        body,
    };
    Ok((tag, is_wanted.then(message)))
}

/// Returns the tag, exchange and routing key of a `basic.deliver` frame.
fn parse_deliver(frame: &Frame) -> Option<(u64, &[u8], &[u8])> {
    let mut reader = Reader(frame.payload());
    let method = (reader.number::<2>()?, reader.number::<2>()?);
    let wanted = (basic::CLASS_ID.into(), basic::Deliver::METHOD_ID.into());
    if !frame.has_type(constants::FRAME_METHOD) || method != wanted {
        return None;
    }
    // Skip the consumer tag.
    reader.length_prefixed::<1>()?;
    let tag = reader.number::<8>()?;
    // Skip the redelivered flag.
    reader.take(1)?;
    Some((tag, reader.length_prefixed::<1>()?, reader.length_prefixed::<1>()?))
}

/// Opens a separate connection for publishing, because the broker can block such a connection.
async fn open_publisher(broker: &Broker) -> Result<Wire, BrokerError> {
    let mut wire = Wire::open(broker, "publishing unreadable messages", None).await?;
    let select = confirm::AMQPMethod::Select(confirm::Select { nowait: false });
    wire.call(AMQPClass::Confirm(select)).await?;
    Ok(wire)
}

/// Names the parts of `message` that lapin can't parse, without their content.
fn diagnose(message: &RawMessage, properties: &Properties) -> String {
    let mut names = properties.unreadable();
    for (name, bytes) in [("exchange", &message.exchange), ("routing_key", &message.routing_key)] {
        if std::str::from_utf8(bytes).is_err() {
            names.push(name);
        }
    }
    if names.is_empty() {
        return "the client can't read the message's properties, which may exceed `frame_max`".to_owned();
    }
    format!(
        "the client can't read the message's `{}`: names and short strings must be UTF-8",
        names.join("`, `")
    )
}

/// Publishes a message unchanged except for Einmal's headers, and waits for the confirm.
async fn publish(
    wire: &mut Wire,
    to: &str,
    queue: &Arc<str>,
    message: &RawMessage,
) -> Result<(), PublishError> {
    let RawMessage { exchange, routing_key, properties, body } = message;
    let malformed = || BrokerError::Other("the message's properties are malformed".to_owned());
    let properties = Properties::split(properties).ok_or_else(malformed)?.without_delivery_counters();
    // The dead letter's ID is derived from all parts that are the same on a redelivery.
    let lengths = [exchange, routing_key].map(|name| name.len().to_be_bytes());
    let raw = [lengths.as_flattened(), exchange, routing_key, &properties.join(), body].concat();
    let delivery = Delivery::new(Position::in_queue(Arc::clone(queue)), Some(Bytes::from(raw)));
    let mut dead_letter =
        DeadLetter::from_message(delivery, DeadLetterReason::Unreadable, SystemClock.wall());
    dead_letter.last_error = Some(diagnose(message, &properties));
    let headers = dead_letter.headers();
    let mut extra_headers: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_bytes())).collect();
    extra_headers.extend([(EXCHANGE, &**exchange), (ROUTING_KEY, &**routing_key)]);

    let header = |properties: Properties| {
        let [class, weight] = [basic::CLASS_ID, 0].map(u16::to_be_bytes);
        [&class[..], &weight, &(body.len() as u64).to_be_bytes(), &properties.join()].concat()
    };
    // A frame has 8 bytes besides its payload.
    let max_payload = wire.frame_max().saturating_sub(8);
    let with_einmal_headers = header(properties.clone().dead_letter(&extra_headers));
    let header = if with_einmal_headers.len() <= max_payload {
        with_einmal_headers
    } else {
        header(properties.dead_letter(&[]))
    };
    let publish = Publish {
        exchange: short_string(""),
        routing_key: short_string(to),
        mandatory: true,
        immediate: false,
    };
    wire.send_method(AMQPClass::Basic(BasicMethod::Publish(publish))).await?;
    wire.send_content(constants::FRAME_HEADER, &header).await?;
    for chunk in body.chunks(max_payload) {
        wire.send_content(constants::FRAME_BODY, chunk).await?;
    }
    let mut is_returned = false;
    loop {
        let Some(AMQPFrame::Method(_, AMQPClass::Basic(response))) = wire.next().await?.read() else {
            continue;
        };
        match response {
            // The broker also confirms a message that it has returned. That confirm must be consumed here, or it
            // would be mistaken for the next message's.
            BasicMethod::Ack(_) if is_returned => return Err(PublishError::Unroutable(to.to_owned())),
            // This confirms our message, because no other is in flight.
            BasicMethod::Ack(_) => return Ok(()),
            BasicMethod::Nack(_) => return Err(PublishError::Refused),
            BasicMethod::Return(_) => is_returned = true,
            _ => {}
        }
    }
}
