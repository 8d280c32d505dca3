//! The service's outbox, as publishers and webhook receivers use it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use einmal::Context;
use einmal_app::api::{self, Accept, Api, Out};
use einmal_app::axum::http::HeaderMap;
use einmal_app::axum::{Router, routing};
use einmal_app::jobs::{Job, Jobs};
use einmal_app::outbox::{Bound, Outbox, Produced};
use einmal_app::{Consumer, MemoryStore, Message, Plain, Sender, Service, handler};

use crate::common::{Collect, Running, forward, listener, response, send, until};
use crate::http::receiver;
use crate::mounted::call;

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

#[tokio::test]
async fn full_job_queue_stops_only_the_routes_that_can_send_and_fails_no_probe() {
    let store = MemoryStore::default();
    let bound = Bound { messages: 3, ..Bound::default() };
    let jobs = Jobs::builder(store.clone(), "reminders").bound(bound).build().unwrap();
    let reminders = jobs.clone();
    let remind = async move |out: Out, headers: HeaderMap| -> api::Result {
        let job = Job::new(headers["id"].to_str()?.to_owned(), "").after(Duration::from_secs(3600));
        out.send(reminders.message(job)?)?;
        Ok(())
    };
    let routes =
        Router::new().route("/remind", routing::post(remind)).route("/pay", routing::post(async || ()));
    let idle = Plain(|_: Context| async { Ok::<_, einmal::Failure>(()) });
    let service =
        Service::builder(store).api(Api::new(routes).unscoped()).consume(Consumer::jobs(&jobs), idle);
    let (einmal, _running) = service.start().await.unwrap();
    until("readiness", || einmal.health().ready).await;

    let mut statuses = Vec::new();
    for (id, line) in ["POST /remind"; 4].into_iter().chain(["POST /pay"]).enumerate() {
        statuses.push(call(&einmal.routes(), line, &id.to_string()).await.unwrap());
    }
    assert_eq!(statuses, [200, 200, 200, 503, 200]);
    assert!(einmal.health().ready, "{:?}", einmal.health());
}

#[tokio::test]
async fn ids_that_a_long_operation_sends_depend_on_its_store() {
    let ids = Arc::new(Mutex::new(BTreeSet::new()));
    for _ in 0..2 {
        let (recorded, sent) = (Arc::clone(&ids), Collect::default());
        let export = async move |out: Out| -> api::Result {
            let id = out.send(Message::to("out"))?;
            recorded.lock().unwrap().insert(id);
            Ok(())
        };
        let api = Api::new(Router::new().route("/export", routing::post(export))).unscoped();
        let api = api.long_running(Accept::new("exports", "/operations"));
        let service = Service::builder(MemoryStore::default()).api(api).destination("out", sent.clone());
        let (einmal, _running) = service.start().await.unwrap();
        call(&einmal.routes(), "POST /export", "a").await.unwrap();
        until("the message", || sent.messages().len() == 1).await;
    }
    assert_eq!(ids.lock().unwrap().len(), 2);
}
