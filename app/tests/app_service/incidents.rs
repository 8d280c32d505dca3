//! Everyday incidents on a simulated clock, with a service's default settings. `--nocapture` prints their figures.

mod across_keys;
mod ordering;
mod release;
mod reports;
mod rig;
mod shared_scope;
mod world;

use einmal_app::Service;

use self::rig::Broker::{self, Kafka, KafkaByKey, Nats, RabbitMq, Webhooks};
use self::rig::{Incident, SECOND};
use self::world::pick;

/// It begins with a burst, and the fix is deployed after 400 s.
fn bug(name: &'static str, percent: u32) -> Incident {
    let event = |id| (pick(("key", id), 1000), pick(("bug", id), 100) < percent);
    Incident::new(name, Kafka, 400).send(300, 0, event).send(195, 2000, event).restart_at(&[400])
}

fn two_bad_messages() -> Incident {
    Incident::new("2. two bad messages", Kafka, 400)
        .send(190, 2000, |id| (id % 30, id < 2))
        .restart_at(&[400])
}

fn tenant_down(broker: Broker) -> Incident {
    Incident::new("3. a tenant is down", broker, 40)
        .send(300, 0, |id| (id, true))
        .send(150, 200, |id| (id, false))
}

fn timeouts() -> Incident {
    let incident = Incident::new("4. timeouts", Nats, 300).timing_out();
    incident.send(400, 0, |id| (id, true)).send(145, 2000, |id| (id, false))
}

fn route_down(broker: Broker) -> Incident {
    Incident::new("5. a route is down", broker, 120).send(238, 500, |id| (id, pick(("route", id), 3) == 0))
}

fn outages() -> [Incident; 3] {
    let event = |id| (id % 30, true);
    [
        Incident::new("6. an outage of 8 min", Kafka, 480).send(120, 4000, event),
        Incident::new("6. an outage with restarts", Kafka, 90)
            .send(90, 1000, event)
            .restart_at(&[20, 40, 60, 80]),
        Incident::new("6. an outage on a quiet topic", Kafka, 60).send(1, 0, event),
    ]
}

fn webhooks(name: &'static str, is_outage: bool) -> Incident {
    Incident::new(name, Webhooks, 25).send(200, 0, |id| (id / 2, is_outage))
}

#[tokio::test(start_paused = true)]
async fn failing_message_delays_only_its_own_key() {
    let [long, with_restarts, quiet] = outages();
    // The limits are in seconds: for the wait of other keys, and for the recovery after the incident.
    let table = [
        (bug("1. a bug in 2 %", 2), 2, 5),
        (bug("1. a bug in 20 %", 20), 2, 5),
        (two_bad_messages(), 2, 5),
        (tenant_down(RabbitMq), 5, 30),
        (tenant_down(KafkaByKey), 5, 30),
        (timeouts(), 65, 60),
        (route_down(Kafka), 2, 30),
        (route_down(RabbitMq), 2, 30),
        (long, 0, 120),
        (with_restarts, 0, 90),
        (quiet, 0, 90),
        (
            Incident::new("6. an outage in a rollout", Kafka, 12)
                .send(1, 0, |_| (7, true))
                .restart_at(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]),
            0,
            30,
        ),
        (Incident::new("7. three events of one key", Kafka, 25).send(3, 1000, |_| (7, true)), 0, 40),
        (webhooks("8. a backlog", false), 5, 5),
        (webhooks("8. a backlog and an outage", true), 0, 40),
    ];
    let mut missed = Vec::new();
    for (incident, max_wait, max_recovery) in table {
        let figures = incident.run(Service::builder).await;
        println!("{figures}");
        if figures.longest_wait > max_wait * SECOND
            || figures.recovery > max_recovery * SECOND
            || figures.dead_letters + figures.not_once + figures.out_of_order > 0
        {
            missed.push(figures.to_string());
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

#[tokio::test(start_paused = true)]
async fn open_breaker_lets_new_keys_pass_a_failing_burst() {
    let figures = tenant_down(KafkaByKey).run(Service::builder).await;
    println!("{figures}");
    assert!(figures.others_done * 10 >= figures.others * 9, "{figures}");
}
