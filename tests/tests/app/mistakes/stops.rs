//! The changes at which a service stops before the harm, and the correct deployments that resemble them.

use std::time::Duration;

use einmal::{DedupKey, DedupStore, MessageId, Scope};
use einmal_services::wait::until_async;

use super::replica::Choice::{IdHeader, OrderAll, Rebuilds, ReleasedAndIdle, ShortRetention};
use super::replica::{Broker, Replica, Setup, Store};
use super::site::Site;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the value of `EINMAL_ACCEPT` in an error.
fn confirmation(log: &str) -> String {
    log.split_once("EINMAL_ACCEPT=").unwrap().1.split_once(',').unwrap().0.to_owned()
}

/// Starts the service twice, as a crash loop would, and returns its last log.
#[track_caller]
fn refused(setup: &Setup, text: &str) -> String {
    let [_, log] = [(); 2].map(|()| {
        let log = Replica::spawn(setup).until_failed();
        assert!(log.contains(text), "{log}");
        for harm in [
            "\nhandled ",
            "ready=true",
            "waiting for partitions",
            "created the consumer",
            "consuming the queue",
        ] {
            assert!(!log.contains(harm), "{harm:?} is in {log}");
        }
        log
    });
    log
}

fn named(site: &Site, suffixes: &[&str]) -> Setup {
    let consumers = suffixes.iter().map(|suffix| format!("{}{suffix}", site.setup.name)).collect();
    Setup { consumers, ..site.setup.clone() }
}

pub(super) async fn renamed_consumer(site: &mut Site) {
    site.run(&[]).await.stop_with(&[]);
    let renamed = named(site, &["-2"]);
    let log = refused(&renamed, &format!("`.scope({:?})`", site.setup.name));

    let mut same_scope =
        Replica::start(&Setup { scope: Some(site.setup.name.clone()), ..named(site, &["-3"]) });
    same_scope.until(&site.send().await);
    assert!(!same_scope.log().contains("handled 1."));
    same_scope.stop();

    let mut confirmed = Replica::start(&Setup { accept: confirmation(&log), ..renamed.clone() });
    confirmed.until("handled 1.");
    confirmed.stop_with(&[]);
    Replica::start(&renamed).stop_with(&[]);
}

pub(super) async fn renamed_scope_of_a_queue(site: &mut Site) {
    site.run(&[]).await.stop_with(&[]);
    let another_queue = Box::pin(Site::new(Broker::RabbitMq, Store::Memory)).await.unwrap();
    Replica::start(&Setup { store: site.setup.store.clone(), ..another_queue.setup.clone() }).stop_with(&[]);

    let renamed = named(site, &["-2"]);
    let waiting = site.send().await;
    refused(
        &Setup { consumers: another_queue.setup.consumers.clone(), ..site.setup.clone() },
        "is new on the queue",
    );
    let log = refused(&renamed, &format!("`.scope({:?})`", site.setup.name));
    let mut confirmed = Replica::start(&Setup { accept: confirmation(&log), ..renamed.clone() });
    confirmed.until(&waiting);
    confirmed.stop_with(&[]);
    Replica::start(&renamed).stop_with(&[]);
    site.run(&[]).await.stop_with(&[]);
    // A process that also runs the earlier scopes has renamed none of them.
    Replica::start(&named(site, &["", "-2", "-3"])).stop_with(&[]);
}

/// A test suite's second run has a new store, and a group that is named after its pod has a new scope at every start.
pub(super) async fn permanent_confirmations(site: &mut Site) {
    site.setup.accept = "new-store,new-scope".to_owned();
    site.run(&[]).await.stop_with(&[]);
    site.replace_store();
    let new_store = site.run(&[]).await;
    assert!(new_store.log().contains(r#"kind="new-store" is_permanent=true"#), "{}", new_store.log());
    new_store.stop_with(&[]);
    let mut new_scope = Replica::start(&named(site, &["-pod-1"]));
    new_scope.until(r#"kind="new-scope" is_permanent=true"#);
    new_scope.stop_with(&[]);
    refused(&Setup { accept: "replay".to_owned(), ..site.setup.clone() }, "without a name and a date");
}

pub(super) async fn rebuild_and_a_later_second_consumer(site: &mut Site) {
    site.run(&[]).await.stop_with(&[]);
    let mut rebuild = Replica::start(&Setup { choices: vec![Rebuilds], ..named(site, &["-2"]) });
    rebuild.until("handled 1.");
    rebuild.stop();
    let mut both = Replica::start(&named(site, &["-2", "-mail"]));
    both.until("handled 1.");
    both.stop_with(&[]);
}

pub(super) async fn first_start_with_three_replicas(site: &mut Site) {
    let last = site.send_many(5).await;
    let mut replicas = [(); 3].map(|()| Replica::spawn(&site.setup));
    replicas.iter_mut().for_each(|replica| replica.until("health: ready=true"));
    let has_logged = |text| replicas.iter().any(|replica| replica.log().contains(text));
    until_async("the first role", WAIT_TIMEOUT, async || {
        has_logged(&*last) && has_logged("recorded the ID rule")
    })
    .await;

    let mut second_role = Replica::start(&named(site, &["-mail"]));
    second_role.until(&last);
    second_role.stop_with(&[]);
    replicas.into_iter().for_each(|replica| replica.stop_with(&[]));

    // Once the others are gone, the same deployment is a rename.
    refused(&named(site, &["-2"]), "is new");
}

pub(super) async fn adopted_group_and_idle_upgrade(site: &mut Site) {
    site.send().await;
    site.set_offset(1);
    let mut adopter = site.run(&[]).await;
    assert!(!adopter.log().contains("handled 1."));
    adopter.until("updated the record of offsets");
    adopter.stop_with(&[]);
    site.start(&[ReleasedAndIdle]).stop_with(&[]);
    site.run(&[]).await.stop_with(&[]);
}

pub(super) async fn replaced_store(site: &mut Site) {
    site.run(&[]).await.stop_with(&[]);
    site.replace_store();
    let log = refused(&site.setup, "persistent volume");
    site.setup.accept = confirmation(&log);
    site.start(&[]).stop_with(&[]);
    site.setup.accept.clear();
    site.run(&[]).await.stop_with(&[]);
}

pub(super) async fn changed_id_rule(site: &mut Site) {
    const CHANGE: &str = "from the field `/id`, and now takes them from the header `id`";
    let changed = Setup { choices: vec![IdHeader], ..site.setup.clone() };
    // An MQTT consumer only warns.
    if site.setup.broker.0 == Broker::Mqtt {
        site.run(&[]).await.stop_with(&[]);
        let mut replica = Replica::start(&changed);
        site.send().await;
        return replica.until(CHANGE);
    }

    // This rule finds no ID, so replacing it is no change.
    let mut wrong = site.start(&[IdHeader]);
    site.send().await;
    wrong.until("dead letter published");
    wrong.stop();
    site.run(&[]).await.stop_with(&[]);

    let log = refused(&changed, CHANGE);
    Replica::start(&Setup { accept: confirmation(&log), ..changed.clone() }).stop_with(&[]);
    // Replicas of both versions can restart.
    site.run(&[]).await.stop_with(&[]);
    Replica::start(&changed).stop_with(&[]);
}

async fn until_expired(site: &Site, id: &str) {
    let store = site.setup.open_store().await.unwrap();
    let key = DedupKey::new(Scope::new(&*site.setup.name).unwrap(), MessageId::new(id).unwrap());
    until_async("the ID to expire", WAIT_TIMEOUT, async || store.get(&key).await.unwrap().is_none()).await;
}

pub(super) async fn lost_position(site: &mut Site) {
    site.setup.choices = vec![ShortRetention, OrderAll];
    let mut first = Replica::start(&site.setup);
    first.until(&site.send_many(3).await);
    first.stop();
    // These are as old as the handled messages, but have never run.
    let backlog = site.send_many(2).await;
    until_expired(site, "3").await;

    site.lose_position();
    let mut stopped = Replica::spawn(&site.setup);
    stopped.until("the consumer stops");
    let log = stopped.log();
    let offsets = match site.setup.broker.0 {
        Broker::Kafka => format!("{},0,3", site.setup.name),
        _ => "--deliver 4".to_owned(),
    };
    assert!(log.contains(&offsets), "{log}");
    stopped.until_health("needs_confirmation=true");
    stopped.terminate();
    let log = stopped.until_failed();
    assert!(!log.contains("handled "), "{log}");

    // A restart stops again, and the printed position runs only the backlog.
    let mut again = Replica::spawn(&site.setup);
    again.until("the consumer stops");
    again.terminate();
    again.until_failed();
    site.set_offset(3);
    let mut repaired = Replica::start(&site.setup);
    repaired.until(&backlog);
    assert!(!repaired.log().contains("handled 3."));
    repaired.stop();

    site.lose_position();
    let mut replay = Replica::start(&Setup { accept: confirmation(&log), ..site.setup.clone() });
    replay.until("handled 1.");
    replay.stop();
}

pub(super) async fn second_service_with_another_target_is_refused_until_it_is_confirmed(site: &mut Site) {
    let service = |suffix, target: &str| Setup { target: Some(target.to_owned()), ..named(site, &[suffix]) };
    let shop = Replica::start(&service("-shop", "shop.events"));
    let billing = service("-billing", "billing.events");
    let log = refused(&billing, "the destination \"events\" has another target");
    assert!(!log.contains("shop.events"), "{log}");

    // A rolling deploy may change the target, and any service may share it.
    Replica::start(&service("-shop", "shop.news")).stop_with(&[]);
    Replica::start(&service("-audit", "shop.events")).stop_with(&[]);
    Replica::start(&Setup { accept: confirmation(&log), ..billing.clone() }).stop_with(&[]);
    Replica::start(&billing).stop_with(&[]);
    shop.stop_with(&[]);
}

pub(super) async fn malformed_confirmation(site: &mut Site) {
    refused(&Setup { accept: "yes".to_owned(), ..site.setup.clone() }, "KIND:NAME:YYYY-MM-DD");
}
