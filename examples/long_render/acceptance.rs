//! The ticket: each command in a RabbitMQ queue renders for ten minutes, uploads one file and publishes one event, with
//! Redis as the store. A mock of the storage decides how long each render lasts.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests report failures by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, put};
use einmal_app::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal_app::store;
use einmal_services::proxy::Proxy;
use einmal_services::redis::{Flavour, Server};
use einmal_services::wait::{until, until_async};
use einmal_services::{Service, Url, address_or_skip};
use einmal_test_support::example::{Worker, program};
use example_support::{assert_no_warnings, serve};
use lapin::options::{BasicGetOptions, QueueDeclareOptions};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::watch;

const TIMEOUT: Duration = Duration::from_secs(120);
const MISSING_SCENE: u64 = 404;
const SHORT_LEASES: [(&str, &str); 2] = [("LEASE_SECS", "3"), ("PUBLISH_SECS", "1")];

/// How the storage treats one replica. A request that is held continues when the mode changes.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Working,
    /// Each scene takes ten minutes to render.
    LongScenes,
    HoldsDownloads,
    /// Holds an upload before it stores the file.
    HoldsUploads,
    /// Holds an upload after it has stored the file.
    HoldsResponses,
    Unavailable,
    RefusesUploads,
}

type Files = Arc<Mutex<BTreeMap<String, String>>>;

/// The storage as one replica sees it. A scene names that replica, so a file shows who rendered it.
struct Storage {
    replica: &'static str,
    mode: watch::Sender<Mode>,
    files: Files,
    downloads: Mutex<Vec<u64>>,
    /// The status of each upload, or `None` while it is held.
    uploads: Mutex<Vec<Option<StatusCode>>>,
}

impl Storage {
    async fn hold_in(&self, mode: Mode) {
        self.mode.subscribe().wait_for(|current| *current != mode).await.unwrap();
    }

    fn downloads(&self) -> Vec<u64> {
        self.downloads.lock().unwrap().clone()
    }

    fn uploads(&self) -> Vec<Option<StatusCode>> {
        self.uploads.lock().unwrap().clone()
    }

    async fn until_downloads(&self, count: usize) {
        until(&format!("{count} downloads"), TIMEOUT, || self.downloads().len() >= count).await;
    }
}

async fn download(State(storage): State<Arc<Storage>>, Path(scene): Path<u64>) -> Result<String, StatusCode> {
    let mode = *storage.mode.borrow();
    storage.downloads.lock().unwrap().push(scene);
    storage.hold_in(Mode::HoldsDownloads).await;
    let frame = format!("{scene} by {}\n", storage.replica);
    match mode {
        Mode::Unavailable => Err(StatusCode::SERVICE_UNAVAILABLE),
        _ if scene == MISSING_SCENE => Err(StatusCode::NOT_FOUND),
        Mode::LongScenes => Ok(frame.repeat(6000)),
        _ => Ok(frame),
    }
}

async fn upload(
    State(storage): State<Arc<Storage>>,
    Path(file): Path<String>,
    headers: HeaderMap,
    content: String,
) -> StatusCode {
    let is_refused = *storage.mode.borrow() == Mode::RefusesUploads;
    let index = {
        let mut uploads = storage.uploads.lock().unwrap();
        uploads.push(None);
        uploads.len() - 1
    };
    storage.hold_in(Mode::HoldsUploads).await;
    let is_conditional = headers.get("if-none-match").is_some_and(|value| value == "*");
    let status = {
        let mut files = storage.files.lock().unwrap();
        if is_refused {
            StatusCode::SERVICE_UNAVAILABLE
        } else if is_conditional && files.contains_key(&file) {
            StatusCode::PRECONDITION_FAILED
        } else {
            files.insert(file, content);
            StatusCode::OK
        }
    };
    storage.hold_in(Mode::HoldsResponses).await;
    storage.uploads.lock().unwrap()[index] = Some(status);
    status
}

struct Site {
    /// The broker's address for the program, which leads through `proxy`.
    broker: String,
    proxy: Proxy,
    queue: String,
    channel: Channel,
    _connection: Connection,
    redis: Server,
    _folder: TempDir,
    files: Files,
    /// The command, the message ID and the file of each event so far.
    events: BTreeSet<(u64, String, String)>,
}

impl Site {
    async fn create() -> Option<Self> {
        let direct = address_or_skip(Service::RabbitMq, "long_render")?;
        let folder = TempDir::new().unwrap();
        let mut redis = Server::new(&Flavour::Redis.program_or_skip()?, folder.path(), &[]).unwrap();
        redis.start().unwrap();
        let Url { host, port, .. } = Url::parse(&direct).unwrap();
        let upstream = format!("{host}:{}", port.unwrap());
        let proxy = Proxy::start(&upstream).await.unwrap();
        let connection = Connection::connect(&direct, ConnectionProperties::default()).await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        let queue = format!("renders-{:016x}", rand::random::<u64>());
        let events = format!("{queue}.events").as_str().into();
        channel.queue_declare(events, QueueDeclareOptions::durable(), Default::default()).await.unwrap();
        Some(Self {
            broker: direct.replace(&upstream, &proxy.address().to_string()),
            proxy,
            queue,
            channel,
            _connection: connection,
            redis,
            _folder: folder,
            files: Files::default(),
            events: BTreeSet::new(),
        })
    }

    async fn start(
        &self,
        replica: &'static str,
        mode: Mode,
        times: &[(&str, &str)],
    ) -> (Worker, Arc<Storage>) {
        let storage = Arc::new(Storage {
            replica,
            mode: watch::Sender::new(mode),
            files: Arc::clone(&self.files),
            downloads: Mutex::default(),
            uploads: Mutex::default(),
        });
        let routes =
            axum::Router::new().route("/scenes/{scene}", get(download)).route("/files/{file}", put(upload));
        let server = serve(routes.with_state(Arc::clone(&storage))).await;
        let mut worker = Worker::spawn(
            program(env!("CARGO_BIN_EXE_example-long-render"))
                .env("AMQP_URL", &self.broker)
                .env("REDIS_URL", self.redis.address())
                .env("COMMANDS_QUEUE", &self.queue)
                .env("EVENTS_QUEUE", format!("{}.events", self.queue))
                .env("STORAGE_URL", format!("http://{server}"))
                .env("STORAGE_TOKEN", "token")
                .env("NO_PROXY", "127.0.0.1")
                .envs(times.iter().copied()),
        );
        worker.until("the subscription", |worker| worker.has_logged("consuming the queue"));
        (worker, storage)
    }

    async fn publish(&self, body: &str) {
        let persistent = BasicProperties::default().with_delivery_mode(2);
        let queue = self.queue.as_str().into();
        self.channel
            .basic_publish("".into(), queue, Default::default(), body.as_bytes(), persistent)
            .await
            .unwrap();
    }

    /// Sends a command for each scene, followed by its duplicate.
    async fn send(&self, scenes: impl IntoIterator<Item = u64>) {
        for scene in scenes {
            let command = json!({ "id": scene.to_string(), "scene": scene }).to_string();
            self.publish(&command).await;
            self.publish(&command).await;
        }
    }

    /// Waits until `count` commands have an event. Returns the content of the file of each distinct event.
    async fn until_rendered(&mut self, count: usize) -> Vec<String> {
        let queue = format!("{}.events", self.queue);
        until_async(&format!("{count} events"), TIMEOUT, async || {
            let options = BasicGetOptions { no_ack: true };
            while let Some(message) = self.channel.basic_get(queue.as_str().into(), options).await.unwrap() {
                let event: Value = serde_json::from_slice(&message.data).unwrap();
                let command = event["id"].as_str().unwrap().parse().unwrap();
                let id = message.properties.message_id().as_ref().unwrap().to_string();
                self.events.insert((command, id, event["file"].as_str().unwrap().to_owned()));
            }
            self.events.iter().map(|(command, ..)| command).collect::<BTreeSet<_>>().len() >= count
        })
        .await;
        let files = self.files.lock().unwrap();
        assert_eq!(files.len(), count, "{files:?}");
        self.events.iter().map(|(.., file)| files[file].clone()).collect()
    }

    async fn operator(&self) -> Operator {
        Operator::new(store::redis(self.redis.address()).await.unwrap())
    }

    async fn until_dead_letters(&self, count: usize) {
        let operator = self.operator().await;
        until_async(&format!("{count} dead letters"), TIMEOUT, async || {
            operator.select(&Filter::default()).await.unwrap().len() == count
        })
        .await;
    }

    async fn remove(self) {
        for suffix in ["", ".events", ".dead-letter", ".delay-5000", ".delay-60000"] {
            let name = format!("{}{suffix}", self.queue);
            self.channel.queue_delete(name.as_str().into(), Default::default()).await.unwrap();
        }
    }
}

fn stop(replica: Worker) {
    replica.signal(Signal::TERM);
    assert_eq!(replica.wait_for_exit().0, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn added_replica_takes_the_backlog_and_a_deploy_lets_running_renders_finish() {
    let Some(mut site) = Site::create().await else { return };
    let (mut old, old_storage) = site.start("old", Mode::HoldsDownloads, &[]).await;
    // The test can't wait for these times, so it reads them from the effective settings.
    for setting in ["time_limit=20min", "lease=2min", "drain=12min"] {
        assert!(old.has_logged(setting), "{setting}");
    }

    // The running command gets more duplicates than the prefetch holds.
    site.send([0]).await;
    old_storage.until_downloads(1).await;
    site.send([0; 150]).await;
    site.send([1]).await;
    old_storage.until_downloads(2).await;

    site.send(2..5).await;
    let (new, new_storage) = site.start("new", Mode::Working, &[]).await;
    assert_eq!(site.until_rendered(3).await, ["2 by new", "3 by new", "4 by new"]);

    old.signal(Signal::TERM);
    old.until("the shutdown", |old| old.has_logged("shutting down"));
    site.send([0, 1, 2, 5]).await;
    site.until_rendered(4).await;
    old_storage.mode.send_replace(Mode::Working);
    let log = Arc::clone(&old.log);
    assert_eq!(old.wait_for_exit().0, Some(0));
    let log = log.lock().unwrap().clone();
    assert!(!log.contains("WARN") && !log.contains("ERROR"), "{log}");

    let expected = ["0 by old", "1 by old", "2 by new", "3 by new", "4 by new", "5 by new"];
    assert_eq!(site.until_rendered(6).await, expected);
    assert_no_warnings(&new);
    stop(new);
    assert_eq!(old_storage.downloads(), [0, 1]);
    assert_eq!(new_storage.downloads().len(), 4);
    site.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn render_that_outlasts_the_shutdown_lets_the_process_exit_and_starts_again() {
    let Some(mut site) = Site::create().await else { return };
    let (old, old_storage) = site.start("old", Mode::LongScenes, &[("SHUTDOWN_SECS", "10")]).await;
    site.send([0]).await;
    old_storage.until_downloads(1).await;
    stop(old);

    let (new, _) = site.start("new", Mode::Working, &[]).await;
    assert_eq!(site.until_rendered(1).await, ["0 by new"]);
    assert_no_warnings(&new);
    stop(new);
    site.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn kill_during_a_render_and_after_an_upload_leaves_one_file_and_one_event_each() {
    let Some(mut site) = Site::create().await else { return };
    let (old, old_storage) = site.start("old", Mode::LongScenes, &SHORT_LEASES).await;
    site.send([0]).await;
    old_storage.until_downloads(1).await;
    old_storage.mode.send_replace(Mode::HoldsResponses);
    site.send([1]).await;
    until("the upload", TIMEOUT, || !site.files.lock().unwrap().is_empty()).await;
    drop(old);

    let (new, _) = site.start("new", Mode::Working, &SHORT_LEASES).await;
    assert_eq!(site.until_rendered(2).await, ["0 by new", "1 by old"]);
    stop(new);
    site.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn replica_that_was_frozen_past_its_lease_does_not_overwrite_the_file() {
    let Some(mut site) = Site::create().await else { return };
    let (old, old_storage) = site.start("old", Mode::HoldsUploads, &SHORT_LEASES).await;
    site.send([0]).await;
    until("the upload", TIMEOUT, || !old_storage.uploads().is_empty()).await;
    old.signal(Signal::STOP);
    let (new, _) = site.start("new", Mode::Working, &SHORT_LEASES).await;
    assert_eq!(site.until_rendered(1).await, ["0 by new"]);

    old_storage.mode.send_replace(Mode::Working);
    until("the late upload", TIMEOUT, || old_storage.uploads().iter().any(Option::is_some)).await;
    old.signal(Signal::CONT);
    stop(old);
    stop(new);
    assert_eq!(site.until_rendered(1).await, ["0 by new"]);
    site.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn render_that_always_exceeds_the_time_limit_is_dead_lettered_and_can_be_redriven() {
    let Some(mut site) = Site::create().await else { return };
    let (replica, _) = site.start("only", Mode::LongScenes, &[("RENDER_SECS", "1")]).await;
    site.send([0]).await;
    site.until_dead_letters(1).await;
    // The process could not exit if one of the renders were still running.
    stop(replica);

    let (repaired, _) = site.start("repaired", Mode::Working, &[]).await;
    let operator = site.operator().await;
    let selection = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("ada", "repaired")).await.unwrap();
    assert_eq!(site.until_rendered(1).await, ["0 by repaired"]);
    stop(repaired);
    site.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn storage_outage_uses_up_no_attempts_and_only_bad_commands_are_dead_lettered() {
    let Some(mut site) = Site::create().await else { return };
    let (replica, storage) = site.start("only", Mode::Unavailable, &[]).await;
    site.send([0]).await;
    storage.until_downloads(3).await;
    storage.mode.send_replace(Mode::RefusesUploads);
    until("a refused upload", TIMEOUT, || !storage.uploads().is_empty()).await;
    let downloads = storage.downloads();
    storage.mode.send_replace(Mode::Working);
    site.until_rendered(1).await;
    assert_eq!(storage.downloads(), downloads, "the refused upload repeated the render");

    site.publish("not JSON").await;
    site.publish(r#"{"id": "no scene"}"#).await;
    site.send([MISSING_SCENE, 1]).await;
    site.until_dead_letters(3).await;
    assert_eq!(site.until_rendered(2).await, ["0 by only", "1 by only"]);
    assert_eq!(storage.downloads().iter().filter(|scene| **scene == MISSING_SCENE).count(), 1);
    stop(replica);
    site.remove().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn running_renders_and_the_backlog_survive_a_broker_outage_and_a_crash_of_redis() {
    let Some(mut site) = Site::create().await else { return };
    let (replica, storage) = site.start("only", Mode::HoldsDownloads, &[]).await;
    site.send(0..4).await;
    // This dead letter is behind the commands in the queue, so they have reached the replica.
    site.publish("not JSON").await;
    site.until_dead_letters(1).await;
    storage.until_downloads(2).await;

    site.proxy.down();
    site.redis.kill();
    storage.mode.send_replace(Mode::Working);
    until("two uploads", TIMEOUT, || storage.uploads().len() == 2).await;
    site.redis.start().unwrap();
    site.proxy.resume();
    assert_eq!(site.until_rendered(4).await, ["0 by only", "1 by only", "2 by only", "3 by only"]);
    assert_eq!(storage.downloads().len(), 4);
    stop(replica);
    site.remove().await;
}
