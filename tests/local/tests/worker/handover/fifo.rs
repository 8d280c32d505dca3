//! A FIFO queue with a shared store. Its broker gives the next messages of a key to any worker, without notice.

use einmal::operator::{Actor, Filter, Operator, RedriveOptions};
use einmal::store::queue::QueueStore;
use einmal::worker::{Adapter, Chosen, Lanes, Worker, WorkerBuilder};
use einmal::{Capabilities, Context, DedupStore, Failure, InvalidSetting, MemoryStore, Policy, Settings};
use einmal_test_support::hooks::{Hooked, Hooks};

use super::fixture::{Scene, push, record};
use crate::common::controlled::{MINUTE, Rig};
use crate::common::*;

struct Fifo(Rig);

impl Adapter for Fifo {
    type Letters = ();
    type Worker = Worker;
    type Error = InvalidSetting;

    fn scope(&self) -> &str {
        SCOPE
    }

    fn join(
        self,
        chosen: Chosen<()>,
        worker: impl FnOnce(Settings) -> Result<Worker, InvalidSetting>,
    ) -> Result<Worker, InvalidSetting> {
        self.0.join(chosen, |settings| worker(settings.waiting_in_place(true)))
    }
}

#[derive(Debug)]
struct Server(MemoryStore);

impl Hooks for Server {
    fn wrapped(&self) -> &dyn DedupStore {
        &self.0
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities().shared(true).durable(true)
    }

    fn queue(&self) -> Option<&dyn QueueStore> {
        self.0.queue()
    }
}

fn builder(scene: &Scene) -> WorkerBuilder<Fifo> {
    WorkerBuilder::new(Fifo(scene.rig.clone()), config(Lanes::Key))
}

fn server(scene: &Scene) -> Hooked<Server> {
    Hooked(Server(scene.store.inner().clone()))
}

fn start(scene: &Scene, builder: WorkerBuilder<Fifo>) -> RunningWorker {
    run(builder.build(server(scene), scene.handler()).unwrap())
}

fn rejecting() -> Scene {
    Scene { failure: || Failure::reject("422"), ..Scene::failing("a1") }
}

#[tokio::test]
async fn dead_letter_holds_its_group_at_every_replica() {
    let scene = rejecting();
    let mut replicas = [(); 2].map(|()| start(&scene, builder(&scene).order_by_key()));
    push(&mut replicas[1], "a0").await;
    push(&mut replicas[0], "a1 a2").await;
    push(&mut replicas[1], "a3 b1").await;
    assert_eq!((scene.done().as_str(), scene.stored().await), ("a0 b1", 3));
    assert_eq!(replicas.each_ref().map(|replica| replica.source.settled().len()), [2, 3]);

    *scene.failing_ids.lock().unwrap() = "";
    let operator = Operator::new(server(&scene));
    let all = operator.select(&Filter::default()).await.unwrap();
    operator.redrive(&all, &RedriveOptions::default(), &Actor::new("ada", "")).await.unwrap();
    scene.heal().await;
    push(&mut replicas[1], "a4").await;
    assert_eq!(scene.done(), "a0 b1 a1 a2 a3 a4");
}

#[tokio::test]
async fn failing_message_stays_at_its_broker_until_its_dead_letter_holds_the_group() {
    let scene = Scene { failure: || Failure::unavailable("401"), ..Scene::failing("a1") };
    let policy = Policy::builder().max_age(5 * MINUTE).build().unwrap();
    let mut running = start(&scene, builder(&scene).order_by_key().policy(policy));
    push(&mut running, "a1 a2 b1").await;
    scene.rig.wait(4 * MINUTE).await;
    assert_eq!((scene.stored().await, running.source.settled()), (0, vec![2]));
    scene.rig.wait(3 * MINUTE).await;
    assert_eq!((scene.done().as_str(), scene.stored().await, running.source.settled().len()), ("b1", 2, 3));
}

#[tokio::test]
async fn group_continues_after_a_dead_letter_unless_the_program_asks_for_order() {
    let scene = rejecting();
    let mut running = start(&scene, builder(&scene));
    push(&mut running, "a1 a2").await;
    assert_eq!((scene.done().as_str(), scene.stored().await), ("a2", 0));
}

#[tokio::test]
async fn batch_mixes_the_groups_that_are_not_held() {
    let (scene, batches) = (rejecting(), Journal::default());
    let mut other = start(&scene, builder(&scene).order_by_key());
    push(&mut other, "a1").await;
    let recorded = batches.clone();
    let handler = move |batch: Vec<Context>| {
        let mut ids = Vec::from_iter(batch.iter().map(|context| context.key().id().as_str()));
        ids.sort_unstable();
        recorded.append(ids.join(" "));
        std::future::ready(Ok(Vec::from_iter(batch.iter().map(|_| Ok(().into())))))
    };
    let mut running = run(builder(&scene).order_by_key().build_batch(server(&scene), handler).unwrap());
    for id in ["b1", "a2", "c1", "d1"] {
        running.source.push(record(id));
    }
    scene.rig.wait(SECOND).await;
    assert_eq!((batches.lines(), scene.stored().await), (vec!["b1 c1 d1".to_owned()], 2));
}
