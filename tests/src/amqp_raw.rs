//! Publishes and fetches RabbitMQ messages as raw bytes, for malformed messages that lapin can neither send nor
//! parse.

use anyhow::{Context, Result, ensure};
use einmal_services::Url;
use einmal_services::probe::amqp::Connection;
pub use einmal_services::probe::amqp::short_string as short;

const CHANNEL: u16 = 1;
const HEADER_FRAME: u8 = 2;
const BODY_FRAME: u8 = 3;
/// The maximum payload of a body frame. Every broker accepts frames of this size.
const MAX_FRAME_BODY: usize = 4_000;

/// Encodes message properties. Each is given as its index in the AMQP property list and its encoded value, in
/// ascending order.
#[must_use]
pub fn properties(all: &[(u8, Vec<u8>)]) -> Vec<u8> {
    let flags = all.iter().fold(0_u16, |flags, (index, _)| flags | 1 << (15 - index));
    flags.to_be_bytes().into_iter().chain(all.iter().flat_map(|(_, bytes)| bytes.clone())).collect()
}

/// Encodes an AMQP long string, which has a four-byte length prefix.
#[must_use]
pub fn long(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes()[..], bytes].concat()
}

/// Encodes a header with a string value.
#[must_use]
pub fn header(name: &[u8], value: &[u8]) -> Vec<u8> {
    [short(name), b"S".to_vec(), long(value)].concat()
}

/// A blocking connection with one channel in confirm mode.
#[derive(Debug)]
pub struct RawChannel(Connection);

impl RawChannel {
    /// Connects, opens the channel, and enables publisher confirms. This blocks the thread.
    ///
    /// # Errors
    /// If the broker does not respond.
    pub fn open(address: &str) -> Result<Self> {
        let (mut connection, _) = Connection::open(&Url::parse(address).context("invalid AMQP URL")?)?;
        // Send `channel.open` and `confirm.select`. Each pair of numbers is an AMQP class ID and method ID.
        connection.call(CHANNEL, (20, 10), &[0], (20, 11))?;
        connection.call(CHANNEL, (85, 10), &[0], (85, 11))?;
        Ok(Self(connection))
    }

    /// Publishes a message, and waits for its confirmation.
    ///
    /// # Errors
    /// If the message is not confirmed.
    pub fn publish(
        &mut self,
        exchange: &str,
        routing_key: &[u8],
        properties: &[u8],
        body: &[u8],
    ) -> Result<()> {
        // Send `basic.publish` with the flag `mandatory`, then the content header and the body.
        let to = [vec![0, 0], short(exchange.as_bytes()), short(routing_key), vec![1]].concat();
        self.0.send_method(CHANNEL, (60, 40), &to)?;
        let header = [&[0, 60, 0, 0][..], &(body.len() as u64).to_be_bytes(), properties].concat();
        self.0.send(CHANNEL, HEADER_FRAME, &header)?;
        for chunk in body.chunks(MAX_FRAME_BODY) {
            self.0.send(CHANNEL, BODY_FRAME, chunk)?;
        }
        // Wait for `basic.ack`.
        self.0.expect((60, 80))?;
        Ok(())
    }

    /// Binds `queue` to `exchange` with the routing key `#`.
    ///
    /// # Errors
    /// If the broker refuses.
    pub fn bind(&mut self, queue: &str, exchange: &str) -> Result<()> {
        let names = [short(queue.as_bytes()), short(exchange.as_bytes()), short(b"#")].concat();
        // Send `queue.bind`.
        self.0.call(CHANNEL, (50, 20), &[&[0, 0], &names[..], &[0; 5]].concat(), (50, 21))?;
        Ok(())
    }

    /// Removes the next message from `queue`, and returns its encoded properties and its body.
    ///
    /// # Errors
    /// If the queue is empty.
    pub fn take(&mut self, queue: &str) -> Result<(Vec<u8>, Vec<u8>)> {
        // Send `basic.get` with the flag `no-ack`.
        let from = [vec![0, 0], short(queue.as_bytes()), vec![1]].concat();
        self.0.call(CHANNEL, (60, 70), &from, (60, 71)).context("the queue has no message")?;
        let header = self.0.receive()?;
        let (head, properties) = header.split_at_checked(12).context("the content header is too short")?;
        let size = head.iter().skip(4).fold(0, |size, byte| size << 8 | usize::from(*byte));
        let mut body = Vec::new();
        while body.len() < size {
            body.extend(self.0.receive()?);
        }
        ensure!(body.len() == size, "the body is longer than its content header says");
        Ok((properties.to_vec(), body))
    }
}
