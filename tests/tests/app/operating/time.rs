//! How time passes in a scenario.
//!
//! Without a server, Tokio's clock is paused, and every limit is exact. With a server, the service and its store skip
//! time, but the server does not. After a limit, the test then waits for the server, so that a slow machine fails no test.

use std::time::Duration;

use einmal::Clock;
use tokio::time::{Instant, sleep};

use super::deployment::{Deployment, SECOND};
use super::sources::Source;

const TICK: Duration = Duration::from_millis(100);
/// The longest that a message may be delayed if nothing holds it back.
const PROMPTLY: Duration = Duration::from_secs(5);
/// This includes the redeliveries of a server, which take up to a minute after a kill.
const SERVER_TIMEOUT: Duration = Duration::from_secs(180);

impl Deployment {
    /// Waits for something that needs no timer of the service to expire, so it skips no time.
    pub(super) async fn soon(&self, description: &str, condition: impl AsyncFn() -> bool) {
        let limit = if self.source.has_server() { Duration::ZERO } else { PROMPTLY };
        self.within(limit, description, condition).await;
    }

    /// Lets up to `limit` pass, until `condition` holds.
    pub(super) async fn within(&self, limit: Duration, description: &str, condition: impl AsyncFn() -> bool) {
        let (mut timer, mut deadline) = (Timer::new(self, limit), None);
        while !condition().await {
            assert!(!self.is_running() || !self.process().has_exited(), "the service has exited");
            if timer.step().await {
                continue;
            }
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + SERVER_TIMEOUT);
            if !self.source.has_server() || Instant::now() > deadline {
                self.fail(description).await;
            }
            sleep(TICK / 4).await;
            // A late delivery starts its timers late. At this speed, a long poll still ends before its timeout.
            if !limit.is_zero() {
                self.clock.skip(TICK).await;
            }
        }
    }

    pub(super) async fn pass(&self, seconds: u32) {
        let mut timer = Timer::new(self, seconds * SECOND);
        while timer.step().await {}
    }

    async fn fail(&self, description: &str) {
        let health = if self.is_running() { self.health().await } else { String::new() };
        let (unsettled, stored, dead_letters) =
            (self.unsettled().await, self.stored().await, self.dead_letters().await.len());
        panic!(
            "timed out waiting for {description} at {:.0?}, with {unsettled} unsettled, {stored} stored and {dead_letters} \
             dead-lettered messages\nrows: {:?}\nhealth: {health}",
            self.clock.monotonic(),
            self.database.rows()
        );
    }
}

struct Timer<'a> {
    shop: &'a Deployment,
    passed: Duration,
    limit: Duration,
    /// Whether the adapter may hold messages whose deadlines it extends by the service's clock.
    has_deadlines: bool,
}

impl<'a> Timer<'a> {
    const fn new(shop: &'a Deployment, limit: Duration) -> Self {
        let has_deadlines = matches!(shop.source, Source::Nats | Source::Sqs);
        Self { shop, passed: Duration::ZERO, limit, has_deadlines }
    }

    /// Lets a little time pass, unless the limit is reached.
    async fn step(&mut self) -> bool {
        let step = if self.passed < PROMPTLY { TICK } else { SECOND };
        if self.passed >= self.limit {
            return false;
        }
        self.passed += step;
        if !self.shop.source.has_server() {
            sleep(step).await;
            return true;
        }
        // A round trip for each step keeps the clock from outrunning the server.
        self.has_deadlines = self.has_deadlines && self.shop.unsettled().await > 0;
        self.shop.clock.skip(step).await;
        true
    }
}
