//! Records how a server explains a connection that it refuses.
//!
//! A server in protected mode, or with too many clients, sends an error unasked and closes the connection. The redis
//! crate discards a reply for which no command is waiting, so the explanation is taken from the stream.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The result of the first read from a connection.
pub(super) enum Greeting {
    /// An error reply.
    Refusal {
        code: String,
        message: String,
    },
    /// An I/O error, such as a TLS alert.
    Failure(String),
    Other,
}

impl Greeting {
    fn parse(bytes: &[u8]) -> Self {
        let Some(text) = bytes.strip_prefix(b"-").map(String::from_utf8_lossy) else { return Self::Other };
        let line = text.split(char::is_control).next().unwrap_or_default();
        let (code, message) = line.split_once(' ').unwrap_or((line, ""));
        Self::Refusal { code: code.to_owned(), message: message.to_owned() }
    }
}

/// A stream that records its [`Greeting`].
pub(super) struct Recording<S> {
    pub(super) stream: S,
    pub(super) greeting: Arc<OnceLock<Greeting>>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Recording<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        self.greeting.get_or_init(|| match &result {
            Ok(()) => Greeting::parse(buffer.filled()),
            Err(error) => Greeting::Failure(error.to_string()),
        });
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Recording<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
