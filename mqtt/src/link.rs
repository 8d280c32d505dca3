//! [`Link`], one connection to a broker.
//!
//! Only rumqttc's packet codec is used. Its event loop must either buffer a message of any size or disconnect, and it
//! can't send pings without also reading more messages.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use einmal::__private::{Dialer, try_each_address};
use einmal::connect::NoPassword;
use rumqttc::{
    ConnAck, Connect, ConnectAuth, ConnectProperties, ConnectReturnCode, Disconnect, DisconnectReasonCode,
    Packet, mqttbytes,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep_until, timeout};

use crate::connection::{MqttConnection, Stream};
use crate::decoder::{Decoder, Frame, PayloadLimits};

/// This is below a relay's default time limit, so that its error names the cause.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(9);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const READ_BYTES: usize = 16 << 10;
const PINGS_PER_KEEP_ALIVE: u32 = 2;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Password(#[from] NoPassword),
    #[error("the broker has not responded for {0:?}")]
    Timeout(Duration),
    #[error(
        "the server did not respond as an MQTT 5 broker ({0}): check the port, and whether it needs TLS or a client certificate; a broker with only MQTT 3.1.1 needs the bridge from the MQTT guide"
    )]
    Handshake(String),
    #[error("the broker refused the connection ({:?}){}", .0, advice(*.0))]
    Refused(ConnectReturnCode),
    #[error("the broker closed the connection")]
    Closed,
    #[error("the broker ended the connection ({0:?})")]
    Disconnected(DisconnectReasonCode),
    #[error("invalid packet: {0}")]
    Packet(#[from] mqttbytes::Error),
}

impl Error {
    /// Describes a certificate error, without the guesses of [`Handshake`](Self::Handshake). `Display` has those,
    /// because a destination's error is stored.
    pub(crate) fn certificate_problem(&self, connection: &MqttConnection) -> Option<String> {
        let advice = connection.certificate_advice().for_error(self)?;
        Some(match self {
            Self::Handshake(cause) => format!("{cause}; {advice}"),
            error => format!("{error}; {advice}"),
        })
    }
}

const fn advice(code: ConnectReturnCode) -> &'static str {
    match code {
        ConnectReturnCode::BadUserNamePassword | ConnectReturnCode::NotAuthorized => {
            ": check the user and the password"
        }
        ConnectReturnCode::ClientIdentifierNotValid => ": set a `client_id` that it allows",
        ConnectReturnCode::UnsupportedProtocolVersion | ConnectReturnCode::RefusedProtocolVersion => {
            ": it must support MQTT 5, or else needs the bridge from the MQTT guide"
        }
        _ => "",
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Session {
    /// If it is empty, the broker chooses one.
    pub(crate) client_id: String,
    pub(crate) clean_start: bool,
    /// In seconds. The maximum means never.
    pub(crate) expiry: u32,
    pub(crate) keep_alive: Duration,
    pub(crate) receive_maximum: u16,
    pub(crate) payload_limits: PayloadLimits,
}

impl Session {
    /// Returns a session that ends with its connection.
    pub(crate) const fn temporary() -> Self {
        Self {
            client_id: String::new(),
            clean_start: true,
            expiry: 0,
            keep_alive: Duration::from_secs(30),
            receive_maximum: 256,
            payload_limits: PayloadLimits::DEFAULT,
        }
    }
}

/// It writes and pings only while one of its methods is awaited. They are cancel safe.
pub(crate) struct Link {
    reader: ReadHalf<Box<dyn Stream>>,
    writer: WriteHalf<Box<dyn Stream>>,
    decoder: Decoder,
    output: BytesMut,
    is_flushed: bool,
    max_outgoing: Option<u32>,
    keep_alive: Duration,
    next_ping: Instant,
    unanswered_pings: u32,
}

impl Link {
    pub(crate) async fn open(
        connection: &MqttConnection,
        session: &Session,
    ) -> Result<(Self, ConnAck), Error> {
        let attempt = |dialer: Dialer| Self::open_with(connection, session, dialer);
        // A refused login is a response, which the broker's other addresses would repeat.
        try_each_address(attempt, |result| !matches!(result, Ok(_) | Err(Error::Refused(_)))).await
    }

    async fn open_with(
        connection: &MqttConnection,
        session: &Session,
        dialer: Dialer,
    ) -> Result<(Self, ConnAck), Error> {
        let opened = timeout(CONNECT_TIMEOUT, Box::pin(Self::log_in(connection, session, &dialer))).await;
        opened.unwrap_or(Err(Error::Timeout(CONNECT_TIMEOUT)))
    }

    async fn log_in(
        connection: &MqttConnection,
        session: &Session,
        dialer: &Dialer,
    ) -> Result<(Self, ConnAck), Error> {
        let login = match (connection.user.clone(), &connection.password) {
            (Some(username), Some(password)) => {
                ConnectAuth::UsernamePassword { username, password: password.get().await?.into() }
            }
            (Some(username), None) => ConnectAuth::Username { username },
            (None, Some(password)) => ConnectAuth::Password { password: password.get().await?.into() },
            (None, None) => ConnectAuth::None,
        };
        let (reader, writer) = tokio::io::split(connection.connect(dialer).await?);
        let mut link = Self {
            reader,
            writer,
            decoder: Decoder::new(session.payload_limits),
            output: BytesMut::new(),
            is_flushed: true,
            max_outgoing: None,
            keep_alive: session.keep_alive,
            next_ping: Instant::now() + CONNECT_TIMEOUT,
            unanswered_pings: 0,
        };
        let connect = Connect {
            keep_alive: session.keep_alive.as_secs().try_into().unwrap_or(u16::MAX),
            client_id: session.client_id.clone(),
            clean_start: session.clean_start,
            properties: Some(ConnectProperties {
                session_expiry_interval: Some(session.expiry),
                receive_maximum: Some(session.receive_maximum),
                ..ConnectProperties::new()
            }),
        };
        link.send(&Packet::Connect(connect, None, login))?;
        let response = match link.next().await {
            Ok(Packet::ConnAck(response)) if response.code == ConnectReturnCode::Success => response,
            Ok(Packet::ConnAck(response)) => return Err(Error::Refused(response.code)),
            Ok(other) => return Err(Error::Handshake(format!("it sent {:?}", other.packet_type()))),
            Err(error) => return Err(Error::Handshake(error.to_string())),
        };
        if let Some(properties) = &response.properties {
            link.max_outgoing = properties.max_packet_size;
            if let Some(seconds @ 1..) = properties.server_keep_alive {
                link.keep_alive = link.keep_alive.min(Duration::from_secs(seconds.into()));
            }
        }
        link.next_ping = Instant::now() + link.keep_alive / PINGS_PER_KEEP_ALIVE;
        Ok((link, response))
    }

    /// Buffers `packet`. An error concerns only this packet.
    pub(crate) fn send(&mut self, packet: &Packet) -> Result<(), Error> {
        let length = self.output.len();
        packet.write(&mut self.output, self.max_outgoing).inspect_err(|_| self.output.truncate(length))?;
        self.is_flushed = false;
        Ok(())
    }

    /// Returns the next packet, for a caller that expects no unusable messages.
    pub(crate) async fn next(&mut self) -> Result<Packet, Error> {
        loop {
            if let Frame::Packet(packet) = self.next_frame(true).await? {
                return Ok(packet);
            }
        }
    }

    /// Without `reads`, this only keeps the connection alive, and returns only an error.
    pub(crate) async fn next_frame(&mut self, reads: bool) -> Result<Frame, Error> {
        loop {
            let frame = if reads { self.decoder.decode()? } else { None };
            match frame {
                Some(Frame::Packet(Packet::PingResp)) => continue,
                Some(Frame::Packet(Packet::Disconnect(end))) => {
                    return Err(Error::Disconnected(end.reason_code));
                }
                Some(frame) => return Ok(frame),
                None => {}
            }
            self.transfer(reads).await?;
        }
    }

    async fn transfer(&mut self, reads: bool) -> Result<(), Error> {
        if self.decoder.input.capacity() == self.decoder.input.len() {
            self.decoder.input.reserve(READ_BYTES);
        }
        let write = async {
            self.writer.write_all_buf(&mut self.output).await?;
            self.writer.flush().await
        };
        tokio::select! {
            biased;
            written = write, if !self.is_flushed => {
                written?;
                self.is_flushed = true;
            }
            () = sleep_until(self.next_ping) => {
                self.unanswered_pings = if reads { self.unanswered_pings + 1 } else { 0 };
                if self.unanswered_pings > PINGS_PER_KEEP_ALIVE {
                    return Err(Error::Timeout(self.keep_alive));
                }
                self.next_ping = Instant::now() + self.keep_alive / PINGS_PER_KEEP_ALIVE;
                self.send(&Packet::PingReq)?;
            }
            count = self.reader.read_buf(&mut self.decoder.input), if reads => {
                if count? == 0 {
                    return Err(Error::Closed);
                }
                self.unanswered_pings = 0;
            }
        }
        Ok(())
    }

    /// Sends what is buffered, and disconnects.
    pub(crate) async fn close(mut self) {
        let _ = self.send(&Packet::Disconnect(Disconnect::new(DisconnectReasonCode::NormalDisconnection)));
        // Closing a socket with unread data resets it, and the broker could lose the last acknowledgements.
        let _ = timeout(CLOSE_TIMEOUT, async { while self.next().await.is_ok() {} }).await;
    }
}
