//! Queues that were made by others, and not as the worker relies on.

use std::time::Duration;

use einmal::{MemoryStore, Policy};
use einmal_amqp::{AmqpConfig, AmqpWorker};
use einmal_services::{Service, address_or_skip};
use einmal_tests::amqp::declare;
use einmal_tests::logs::Logs;
use einmal_tests::running::{Running, Runs, until};
use lapin::types::{AMQPValue, FieldTable};

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

/// Arguments of a queue.
type Arguments<'a> = &'a [(&'a str, AMQPValue)];

/// What the worker warns of when it looks at a queue of these arguments.
async fn warnings(address: &str, arguments: Arguments<'_>, letters: bool) -> Vec<String> {
    let logs = Logs::keep();
    // Short: the broker cuts its words off.
    let queue = format!("q-{:08x}", rand::random::<u32>());
    let table = |arguments: Arguments<'_>| {
        let mut table = FieldTable::default();
        for (name, value) in arguments {
            table.insert((*name).into(), value.clone());
        }
        table
    };
    declare(address, &queue, table(arguments)).await.unwrap();
    if letters {
        declare(address, &format!("{queue}.dead-letter"), FieldTable::default()).await.unwrap();
    }
    let policy = Policy::builder().max_run(Duration::from_secs(60)).build().unwrap();
    let config = AmqpConfig::builder(address, &queue).build().unwrap();
    let worker = AmqpWorker::builder(config).policy(policy);
    let running = Running::start(worker.build(MemoryStore::default(), Runs::default().counter()).unwrap());
    let looked = until("the look", || Ok(!logs.lines(&[&queue, "looked at the queue"]).is_empty())).await;
    looked.unwrap_or_else(|error| panic!("{error:#}: {:#?}", logs.lines(&["einmal_amqp", &queue])));
    running.stop().await.unwrap();
    logs.lines(&["WARN", &queue])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_that_is_not_as_the_worker_relies_on_is_warned_of_and_a_good_one_is_not() {
    let test = "a_queue_that_is_not_as_the_worker_relies_on_is_warned_of_and_a_good_one_is_not";
    let Some(address) = address_or_skip(Service::RabbitMq, test) else { return };
    let quorum = || ("x-queue-type", text("quorum"));
    let exchange = || ("x-dead-letter-exchange", text("dead"));
    let limit = |limit| ("x-delivery-limit", AMQPValue::LongLongInt(limit));
    let ttl = || ("x-message-ttl", AMQPValue::LongInt(60_000));

    let good: [Arguments<'_>; 4] = [
        &[],
        &[quorum()],
        &[
            quorum(),
            exchange(),
            limit(5),
            ("x-overflow", text("reject-publish")),
            ("x-single-active-consumer", AMQPValue::Boolean(true)),
        ],
        &[
            exchange(),
            ttl(),
            ("x-max-length", AMQPValue::LongInt(7)),
            ("x-max-priority", AMQPValue::LongInt(3)),
        ],
    ];
    for arguments in good {
        assert_eq!(warnings(&address, arguments, true).await, Vec::<String>::new(), "{arguments:?}");
    }
    let bad: [(Arguments<'_>, bool, &str); 4] = [
        (&[quorum(), exchange(), limit(4)], true, "gives a message up after 4 returns"),
        (&[quorum(), limit(20)], true, "deletes what it gives up by x-delivery-limit"),
        (&[ttl()], true, "deletes what it gives up by x-message-ttl"),
        (&[], false, "for dead letters is not there"),
    ];
    for (arguments, letters, wanted) in bad {
        let warnings = warnings(&address, arguments, letters).await;
        assert!(
            warnings.len() == 1 && warnings.iter().all(|line| line.contains(wanted)),
            "{arguments:?}: {warnings:?}"
        );
    }
}

/// What the look relies on, should the queue be deleted under it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_queue_is_made_by_asking_for_its_arguments() {
    let test = "no_queue_is_made_by_asking_for_its_arguments";
    let Some(address) = address_or_skip(Service::RabbitMq, test) else { return };
    for kind in ["classic", "quorum", "stream"] {
        let queue = format!("none-{:08x}", rand::random::<u32>());
        let mut table = FieldTable::default();
        table.insert("x-queue-type".into(), text(kind));
        table.insert("x-max-age".into(), text("1einmal"));
        let refused = declare(&address, &queue, table).await.unwrap_err();
        assert!(refused.to_string().contains("invalid arg 'x-max-age'"), "{kind}: {refused}");
    }
}
