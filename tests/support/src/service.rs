//! Helpers that start a service, collect what it sends, and call its HTTP servers.

use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::outbox::Message;
use einmal::relay::{Destination, Outgoing, Undelivered};
use einmal::{Context, DedupStore, Failure};
use einmal_app::{CancellationToken, Job, Jobs, Service};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

pub const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn until(description: &str, condition: impl FnMut() -> bool) {
    einmal_services::wait::until(description, TIMEOUT, condition).await;
}

/// A service that runs on its own task.
pub struct Running {
    pub shutdown: CancellationToken,
    task: JoinHandle<anyhow::Result<()>>,
}

impl Running {
    pub fn start<S: DedupStore + Clone>(service: Service<S>) -> Self {
        let shutdown = CancellationToken::new();
        Self { task: tokio::spawn(service.run_until(shutdown.clone().cancelled_owned())), shutdown }
    }

    pub async fn stop(self) -> anyhow::Result<()> {
        self.shutdown.cancel();
        self.ended().await
    }

    pub async fn ended(self) -> anyhow::Result<()> {
        tokio::time::timeout(TIMEOUT, self.task).await.unwrap().unwrap()
    }
}

/// Returns the error with which `service` refuses to start, including its causes.
pub async fn refusal<S: DedupStore + Clone>(service: Service<S>) -> String {
    format!("{:#}", service.run_until(async {}).await.unwrap_err())
}

/// A destination that collects its messages.
#[derive(Clone, Default)]
pub struct Collect(Arc<Mutex<Vec<Outgoing>>>);

impl Collect {
    pub fn messages(&self) -> Vec<Outgoing> {
        self.0.lock().unwrap().clone()
    }
}

#[async_trait::async_trait]
impl Destination for Collect {
    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        self.0.lock().unwrap().push(message.clone());
        Ok(())
    }
}

/// A handler that sends one message to the destination `out`.
pub async fn forward(context: Context) -> Result<(), Failure> {
    context.send(Message::to("out").json(&"sent")?)?;
    Ok(())
}

/// Returns the queue `work`, with one job for each ID.
pub async fn jobs_with(store: &(impl DedupStore + Clone), ids: &[&str]) -> Jobs {
    let jobs = Jobs::builder(store.clone(), "work").build().unwrap();
    for id in ids {
        jobs.enqueue(Job::new(*id, "1")).await.unwrap();
    }
    jobs
}

pub fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Sends a request without a body. `line` is the method and path, and each of `headers` ends with CRLF.
pub async fn send(address: SocketAddr, line: &str, headers: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "{line} HTTP/1.1\r\nHost: {address}\r\n{headers}Content-Length: 0\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

/// Returns the status and the whole text of the response.
pub async fn response(mut stream: TcpStream) -> (u16, String) {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    (text.split(' ').nth(1).unwrap().parse().unwrap(), text)
}

pub async fn get(address: SocketAddr, path: &str) -> (u16, String) {
    response(send(address, &format!("GET {path}"), "").await).await
}
