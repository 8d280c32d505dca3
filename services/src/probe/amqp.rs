//! A minimal AMQP 0-9-1 connection. It serves as the RabbitMQ probe, and lets tests send frames that no client would send.

use std::io::{Result, Write};
use std::net::TcpStream;

use super::{connect, invalid, length_prefixed, read_bytes, read_length};
use crate::Url;

/// An AMQP method, given as its class ID and its method ID.
pub type Method = (u16, u16);

const START: Method = (10, 10);
const START_OK: Method = (10, 11);
const TUNE: Method = (10, 30);
const TUNE_OK: Method = (10, 31);
const OPEN: Method = (10, 40);
const OPEN_OK: Method = (10, 41);
const CLOSE: Method = (10, 50);
const CLOSE_OK: Method = (10, 51);
const CLOSE_CHANNEL: Method = (20, 40);
const METHOD_FRAME: u8 = 1;
const FRAME_END: u8 = 0xce;

pub(super) fn probe(url: &Url) -> Result<String> {
    let (mut connection, version) = Connection::open(url)?;
    // Close with reply code 200. Otherwise the broker logs a warning for every probe.
    let _ = connection.call(0, CLOSE, &[0, 200, 0, 0, 0, 0, 0], CLOSE_OK);
    Ok(version)
}

/// A blocking connection that sends and receives raw frames.
#[derive(Debug)]
pub struct Connection(TcpStream);

impl Connection {
    /// Logs in and opens the virtual host. Returns the connection and the broker's version.
    ///
    /// # Errors
    /// If the broker is unreachable or refuses the login.
    pub fn open(url: &Url) -> Result<(Self, String)> {
        let mut connection = Self(connect(url, 5672)?);
        connection.0.write_all(b"AMQP\0\0\x09\x01")?;
        let version = server_version(&connection.expect(START)?).unwrap_or_else(|| "unknown".to_owned());

        let user = url.user.as_deref().unwrap_or("guest");
        let password = url.password.as_deref().unwrap_or("guest");
        let login = length_prefixed(format!("\0{user}\0{password}").as_bytes());
        // The four zeros are an empty table of client properties.
        let start_ok = [vec![0; 4], short_string(b"PLAIN"), login, short_string(b"en_US")].concat();
        let mut tune = connection.call(0, START_OK, &start_ok, TUNE)?;

        // Accept the broker's limits, and turn heartbeats off.
        tune.truncate(6);
        tune.extend([0, 0]);
        connection.send_method(0, TUNE_OK, &tune)?;

        let virtual_host = short_string(url.path.as_deref().unwrap_or("/").as_bytes());
        connection.call(0, OPEN, &[virtual_host, vec![0, 0]].concat(), OPEN_OK)?;
        Ok((connection, version))
    }

    /// Sends a method frame.
    ///
    /// # Errors
    /// If the connection is closed.
    pub fn send_method(&mut self, channel: u16, (class, method): Method, arguments: &[u8]) -> Result<()> {
        let ids = [class, method].map(u16::to_be_bytes);
        self.send(channel, METHOD_FRAME, &[ids.as_flattened(), arguments].concat())
    }

    /// Sends a method frame, and returns the arguments of the response.
    ///
    /// # Errors
    /// If the response is not the method `expected`.
    pub fn call(
        &mut self,
        channel: u16,
        method: Method,
        arguments: &[u8],
        expected: Method,
    ) -> Result<Vec<u8>> {
        self.send_method(channel, method, arguments)?;
        self.expect(expected)
    }

    /// Sends a frame of any type.
    ///
    /// # Errors
    /// If the connection is closed.
    pub fn send(&mut self, channel: u16, frame_type: u8, payload: &[u8]) -> Result<()> {
        let [high, low] = channel.to_be_bytes();
        self.0.write_all(&[vec![frame_type, high, low], length_prefixed(payload), vec![FRAME_END]].concat())
    }

    /// Returns the payload of the next frame.
    ///
    /// # Errors
    /// If no valid frame arrives.
    pub fn receive(&mut self) -> Result<Vec<u8>> {
        // These bytes are the frame type and the channel, unless the broker responds with its own protocol header.
        if read_bytes(&mut self.0, 3)? == b"AMQ" {
            return Err(invalid("the broker speaks another version of AMQP"));
        }
        let len = read_length(&mut self.0)?;
        let payload = read_bytes(&mut self.0, len)?;
        if read_bytes(&mut self.0, 1)? != [FRAME_END] {
            return Err(invalid("the frame has no end marker"));
        }
        Ok(payload)
    }

    /// Reads the next method frame, and returns its arguments.
    ///
    /// # Errors
    /// If the frame is not the method `expected`.
    pub fn expect(&mut self, expected: Method) -> Result<Vec<u8>> {
        let payload = self.receive()?;
        let (&[a, b, c, d], arguments) =
            payload.split_first_chunk().ok_or_else(|| invalid("the method frame is too short"))?;
        match ((u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])), arguments) {
            (method, _) if method == expected => Ok(arguments.to_vec()),
            (CLOSE | CLOSE_CHANNEL, [high, low, len, rest @ ..]) => {
                let code = u16::from_be_bytes([*high, *low]);
                let text = String::from_utf8_lossy(rest.get(..usize::from(*len)).unwrap_or(rest));
                Err(invalid(&format!("the broker closed the connection or channel: {code} {text}")))
            }
            (method, _) => {
                Err(invalid(&format!("expected the method {expected:?}, but received {method:?}")))
            }
        }
    }
}

/// Encodes an AMQP short string: a one-byte length, followed by at most 255 bytes.
#[must_use]
pub fn short_string(bytes: &[u8]) -> Vec<u8> {
    let len = u8::try_from(bytes.len()).unwrap_or(u8::MAX);
    [len].into_iter().chain(bytes.iter().copied().take(len.into())).collect()
}

/// Finds the string property `version` in the arguments of `connection.start`, without parsing the other properties.
fn server_version(arguments: &[u8]) -> Option<String> {
    const KEY: &[u8] = b"\x07versionS";
    let start = arguments.windows(KEY.len()).position(|window| window == KEY)?;
    let mut value = arguments.get(start + KEY.len()..)?;
    let len = read_length(&mut value).ok()?;
    Some(String::from_utf8_lossy(value.get(..len)?).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_found_after_other_properties_unless_it_is_truncated() {
        let properties = b"\x0ccapabilitiesF\0\0\0\x04\x01at\x01\x07versionS\0\0\0\x063.10.8";
        assert_eq!(server_version(properties).unwrap(), "3.10.8");
        for end in 0..properties.len() {
            assert_eq!(server_version(&properties[..end]), None);
        }
    }

    #[test]
    fn short_string_is_truncated_to_255_bytes() {
        assert_eq!(short_string(b"ab"), [2, b'a', b'b']);
        assert_eq!(short_string(&[b'x'; 300]).len(), 256);
    }
}
