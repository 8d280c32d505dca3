//! A delivery whose content was offloaded is fetched again before it follows its key.

use einmal::worker::{Ack, Assignment, Incoming, Lanes, Refetch};
use einmal::{Clock, Context, Delivery, Failure};
use einmal_testkit::Method;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::fixture::{Scene, record};
use crate::common::*;

struct OffloadingAck(Delivery, Journal);

impl Ack for OffloadingAck {
    fn settle(self) {
        self.1.append("settled");
    }

    fn can_offload(&self) -> bool {
        true
    }

    fn offload(&mut self) -> Option<Refetch> {
        self.1.append("offloaded");
        Some(Box::pin(std::future::ready(Some(self.0.clone()))))
    }
}

#[tokio::test]
async fn followers_of_a_slow_failure_are_stored_with_their_content() {
    let (scene, gates, events) = (Scene::failing("a1"), Gates::default(), Journal::default());
    gates.close("handler");
    let state = (scene.clone(), gates.clone());
    let handler = move |context: Context| {
        let (scene, gates) = state.clone();
        async move {
            gates.wait("handler").await;
            assert!(context.delivery().payload().is_some());
            scene.call(&context)
        }
    };
    let worker = scene.builder(Lanes::Partition).build(scene.store.clone(), handler).unwrap();
    let ((sender, source), assignment) = (mpsc::channel(4), Assignment::default());
    for delivery in ["a1", "a2", "b1", "a3"].map(record) {
        let ack = OffloadingAck(delivery.clone(), events.clone());
        assert!(sender.try_send(Incoming { delivery, assignment: assignment.clone(), ack }).is_ok());
    }
    tokio::spawn(async move { worker.run(source, CancellationToken::new()).await });
    scene.rig.wait(2 * SECOND).await;
    assert_eq!(events.count("offloaded"), 3);
    gates.open("handler");
    run_until_idle().await;
    assert_eq!((events.count("settled"), scene.stored().await), (4, 3));
    scene.heal().await;
    assert_eq!(scene.done(), "b1 a1 a2 a3");
}

/// On Redis with `appendfsync everysec`, each call waits for a sync.
#[tokio::test]
async fn backlog_of_a_held_key_is_reloaded_a_whole_handover_at_a_time() {
    const FOLLOWERS: usize = 600;
    let scene = Scene { failure: || Failure::retry_after(3600 * SECOND), ..Scene::failing("a-bad") };
    let (events, state) = (Journal::default(), scene.clone());
    // Slow handlers shrink the lane's claims, and have its backlog offloaded.
    let handler = move |context: Context| {
        let scene = state.clone();
        async move {
            scene.rig.clock.sleep(2 * SECOND).await;
            scene.call(&context)
        }
    };
    let worker = scene.builder(Lanes::Partition).order_by_key().build(scene.store.clone(), handler).unwrap();
    let ((sender, source), assignment) = (mpsc::channel(2 + FOLLOWERS), Assignment::default());
    let ids = ["a-good".to_owned(), "a-bad".to_owned()]
        .into_iter()
        .chain((0..FOLLOWERS).map(|id| format!("a{id}")));
    for delivery in ids.map(|id| record(&id)) {
        let ack = OffloadingAck(delivery.clone(), events.clone());
        assert!(sender.try_send(Incoming { delivery, assignment: assignment.clone(), ack }).is_ok());
    }
    tokio::spawn(async move { worker.run(source, CancellationToken::new()).await });
    scene.rig.wait(10 * SECOND).await;
    assert!(events.count("offloaded") >= FOLLOWERS);
    assert_eq!(events.count("settled"), 2 + FOLLOWERS);
    let writes = scene.store.faults().calls(Method::SettleMany);
    assert!(writes < 20, "{writes} writes");
}
