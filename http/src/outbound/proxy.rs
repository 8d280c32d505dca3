//! Opens a tunnel through an HTTP proxy with `CONNECT`.

use std::io;

use einmal::InvalidSetting;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::url::Url;

/// The maximum size of the proxy's response.
const MAX_RESPONSE: u64 = 16 * 1024;

pub(crate) struct Proxy {
    pub(crate) url: Url,
    /// Whether the proxy resolves the endpoint's host. With a guard it must not, because it could get another address
    /// than the one that was checked.
    pub(crate) resolves_hosts: bool,
}

impl Proxy {
    pub(crate) fn new(url: &str, resolves_hosts: bool) -> Result<Self, InvalidSetting> {
        let url = einmal::connect::unquoted(url);
        let scheme = if url.contains("://") { "" } else { "http://" };
        let url = format!("{scheme}{url}");
        if !url.to_ascii_lowercase().starts_with("http://") {
            return Err(InvalidSetting::new("proxy", "must begin with `http://`, also for HTTPS endpoints"));
        }
        let url = Url::parse(&url)
            .map_err(|reason| InvalidSetting::new("proxy", format!("is invalid: {reason}")))?;
        Ok(Self { url, resolves_hosts })
    }

    /// Asks the proxy at the other end of `stream` for a tunnel to `target`, which is a host and a port.
    pub(crate) async fn open_tunnel(&self, stream: &mut TcpStream, target: &str) -> io::Result<()> {
        let login = self.url.authorization.as_ref().and_then(|value| value.to_str().ok());
        let login = login.map(|value| format!("Proxy-Authorization: {value}\r\n")).unwrap_or_default();
        stream
            .write_all(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n").as_bytes())
            .await?;
        // Buffering loses nothing, because the endpoint waits for the client's first bytes.
        let mut lines = BufReader::new(stream.take(MAX_RESPONSE)).lines();
        let first = lines.next_line().await?.unwrap_or_default();
        match first.split(' ').nth(1).and_then(|status| status.parse::<u16>().ok()) {
            Some(200..300) => {}
            Some(407) => {
                return Err(io::Error::other(
                    "it responded with 407; check the user and password in its URL",
                ));
            }
            Some(status) => return Err(io::Error::other(format!("it responded to CONNECT with {status}"))),
            None => return Err(io::Error::other("it sent no HTTP response")),
        }
        while !lines.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?.is_empty() {}
        Ok(())
    }
}
