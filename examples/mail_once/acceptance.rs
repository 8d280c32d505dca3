//! Runs three replicas on Kafka and PostgreSQL against a mail API that fails and hangs. Nobody may get two mails.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report failures by panicking")]

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use einmal_services::short_or_long;
use einmal_services::wait::{until, until_async};
use einmal_test_support::example::{Worker, program};
use einmal_tests::kafka::{CustomRecord, Topic};
use example_support::{Database, assert_no_warnings, serve};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::{Offset, TopicPartitionList};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::sync::watch;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(280);
const REPLICAS: usize = 3;
const CONCURRENCY: usize = 2;
const INVALID_ADDRESS: &str = "nobody";

#[derive(Clone, Copy, Default, PartialEq)]
enum Mode {
    #[default]
    Working,
    Unavailable,
    /// Sends the mail, but does not respond until the mode changes.
    Hanging,
    /// Hangs only for the first replica.
    HangingForFirst,
}

#[derive(Clone)]
struct Call {
    replica: usize,
    to: String,
    at: Instant,
    status: StatusCode,
}

/// The mail API. It allows ten calls a second, with a burst of ten.
#[derive(Default)]
struct Provider {
    mode: watch::Sender<Mode>,
    calls: Mutex<Vec<Call>>,
    paid_until: Mutex<Option<Instant>>,
}

impl Provider {
    fn is_within_limit(&self) -> bool {
        let now = Instant::now();
        let mut paid_until = self.paid_until.lock().unwrap();
        let next = paid_until.unwrap_or(now).max(now) + Duration::from_millis(100);
        let is_within = next <= now + Duration::from_secs(1);
        if is_within {
            *paid_until = Some(next);
        }
        is_within
    }

    fn calls(&self, status: StatusCode) -> Vec<Call> {
        self.calls.lock().unwrap().iter().filter(|call| call.status == status).cloned().collect()
    }

    fn mails(&self) -> Vec<Call> {
        self.calls(StatusCode::OK)
    }

    /// Returns how many mails each replica has sent after the first `skipped` mails.
    fn mails_by_replica(&self, skipped: usize) -> [usize; REPLICAS] {
        let mails = self.mails();
        std::array::from_fn(|replica| mails[skipped..].iter().filter(|mail| mail.replica == replica).count())
    }
}

async fn mail(State(provider): State<Arc<Provider>>, Path(replica): Path<usize>, body: String) -> StatusCode {
    let to = serde_json::from_str::<Value>(&body).unwrap()["to"].as_str().unwrap().to_owned();
    let mode = *provider.mode.borrow();
    let status = match mode {
        Mode::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ if !provider.is_within_limit() => StatusCode::TOO_MANY_REQUESTS,
        _ if to == INVALID_ADDRESS => StatusCode::UNPROCESSABLE_ENTITY,
        _ => StatusCode::OK,
    };
    provider.calls.lock().unwrap().push(Call { replica, to, at: Instant::now(), status });
    if mode == Mode::Hanging || (mode == Mode::HangingForFirst && replica == 0) {
        provider.mode.subscribe().wait_for(|current| *current != mode).await.unwrap();
    }
    status
}

fn address(user: usize) -> String {
    format!("user-{user}@example.com")
}

struct Rig {
    replicas: Vec<Worker>,
    provider: Arc<Provider>,
    server: SocketAddr,
    topic: Topic,
    database: Database,
    users: usize,
    events: usize,
    /// The partition that the first replica reads.
    first_partition: usize,
    /// Whether all events go to that partition.
    uses_only_first: bool,
    properties: NamedTempFile,
}

impl Rig {
    async fn without_replicas(test: &str) -> Option<Self> {
        let topic = Topic::for_test(test, REPLICAS, &[]).await.unwrap()?;
        let database = Database::create(test).await?;
        let provider = Arc::<Provider>::default();
        let routes = axum::Router::new().route("/{replica}", post(mail)).with_state(Arc::clone(&provider));
        let server = serve(routes).await;
        let properties = NamedTempFile::new().unwrap();
        let timeouts = short_or_long("session.timeout.ms=6000\nheartbeat.interval.ms=500\n", "");
        std::fs::write(&properties, timeouts).unwrap();
        Some(Self {
            replicas: Vec::new(),
            provider,
            server,
            topic,
            database,
            users: 0,
            events: 0,
            first_partition: 0,
            uses_only_first: false,
            properties,
        })
    }

    fn add_replica(&mut self) {
        let replica = Worker::spawn(
            program(env!("CARGO_BIN_EXE_example-mail-once"))
                .env("KAFKA_BROKERS", &self.topic.brokers)
                .env("KAFKA_GROUP_ID", &self.topic.name)
                .env("KAFKA_PROPERTIES_FILE", self.properties.path())
                .env("USERS_TOPIC", &self.topic.name)
                .env("DATABASE_URL", &self.database.url)
                .env("MAIL_URL", format!("http://{}/{}", self.server, self.replicas.len()))
                .env("MAIL_TOKEN", "token")
                .env("NO_PROXY", "127.0.0.1"),
        );
        self.replicas.push(replica);
    }

    /// Starts the replicas, and waits until each of them reads one partition.
    async fn start(test: &str) -> Option<Self> {
        let mut rig = Self::without_replicas(test).await?;
        for _ in 0..REPLICAS {
            rig.add_replica();
        }
        until_async("a mail from each replica", TIMEOUT, async || {
            let users = rig.sign_up(REPLICAS, 0);
            rig.settle().await;
            rig.provider.mails_by_replica(users.start) == [1; REPLICAS]
        })
        .await;
        let last = rig.provider.mails().into_iter().rfind(|mail| mail.replica == 0).unwrap();
        rig.first_partition = (0..rig.users).find(|user| address(*user) == last.to).unwrap() % REPLICAS;
        Some(rig)
    }

    /// Publishes each payload with its user as the key. The users take turns on the partitions.
    fn publish(&mut self, events: impl IntoIterator<Item = (usize, String)>) {
        let events: Vec<_> =
            events.into_iter().map(|(user, payload)| (user, user.to_string(), payload)).collect();
        let mut records = Vec::new();
        for (user, key, payload) in &events {
            let partition = if self.uses_only_first { self.first_partition } else { user % REPLICAS };
            records.push(CustomRecord {
                partition: i32::try_from(partition).unwrap(),
                key: Some(key.as_bytes()),
                payload: Some(payload.as_bytes()),
                ..CustomRecord::default()
            });
        }
        self.topic.send(&records).unwrap();
        self.events += records.len();
    }

    /// Publishes three sign-up events for each of `count` new users, followed by `others` events of another type. The
    /// second is a duplicate of the first, and the third is a separate event for the same user.
    fn sign_up(&mut self, count: usize, others: usize) -> Range<usize> {
        let users = self.users..self.users + count;
        self.users = users.end;
        self.publish(users.clone().flat_map(|user| {
            let signed_up =
                |id| json!({ "id": id, "type": "user.signed_up", "user_id": user, "email": address(user) });
            let other = json!({ "type": "user.logged_in", "user_id": user });
            let events = [2 * user, 2 * user, 2 * user + 1].map(signed_up).into_iter();
            events.chain(std::iter::repeat_n(other, others)).map(move |event| (user, event.to_string()))
        }));
        users
    }

    /// Waits until no event is left in Kafka, and none waits for a retry.
    async fn settle(&self) {
        let waiting =
            "SELECT (SELECT count(*) FROM einmal.queue_ready) + (SELECT count(*) FROM einmal.queue_delayed)
                            + (SELECT count(*) FROM einmal.queue_aside)";
        until_async("all events to be settled", TIMEOUT, async || {
            tokio::time::sleep(Duration::from_millis(100)).await;
            self.topic.committed().unwrap().iter().sum::<usize>() == self.events
                && self.database.number(waiting).await == 0
        })
        .await;
    }

    /// Counts the dead letters that meet an SQL condition.
    async fn dead_letters(&self, condition: &str) -> usize {
        let sql =
            format!("SELECT count(*) FROM einmal.queue_dead WHERE queue LIKE 'consumer:%' AND {condition}");
        usize::try_from(self.database.number(&sql).await).unwrap()
    }

    /// The provider sends a mail before it hangs, so this also holds for the users whose messages are parked.
    #[track_caller]
    fn assert_one_mail_each(&self) {
        let mut recipients: Vec<_> = self.provider.mails().into_iter().map(|mail| mail.to).collect();
        let mut expected: Vec<_> = (0..self.users).map(address).collect();
        recipients.sort();
        expected.sort();
        assert_eq!(recipients, expected);
    }

    async fn stop(self) {
        drop(self.replicas);
        self.database.remove().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_events_need_no_user_id_but_a_sign_up_does() {
    let Some(mut rig) = Rig::without_replicas("mail-once-others").await else { return };
    rig.add_replica();
    let other = json!({ "type": "invoice.paid", "invoice_id": 7 });
    rig.publish((0..20).map(|key| (key, other.to_string())));
    rig.sign_up(1, 0);
    rig.settle().await;
    assert_eq!(rig.dead_letters("true").await, 0);
    assert_no_warnings(&rig.replicas[0]);

    // A producer that renames one of these fields must not lose its mails unnoticed.
    let without_id = json!({ "type": "user.signed_up", "email": address(1) });
    let without_type = json!({ "kind": "user.signed_up", "user_id": 2, "email": address(2) });
    rig.publish([(1, without_id.to_string()), (2, without_type.to_string())]);
    rig.settle().await;
    assert_eq!(rig.dead_letters("true").await, 2);
    rig.assert_one_mail_each();
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn corrected_resend_of_a_malformed_sign_up_is_mailed() {
    let Some(mut rig) = Rig::without_replicas("mail-once-corrected").await else { return };
    rig.add_replica();
    rig.publish([(0, json!({ "type": "user.signed_up", "user_id": 0, "mail": address(0) }).to_string())]);
    rig.settle().await;
    assert_eq!(rig.dead_letters("true").await, 1);
    rig.sign_up(1, 0);
    rig.settle().await;
    rig.assert_one_mail_each();
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn first_start_mails_old_sign_ups_unless_the_group_has_an_offset_after_them() {
    let Some(mut rig) = Rig::without_replicas("mail-once-first-start").await else { return };
    let excluded = json!({ "type": "user.signed_up", "user_id": "excluded", "email": "old@example.com" });
    rig.publish([(0, excluded.to_string())]);
    // This call waits for the group's coordinator.
    assert_eq!(rig.topic.committed().unwrap(), [0; REPLICAS]);
    let mut offsets = TopicPartitionList::new();
    offsets.add_partition_offset(&rig.topic.name, 0, Offset::Offset(1)).unwrap();
    let tool: BaseConsumer = rig.topic.client().set("group.id", &rig.topic.name).create().unwrap();
    tool.commit(&offsets, CommitMode::Sync).unwrap();

    // The other partitions have no offset.
    rig.sign_up(REPLICAS, 0);
    rig.add_replica();
    rig.settle().await;
    rig.assert_one_mail_each();
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nobody_gets_two_mails_after_duplicates_an_outage_and_a_kill() {
    let Some(mut rig) = Rig::start("mail-once").await else { return };
    let provider = Arc::clone(&rig.provider);

    // Without faults, among events of another type.
    let began = Instant::now();
    let users = rig.sign_up(short_or_long(21, 300), short_or_long(4, 19));
    rig.settle().await;
    println!("{} mails and their other events took {:?}", users.len(), began.elapsed());
    rig.assert_one_mail_each();
    assert_eq!(provider.calls(StatusCode::TOO_MANY_REQUESTS).len(), 0);
    rig.replicas.iter().for_each(assert_no_warnings);

    // Two bad messages, and then an outage that lasts until each mail was refused twice.
    let invalid = json!({ "type": "user.signed_up", "user_id": "invalid", "email": INVALID_ADDRESS });
    rig.publish([(0, "not JSON".to_owned()), (1, invalid.to_string())]);
    rig.settle().await;
    provider.mode.send_replace(Mode::Unavailable);
    let users = rig.sign_up(short_or_long(3, 30), 0);
    until_async("two refusals of each mail", TIMEOUT, async || {
        assert_eq!(rig.dead_letters("reason = 'parked'").await, 0);
        let refused = provider.calls(StatusCode::SERVICE_UNAVAILABLE);
        users.clone().all(|user| refused.iter().filter(|call| call.to == address(user)).count() >= 2)
    })
    .await;
    provider.mode.send_replace(Mode::Working);
    rig.settle().await;
    rig.assert_one_mail_each();
    assert_eq!(rig.dead_letters("reason = 'parked'").await, 0);

    // The first replica is killed with as many calls in flight as it will start.
    provider.mode.send_replace(Mode::HangingForFirst);
    rig.uses_only_first = true;
    let users = rig.sign_up(2 * CONCURRENCY, 0);
    until("the first replica's calls to hang", TIMEOUT, || {
        provider.mails_by_replica(users.start)[0] >= CONCURRENCY
    })
    .await;
    drop(rig.replicas.remove(0));
    if short_or_long(true, false) {
        // No variable shortens a lease, so this ends those of the killed replica. The others have nothing to do.
        let sql = "WITH ended AS (UPDATE einmal.records SET until = 0 WHERE state = 0 RETURNING 1)
                   SELECT count(*) FROM ended";
        rig.database.number(sql).await;
    }
    rig.settle().await;
    rig.assert_one_mail_each();
    assert_eq!(rig.dead_letters("reason = 'parked'").await, CONCURRENCY);
    assert_eq!(rig.dead_letters("reason <> 'parked'").await, 2);
    assert_eq!(provider.calls(StatusCode::UNPROCESSABLE_ENTITY).len(), 1);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn provider_that_hangs_parks_only_the_first_calls_and_the_probes() {
    let Some(mut rig) = Rig::start("mail-once-hang").await else { return };
    let provider = Arc::clone(&rig.provider);
    provider.mode.send_replace(Mode::Hanging);
    let began = Instant::now();
    let users = rig.sign_up(short_or_long(30, 150), short_or_long(1, 19));
    // The long suite also waits until the probes have slowed down.
    let gap = Duration::from_secs(short_or_long(0, 50));
    let has_gap = |replica| {
        let mails = provider.mails().into_iter().skip(users.start).filter(|mail| mail.replica == replica);
        mails.collect::<Vec<_>>().windows(2).any(|pair| pair[1].at.duration_since(pair[0].at) >= gap)
    };
    until("the breakers to open", TIMEOUT, || {
        let hung = provider.mails_by_replica(users.start);
        let minutes = usize::try_from(began.elapsed().as_secs() / 60).unwrap();
        assert!(hung.iter().all(|hung| *hung <= 9 + minutes), "{hung:?} calls in {minutes} min");
        (0..REPLICAS).all(has_gap)
            && rig.replicas.iter().all(|replica| replica.has_logged("circuit breaker has been open"))
    })
    .await;
    provider.mode.send_replace(Mode::Working);
    let lasted = began.elapsed();
    let hung = provider.mails().len() - users.start;
    rig.settle().await;
    rig.assert_one_mail_each();
    let parked = rig.dead_letters("reason = 'parked'").await;
    println!("a hang of {lasted:?} parked {parked} of {} messages", users.len());
    assert!((2 * REPLICAS..=hung).contains(&parked), "{parked} are parked, and {hung} calls hung");
    assert_eq!(rig.dead_letters("reason <> 'parked'").await, 0);
    rig.stop().await;
}
