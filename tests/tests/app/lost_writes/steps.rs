//! A step that runs at most once does not repeat after a failover, and is not interrupted by a restart.

use einmal::__private::complete_step;
use einmal::operator::{Actor, Decided, Operator};
use einmal::{DedupKey, MessageId, Scope};
use einmal_app::store;
use einmal_test_support::example::until;
use sqlx::Connection;

use super::program::{Kind, Program};
use super::site::{Site, event, send};

#[tokio::test(flavor = "multi_thread")]
async fn lost_message_parks_instead_of_repeating_a_step_that_runs_at_most_once() {
    let Some(mut site) = Site::new(Program::Mailer, 1).await else { return };
    let mut replica = site.spawn();
    site.pay(0..1);
    site.until_committed();
    let standby = site.server.standby();
    site.pay(1..2);
    site.until_committed();

    site.fail_over(standby);
    site.pay(2..3);
    replica.until("must not repeat");
    site.assert_booked([0, 2]);
    let log = replica.stop();
    assert_eq!(["mailed 0.", "mailed 1.", "mailed 2."].map(|line| log.matches(line).count()), [1; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_message_that_waits_behind_a_retry_parks_too() {
    let Some(mut site) = Site::new(Program::Mailer, 1).await else { return };
    let mut replica = site.spawn();
    site.pay(1..2);
    site.until_committed();
    let standby = site.server.standby();
    send(&site.topic, &[event(Kind::Flaky, 0, 0), event(Kind::Booking, 0, 6)]);
    site.assert_booked([0, 1, 6]);

    site.fail_over(standby);
    replica.until("must not repeat");
    site.assert_booked([0, 1]);
    assert_eq!(replica.stop().matches("mailed 6.").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_of_a_lost_message_park_too() {
    let Some(mut site) = Site::new(Program::JobMailer, 1).await else { return };
    let mut replica = site.spawn();
    replica.until("partitions are assigned");
    let standby = site.server.standby();
    site.pay(0..1);
    site.until_committed();
    replica.until_count("mailed ", 2);

    site.fail_over(standby);
    site.pay(1..2);
    replica.until_count("mailed ", 4);
    until("the dead letters", || site.server.count("einmal.queue_dead WHERE queue = 'jobs:mails'") == 2);
    let log = replica.stop();
    let mails = ["mailed sent 0.", "mailed attached 0.", "mailed sent 1.", "mailed attached 1."];
    assert_eq!(mails.map(|line| log.matches(line).count()), [1; 4]);
    assert!(log.contains("before a failover lost its record") && !log.contains("Nothing reads"));

    // An operator can resolve each step, and a plain redrive would find it too.
    let operator = Operator::new(store::postgres(&site.setup.database).await.unwrap());
    for id in ["sent 0", "attached 0"] {
        let key = DedupKey::new(Scope::new("jobs:mails").unwrap(), MessageId::new(id).unwrap());
        let decided =
            complete_step(&operator, &key, "mail", "null", &Actor::new("test", "it was sent")).await;
        assert!(!matches!(decided.unwrap(), Decided::Refused(_)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_message_parks_after_a_deploy_during_the_reread() {
    let Some(mut site) = Site::new(Program::Mailer, 1).await else { return };
    let mut replaced = site.spawn();
    replaced.until("partitions are assigned");
    let standby = site.server.standby();
    send(&site.topic, &[event(Kind::Closing, 0, 0), event(Kind::Booking, 0, 6)]);
    site.until_committed();

    // The lock holds up the reread at the closing.
    site.kill_server();
    standby.promote();
    let blocker = standby.lock("winners").await;
    site.switch_to(standby);
    until("the rewound offset", || site.topic.committed().unwrap() == [0]);
    assert_eq!(replaced.stop().matches("mailed 6.").count(), 1);
    blocker.close().await.unwrap();

    let replica = site.spawn();
    site.until_committed();
    until("the booking", || replica.has_logged("must not repeat") || replica.has_logged("mailed 6."));
    assert!(!replica.stop().contains("mailed 6."));
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_call_finishes_during_a_restart_of_the_server() {
    let Some(site) = Site::new(Program::Mailer, 1).await else { return };
    let mut replica = site.spawn();
    send(&site.topic, &[event(Kind::Slow, 0, 0)]);
    replica.until("mailed 0.");
    site.restart_server();
    until("the end of the call", || replica.has_logged("ran 0.") || replica.has_logged("must not repeat"));
    let log = replica.stop();
    assert!(log.contains("the consumer drains") && !log.contains("must not repeat"));
    assert_eq!(log.matches("mailed 0.").count(), 1);
    site.assert_booked([0]);
}
