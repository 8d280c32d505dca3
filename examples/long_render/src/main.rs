//! Renders a file for each command in a RabbitMQ queue, uploads it, and publishes an event. A render takes ten minutes.
//!
//! - Each command becomes a job, and is acknowledged immediately. Any replica with a free slot takes the next job,
//!   whereas prefetched commands would wait in a busy replica. **Redis then has the only copy of the backlog**, so
//!   configure its persistence and failover as `docs/operations/redis.md` says.
//! - The time limit is 20 minutes instead of five. After three attempts that failed or crashed, the job is
//!   dead-lettered. An outage of the storage counts no attempt, and is retried for 18 hours.
//! - A shutdown gives renders twelve minutes instead of 15 seconds, so set `terminationGracePeriodSeconds: 1230` on
//!   Kubernetes. A render that is interrupted starts again on another replica.
//! - Nothing can abort `spawn_blocking`, and the process can't exit before it returns, so the render checks a token. If
//!   your renderer can't do that, run it as a child process with `kill_on_drop`.
//! - The lease is renewed during a render. With two minutes, renders survive a restart of Redis, but those of a killed
//!   replica wait that long.
//! - A replica that was frozen past its lease can still finish an upload. The upload is therefore conditional, and the
//!   first file stays. Check that your storage supports `If-None-Match`.
//! - The event goes through the outbox. It can arrive twice, but under one `message-id`.
//!
//! Set `AMQP_URL`, `REDIS_URL`, `COMMANDS_QUEUE`, `EVENTS_QUEUE`, `STORAGE_URL` and `STORAGE_TOKEN`. The queue of the
//! events must exist. The variables that end in `_SECS` are optional.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["amqp", "redis"] }
//! reqwest = "0.13"
//! serde = { version = "1", features = ["derive"] }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```

use std::time::Duration;

use anyhow::Context as _;
use einmal_app::relay::DeliveryPolicy;
use einmal_app::{
    Bytes, CancellationToken, Consumer, Context, Failure, Job, Jobs, Json, Message, MessageId, Policy,
    RabbitMq, Sender, Service, State, handler, store,
};

#[derive(serde::Deserialize, serde::Serialize)]
struct Command {
    id: String,
    scene: u64,
}

// The stored file can come from an earlier attempt, so the event has no size or checksum of this attempt's render.
#[derive(serde::Serialize)]
struct Rendered {
    id: String,
    file: String,
}

#[derive(Clone)]
struct Storage {
    client: reqwest::Client,
    url: String,
    token: String,
}

// An outage is `unavailable`, so that it does not use up the three attempts. That includes a 403, 500 or 502, which
// `check_status` would count. The URL can contain a secret.
fn unavailable(error: reqwest::Error) -> Failure {
    Failure::unavailable(error.without_url())
}

impl Storage {
    async fn download(&self, scene: u64) -> Result<String, Failure> {
        let request = self.client.get(format!("{}/scenes/{scene}", self.url)).bearer_auth(&self.token);
        let response = request.send().await.map_err(unavailable)?;
        match response.status().as_u16() {
            200 => response.text().await.map_err(unavailable),
            404 => Err(Failure::reject("the scene does not exist")),
            status => Err(Failure::unavailable(format!("the download got the status {status}"))),
        }
    }

    /// Tries several times, because a retry of the job would repeat the render.
    async fn upload(&self, file: &str, content: Bytes) -> Result<(), Failure> {
        let mut pauses = [1, 2, 4, 8, 16, 32].into_iter();
        loop {
            let request = self.client.put(format!("{}/files/{file}", self.url)).bearer_auth(&self.token);
            let response = request.header("If-None-Match", "*").body(content.clone()).send().await;
            let failure = match response.map(|response| response.status().as_u16()) {
                // After a 412, another attempt has stored the file, but the event is still to be sent.
                Ok(200..=299 | 412) => return Ok(()),
                Ok(400 | 413 | 422) => return Err(Failure::reject("the storage refuses this file")),
                Ok(status) => Failure::unavailable(format!("the upload got the status {status}")),
                Err(error) => unavailable(error),
            };
            let Some(pause) = pauses.next() else { return Err(failure) };
            tokio::time::sleep(Duration::from_secs(pause)).await;
        }
    }
}

/// Stands in for your renderer. Each line of the scene is a frame.
fn render_frames(scene: &str, cancelled: &CancellationToken) -> Result<Bytes, Failure> {
    let mut content = String::new();
    for frame in scene.lines() {
        if cancelled.is_cancelled() {
            return Err(Failure::retry("the render was interrupted"));
        }
        std::thread::sleep(Duration::from_millis(100));
        content.push_str(frame);
    }
    Ok(content.into())
}

async fn accept(
    id: MessageId,
    Json(command): Json<Command>,
    State(renders): State<Jobs>,
    out: Sender,
) -> anyhow::Result<()> {
    // The job is stored atomically with the command's ID, so a duplicate adds no second job.
    out.send(renders.message(Job::json(id.as_str(), &command)?)?)?;
    Ok(())
}

async fn render(
    Json(command): Json<Command>,
    State((storage, events)): State<(Storage, String)>,
    context: Context,
) -> Result<(), Failure> {
    // Otherwise, a scene that always exceeds the time limit would be rendered again for 18 hours.
    if context.attempt() > 3 {
        return Err(Failure::reject("three attempts have failed, timed out or crashed"));
    }
    let scene = storage.download(command.scene).await?;
    // A shutdown, the time limit or a lost lease cancels this token.
    let cancelled = context.cancelled().clone();
    let content = tokio::task::spawn_blocking(move || render_frames(&scene, &cancelled)).await??;
    // The name is the same on every attempt. Unlike the command's ID, it is safe in a URL.
    let file = context.downstream_key("file", 64)?;
    // Uploads that hang would otherwise reach the job's time limit, which counts as an attempt.
    let upload = tokio::time::timeout(Duration::from_mins(5), storage.upload(&file, content));
    upload.await.map_err(Failure::unavailable)??;
    context.send(Message::to(events).json(&Rendered { id: command.id, file })?)?;
    Ok(())
}

fn variable(name: &str) -> anyhow::Result<String> {
    std::env::var(name).with_context(|| format!("set {name}"))
}

fn seconds(name: &str, default: u64) -> anyhow::Result<Duration> {
    let seconds = std::env::var(name).map_or(Ok(default), |value| value.parse());
    Ok(Duration::from_secs(seconds.with_context(|| format!("{name} must be a number of seconds"))?))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // By default, reqwest has no timeout, and can follow a redirect with a GET, whose 200 would lose the file.
    let client = reqwest::Client::builder()
        .timeout(Duration::from_secs(120))
        .redirect(reqwest::redirect::Policy::none())
        .build()?;
    let storage = Storage { client, url: variable("STORAGE_URL")?, token: variable("STORAGE_TOKEN")? };
    let store = store::redis(variable("REDIS_URL")?).await?;

    let rabbitmq = RabbitMq::from_env()?;
    let commands = rabbitmq.subscribe(variable("COMMANDS_QUEUE")?, "render-commands").declare().id_at("/id");
    // `accept` calls nothing that can fail, so it needs no durable retries. The jobs always have them.
    let commands = commands.durable_retries(None);
    let events = variable("EVENTS_QUEUE")?;
    // After a kill, events can wait for three times this limit.
    let delivery = DeliveryPolicy { time_limit: seconds("PUBLISH_SECS", 10)?, ..DeliveryPolicy::default() };

    // Keep the name `renders`: the waiting jobs and the names of the files belong to it.
    let renders = Jobs::builder(store.clone(), "renders").build()?;
    let policy = Policy::builder()
        .time_limit(seconds("RENDER_SECS", 20 * 60)?)
        .lease(seconds("LEASE_SECS", 2 * 60)?)
        .build()?;
    // Match this to a replica's cores and memory. With the default of 64, one replica would take the whole backlog.
    let worker = Consumer::jobs(&renders).concurrency(2).policy(policy);

    Service::builder(store)
        .consume(commands, handler(accept).with_state(renders))
        .consume(worker, handler(render).with_state((storage, events.clone())))
        .destination(&events, rabbitmq.destination_builder(&events).policy(delivery).build()?)
        // Running handlers get 60% of this time.
        .shutdown_timeout(seconds("SHUTDOWN_SECS", 20 * 60)?)
        .run()
        .await
}
