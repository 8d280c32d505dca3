//! A connection to the broker frame by frame, for messages that the client can't read: it ends its connection at them.

use std::collections::VecDeque;

use amq_protocol::auth::Credentials;
use amq_protocol::frame::{AMQPFrame, FRAME_HEADER_SIZE, ProtocolVersion, frame_len, gen_frame, parse_frame};
use amq_protocol::protocol::connection::{AMQPMethod as OfConnection, Open, Start, StartOk, TuneOk};
use amq_protocol::protocol::{AMQPClass, channel, constants};
use futures_util::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use lapin::types::{AMQPValue, FieldTable, LongString};
use lapin::uri::AMQPUri;

use crate::client::connection::{Broker, Trouble};
use crate::config::short;

/// The one channel of such a connection.
const CHANNEL: u16 = 1;
/// No broker's frame is larger, unless it is none.
const MOST: u64 = 16 << 20;

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// A connection with one open channel.
pub(crate) struct Wire {
    broker: Broker,
    socket: Box<dyn Socket>,
    received: VecDeque<u8>,
    frame_max: u32,
}

/// A frame as it came.
pub(crate) struct Frame(Vec<u8>);

impl Frame {
    /// What the client makes of it, if it can read it.
    pub(crate) fn read(&self) -> Option<AMQPFrame> {
        parse_frame(&*self.0).ok().map(|(_, frame)| frame)
    }

    pub(crate) fn is_of(&self, kind: u8) -> bool {
        self.0.first() == Some(&kind)
    }

    pub(crate) fn payload(&self) -> &[u8] {
        // Without the mark of its end.
        self.0.get(FRAME_HEADER_SIZE..self.0.len().saturating_sub(1)).unwrap_or_default()
    }

    pub(crate) const fn len(&self) -> usize {
        self.0.len()
    }
}

impl Wire {
    /// What the broker says of itself before anybody has logged in.
    pub(crate) async fn version(broker: &Broker) -> Result<String, Trouble> {
        Self::server_property(broker, "version").await?.ok_or_else(|| odd("its version"))
    }

    pub(crate) async fn server_property(broker: &Broker, name: &str) -> Result<Option<String>, Trouble> {
        let (_, start, _) = Self::begin(broker).await?;
        match start.server_properties.inner().get(name) {
            Some(AMQPValue::LongString(text)) => {
                Ok(Some(String::from_utf8_lossy(text.as_bytes()).into_owned()))
            }
            _ => Ok(None),
        }
    }

    async fn begin(broker: &Broker) -> Result<(Self, Start, AMQPUri), Trouble> {
        let (socket, node) = broker.socket().await?;
        let socket = Box::new(socket);
        let mut wire = Self { broker: broker.clone(), socket, received: VecDeque::new(), frame_max: 0 };
        wire.send(&AMQPFrame::ProtocolHeader(ProtocolVersion::amqp_0_9_1())).await?;
        match wire.answer().await? {
            AMQPClass::Connection(OfConnection::Start(start)) => Ok((wire, start, node)),
            _ => Err(odd("a start")),
        }
    }

    /// Connects, with frames as large as the address asks for, or else as the broker takes them.
    pub(crate) async fn open(
        broker: &Broker,
        purpose: &str,
        frame_max: Option<u32>,
    ) -> Result<Self, Trouble> {
        let (mut wire, _, uri) = Self::begin(broker).await?;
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
        wire.say(0, AMQPClass::Connection(OfConnection::StartOk(login))).await?;
        let AMQPClass::Connection(OfConnection::Tune(tune)) = wire.answer().await? else {
            return Err(odd("its limits"));
        };
        // No heartbeats: each answer has a limit of its own, and none is waited for long.
        let wishes = TuneOk { channel_max: 0, frame_max: frame_max.unwrap_or(0), heartbeat: 0 };
        let tuned = TuneOk { heartbeat: 0, ..tune.negotiate(&wishes) };
        wire.frame_max = tuned.frame_max;
        wire.say(0, AMQPClass::Connection(OfConnection::TuneOk(tuned))).await?;
        let open = Open { virtual_host: short(&uri.vhost) };
        wire.say(0, AMQPClass::Connection(OfConnection::Open(open))).await?;
        let AMQPClass::Connection(OfConnection::OpenOk(_)) = wire.answer().await? else {
            return Err(odd("an open connection"));
        };
        match wire.ask(AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}))).await? {
            AMQPClass::Channel(channel::AMQPMethod::OpenOk(_)) => Ok(wire),
            _ => Err(odd("an open channel")),
        }
    }

    /// The largest frame that both sides take.
    pub(crate) const fn frame_max(&self) -> usize {
        if self.frame_max == 0 { usize::MAX } else { self.frame_max as usize }
    }

    async fn send(&mut self, frame: &AMQPFrame) -> Result<(), Trouble> {
        let written = gen_frame(frame)(Vec::new().into());
        let (bytes, _) = written.map_err(|error| Trouble::Odd(format!("no frame: {error}")))?.into_inner();
        self.write(&bytes).await
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), Trouble> {
        let socket = &mut self.socket;
        let written = async {
            socket.write_all(bytes).await?;
            Ok(socket.flush().await?)
        };
        self.broker.answer(written).await
    }

    async fn say(&mut self, channel: u16, method: AMQPClass) -> Result<(), Trouble> {
        self.send(&AMQPFrame::Method(channel, method)).await
    }

    /// Says something on the channel that has no answer.
    pub(crate) async fn tell(&mut self, method: AMQPClass) -> Result<(), Trouble> {
        self.say(CHANNEL, method).await
    }

    /// Says something on the channel, and hands out the next method that comes.
    pub(crate) async fn ask(&mut self, method: AMQPClass) -> Result<AMQPClass, Trouble> {
        self.tell(method).await?;
        self.answer().await
    }

    /// Sends what belongs to a message, in a frame of this kind.
    pub(crate) async fn content(&mut self, kind: u8, payload: &[u8]) -> Result<(), Trouble> {
        let length =
            u32::try_from(payload.len()).map_err(|_| Trouble::Odd("a frame is too large".to_owned()))?;
        let [high, low] = CHANNEL.to_be_bytes();
        let mut bytes = vec![kind, high, low];
        bytes.extend(length.to_be_bytes());
        bytes.extend(payload);
        bytes.push(constants::FRAME_END);
        self.write(&bytes).await
    }

    async fn answer(&mut self) -> Result<AMQPClass, Trouble> {
        loop {
            match self.next().await?.read() {
                Some(AMQPFrame::Method(_, method)) => return Ok(method),
                Some(AMQPFrame::Heartbeat) => {}
                _ => return Err(odd("a method")),
            }
        }
    }

    /// The next frame.
    ///
    /// # Cancel safety
    /// Nothing is lost when it is dropped.
    pub(crate) async fn next(&mut self) -> Result<Frame, Trouble> {
        loop {
            if let Some(frame) = self.take()? {
                if let Some(AMQPFrame::Method(_, method)) = frame.read() {
                    refused(&method)?;
                }
                return Ok(frame);
            }
            let (socket, mut some) = (&mut self.socket, vec![0; 64 << 10]);
            let read = self.broker.answer(async { Ok(socket.read(&mut some).await?) }).await?;
            if read == 0 {
                return Err(Trouble::Odd("the broker hung up".to_owned()));
            }
            self.received.extend(some.iter().take(read));
        }
    }

    fn take(&mut self) -> Result<Option<Frame>, Trouble> {
        let received = &*self.received.make_contiguous();
        let length = match frame_len(received) {
            Ok(length) if length > MOST => return Err(odd("a frame")),
            Ok(length) => usize::try_from(length).unwrap_or(usize::MAX),
            Err(_) => return Ok(None),
        };
        if received.len() < length {
            return Ok(None);
        }
        Ok(Some(Frame(self.received.drain(..length).collect())))
    }

    /// Ends the channel, so that all that was said on it is done before it returns.
    pub(crate) async fn close(mut self) -> Result<(), Trouble> {
        let close = channel::Close { reply_code: 200, reply_text: "done".into(), class_id: 0, method_id: 0 };
        self.tell(AMQPClass::Channel(channel::AMQPMethod::Close(close))).await?;
        loop {
            let last = self.next().await?.read();
            if let Some(AMQPFrame::Method(_, AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)))) = last {
                return Ok(());
            }
        }
    }
}

fn odd(wanted: &str) -> Trouble {
    Trouble::Odd(format!("the broker sent something else than {wanted}"))
}

/// Whether the broker ends the connection or the channel, in its words.
fn refused(method: &AMQPClass) -> Result<(), Trouble> {
    let text = match method {
        AMQPClass::Connection(OfConnection::Close(close)) => &close.reply_text,
        AMQPClass::Channel(channel::AMQPMethod::Close(close)) => &close.reply_text,
        _ => return Ok(()),
    };
    Err(Trouble::Odd(text.to_string()))
}
