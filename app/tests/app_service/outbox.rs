//! The service's outbox, as publishers and webhook receivers use it.

use einmal_app::axum::Router;
use einmal_app::outbox::{Bound, Outbox, Produced};
use einmal_app::{MemoryStore, Message, Sender, Service, handler};

use crate::common::{Collect, Running, forward, listener, response, send, until};
use crate::http::receiver;

#[tokio::test]
async fn webhook_receiver_retains_its_own_destinations() {
    async fn both(out: Sender) -> anyhow::Result<()> {
        let is_declared = out.send(Message::to("remote")).is_ok();
        out.send(Message::to("out").json(&is_declared)?)?;
        Ok(())
    }
    let ((server, address), sent) = (listener(), Collect::default());
    let service = Service::builder(MemoryStore::default())
        .webhook("/wait", receiver("wait").outbox(Outbox::new(["remote"])), handler(both))
        .accept_webhook("/accept", receiver("accept").outbox(Outbox::new(["remote"])), handler(both));
    let running = Running::start(service.destination("out", sent.clone()).serve(server, Router::new()));
    for line in ["POST /wait", "POST /accept"] {
        assert_eq!(response(send(address, line, "id: 1\r\n").await).await.0, 200);
    }
    until("both messages", || sent.messages().len() == 2).await;
    assert!(sent.messages().iter().all(|message| message.payload().unwrap() == "true"));
    running.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn publisher_sends_to_a_destination_that_is_added_later() {
    let (service, sent) = (Service::builder(MemoryStore::default()), Collect::default());
    let publisher = service.publisher();
    let early = publisher.send("a", Message::to("out")).await.unwrap_err();
    assert!(early.to_string().contains("has not started"), "{early}");
    let running = Running::start(service.destination("out", sent.clone()));
    for expected in [Produced::New, Produced::Duplicate] {
        assert_eq!(publisher.send("a", Message::to("out")).await.unwrap(), expected);
    }
    running.stop().await.unwrap();
    assert_eq!(sent.messages().len(), 1);
}

#[tokio::test]
async fn limits_of_a_webhook_receiver_take_precedence_over_those_of_its_service() {
    // An invalid limit prevents the start only if it applies.
    let own = Outbox::new(["remote"]).destination("out", Bound { messages: 0, bytes: 1 });
    let service =
        Service::builder(MemoryStore::default()).webhook("/w", receiver("w").outbox(own), handler(forward));
    let service = service.destination("out", Collect::default()).serve(listener().0, Router::new());
    service.run_until(async {}).await.unwrap_err();
}
