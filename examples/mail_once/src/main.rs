//! Sends each new user at most one welcome mail, through an API that takes no idempotency key and allows ten calls a
//! second. Three replicas read a Kafka topic on which most events have other types.
//!
//! A call without a response may have sent its mail, so `run_at_most_once` parks that message for an operator instead
//! of calling again. The other choices limit how many messages are parked:
//!
//! - A refusal, such as a 503, allows a retry, so such an outage parks nothing.
//! - A killed replica parks its calls in flight, which are at most its concurrency of two.
//! - If the provider hangs, the circuit breaker stops the calls, but each probe parks a message. A replica parks up to
//!   three before its breaker opens, six while the probe interval doubles, and then one a minute.
//!
//! **The first start mails every old sign-up that is still in the topic**, because a new group starts at the earliest
//! offset. To prevent that, first set the group's offsets with `kafka-consumer-groups.sh --reset-offsets --to-latest`.
//!
//! Set `KAFKA_BROKERS`, `KAFKA_GROUP_ID`, `USERS_TOPIC`, `DATABASE_URL`, `MAIL_URL` and `MAIL_TOKEN`.
//!
//! ```toml
//! [dependencies]
//! anyhow = "1"
//! einmal-app = { path = "../einmal/app", features = ["kafka", "postgres-tls"] }
//! reqwest = { version = "0.13", features = ["json"] }
//! serde = { version = "1", features = ["derive"] }
//! serde_json = "1"
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```

use std::time::Duration;

use anyhow::Context;
use einmal_app::format::{Decoded, Event, Format, Undecoded, async_trait};
use einmal_app::{
    CircuitBreaker, Delivery, DurableRetries, Failure, FingerprintPolicy, Json, Kafka, RateLimit, Service,
    State, Step, Steps, handler, store,
};

/// Skips the other types before the rate limit. With a `Router`, each would wait for its turn under that limit.
struct OnlySignUps;

#[async_trait]
impl Format for OnlySignUps {
    async fn decode(&self, delivery: &Delivery) -> Result<Decoded, Undecoded> {
        let Some(payload) = delivery.payload() else { return Ok(Decoded::Skip) };
        let event: serde_json::Value = serde_json::from_slice(payload).unwrap_or_default();
        match event.get("type").and_then(serde_json::Value::as_str) {
            // A malformed event must not claim its ID, or its corrected resend would be skipped as a duplicate.
            Some("user.signed_up") => match serde_json::from_slice::<SignedUp>(payload) {
                Ok(_) => Ok(Decoded::One(Event::new(payload.clone()))),
                Err(_) => Err(Undecoded::Unreadable("it is a sign-up without an email address".to_owned())),
            },
            Some(_) => Ok(Decoded::Skip),
            None => Err(Undecoded::Unreadable("it is not a JSON object with a type".to_owned())),
        }
    }
}

#[derive(serde::Deserialize)]
struct SignedUp {
    email: String,
}

#[derive(Clone)]
struct Mailer {
    client: reqwest::Client,
    url: reqwest::Url,
    token: String,
}

impl Mailer {
    /// Calls `allow_retry` only if no mail was sent. Check these statuses against your provider's documentation.
    /// `check_status` does not fit, because this call is not safe to repeat.
    async fn send(&self, to: &str, step: Step) -> Result<(), Failure> {
        let mail = serde_json::json!({ "to": to, "template": "welcome" });
        let request = self.client.post(self.url.clone()).bearer_auth(&self.token).json(&mail);
        // The URL can contain a secret, and an error goes into logs and dead letters.
        let status = match request.send().await.map_err(reqwest::Error::without_url) {
            Ok(response) => response.status(),
            Err(error) if error.is_connect() => {
                step.allow_retry();
                return Err(Failure::unavailable(error));
            }
            // The next attempt parks the message. `Failure::park` and `unavailable` would not open the breaker.
            Err(error) => return Err(Failure::retry(error)),
        };
        let reason = format!("the mail API responded with {status}");
        match status.as_u16() {
            200..=299 => Ok(()),
            // A retry can't help. `allow_retry` lets you redrive the dead letter without `einmal force`.
            400 | 422 => {
                step.allow_retry();
                Err(Failure::reject(reason))
            }
            401 | 403 | 404 | 429 | 503 => {
                step.allow_retry();
                Err(Failure::unavailable(reason))
            }
            // A 500, 502 or 504 can follow a mail that was sent, so it is treated like a timeout.
            _ => Err(Failure::retry(reason)),
        }
    }
}

async fn welcome(
    Json(user): Json<SignedUp>,
    State(mailer): State<Mailer>,
    steps: Steps,
) -> anyhow::Result<()> {
    steps.run_at_most_once("mail", async |step| mailer.send(&user.email, step).await).await?;
    Ok(())
}

fn variable(name: &str) -> anyhow::Result<String> {
    std::env::var(name).with_context(|| format!("set {name}"))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // With its own, shorter timeout, a connection that can't be opened is not mistaken for a call that hangs.
    let client = reqwest::Client::builder()
        .connect_timeout(Duration::from_secs(3))
        .timeout(Duration::from_secs(10))
        // The response to a followed redirect would not say whether the mail was sent.
        .redirect(reqwest::redirect::Policy::none())
        .build()?;
    let mailer = Mailer { client, url: variable("MAIL_URL")?.parse()?, token: variable("MAIL_TOKEN")? };

    // After `max_open`, which is five minutes by default, the breaker probes once a second.
    let breaker = CircuitBreaker::default()
        .failures(2)
        .max_probe_interval(Duration::from_secs(60))
        .max_open(Duration::from_secs(24 * 3600));

    let users = Kafka::from_env()?
        .subscribe(variable("USERS_TOPIC")?, &variable("KAFKA_GROUP_ID")?)
        .format(OnlySignUps)
        // The ID names the user, so a second sign-up event is a duplicate for eight days, whatever else it contains.
        .id_from_fields(["/type", "/user_id"])
        .fingerprint(FingerprintPolicy::Unchecked)
        // The keys only let mails go out concurrently, so a dead letter must not hold the later events of its user.
        .order_by_key()
        .durable_retries(DurableRetries::default().dead_letter_holds_key(false))
        // Both limits apply to each replica. If a rollout's fourth replica causes a 429, that mail is retried.
        .rate_limit(RateLimit::per_second(3))
        .concurrency(2)
        .circuit_breaker(breaker);

    let store = store::postgres(variable("DATABASE_URL")?).await?;
    Service::builder(store).consume(users, handler(welcome).with_state(mailer)).run().await
}
