//! Tests record expiry in the sled store on a device with an unreliable wall clock. The clock resets to 1970 or jumps
//! into the future, both while the store is running and across restarts.

use std::path::Path;
use std::time::Duration;

use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Failing, Rules, Token};
use einmal::{
    DedupKey, DedupStore, DedupStoreExt, MessageId, Policy, Scope, SledConfig, SledStore, Timestamp,
};
use einmal_testkit::{ManualClock, START};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const YEAR_1970: Timestamp = Timestamp::MIN;
/// A date in the future. In these tests, "today" is in 2100: see [`START`].
const YEAR_2200: Timestamp = Timestamp::from_micros(7_258_118_400_000_000);

fn today(later: Duration) -> Timestamp {
    START.after(later)
}

/// Returns rules with a lease of 30 s, a retention of 24 h, and backoffs of up to 5 min.
fn rules() -> Rules {
    Rules { retention: Duration::from_hours(24), ..Policy::default().rules() }
}

fn key(id: &str) -> DedupKey {
    DedupKey::new(Scope::new("sensors").unwrap(), MessageId::new(id).unwrap())
}

/// A running device with its clock and store.
struct Device {
    clock: ManualClock,
    store: SledStore,
}

impl Device {
    /// Opens the store with the wall clock set to `wall` and a fresh monotonic clock. Downtime counts, so that the
    /// wall clock matters.
    async fn boot(path: &Path, wall: Timestamp) -> Self {
        let clock = ManualClock::new();
        clock.set_wall(wall);
        let config = SledConfig::builder(path).clock(clock.shared()).count_downtime(true).build().unwrap();
        Self { clock, store: SledStore::open(config).await.unwrap() }
    }

    async fn shut_down(self) {
        self.store.close().await.unwrap();
    }

    async fn claim(&self, id: &str) -> ClaimAnswer {
        let (key, rules, token) = (key(id), rules(), Token::random());
        let request = ClaimRequest { key, token, fingerprint: None, rules, started: true, group: None };
        self.store.claim(request).await.unwrap()
    }

    async fn start(&self, id: &str) -> Claim {
        match self.claim(id).await {
            ClaimAnswer::Acquired(claim) => claim,
            other => panic!("{id}: {other:?}"),
        }
    }

    async fn complete(&self, id: &str) {
        self.store.complete(&self.start(id).await, None).await.unwrap();
    }

    /// Fails `id` with a backoff of five minutes.
    async fn fail(&self, id: &str) {
        let failing = Failing::Retry { delay: 5 * MINUTE };
        self.store.fail(&self.start(id).await, failing).await.unwrap();
    }

    async fn is_remembered(&self, id: &str) -> bool {
        matches!(self.claim(id).await, ClaimAnswer::Completed(_))
    }

    /// Returns the time until the failed key `id` can run again.
    async fn remaining_backoff(&self, id: &str) -> Duration {
        match self.claim(id).await {
            ClaimAnswer::NotYet { retry_after, .. } => retry_after,
            other => panic!("{id}: {other:?}"),
        }
    }

    /// Returns the time until the running key `id` can be taken over.
    async fn remaining_lease(&self, id: &str) -> Duration {
        match self.claim(id).await {
            ClaimAnswer::InProgress { retry_after } => retry_after,
            other => panic!("{id}: {other:?}"),
        }
    }

    async fn purge(&self) -> u64 {
        self.store.purge_expired(1000).await.unwrap().removed
    }
}

#[tokio::test]
async fn clock_jumps_while_running_neither_expire_records_nor_extend_waits() {
    for boot in [YEAR_1970, today(HOUR)] {
        let dir = tempfile::tempdir().unwrap();
        let device = Device::boot(dir.path(), boot).await;
        device.complete("done").await;
        device.fail("failed").await;
        device.start("running").await;
        for wall in [today(HOUR), today(6 * HOUR), today(SECOND), YEAR_1970, YEAR_2200, today(HOUR)] {
            device.clock.set_wall(wall);
            device.clock.advance(SECOND);
            assert!(device.is_remembered("done").await);
            assert!((4 * MINUTE..5 * MINUTE).contains(&device.remaining_backoff("failed").await));
            assert!((20 * SECOND..30 * SECOND).contains(&device.remaining_lease("running").await));
            assert_eq!(device.purge().await, 0);
        }
        device.clock.advance(30 * SECOND);
        assert!(device.start("running").await.interrupted, "the lease has expired");
        device.clock.advance(5 * MINUTE);
        device.start("failed").await;
        device.clock.advance(24 * HOUR);
        assert!(!device.is_remembered("done").await);
    }
}

/// Simulates the first boots of a device that gets its date from the network, or never gets it.
#[tokio::test]
async fn clock_reset_to_1970_across_restarts_causes_no_mass_expiry() {
    for gets_date_while_running in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let device = Device::boot(dir.path(), YEAR_1970).await;
        device.complete("first").await;
        if gets_date_while_running {
            device.clock.set_wall(today(HOUR));
        }
        device.fail("failed").await;
        device.start("running").await;
        device.clock.advance(MINUTE);
        // The store persists its time only as part of another write.
        device.complete("another").await;
        device.shut_down().await;

        let device = Device::boot(dir.path(), today(2 * HOUR)).await;
        assert!(device.is_remembered("first").await, "the downtime is unknown, so it must not count");
        assert_eq!(device.purge().await, 0);
        if gets_date_while_running {
            device.start("failed").await;
        } else {
            assert_eq!(device.remaining_backoff("failed").await, 4 * MINUTE);
            device.clock.advance(4 * MINUTE);
            device.start("failed").await;
        }
        assert!(device.start("running").await.interrupted, "a lease does not outlive its process");
        device.complete("second").await;
        device.shut_down().await;

        let device = Device::boot(dir.path(), YEAR_1970).await;
        assert!(device.is_remembered("first").await && device.is_remembered("second").await);
        device.fail("late").await;
        assert_eq!(device.remaining_backoff("late").await, 5 * MINUTE);
        device.clock.advance(20 * HOUR);
        device.complete("third").await;
        device.shut_down().await;

        // The wall clock is correct again, and the device was running for almost all of the elapsed time.
        let device = Device::boot(dir.path(), today(22 * HOUR + 5 * MINUTE)).await;
        for id in ["first", "second", "third"] {
            assert!(device.is_remembered(id).await, "{id}");
        }
        device.start("late").await;
        device.clock.advance(4 * HOUR);
        assert!(!device.is_remembered("first").await && !device.is_remembered("second").await);
        assert!(device.is_remembered("third").await);
        device.shut_down().await;

        let device = Device::boot(dir.path(), today(48 * HOUR)).await;
        assert!(
            !device.is_remembered("third").await,
            "the device was off for a day, with a correct clock before and after"
        );
    }
}

/// A wrong date in the future looks like a long shutdown, so existing records expire. Records that are written
/// afterwards neither expire early nor wait for that date.
#[tokio::test]
async fn boot_with_future_date_expires_existing_records_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let device = Device::boot(dir.path(), today(Duration::ZERO)).await;
    device.complete("before").await;
    device.fail("failed").await;
    device.shut_down().await;

    let device = Device::boot(dir.path(), YEAR_2200).await;
    assert_eq!(device.purge().await, 2);
    assert_eq!(device.start("failed").await.counters.failures, 0, "the record has expired");
    device.complete("then").await;
    device.fail("failed then").await;
    device.shut_down().await;

    for later in [HOUR, 2 * HOUR] {
        let device = Device::boot(dir.path(), today(later)).await;
        assert!(device.is_remembered("then").await);
        assert_eq!(
            device.remaining_backoff("failed then").await,
            5 * MINUTE,
            "downtime must not count until the future date is reached"
        );
        assert_eq!(device.purge().await, 0);
        device.shut_down().await;
    }
    let device = Device::boot(dir.path(), today(3 * HOUR)).await;
    device.clock.advance(5 * MINUTE);
    device.start("failed then").await;
    device.clock.advance(24 * HOUR);
    assert!(!device.is_remembered("then").await);
}
