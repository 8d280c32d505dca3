//! The server is killed at each step of a request, while clients of all habits use it.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use einmal_tests::running::{LOOK, PATIENCE, until};
use futures_util::future::join_all;
use tokio::sync::watch;

use super::client::{Addresses, Answer, Client, request};
use super::halting::{HALF, Step};
use super::process::{Kept, Plan, Server};
use super::server::{HELD, RETENTION};

/// Sets the number of requests for every store.
const REQUESTS: &str = "EINMAL_ACCEPT_REQUESTS";
const CLIENTS: usize = 48;

/// Each with the habit of the client whose request stands there, and the phases in which the next server may find that.
const STEPS: [(Step, Habit, &[&str]); 8] = [
    (Step::InBody, Habit::Leaves, &["absent"]),
    (Step::BeforeWrite, Habit::Leaves, &["absent"]),
    // The worker does not wait for the 202.
    (Step::AfterWrite, Habit::Leaves, &["released", "in_progress", "completed"]),
    (Step::BeforeClaim, Habit::Leaves, &["released"]),
    (Step::InHandler, Habit::Leaves, &["in_progress"]),
    (Step::AfterCommit, Habit::Leaves, &["completed"]),
    (Step::InStatus, Habit::AsksStatus, &["released", "in_progress", "completed"]),
    (Step::InResult, Habit::AsksResult, &["completed"]),
];

/// What a client does after its 202. Until that each sends again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Habit {
    Leaves,
    SendsAtOnce,
    SendsDuringRun,
    SendsAfterRun,
    SendsAnotherBody,
    AsksStatus,
    AsksResult,
}

impl Habit {
    const fn of(number: usize) -> Self {
        match number % 20 {
            1 | 11 => Self::SendsAtOnce,
            3 => Self::SendsDuringRun,
            5 => Self::SendsAfterRun,
            7 => Self::SendsAnotherBody,
            13 => Self::AsksStatus,
            17 => Self::AsksResult,
            _ => Self::Leaves,
        }
    }
}

fn body_of(number: usize) -> String {
    if Habit::of(number) == Habit::SendsDuringRun { HELD.to_owned() } else { format!("order {number}") }
}

/// Each server has a round of requests, and is killed at one in the middle of them.
struct Trial {
    plan: Plan,
    requests: usize,
    next: AtomicUsize,
    /// The round and its server. `None` from just before a kill.
    serving: watch::Sender<Option<(usize, SocketAddr)>>,
    told: Mutex<Told>,
}

/// What clients have seen, by their numbers.
#[derive(Default)]
struct Told {
    addresses: HashMap<usize, Addresses>,
    results: HashMap<usize, String>,
    half_answered: HashSet<usize>,
}

impl Trial {
    const fn round_of(&self, number: usize) -> usize {
        number * STEPS.len() / self.requests
    }

    fn victim(&self, round: usize) -> usize {
        let middle = (2 * round + 1) * self.requests / (2 * STEPS.len());
        (middle..).find(|number| Habit::of(*number) == STEPS[round].1).unwrap()
    }

    /// Whether its client is where the step says.
    fn has_come_to(&self, step: Step, number: usize) -> bool {
        let told = self.told.lock().unwrap();
        match step {
            Step::InBody | Step::BeforeWrite | Step::AfterWrite => !told.addresses.contains_key(&number),
            Step::BeforeClaim | Step::InHandler | Step::AfterCommit => told.addresses.contains_key(&number),
            Step::InStatus | Step::InResult => told.half_answered.contains(&number),
        }
    }

    /// Gives the server that comes after the last kill.
    async fn kill_at_each_step(&self) -> Server {
        let plan = |round: usize| Plan {
            halts: STEPS.get(round).map(|(step, ..)| (*step, self.victim(round).to_string())),
            look_at: round.checked_sub(1).map(|before| self.victim(before).to_string()),
            ..self.plan.clone()
        };
        let mut server = plan(0).start().await;
        for (round, (step, _, phases)) in STEPS.into_iter().enumerate() {
            self.serving.send_replace(Some((round, server.address)));
            let (halted, victim) = (plan(round).halted(), self.victim(round));
            let is_reached = || Ok(halted.exists() && self.has_come_to(step, victim));
            until(&format!("{step:?} of {victim}"), is_reached).await.unwrap();
            self.serving.send_replace(None);
            server.kill();
            server = plan(round + 1).start().await;
            assert!(phases.iter().any(|phase| server.found.starts_with(phase)), "{step:?}: {}", server.found);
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
                Caller { trial: self, number, connection: &mut connection }.call().await;
            }
        };
        join_all((0..CLIENTS).map(|_| client())).await;
    }
}

/// The client of one key.
struct Caller<'a> {
    trial: &'a Trial,
    number: usize,
    /// With the round of its server.
    connection: &'a mut Option<(usize, Client)>,
}

impl Caller<'_> {
    /// Sends until a server answers.
    async fn ask(&mut self, method: &str, path: &str, body: &str) -> Answer {
        let (trial, number) = (self.trial, self.number);
        let (whole, mut serving) =
            (request(method, path, &number.to_string(), body), trial.serving.subscribe());
        loop {
            let has_begun = |now: &Option<_>| now.is_some_and(|(round, _)| round >= trial.round_of(number));
            let (round, server) = serving.wait_for(has_begun).await.unwrap().unwrap();
            self.connection.take_if(|(of, _)| *of != round);
            let (_, client) = self.connection.get_or_insert_with(|| (round, Client::new(server)));
            let stalls =
                STEPS.get(round).is_some_and(|it| it.0 == Step::InBody) && number == trial.victim(round);
            let saw = |answer: &Answer| {
                trial.told.lock().unwrap().half_answered.extend(answer.header(HALF).map(|_| number));
            };
            match client.send(&whole[..whole.len() - if stalls { body.len() / 2 } else { 0 }], saw).await {
                Ok(answer) => return answer,
                Err(error) => assert_ne!(*serving.borrow(), Some((round, server)), "without a kill: {error}"),
            }
        }
    }

    /// Whether it is the result. Else it must be a 202. Either must be what this client was told before.
    fn note(&self, answer: &Answer) -> bool {
        let (mut told, number) = (self.trial.told.lock().unwrap(), self.number);
        if answer.status == 201 {
            assert_eq!(*told.results.entry(number).or_insert_with(|| answer.body.clone()), answer.body);
        } else {
            assert_eq!(
                *told.addresses.entry(number).or_insert_with(|| answer.addresses()),
                answer.addresses()
            );
            assert!(!told.results.contains_key(&number), "{number} runs again after its result");
        }
        answer.status == 201
    }

    async fn post(&mut self) -> bool {
        let answer = self.ask("POST", "/orders", &body_of(self.number)).await;
        self.note(&answer)
    }

    async fn post_another(&mut self) {
        let answer = self.ask("POST", "/orders", "another").await;
        assert_eq!(answer.status, 422, "{}: {answer:?}", self.number);
    }

    async fn status(&mut self, address: &str) -> serde_json::Value {
        let answer = self.ask("GET", address, "").await;
        assert_eq!(answer.status, 200, "{}: {answer:?}", self.number);
        answer.json()
    }

    async fn result(&mut self, address: &str) -> bool {
        let answer = self.ask("GET", address, "").await;
        self.note(&answer)
    }

    async fn poll(&mut self, mut is_done: impl AsyncFnMut(&mut Self) -> bool) {
        let number = self.number;
        let polls = async {
            while !is_done(self).await {
                tokio::time::sleep(3 * LOOK).await;
            }
        };
        tokio::time::timeout(PATIENCE, polls).await.unwrap_or_else(|_| panic!("{number} is forgotten"));
    }

    async fn call(mut self) {
        // Its 202 can be lost with a server, and the next one be done already.
        if self.post().await {
            return;
        }
        let (status, result) = self.trial.told.lock().unwrap().addresses[&self.number].clone();
        match Habit::of(self.number) {
            Habit::Leaves => *self.connection = None,
            Habit::SendsAtOnce => drop(self.post().await),
            Habit::SendsDuringRun => {
                self.poll(async |it| it.status(&status).await["progress"].is_number()).await;
                assert!(!self.post().await, "its handler is held");
                self.post_another().await;
                self.trial.plan.let_go(&self.number.to_string());
            }
            Habit::SendsAfterRun => {
                self.poll(async |it| it.result(&result).await).await;
                assert!(self.post().await);
                self.post_another().await;
            }
            Habit::SendsAnotherBody => self.post_another().await,
            Habit::AsksStatus => {
                self.poll(async |it| it.status(&status).await["status"] == "succeeded").await
            }
            Habit::AsksResult => self.poll(async |it| it.result(&result).await).await,
        }
    }
}

/// Each key has one row, and that is the response wherever it is asked for.
async fn check(server: &Server, told: &Told, requests: usize) {
    let rows = server.rows().await;
    let lost = Vec::from_iter((0..requests).filter(|number| !rows.contains_key(&number.to_string())));
    assert_eq!((lost, rows.len()), (vec![], requests));
    let check = async |first: usize| {
        let mut client = server.client();
        for number in (first..requests).step_by(CLIENTS) {
            let (id, body) = (number.to_string(), body_of(number));
            let row = &rows[&id];
            assert_eq!(row.split('|').nth(1), Some(&*body));
            assert_eq!(told.results.get(&number).unwrap_or(row), row, "what its client was told");
            let answer = match told.addresses.get(&number) {
                Some((status, result)) => {
                    let now = client.status(status, |_| true).await;
                    let now =
                        ["status", "operation", "result"].map(|name| now[name].as_str().unwrap().to_owned());
                    assert_eq!(now, ["succeeded", status, result]);
                    client.get(result).await
                }
                None => client.post(&id, &body).await,
            };
            assert_eq!((answer.status, &answer.body), (201, row));
        }
    };
    join_all((0..CLIENTS).map(check)).await;
    assert_eq!(server.read("/record/0").await, format!("completed {}", RETENTION.as_secs()));
}

async fn trial(kind: &str, requests: usize) {
    let folder = tempfile::tempdir().unwrap();
    let Some(kept) = Kept::make(kind, folder.path()).await else { return };
    let requests = std::env::var(REQUESTS).map_or(requests, |requests| requests.parse().unwrap());
    assert!(requests >= 40 * STEPS.len(), "each half of a round needs clients of each habit");
    let (plan, serving) = (Plan::new(kept, folder.path()), watch::Sender::new(None));
    let trial = Trial { plan, requests, next: AtomicUsize::new(0), serving, told: Mutex::default() };
    let (server, ()) = tokio::join!(trial.kill_at_each_step(), trial.clients());
    server.until_nothing_waits().await;
    server.kill();

    // Without a worker: all is done before those who left are asked for.
    let server = Plan { works: false, ..trial.plan.clone() }.start().await;
    let (runs, told) = (trial.plan.runs(), std::mem::take(&mut *trial.told.lock().unwrap()));
    check(&server, &told, requests).await;
    let cut_off = trial.victim(STEPS.iter().position(|it| it.0 == Step::InHandler).unwrap()).to_string();
    assert!(runs.iter().filter(|(id, _)| *id == cut_off).count() > 1);
    println!("{kind}: {requests} requests, {} with a 202, {} runs", told.addresses.len(), runs.len());
    server.stop().await;
    trial.plan.kept.remove().await;
}

#[tokio::test]
async fn accepted_requests_take_effect_once_after_a_kill_at_each_step_on_fjall() {
    trial("fjall", 10_000).await;
}

#[tokio::test]
async fn accepted_requests_take_effect_once_after_a_kill_at_each_step_on_sled() {
    trial("sled", 1_000).await;
}

#[tokio::test]
async fn accepted_requests_take_effect_once_after_a_kill_at_each_step_on_postgres() {
    trial("postgres", 400).await;
}
