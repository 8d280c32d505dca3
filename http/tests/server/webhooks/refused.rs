//! Tests of what the health and the log say about refused webhooks.

use einmal::worker::HealthCell;
use einmal_services::wait::until_yielding;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::compatibility::{hex, sha256};
use super::*;

const MINUTE: Duration = Duration::from_secs(60);
const ISSUE: &str = "refused webhooks";

/// A receiver for a sender that never retries.
struct Endpoint {
    clock: ManualClock,
    store: TestStore,
    receiver: WebhookReceiver,
    /// The health that a service's probes read.
    health: HealthCell,
}

impl Endpoint {
    fn new(name: &str, accepts: bool) -> Self {
        let clock = ManualClock::new();
        let store = store(&clock);
        let provider = Provider::github(["hush"]).unwrap();
        let provider = if accepts { provider } else { provider.reading("text/xml") };
        let builder = WebhookReceiver::builder(provider, name).clock(clock.shared());
        let handler = |_: Context| async { Ok::<_, Failure>(()) };
        if !accepts {
            let receiver = builder.build(store.clone(), handler).unwrap();
            return Self { clock, store, health: receiver.health().clone(), receiver };
        }
        let (receiver, worker) = builder.build_accepting(store.clone(), handler).unwrap();
        let health = worker.health().clone();
        tokio::spawn(async move { worker.run(CancellationToken::new()).await });
        Self { clock, store, receiver, health }
    }

    async fn status(&self, request: Request<Full<Bytes>>) -> u16 {
        self.receiver.clone().oneshot(request).await.unwrap().status().as_u16()
    }

    /// Advances the clock until the probes show `is_reported`, because a worker copies the issue periodically.
    async fn wait_for_issue(&self, is_reported: bool) {
        until_yielding("the health to change", MINUTE, async || {
            self.clock.advance(Duration::from_millis(100));
            self.health.has_issue(ISSUE) == is_reported
        })
        .await;
    }
}

fn signed(secret: &str, id: &str) -> Request<Full<Bytes>> {
    Request::post("/hook")
        .header("x-hub-signature-256", format!("sha256={}", hex(sha256(secret, "{}"))))
        .header("x-github-hook-id", "7")
        .header("x-github-delivery", id)
        .body(Full::from("{}"))
        .unwrap()
}

#[tokio::test]
async fn rotated_token_degrades_the_health_until_a_webhook_is_verified() {
    for accepts in [false, true] {
        let endpoint = Endpoint::new("rotated", accepts);
        for _ in 0..5 {
            assert_eq!(endpoint.status(signed("rotated", "1")).await, 401);
        }
        assert!(!endpoint.receiver.health().has_issue(ISSUE));
        endpoint.clock.advance(MINUTE);
        assert_eq!(endpoint.status(signed("rotated", "1")).await, 401);
        endpoint.wait_for_issue(true).await;
        let reasons = endpoint.health.read().reasons;
        assert!(reasons.iter().any(|reason| reason.contains("the last 6 signed webhooks")), "{reasons:?}");
        assert!(endpoint.receiver.health().read().is_degraded());
        assert!(!endpoint.health.readiness_issues().contains(&ISSUE.to_owned()));
        assert!(!endpoint.health.has_issue("unusable_messages"));

        assert_eq!(endpoint.status(signed("hush", "1")).await, 200);
        endpoint.wait_for_issue(false).await;
    }
}

#[tokio::test]
async fn unsigned_requests_and_wrong_signatures_between_valid_ones_leave_the_health_clean() {
    let endpoint = Endpoint::new("scanned", false);
    for number in 0..4 {
        assert_eq!(endpoint.status(post("/hook", "none", "unsigned")).await, 401);
        assert!(!endpoint.health.has_issue(ISSUE), "{number}");
        endpoint.clock.advance(MINUTE);
    }
    for number in 0..4 {
        assert_eq!(endpoint.status(signed("wrong", "1")).await, 401);
        assert!(!endpoint.health.has_issue(ISSUE), "{number}");
        assert_eq!(endpoint.status(signed("hush", "1")).await, 200);
        endpoint.clock.advance(MINUTE);
    }
    for number in 0..4 {
        assert_eq!(endpoint.status(signed("wrong", "1")).await, 401);
        assert!(!endpoint.health.has_issue(ISSUE), "{number}");
        endpoint.clock.advance(120 * MINUTE);
    }
}

#[tokio::test]
async fn outage_logs_the_id_of_each_webhook_that_is_never_resent() {
    let logs = Logs::warnings();
    for (name, accepts) in [("outage-waiting", false), ("outage-accepting", true)] {
        let endpoint = Endpoint::new(name, accepts);
        endpoint.store.faults().down(true);
        for id in ["first", "second"] {
            assert_eq!(endpoint.status(signed("hush", id)).await, 503);
            let ids = format!(r#"ids="7/{id}""#);
            assert_eq!(logs.count(&[name, "redeliver it manually", &ids]), 1, "{:?}", logs.lines(&[name]));
        }
    }
}

/// Anyone can send an unverified ID, and the manual says that the log leaves it out.
#[tokio::test]
async fn wrong_secret_is_logged_once_and_without_an_id() {
    let logs = Logs::warnings();
    let endpoint = Endpoint::new("wrong-secret", true);
    for _ in 0..10 {
        assert_eq!(endpoint.status(signed("wrong", "unverified-id")).await, 401);
    }
    assert_eq!(logs.count(&["/wrong-secret", "webhook refused"]), 1);
    assert_eq!(logs.count(&["unverified-id"]), 0);
}
