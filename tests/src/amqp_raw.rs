//! Messages on RabbitMQ as bytes, for those that no client would publish or could read.

use anyhow::{Context, Result, ensure};
use einmal_services::Url;
use einmal_services::probe::amqp::Connection;

const CHANNEL: u16 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;
/// What every broker takes in one frame.
const MAX_FRAME_BODY: usize = 4_000;

/// The properties in their order, as `(index, bytes)`, with the lengths that belong to them.
#[must_use]
pub fn properties(all: &[(u8, Vec<u8>)]) -> Vec<u8> {
    let flags = all.iter().fold(0_u16, |flags, (index, _)| flags | 1 << (15 - index));
    flags.to_be_bytes().into_iter().chain(all.iter().flat_map(|(_, bytes)| bytes.clone())).collect()
}

/// With its length in front, in one byte.
#[must_use]
pub fn short(text: &[u8]) -> Vec<u8> {
    text.len().to_be_bytes().into_iter().next_back().into_iter().chain(text.iter().copied()).collect()
}

/// With its length in front, in four bytes.
#[must_use]
pub fn long(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes()[..], bytes].concat()
}

/// A header that is text.
#[must_use]
pub fn header(name: &[u8], value: &[u8]) -> Vec<u8> {
    [short(name), b"S".to_vec(), long(value)].concat()
}

/// A connection with a channel that confirms.
#[derive(Debug)]
pub struct Raw(Connection);

impl Raw {
    /// Opens it.
    ///
    /// # Errors
    /// When the broker does not answer. It waits for the answer: call it where that disturbs nobody.
    pub fn open(address: &str) -> Result<Self> {
        let (mut connection, _) = Connection::open(&Url::parse(address).context("an address")?)?;
        connection.call(CHANNEL, (20, 10), &[0], (20, 11))?;
        connection.call(CHANNEL, (85, 10), &[0], (85, 11))?;
        Ok(Self(connection))
    }

    /// Publishes to an exchange, and waits until the message is kept.
    ///
    /// # Errors
    /// When it is not.
    pub fn publish(
        &mut self,
        exchange: &str,
        routing_key: &[u8],
        properties: &[u8],
        body: &[u8],
    ) -> Result<()> {
        let to = [vec![0, 0], short(exchange.as_bytes()), short(routing_key), vec![1]].concat();
        self.0.send_method(CHANNEL, (60, 40), &to)?;
        let header = [&[0, 60, 0, 0][..], &(body.len() as u64).to_be_bytes(), properties].concat();
        self.0.send(CHANNEL, HEADER, &header)?;
        for chunk in body.chunks(MAX_FRAME_BODY) {
            self.0.send(CHANNEL, BODY, chunk)?;
        }
        self.0.expect((60, 80))?;
        Ok(())
    }

    /// Lets all that is published to an exchange go to a queue.
    ///
    /// # Errors
    /// When the broker does not.
    pub fn bind(&mut self, queue: &str, exchange: &str) -> Result<()> {
        let names = [short(queue.as_bytes()), short(exchange.as_bytes()), short(b"#")].concat();
        self.0.call(CHANNEL, (50, 20), &[&[0, 0], &names[..], &[0; 5]].concat(), (50, 21))?;
        Ok(())
    }

    /// Takes the next message of a queue: its properties and its body.
    ///
    /// # Errors
    /// When there is none.
    pub fn take(&mut self, queue: &str) -> Result<(Vec<u8>, Vec<u8>)> {
        let from = [vec![0, 0], short(queue.as_bytes()), vec![1]].concat();
        self.0.call(CHANNEL, (60, 70), &from, (60, 71)).context("no message")?;
        let header = self.0.receive()?;
        let (head, properties) = header.split_at_checked(12).context("a header")?;
        let size = head.iter().skip(4).fold(0, |size, byte| size << 8 | usize::from(*byte));
        let mut body = Vec::new();
        while body.len() < size {
            body.extend(self.0.receive()?);
        }
        ensure!(body.len() == size, "a longer body than it was said to have");
        Ok((properties.to_vec(), body))
    }
}
