//! A message keeps its expiry interval in the store.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::format::JsonArray;
use einmal::operator::{Filter, Operator};
use einmal::{Clock, Context, Failure, OnExpired, Policy, PolicyBuilder, SystemClock, Timestamp};
use einmal_app::{Mqtt, Service, handler, store};
use einmal_tests::running::until;

use crate::fixture::{reading, server};

const HOUR: Duration = Duration::from_secs(3600);

/// The system's clock with a later date.
#[derive(Debug)]
struct Ahead(Duration);

impl Clock for Ahead {
    fn wall(&self) -> Timestamp {
        SystemClock.wall().after(self.0)
    }

    fn monotonic(&self) -> Duration {
        SystemClock.monotonic()
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        SystemClock.sleep(duration)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_expire_between_a_failure_and_a_restart_run_only_on_request() {
    for (on_expired, expected) in [(None, "2"), (Some(OnExpired::Run), "012")] {
        let Some(server) = server("") else { return };
        let folder = tempfile::tempdir().unwrap();
        let seen = Arc::new(Mutex::new(BTreeMap::new()));
        let has_run = |id: &str| seen.lock().unwrap().contains_key(id);
        let service = |store, ahead: Duration| {
            let seen = Arc::clone(&seen);
            let handle = move |context: Context| {
                let id = context.key().id().as_str().to_owned();
                seen.lock().unwrap().insert(id, context.delivery().expires_at());
                std::future::ready(if ahead.is_zero() { Err(Failure::retry("stuck")) } else { Ok(()) })
            };
            let commands =
                Mqtt::new(server.address()).subscribe("valves/#", "gateway").format(JsonArray).id_at("/id");
            let policy =
                on_expired.into_iter().fold(Policy::builder(), PolicyBuilder::on_expired).build().unwrap();
            Service::builder(store)
                .clock(Arc::new(Ahead(ahead)))
                .consume(commands.policy(policy), handler(handle))
        };

        let before = SystemClock.wall();
        let failing = async {
            until("the subscription", || Ok(server.log().contains("SUBACK"))).await.unwrap();
            let expiry = ["-D", "publish", "message-expiry-interval", "3600"];
            server.publish("valves/a", [format!("[{},{}]", reading(0), reading(1))], &expiry).unwrap();
            server.publish("valves/a", [format!("[{}]", reading(2))], &[]).unwrap();
            until("the failure", || Ok(has_run("0"))).await.unwrap();
        };
        service(store::sled(folder.path()).await.unwrap(), Duration::ZERO).run_until(failing).await.unwrap();
        let first = std::mem::take(&mut *seen.lock().unwrap())["0"];

        let store = store::sled(folder.path()).await.unwrap();
        let operator = Operator::new(store.clone());
        let draining = async {
            until("the last command", || Ok(has_run("2"))).await.unwrap();
            assert_eq!(seen.lock().unwrap().keys().cloned().collect::<String>(), expected);
            assert_eq!(operator.select(&Filter::default()).await.unwrap().len(), 3 - expected.len());
        };
        service(store, 2 * HOUR).run_until(draining).await.unwrap();
        assert!((before.after(HOUR / 2)..SystemClock.wall().after(HOUR)).contains(&first.unwrap()));
        assert!(seen.lock().unwrap().iter().all(|(id, at)| *at == first.filter(|_| id != "2")));
    }
}
