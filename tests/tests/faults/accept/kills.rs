//! Kills the server at each step of an accepted request, while many clients resend requests and poll for results.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use einmal_services::wait::Wait;
use einmal_tests::running::{POLL_INTERVAL, WAIT_TIMEOUT, until};
use futures_util::future::join_all;
use tokio::sync::watch;

use super::client::{Client, HttpResponse, OperationUrls, request};
use super::halt_points::{Step, TRUNCATED_HEADER};
use super::process::{Server, ServerConfig, StoreLocation};
use super::server::{PAUSING_BODY, RETENTION};

/// This environment variable overrides the number of requests for every store.
const REQUESTS_VARIABLE: &str = "EINMAL_ACCEPT_REQUESTS";
const CLIENTS: usize = 48;

/// One row per round: the step at which a request is halted, the behaviour of that request's client, and the phases
/// that the request's record may have after the restart.
const STEPS: [(Step, Behaviour, &[&str]); 8] = [
    (Step::InBody, Behaviour::Disconnects, &["absent"]),
    (Step::BeforeWrite, Behaviour::Disconnects, &["absent"]),
    // The worker can start the request before its 202 has been sent.
    (Step::AfterWrite, Behaviour::Disconnects, &["released", "in_progress", "completed"]),
    (Step::BeforeClaim, Behaviour::Disconnects, &["released"]),
    (Step::InHandler, Behaviour::Disconnects, &["in_progress"]),
    (Step::AfterCommit, Behaviour::Disconnects, &["completed"]),
    (Step::InStatus, Behaviour::PollsStatus, &["released", "in_progress", "completed"]),
    (Step::InResult, Behaviour::PollsResult, &["completed"]),
];

/// What a client does after it receives its 202. Until then, every client keeps resending its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behaviour {
    Disconnects,
    ResendsImmediately,
    ResendsDuringRun,
    ResendsAfterRun,
    SendsAnotherBody,
    PollsStatus,
    PollsResult,
}

impl Behaviour {
    const fn for_request(number: usize) -> Self {
        match number % 20 {
            1 | 11 => Self::ResendsImmediately,
            3 => Self::ResendsDuringRun,
            5 => Self::ResendsAfterRun,
            7 => Self::SendsAnotherBody,
            13 => Self::PollsStatus,
            17 => Self::PollsResult,
            _ => Self::Disconnects,
        }
    }
}

fn request_body(number: usize) -> String {
    if Behaviour::for_request(number) == Behaviour::ResendsDuringRun {
        PAUSING_BODY.to_owned()
    } else {
        format!("order {number}")
    }
}

/// One test run. The requests are split into one round per step, and the server is killed in the middle of each
/// round.
struct KillTest {
    config: ServerConfig,
    requests: usize,
    next: AtomicUsize,
    /// The current round and the address of its server. It is `None` from just before a kill until the restart.
    serving: watch::Sender<Option<(usize, SocketAddr)>>,
    observed: Mutex<Observations>,
}

/// The responses that the clients have received, by request number.
#[derive(Default)]
struct Observations {
    operation_urls: HashMap<usize, OperationUrls>,
    results: HashMap<usize, String>,
    truncated: HashSet<usize>,
}

impl KillTest {
    const fn round_of(&self, number: usize) -> usize {
        number * STEPS.len() / self.requests
    }

    /// Returns the number of the request that is halted in `round`. It is near the middle of the round.
    fn halted_request(&self, round: usize) -> usize {
        let middle = (2 * round + 1) * self.requests / (2 * STEPS.len());
        (middle..).find(|number| Behaviour::for_request(*number) == STEPS[round].1).unwrap()
    }

    /// Returns whether the client of request `number` has seen exactly the responses that precede `step`.
    fn has_reached(&self, step: Step, number: usize) -> bool {
        let observed = self.observed.lock().unwrap();
        match step {
            Step::InBody | Step::BeforeWrite | Step::AfterWrite => {
                !observed.operation_urls.contains_key(&number)
            }
            Step::BeforeClaim | Step::InHandler | Step::AfterCommit => {
                observed.operation_urls.contains_key(&number)
            }
            Step::InStatus | Step::InResult => observed.truncated.contains(&number),
        }
    }

    /// Kills one server at each step, and returns the server that was started after the last kill.
    async fn kill_at_each_step(&self) -> Server {
        let config = |round: usize| ServerConfig {
            halt_at: STEPS.get(round).map(|(step, ..)| (*step, self.halted_request(round).to_string())),
            inspect_key: round.checked_sub(1).map(|before| self.halted_request(before).to_string()),
            ..self.config.clone()
        };
        let mut server = config(0).start().await;
        for (round, (step, _, phases)) in STEPS.into_iter().enumerate() {
            self.serving.send_replace(Some((round, server.address)));
            let (halted_file, halted_request) = (config(round).halted_file(), self.halted_request(round));
            let is_reached = || Ok(halted_file.exists() && self.has_reached(step, halted_request));
            until(&format!("{step:?} of {halted_request}"), is_reached).await.unwrap();
            self.serving.send_replace(None);
            server.kill();
            server = config(round + 1).start().await;
            assert!(
                phases.iter().any(|phase| server.initial_phase.starts_with(phase)),
                "{step:?}: {}",
                server.initial_phase
            );
        }
        self.serving.send_replace(Some((STEPS.len(), server.address)));
        server
    }

    async fn clients(&self) {
        let client = async || {
            let mut connection = None;
            loop {
                let number = self.next.fetch_add(1, Ordering::Relaxed);
                if number >= self.requests {
                    return;
                }
                Caller { kill_test: self, number, connection: &mut connection }.call().await;
            }
        };
        join_all((0..CLIENTS).map(|_| client())).await;
    }
}

/// Sends all requests for one idempotency key.
struct Caller<'a> {
    kill_test: &'a KillTest,
    number: usize,
    /// The open connection, and the round in which it was opened.
    connection: &'a mut Option<(usize, Client)>,
}

impl Caller<'_> {
    /// Sends the request again until a server responds.
    async fn call_server(&mut self, method: &str, path: &str, body: &str) -> HttpResponse {
        let (kill_test, number) = (self.kill_test, self.number);
        let (request_text, mut serving) =
            (request(method, path, &number.to_string(), body), kill_test.serving.subscribe());
        loop {
            let has_begun =
                |now: &Option<_>| now.is_some_and(|(round, _)| round >= kill_test.round_of(number));
            let (round, server) = serving.wait_for(has_begun).await.unwrap().unwrap();
            self.connection.take_if(|(opened_in, _)| *opened_in != round);
            let (_, client) = self.connection.get_or_insert_with(|| (round, Client::new(server)));
            let sends_half_body = STEPS.get(round).is_some_and(|entry| entry.0 == Step::InBody)
                && number == kill_test.halted_request(round);
            let on_head = |response: &HttpResponse| {
                kill_test
                    .observed
                    .lock()
                    .unwrap()
                    .truncated
                    .extend(response.header(TRUNCATED_HEADER).map(|_| number));
            };
            match client
                .send(
                    &request_text[..request_text.len() - if sends_half_body { body.len() / 2 } else { 0 }],
                    on_head,
                )
                .await
            {
                Ok(response) => return response,
                Err(error) => assert_ne!(
                    *serving.borrow(),
                    Some((round, server)),
                    "a request failed although the server was not killed: {error}"
                ),
            }
        }
    }

    /// Records a response, and returns whether it is the result rather than a 202. It must match earlier responses of
    /// its kind.
    fn record(&self, response: &HttpResponse) -> bool {
        let (mut observed, number) = (self.kill_test.observed.lock().unwrap(), self.number);
        if response.status == 201 {
            assert_eq!(
                *observed.results.entry(number).or_insert_with(|| response.body.clone()),
                response.body
            );
        } else {
            assert_eq!(
                *observed.operation_urls.entry(number).or_insert_with(|| response.operation_urls()),
                response.operation_urls()
            );
            assert!(!observed.results.contains_key(&number), "{number} runs again after its result");
        }
        response.status == 201
    }

    /// Sends the request, and returns whether the response is the result rather than a 202.
    async fn post(&mut self) -> bool {
        let response = self.call_server("POST", "/orders", &request_body(self.number)).await;
        self.record(&response)
    }

    async fn post_conflicting_body(&mut self) {
        let response = self.call_server("POST", "/orders", "another").await;
        assert_eq!(response.status, 422, "{}: {response:?}", self.number);
    }

    async fn status(&mut self, address: &str) -> serde_json::Value {
        let response = self.call_server("GET", address, "").await;
        assert_eq!(response.status, 200, "{}: {response:?}", self.number);
        response.json()
    }

    /// Polls the result URL, and returns whether the response is the result rather than a 202.
    async fn result(&mut self, address: &str) -> bool {
        let response = self.call_server("GET", address, "").await;
        self.record(&response)
    }

    async fn poll(&mut self, mut is_done: impl AsyncFnMut(&mut Self) -> bool) {
        let description = format!("request {} to finish", self.number);
        let mut wait = Wait::new(&description, WAIT_TIMEOUT).every(3 * POLL_INTERVAL);
        while !wait.limit(is_done(self)).await.unwrap() {
            wait.sleep().await.unwrap();
        }
    }

    async fn call(mut self) {
        // If the 202 was lost in a kill, the next server can already respond with the result.
        if self.post().await {
            return;
        }
        let (status, result) = self.kill_test.observed.lock().unwrap().operation_urls[&self.number].clone();
        match Behaviour::for_request(self.number) {
            Behaviour::Disconnects => *self.connection = None,
            Behaviour::ResendsImmediately => drop(self.post().await),
            Behaviour::ResendsDuringRun => {
                self.poll(async |caller| caller.status(&status).await["progress"].is_number()).await;
                assert!(!self.post().await, "the handler is still paused");
                self.post_conflicting_body().await;
                self.kill_test.config.resume(&self.number.to_string());
            }
            Behaviour::ResendsAfterRun => {
                self.poll(async |caller| caller.result(&result).await).await;
                assert!(self.post().await);
                self.post_conflicting_body().await;
            }
            Behaviour::SendsAnotherBody => self.post_conflicting_body().await,
            Behaviour::PollsStatus => {
                self.poll(async |caller| caller.status(&status).await["status"] == "succeeded").await
            }
            Behaviour::PollsResult => self.poll(async |caller| caller.result(&result).await).await,
        }
    }
}

/// Asserts that each key has exactly one row, and that every response for the key contains that row.
async fn check(server: &Server, observed: &Observations, requests: usize) {
    let rows = server.rows().await;
    let lost = Vec::from_iter((0..requests).filter(|number| !rows.contains_key(&number.to_string())));
    assert_eq!((lost, rows.len()), (vec![], requests));
    let check = async |first: usize| {
        let mut client = server.client();
        for number in (first..requests).step_by(CLIENTS) {
            let (id, body) = (number.to_string(), request_body(number));
            let row = &rows[&id];
            assert_eq!(row.split('|').nth(1), Some(&*body));
            assert_eq!(
                observed.results.get(&number).unwrap_or(row),
                row,
                "the row must match the client's result"
            );
            let response = match observed.operation_urls.get(&number) {
                Some((status, result)) => {
                    let now = client.status(status, |_| true).await;
                    let now =
                        ["status", "operation", "result"].map(|name| now[name].as_str().unwrap().to_owned());
                    assert_eq!(now, ["succeeded", status, result]);
                    client.get(result).await
                }
                None => client.post(&id, &body).await,
            };
            assert_eq!((response.status, &response.body), (201, row));
        }
    };
    join_all((0..CLIENTS).map(check)).await;
    assert_eq!(server.read("/record/0").await, format!("completed {}", RETENTION.as_secs()));
}

async fn kill_test(kind: &str, requests: usize) {
    let folder = tempfile::tempdir().unwrap();
    let Some(location) = StoreLocation::make(kind, folder.path()).await else { return };
    let requests = std::env::var(REQUESTS_VARIABLE).map_or(requests, |requests| requests.parse().unwrap());
    assert!(requests >= 40 * STEPS.len(), "each half of a round needs clients with each behaviour");
    let (config, serving) = (ServerConfig::new(location, folder.path()), watch::Sender::new(None));
    let kill_test =
        KillTest { config, requests, next: AtomicUsize::new(0), serving, observed: Mutex::default() };
    let (server, ()) = tokio::join!(kill_test.kill_at_each_step(), kill_test.clients());
    server.wait_until_queue_is_empty().await;
    server.kill();

    // This server has no worker, which proves that all operations finished without their clients polling for them.
    let server = ServerConfig { runs_worker: false, ..kill_test.config.clone() }.start().await;
    let (runs, observed) =
        (kill_test.config.runs(), std::mem::take(&mut *kill_test.observed.lock().unwrap()));
    check(&server, &observed, requests).await;
    let interrupted = kill_test
        .halted_request(STEPS.iter().position(|entry| entry.0 == Step::InHandler).unwrap())
        .to_string();
    assert!(runs.iter().filter(|(id, _)| *id == interrupted).count() > 1);
    println!(
        "{kind}: {requests} requests, {} with a 202, {} runs",
        observed.operation_urls.len(),
        runs.len()
    );
    server.stop().await;
    kill_test.config.location.remove().await;
}

#[tokio::test]
async fn accepted_requests_take_effect_once_after_a_kill_at_each_step_on_fjall() {
    kill_test("fjall", 10_000).await;
}

#[tokio::test]
async fn accepted_requests_take_effect_once_after_a_kill_at_each_step_on_sled() {
    kill_test("sled", 1_000).await;
}

#[tokio::test]
async fn accepted_requests_take_effect_once_after_a_kill_at_each_step_on_postgres() {
    kill_test("postgres", 400).await;
}
