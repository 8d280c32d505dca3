//! A minimal HTTP client on a raw socket, which can send a partial request and observe a partial response.

use std::io;
use std::net::SocketAddr;

use einmal_tests::running::{POLL_INTERVAL, WAIT_TIMEOUT};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

#[derive(Debug)]
pub(super) struct HttpResponse {
    pub(super) status: u16,
    head: String,
    pub(super) body: String,
}

/// The URLs of an operation's status and of its result.
pub(super) type OperationUrls = (String, String);

impl HttpResponse {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("{self:?}"))
    }

    /// Asserts that this is a 202, and returns the URLs from its headers.
    #[track_caller]
    pub(super) fn operation_urls(&self) -> OperationUrls {
        assert_eq!(self.status, 202, "{self:?}");
        (self.header("operation-location").unwrap().to_owned(), self.header("location").unwrap().to_owned())
    }
}

pub(super) fn request(method: &str, path: &str, id: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "{method} {path} HTTP/1.1\r\nhost: test\r\nidempotency-key: {id}\r\ncontent-length: {length}\r\n\r\n{body}"
    )
}

/// An HTTP/1.1 client that reuses its connection.
pub(super) struct Client {
    pub(super) server: SocketAddr,
    stream: Option<BufReader<TcpStream>>,
}

impl Client {
    pub(super) const fn new(server: SocketAddr) -> Self {
        Self { server, stream: None }
    }

    /// Sends `request`, and calls `on_head` with the response before reading its body.
    pub(super) async fn send(
        &mut self,
        request: &str,
        on_head: impl FnOnce(&HttpResponse),
    ) -> io::Result<HttpResponse> {
        let exchange = async {
            let mut stream = match self.stream.take() {
                Some(stream) => stream,
                None => BufReader::new(TcpStream::connect(self.server).await?),
            };
            stream.write_all(request.as_bytes()).await?;
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                if stream.read_line(&mut head).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            let mut response =
                HttpResponse { status: head[9..12].parse().unwrap(), head, body: String::new() };
            on_head(&response);
            let mut body = vec![0; response.header("content-length").unwrap().parse().unwrap()];
            stream.read_exact(&mut body).await?;
            (response.body, self.stream) = (String::from_utf8(body).unwrap(), Some(stream));
            Ok(response)
        };
        tokio::time::timeout(WAIT_TIMEOUT, exchange)
            .await
            .unwrap_or_else(|_| panic!("no response to {request}"))
    }

    /// Sends a request to a server that is expected to stay up, and panics on an I/O error.
    pub(super) async fn call_server(
        &mut self,
        method: &str,
        path: &str,
        id: &str,
        body: &str,
    ) -> HttpResponse {
        self.send(&request(method, path, id, body), |_| ()).await.unwrap()
    }

    pub(super) async fn post(&mut self, id: &str, body: &str) -> HttpResponse {
        self.call_server("POST", "/orders", id, body).await
    }

    pub(super) async fn get(&mut self, path: &str) -> HttpResponse {
        self.call_server("GET", path, "none", "").await
    }

    /// Polls the status URL until `is_expected` accepts the status or the operation has ended.
    pub(super) async fn status(&mut self, status_url: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
        let polls = async {
            loop {
                let response = self.get(status_url).await;
                assert_eq!(response.status, 200, "{response:?}");
                let status = response.json();
                if status["status"] != "running" || is_expected(&status) {
                    return status;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, polls).await.expect("the operation did not end in time")
    }

    /// Waits for the operation to end, and returns its final status, such as "succeeded".
    pub(super) async fn wait_for_final_status(&mut self, status_url: &str) -> String {
        self.status(status_url, |_| false).await["status"].as_str().unwrap().to_owned()
    }
}
