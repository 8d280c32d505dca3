//! Readiness probes: they check that a server accepts clients, and read its version.
//!
//! The probes speak just enough of each wire protocol. They use no client library, because `cargo xtask` depends on them and
//! must build in seconds, and because a bug in the client under test must not affect the check.

pub mod amqp;

use std::io::{BufRead, BufReader, Error, ErrorKind, Read, Result, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::{Service, Url};

/// The timeout for connecting, and for each read and write. A broker that is still starting responds slowly.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The size limit for a response. A longer response means that the server speaks another protocol.
const MAX_MESSAGE_LEN: usize = 1 << 20;

/// Probes `service` once, and returns its version as text for people to read.
///
/// Kafka and SQS do not report a version, so the text gives the number of brokers or queues instead.
///
/// # Errors
/// If the server does not respond, is not ready, or speaks another protocol. The error contains no password.
pub fn server_version(service: Service, address: &str) -> Result<String> {
    if service == Service::Kafka {
        return kafka(address);
    }
    let url = Url::parse(address).ok_or_else(|| invalid("the address is not a URL with a host"))?;
    // The probes don't speak TLS, so they can only check that the port is open.
    let tls = |default_port| connect(&url, default_port).map(|_| "unknown (TLS)".to_owned());
    match (service, url.scheme.as_str()) {
        (Service::RabbitMq, "amqp") => amqp::probe(&url),
        (Service::RabbitMq, "amqps") => tls(5671),
        (Service::Postgres, "postgres" | "postgresql") => postgres(&url),
        (Service::Redis, "redis") => redis(&url),
        (Service::Redis, "rediss") => tls(6379),
        (Service::Sqs, "http") => sqs(&url),
        _ => Err(invalid(&format!("{}:// is not a valid scheme for {service}", url.scheme))),
    }
}

/// Probes the comma-separated brokers in turn, until one responds.
fn kafka(brokers: &str) -> Result<String> {
    let mut result = Err(invalid("the address lists no broker"));
    for broker in brokers.split(',').map(str::trim).filter(|broker| !broker.is_empty()) {
        result = result.or_else(|_| kafka_broker(broker));
    }
    result
}

/// Requests the cluster's metadata. A broker lists itself there only when it is ready.
fn kafka_broker(broker: &str) -> Result<String> {
    // API key 3 (Metadata), version 4, correlation ID 7, an empty client ID, no topics, no automatic topic creation.
    const REQUEST: [u8; 15] = [0, 3, 0, 4, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0];
    let url =
        Url::parse(&format!("tcp://{broker}")).ok_or_else(|| invalid("the address is not host:port"))?;
    let mut stream = connect(&url, 9092)?;
    stream.write_all(&length_prefixed(&REQUEST))?;
    let len = read_length(&mut stream)?;
    Ok(format!("{} broker(s)", broker_count(&read_bytes(&mut stream, len)?)?))
}

/// Parses a metadata response, which starts with the correlation ID, the throttle time and the number of brokers.
fn broker_count(mut response: &[u8]) -> Result<usize> {
    if !read_bytes(&mut response, 8)?.starts_with(&[0, 0, 0, 7]) {
        return Err(invalid("the response has the wrong correlation ID"));
    }
    match read_length(&mut response)? {
        0 => Err(invalid("the cluster has no broker yet")),
        count => Ok(count),
    }
}

/// Logs in, and reads the version from the parameters that the server sends before it reports that it is ready.
fn postgres(url: &Url) -> Result<String> {
    let user = url.user.as_deref().unwrap_or("postgres");
    let database = url.path.as_deref().unwrap_or(user);
    // Protocol version 3.0, followed by the parameters. In this protocol, a length includes its own four bytes.
    let startup = format!("\0\x03\0\0user\0{user}\0database\0{database}\0\0");
    let mut stream = connect(url, 5432)?;
    stream.write_all(&[&encode_length(startup.len() + 4), startup.as_bytes()].concat())?;
    let mut version = "unknown".to_owned();
    loop {
        let (kind, len) = (read_bytes(&mut stream, 1)?, read_length(&mut stream)?);
        let body = read_bytes(&mut stream, len.saturating_sub(4))?;
        match kind.as_slice() {
            b"E" => return Err(invalid(&postgres_error(&body))),
            // The server asks for a password. Leave that authentication to `psql`.
            b"R" if body != [0; 4] => return psql(url, user, database),
            b"S" if body.starts_with(b"server_version\0") => {
                version = first_word(body.strip_prefix(b"server_version\0").unwrap_or_default());
            }
            b"Z" => return stream.write_all(b"X\0\0\0\x04").map(|()| version),
            _ => {}
        }
    }
}

/// Extracts the message from an error response. Each field is a type byte followed by null-terminated text.
fn postgres_error(body: &[u8]) -> String {
    let message = body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(b"M"));
    String::from_utf8_lossy(message.unwrap_or(b"an error without a message")).into_owned()
}

/// Shortens a version such as `15.18 (Debian 15.18-1)` to its number.
fn first_word(text: &[u8]) -> String {
    String::from_utf8_lossy(text).split([' ', '\n', '\0']).next().unwrap_or_default().to_owned()
}

fn psql(url: &Url, user: &str, database: &str) -> Result<String> {
    let mut command = Command::new("psql");
    command
        .args(["--no-psqlrc", "--no-password", "--tuples-only", "--no-align"])
        .args(["--host", &url.host, "--port", &url.port.unwrap_or(5432).to_string()])
        .args(["--username", user, "--dbname", database, "--command", "SHOW server_version"])
        .env("PGCONNECT_TIMEOUT", "3")
        // The password is not passed as an argument, because other users can read a process's arguments.
        .envs(url.password.iter().map(|password| ("PGPASSWORD", password)))
        .stdin(Stdio::null());
    match command.output() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Ok("unknown (no psql to log in with)".to_owned())
        }
        Err(error) => Err(error),
        Ok(output) if output.status.success() => Ok(first_word(&output.stdout)),
        Ok(output) => Err(invalid(String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// Sends `PING`, which fails while the server loads its data, and then reads the version from `INFO`.
fn redis(url: &Url) -> Result<String> {
    let mut stream = BufReader::new(connect(url, 6379)?.take(MAX_MESSAGE_LEN as u64));
    let mut call = |arguments: &[&str]| {
        let encoded: String = arguments.iter().map(|text| format!("${}\r\n{text}\r\n", text.len())).collect();
        stream.get_mut().get_mut().write_all(format!("*{}\r\n{encoded}", arguments.len()).as_bytes())?;
        redis_reply(&mut stream)
    };
    if let Some(password) = url.password.as_deref() {
        call(&Vec::from_iter(["AUTH"].into_iter().chain(url.user.as_deref()).chain([password])))?;
    }
    call(&["PING"])?;
    Ok(redis_version(&call(&["INFO", "server"])?).to_owned())
}

/// Reads a simple string, an error or a bulk string.
fn redis_reply(stream: &mut impl BufRead) -> Result<String> {
    let mut line = String::new();
    stream.read_line(&mut line)?;
    match line.trim_end().split_at_checked(1) {
        Some(("+", text)) => Ok(text.to_owned()),
        Some(("-", error)) => Err(invalid(error)),
        Some(("$", len)) => {
            let len: u16 = len.parse().map_err(|_| invalid("the Redis reply has an invalid length"))?;
            // The two extra bytes are the line ending.
            Ok(String::from_utf8_lossy(&read_bytes(stream, usize::from(len) + 2)?).into_owned())
        }
        _ => Err(invalid("the response is not a Redis reply")),
    }
}

fn redis_version(info: &str) -> &str {
    info.lines().find_map(|line| line.strip_prefix("redis_version:")).map_or("unknown", str::trim)
}

/// Lists the queues. The request is unsigned, which only an imitation accepts.
fn sqs(url: &Url) -> Result<String> {
    let (mut stream, mut response) = (connect(url, 80)?, String::new());
    stream.write_all(b"GET /?Action=ListQueues HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
    stream.take(MAX_MESSAGE_LEN as u64).read_to_string(&mut response)?;
    if !response.contains("<ListQueuesResponse") {
        return Err(invalid("the response is not a list of SQS queues"));
    }
    Ok(format!("{} queue(s)", response.matches("<QueueUrl>").count()))
}

fn connect(url: &Url, default_port: u16) -> Result<TcpStream> {
    let mut result = Err(invalid("the host name resolves to no address"));
    for address in (url.host.as_str(), url.port.unwrap_or(default_port)).to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT));
    }
    let stream = result?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn read_bytes(stream: &mut impl Read, len: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Reads a big-endian 32-bit length.
fn read_length(stream: &mut impl Read) -> Result<usize> {
    let mut bytes = [0; 4];
    stream.read_exact(&mut bytes)?;
    let len = usize::try_from(u32::from_be_bytes(bytes)).ok().filter(|len| *len <= MAX_MESSAGE_LEN);
    len.ok_or_else(|| invalid("the response is too long"))
}

fn encode_length(len: usize) -> [u8; 4] {
    u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes()
}

fn length_prefixed(bytes: &[u8]) -> Vec<u8> {
    [&encode_length(bytes.len()), bytes].concat()
}

fn invalid(message: &str) -> Error {
    Error::new(ErrorKind::InvalidData, message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kafka_metadata_must_list_a_broker() {
        assert_eq!(broker_count(&[0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 1, 9]).unwrap(), 1);
        broker_count(&[0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 0]).unwrap_err();
        broker_count(&[0, 0]).unwrap_err();
    }

    #[test]
    fn postgres_version_and_error_message_are_extracted() {
        assert_eq!(first_word(b"15.1 (Debian 15.1-1)\0"), "15.1");
        assert_eq!(postgres_error(b"SFATAL\0C3D000\0Mno such database\0\0"), "no such database");
        assert_eq!(postgres_error(b"\0"), "an error without a message");
    }

    #[test]
    fn redis_replies_are_parsed_and_other_responses_are_rejected() {
        assert_eq!(redis_reply(&mut &b"+PONG\r\n"[..]).unwrap(), "PONG");
        assert_eq!(redis_reply(&mut &b"$3\r\nabc\r\n"[..]).unwrap().trim(), "abc");
        assert!(redis_reply(&mut &b"-NOAUTH first\r\n"[..]).unwrap_err().to_string().contains("NOAUTH"));
        for invalid in [&b""[..], b"HTTP/1.1 400\r\n", b"$-1\r\n", b"$99999999\r\n"] {
            redis_reply(&mut &invalid[..]).unwrap_err();
        }
    }

    #[test]
    fn redis_version_is_read_from_info() {
        assert_eq!(redis_version("# Server\r\nredis_version:7.0.15\r\nredis_mode:standalone\r\n"), "7.0.15");
        assert_eq!(redis_version(""), "unknown");
    }

    #[test]
    fn excessive_or_truncated_length_is_rejected() {
        assert_eq!(read_length(&mut &[0, 0, 1, 44][..]).unwrap(), 300);
        read_length(&mut &[0xff; 4][..]).unwrap_err();
        read_length(&mut &[0; 3][..]).unwrap_err();
    }
}
