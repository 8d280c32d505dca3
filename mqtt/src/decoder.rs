//! Splits the broker's bytes into packets, within a memory limit.
//!
//! The client announces no maximum packet size, because the broker would silently discard larger messages. Nor may a
//! message end the connection, because the broker would send it again for ever.

use bytes::{Buf, Bytes, BytesMut};
use rumqttc::mqttbytes::{self, Error, FixedHeader};
use rumqttc::{Disconnect, Packet, PacketType, PubAck, PubAckReason, Publish, QoS};

/// The allowance for a packet's topic and properties.
const MAX_OVERHEAD: usize = 128 << 10;
const DEFAULT_MAX_PAYLOAD: usize = 1 << 20;
/// The largest payload that is ever read into memory.
pub(crate) const PAYLOAD_LIMIT: usize = 16 << 20;

/// The sizes above which a message is not handled, and above which it is not even read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PayloadLimits {
    pub(crate) handled: usize,
    retained: usize,
}

impl PayloadLimits {
    pub(crate) const DEFAULT: Self = Self { handled: DEFAULT_MAX_PAYLOAD, retained: PAYLOAD_LIMIT };

    /// A program that sets `max_payload` relies on it to limit its memory too.
    pub(crate) const fn from_max_payload(bytes: usize) -> Self {
        Self { handled: bytes, retained: bytes }
    }
}

pub(crate) enum Frame {
    Packet(Packet),
    /// What is known of a message that can't be handled, and the reason.
    Unusable(Publish, String),
}

pub(crate) struct Decoder {
    pub(crate) input: BytesMut,
    limits: PayloadLimits,
    /// The remaining bytes of an oversized packet.
    to_skip: usize,
}

impl Decoder {
    pub(crate) fn new(limits: PayloadLimits) -> Self {
        Self { input: BytesMut::new(), limits, to_skip: 0 }
    }

    /// Returns `None` if it needs more input.
    pub(crate) fn decode(&mut self) -> Result<Option<Frame>, Error> {
        let skipped = self.to_skip.min(self.input.len());
        self.input.advance(skipped);
        self.to_skip -= skipped;
        // With a limit of zero, the codec reports the size without waiting for the whole packet.
        let size = match mqttbytes::check(self.input.iter(), Some(0)) {
            Err(Error::PayloadSizeLimitExceeded { pkt_size, .. }) => pkt_size,
            Err(Error::InsufficientBytes(_)) => return Ok(None),
            other => other?.frame_length(),
        };
        let kept = if size > self.limits.retained + MAX_OVERHEAD { MAX_OVERHEAD } else { size };
        let Some([first, rest @ ..]) = self.input.get(..kept) else { return Ok(None) };
        let length_bytes = 1 + rest.iter().take_while(|byte| **byte >= 0x80).count();
        let header = FixedHeader::new(*first, length_bytes, size.saturating_sub(1 + length_bytes));
        let mut packet = self.input.split_to(kept);
        self.to_skip = size - kept;
        if kept > self.limits.handled + MAX_OVERHEAD {
            // Later packets would otherwise keep the large buffer alive.
            self.input = BytesMut::from(&*self.input);
        }
        let kind = header.packet_type()?;
        if !matches!(kind, PacketType::Publish | PacketType::PubAck | PacketType::Disconnect) {
            return Ok(Some(Frame::Packet(Packet::read(&mut packet, None)?)));
        }
        let packet = packet.freeze();
        let mut body = packet.slice(1 + length_bytes..);
        if kind == PacketType::Disconnect {
            // The codec requires the properties, which a broker may omit.
            let reason = body.try_get_u8().unwrap_or(0).try_into()?;
            return Ok(Some(Frame::Packet(Packet::Disconnect(Disconnect::new(reason)))));
        }
        if kind == PacketType::PubAck {
            // Mosquitto refuses a large message with a reason code that the standard does not allow here.
            let pkid = body.try_get_u16().map_err(|_| Error::MalformedPacket)?;
            let refusal = PubAck { reason: PubAckReason::PayloadFormatInvalid, ..PubAck::new(pkid, None) };
            return Ok(Some(Frame::Packet(Packet::PubAck(PubAck::read(header, packet).unwrap_or(refusal)))));
        }
        let too_large =
            || format!("its packet of {size} bytes exceeds `max_payload` ({} bytes)", self.limits.handled);
        Ok(Some(match Publish::read(header, packet) {
            read if kept < size => {
                let publish = read.or_else(|error| without_properties(header, body).ok_or(error))?;
                Frame::Unusable(
                    Publish { payload: Bytes::new(), ..publish },
                    too_large() + ", so its payload was discarded",
                )
            }
            Ok(publish) if publish.payload.len() > self.limits.handled => {
                Frame::Unusable(publish, too_large())
            }
            Ok(publish) => Frame::Packet(Packet::Publish(publish)),
            Err(error) => {
                let problem = format!("its topic or properties are invalid: {error}");
                Frame::Unusable(without_properties(header, body).ok_or(error)?, problem)
            }
        }))
    }
}

/// Reads a message's topic and packet ID, and its payload if that can be located.
fn without_properties(header: FixedHeader, mut body: Bytes) -> Option<Publish> {
    let qos = mqttbytes::qos((header.flags() >> 1) & 0b11).ok()?;
    let length = usize::from(body.try_get_u16().ok()?);
    let topic = (length <= body.len()).then(|| body.split_to(length))?;
    let pkid = if qos == QoS::AtMostOnce { 0 } else { body.try_get_u16().ok()? };
    let length_bytes = 1 + body.iter().take(3).take_while(|byte| **byte >= 0x80).count();
    let length =
        body.iter().take(length_bytes).rev().fold(0, |sum, byte| (sum << 7) | usize::from(byte & 0x7F));
    let payload = body.slice(body.len().min(length_bytes + length)..);
    Some(Publish { qos, topic, pkid, payload, ..Publish::default() })
}
