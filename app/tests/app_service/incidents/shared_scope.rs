//! Two consumer groups under one scope, and the correct deployments that resemble them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use einmal::__private::{Deployment, Log, LogBounds, LogProgress};
use einmal::worker::{Adapter, Chosen, HealthCell, Worker};
use einmal::{InvalidSetting, Settings};
use einmal_app::{Consumer, Delivery, Position, Service, handler};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::rig::SECOND;
use super::world::{Disk, Topic};
use crate::common::Running;

#[derive(Clone, Copy, Debug)]
struct Group {
    name: &'static str,
    scope: &'static str,
    log: &'static str,
    subjects: &'static [&'static str],
}

const INVOICES: Group = Group { name: "invoices", scope: "invoices", log: "orders", subjects: &["paid"] };
const SPLIT_OFF: Group = Group { name: "shipments", ..INVOICES };

impl Adapter for Group {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        self.scope
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        worker(chosen.settings.reading_log(self))
    }
}

#[async_trait::async_trait]
impl Log for Group {
    fn consumer(&self) -> &str {
        self.name
    }

    fn scope_of(&self, consumer: &str) -> String {
        consumer.to_owned()
    }

    fn reads(&self, _: &str) -> bool {
        true
    }

    fn filters_overlap(&self, left: &str, right: &str) -> bool {
        left == right
    }

    async fn progress(&self, _: &str) -> Result<LogProgress, String> {
        Ok(LogProgress::default())
    }

    async fn bounds(&self) -> Result<LogBounds, String> {
        Ok(LogBounds::default())
    }
}

struct Member {
    running: Running,
    health: HealthCell,
    topic: Arc<Topic>,
}

impl Member {
    async fn start(disk: &Disk, group: Group) -> Self {
        disk.is_shared.store(true, Ordering::Relaxed);
        let (topic, (started, health)) = (Arc::<Topic>::default(), oneshot::channel());
        let source = topic.subscribe(usize::MAX);
        let consumer = Consumer::from_adapter(group, move |worker, shutdown| async move {
            Deployment::new(&worker).observe_commit("orders", group.log, group.subjects, 0, 0);
            started.send(worker.health().clone()).unwrap();
            worker.run(source, shutdown).await
        });
        let service = Service::builder(disk.clone()).clock(disk.clock.clone());
        let running = Running::start(service.consume(consumer.id_at("/id"), handler(|| async {})));
        Self { running, health: health.await.unwrap(), topic }
    }

    fn is_reported(&self) -> bool {
        self.health.has_issue("shared scope")
    }
}

/// Sends each member the same message twice, every 20 s. Returns whether any member had the issue in the meantime.
async fn run_for(minutes: i64, members: &[&Member]) -> bool {
    let mut was_reported = false;
    for offset in 0..3 * minutes {
        let payload = format!(r#"{{"id": {offset}}}"#);
        for member in members.iter().chain(members) {
            let position = Position::in_log("orders", 0, offset);
            member.topic.publish(Delivery::new(position, Some(payload.clone().into())));
            was_reported |= member.is_reported();
        }
        sleep(20 * SECOND).await;
    }
    was_reported
}

#[tokio::test(start_paused = true)]
async fn two_groups_under_one_scope_are_reported_until_one_has_gone() {
    let disk = Disk::default();
    let (old, new) = (Member::start(&disk, INVOICES).await, Member::start(&disk, SPLIT_OFF).await);
    run_for(3, &[&old, &new]).await;
    for health in [old.health.read(), new.health.read()] {
        let reasons = health.reasons.concat();
        assert!(
            health.ready && reasons.contains("\"shipments\"") && reasons.contains("own scope"),
            "{health:?}"
        );
    }
    new.running.stop().await.unwrap();
    run_for(20, &[&old]).await;
    assert!(!old.is_reported());
}

#[tokio::test(start_paused = true)]
async fn replicas_and_groups_with_other_messages_or_scopes_are_not_reported() {
    for other in [
        INVOICES,
        Group { scope: "shipments", ..SPLIT_OFF },
        Group { log: "refunds", ..SPLIT_OFF },
        Group { subjects: &["cancelled"], ..SPLIT_OFF },
    ] {
        let disk = Disk::default();
        let members = [&Member::start(&disk, INVOICES).await, &Member::start(&disk, other).await];
        assert!(!run_for(8, &members).await, "{other:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn group_that_was_stopped_before_its_rename_is_not_reported() {
    let disk = Disk::default();
    let old = Member::start(&disk, INVOICES).await;
    run_for(2, &[&old]).await;
    // An idle worker does not record that it has stopped.
    sleep(60 * SECOND).await;
    old.running.stop().await.unwrap();
    assert!(!run_for(8, &[&Member::start(&disk, SPLIT_OFF).await]).await);
}
