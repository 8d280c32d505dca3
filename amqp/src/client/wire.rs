//! A minimal frame-level AMQP client. It reads the messages that lapin can't parse, and the server properties that
//! lapin does not expose.

use std::collections::VecDeque;

use amq_protocol::auth::Credentials;
use amq_protocol::frame::{AMQPFrame, FRAME_HEADER_SIZE, ProtocolVersion, frame_len, gen_frame, parse_frame};
use amq_protocol::protocol::connection::{AMQPMethod as ConnectionMethod, Open, Start, StartOk, TuneOk};
use amq_protocol::protocol::{AMQPClass, channel, constants};
use futures_util::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use lapin::types::{AMQPValue, FieldTable, LongString};
use lapin::uri::AMQPUri;

use crate::client::connection::{Broker, BrokerError};
use crate::config::short_string;

/// The number of the connection's only channel.
const CHANNEL: u16 = 1;
/// A larger frame length means that the data is not an AMQP frame.
const MAX_FRAME_BYTES: u64 = 16 << 20;

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// A connection with one open channel.
pub(crate) struct Wire {
    broker: Broker,
    socket: Box<dyn Socket>,
    received: VecDeque<u8>,
    frame_max: u32,
}

/// The raw bytes of a received frame.
pub(crate) struct Frame(Vec<u8>);

impl Frame {
    /// Parses the frame as lapin would, or returns `None` if lapin can't.
    pub(crate) fn read(&self) -> Option<AMQPFrame> {
        parse_frame(&*self.0).ok().map(|(_, frame)| frame)
    }

    pub(crate) fn has_type(&self, kind: u8) -> bool {
        self.0.first() == Some(&kind)
    }

    pub(crate) fn payload(&self) -> &[u8] {
        // Leave out the frame-end byte.
        self.0.get(FRAME_HEADER_SIZE..self.0.len().saturating_sub(1)).unwrap_or_default()
    }

    pub(crate) const fn len(&self) -> usize {
        self.0.len()
    }
}

impl Wire {
    /// Returns the broker's version, which it announces before the login.
    pub(crate) async fn version(broker: &Broker) -> Result<String, BrokerError> {
        Self::server_property(broker, "version").await?.ok_or_else(|| unexpected("its version"))
    }

    pub(crate) async fn server_property(broker: &Broker, name: &str) -> Result<Option<String>, BrokerError> {
        let (_, start, _) = Self::start_handshake(broker).await?;
        match start.server_properties.inner().get(name) {
            Some(AMQPValue::LongString(text)) => {
                Ok(Some(String::from_utf8_lossy(text.as_bytes()).into_owned()))
            }
            _ => Ok(None),
        }
    }

    /// Opens a socket, and returns it with the broker's `connection.start` and the node's address.
    async fn start_handshake(broker: &Broker) -> Result<(Self, Start, AMQPUri), BrokerError> {
        let (socket, node) = broker.socket().await?;
        let socket = Box::new(socket);
        let mut wire = Self { broker: broker.clone(), socket, received: VecDeque::new(), frame_max: 0 };
        wire.send(&AMQPFrame::ProtocolHeader(ProtocolVersion::amqp_0_9_1())).await?;
        match wire.next_method().await? {
            AMQPClass::Connection(ConnectionMethod::Start(start)) => Ok((wire, start, node)),
            _ => Err(unexpected("connection.start")),
        }
    }

    /// Connects and opens a channel. Without `frame_max`, the broker's maximum frame size is used.
    pub(crate) async fn open(
        broker: &Broker,
        purpose: &str,
        frame_max: Option<u32>,
    ) -> Result<Self, BrokerError> {
        let (mut wire, _, uri) = Self::start_handshake(broker).await?;
        let mechanism = uri.query.auth_mechanism.unwrap_or_default();
        let credentials: Credentials = uri.authority.userinfo.clone().into();
        let mut client_properties = FieldTable::default();
        let name = LongString::from(format!("{}, {purpose}", broker.name()));
        client_properties.insert("connection_name".into(), AMQPValue::LongString(name));
        let login = StartOk {
            client_properties,
            mechanism: mechanism.name().into(),
            response: credentials.sasl_auth_string(mechanism),
            locale: "en_US".into(),
        };
        wire.send_on(0, AMQPClass::Connection(ConnectionMethod::StartOk(login))).await?;
        let AMQPClass::Connection(ConnectionMethod::Tune(tune)) = wire.next_method().await? else {
            return Err(unexpected("connection.tune"));
        };
        // Heartbeats are not needed, because each response has a timeout and no wait is long.
        let requested = TuneOk { channel_max: 0, frame_max: frame_max.unwrap_or(0), heartbeat: 0 };
        let tuned = TuneOk { heartbeat: 0, ..tune.negotiate(&requested) };
        wire.frame_max = tuned.frame_max;
        wire.send_on(0, AMQPClass::Connection(ConnectionMethod::TuneOk(tuned))).await?;
        let open = Open { virtual_host: short_string(&uri.vhost) };
        wire.send_on(0, AMQPClass::Connection(ConnectionMethod::Open(open))).await?;
        let AMQPClass::Connection(ConnectionMethod::OpenOk(_)) = wire.next_method().await? else {
            return Err(unexpected("connection.open-ok"));
        };
        match wire.call(AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}))).await? {
            AMQPClass::Channel(channel::AMQPMethod::OpenOk(_)) => Ok(wire),
            _ => Err(unexpected("channel.open-ok")),
        }
    }

    /// Returns the negotiated maximum frame size.
    pub(crate) const fn frame_max(&self) -> usize {
        if self.frame_max == 0 { usize::MAX } else { self.frame_max as usize }
    }

    async fn send(&mut self, frame: &AMQPFrame) -> Result<(), BrokerError> {
        let written = gen_frame(frame)(Vec::new().into());
        let (bytes, _) = written
            .map_err(|error| BrokerError::Other(format!("a frame could not be encoded: {error}")))?
            .into_inner();
        self.write(&bytes).await
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), BrokerError> {
        let socket = &mut self.socket;
        let written = async {
            socket.write_all(bytes).await?;
            Ok(socket.flush().await?)
        };
        self.broker.with_timeout(written).await
    }

    async fn send_on(&mut self, channel: u16, method: AMQPClass) -> Result<(), BrokerError> {
        self.send(&AMQPFrame::Method(channel, method)).await
    }

    /// Sends a method on the channel without waiting for a response.
    pub(crate) async fn send_method(&mut self, method: AMQPClass) -> Result<(), BrokerError> {
        self.send_on(CHANNEL, method).await
    }

    /// Sends a method on the channel, and returns the next method that arrives.
    pub(crate) async fn call(&mut self, method: AMQPClass) -> Result<AMQPClass, BrokerError> {
        self.send_method(method).await?;
        self.next_method().await
    }

    /// Sends a content header or body frame.
    pub(crate) async fn send_content(&mut self, kind: u8, payload: &[u8]) -> Result<(), BrokerError> {
        let length = u32::try_from(payload.len())
            .map_err(|_| BrokerError::Other("a frame is too large".to_owned()))?;
        let [high, low] = CHANNEL.to_be_bytes();
        let mut bytes = vec![kind, high, low];
        bytes.extend(length.to_be_bytes());
        bytes.extend(payload);
        bytes.push(constants::FRAME_END);
        self.write(&bytes).await
    }

    async fn next_method(&mut self) -> Result<AMQPClass, BrokerError> {
        loop {
            match self.next().await?.read() {
                Some(AMQPFrame::Method(_, method)) => return Ok(method),
                Some(AMQPFrame::Heartbeat) => {}
                _ => return Err(unexpected("a method")),
            }
        }
    }

    /// Returns the next frame.
    ///
    /// # Cancel safety
    /// Dropping the future loses no data.
    pub(crate) async fn next(&mut self) -> Result<Frame, BrokerError> {
        loop {
            if let Some(frame) = self.take()? {
                if let Some(AMQPFrame::Method(_, method)) = frame.read() {
                    fail_if_closed(&method)?;
                }
                return Ok(frame);
            }
            let socket = &mut self.socket;
            let mut buffer = vec![0; 64 << 10];
            let read = self.broker.with_timeout(async { Ok(socket.read(&mut buffer).await?) }).await?;
            if read == 0 {
                return Err(BrokerError::Other("the broker closed the connection".to_owned()));
            }
            self.received.extend(buffer.iter().take(read));
        }
    }

    /// Removes the first frame from the received bytes, if it is complete.
    fn take(&mut self) -> Result<Option<Frame>, BrokerError> {
        let received = &*self.received.make_contiguous();
        let length = match frame_len(received) {
            Ok(length) if length > MAX_FRAME_BYTES => return Err(unexpected("a frame")),
            Ok(length) => usize::try_from(length).unwrap_or(usize::MAX),
            Err(_) => return Ok(None),
        };
        if received.len() < length {
            return Ok(None);
        }
        Ok(Some(Frame(self.received.drain(..length).collect())))
    }

    /// Closes the channel, and waits until the broker has processed everything that was sent on it.
    pub(crate) async fn close(mut self) -> Result<(), BrokerError> {
        let close = channel::Close { reply_code: 200, reply_text: "done".into(), class_id: 0, method_id: 0 };
        self.send_method(AMQPClass::Channel(channel::AMQPMethod::Close(close))).await?;
        loop {
            let last = self.next().await?.read();
            if let Some(AMQPFrame::Method(_, AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)))) = last {
                return Ok(());
            }
        }
    }
}

fn unexpected(wanted: &str) -> BrokerError {
    BrokerError::Other(format!("the broker sent something other than {wanted}"))
}

/// Returns the broker's reason as an error if `method` closes the connection or the channel.
fn fail_if_closed(method: &AMQPClass) -> Result<(), BrokerError> {
    let text = match method {
        AMQPClass::Connection(ConnectionMethod::Close(close)) => &close.reply_text,
        AMQPClass::Channel(channel::AMQPMethod::Close(close)) => &close.reply_text,
        _ => return Ok(()),
    };
    Err(BrokerError::Other(text.to_string()))
}
