//! The repair in "Before you switch" of `docs/guides/existing-application.md`, whose command is read from that page.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use einmal_app::{Consumer, Message, MessageId, Sender, Service, State, Steps, handler, store};
use einmal_services::server_folder;
use einmal_test_support::handlers::delivery;
use einmal_test_support::service::Collect;

use super::einmal;

const PAGE: &str = include_str!("../../../../docs/guides/existing-application.md");

#[derive(Default)]
struct World {
    is_down: AtomicBool,
    rows: Mutex<Vec<String>>,
    /// The key of each call to another service.
    calls: Mutex<Vec<String>>,
}

async fn record(
    id: MessageId,
    State(world): State<Arc<World>>,
    steps: Steps,
    out: Sender,
) -> anyhow::Result<()> {
    if !world.is_down.load(SeqCst) {
        world.rows.lock().unwrap().push(id.as_str().to_owned());
    }
    let call = async |step: einmal_app::Step| {
        world.calls.lock().unwrap().push(step.key().to_owned());
        anyhow::Ok(())
    };
    steps.run("call", call).await?;
    out.send(Message::to("receipts").json(id.as_str())?)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn force_lets_the_resend_of_one_completed_message_run_its_whole_handler_again() {
    let (folder, world, receipts) = (server_folder().unwrap(), Arc::<World>::default(), Collect::default());
    let address = folder.path().join("store").display().to_string();
    let (payments, ledger) = Consumer::from_loop("ledger");
    let service = Service::builder(store::sled(&address).await.unwrap())
        .consume(payments.id_header("message-id"), handler(record).with_state(Arc::clone(&world)))
        .destination("receipts", receipts.clone());
    let (_, running) = service.start().await.unwrap();
    let send = async |ids: &[&str]| {
        for id in ids {
            ledger.process(delivery(id, "100", &[])).await.unwrap();
        }
        world.rows.lock().unwrap().clone()
    };

    send(&["p0"]).await;
    world.is_down.store(true, SeqCst);
    send(&["p1"]).await;
    world.is_down.store(false, SeqCst);
    assert_eq!(send(&["p0", "p1"]).await, ["p0"], "a resend alone repairs nothing");

    let mut commands = PAGE.lines().filter_map(|line| line.strip_prefix("einmal "));
    einmal(&address, commands.find(|line| line.starts_with("force")).unwrap());
    assert_eq!(send(&["p0", "p1", "p1"]).await, ["p0", "p1"]);

    // The shutdown empties the outbox.
    running.run_until(async {}).await.unwrap();
    let calls = world.calls.lock().unwrap().clone();
    assert!(calls.len() == 3 && calls[1] == calls[2], "the step repeats with its key: {calls:?}");
    let receipts = receipts.messages();
    let of_p1 = receipts.iter().filter(|receipt| receipt.payload().unwrap()[..] == *b"\"p1\"");
    let ids = Vec::from_iter(of_p1.map(|receipt| receipt.id()));
    assert!(ids.len() == 2 && ids[0] != ids[1], "the receipt repeats under a new ID: {ids:?}");
}
