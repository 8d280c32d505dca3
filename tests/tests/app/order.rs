//! The one rule for order on real brokers: the messages of a key take effect in order, through retries, dead letters,
//! crashes and deploys. A message is `{"id": number, "key": …}`, and its number is its place in the order.

mod at_broker;
mod delivery_limit;
mod followed_rabbitmq;
mod keyless;
mod offloaded;
mod promise;
mod readers;
mod replica;
mod rig;

/// Defines one test of `$test` for each of these brokers.
macro_rules! on_brokers {
    ($test:ident: $($name:ident = $kind:ident),+) => {
        mod $test {$(
            #[tokio::test]
            async fn $name() {
                Box::pin(super::$test(crate::order::rig::Kind::$kind)).await;
            }
        )+}
    };
    ($test:ident) => {
        crate::order::on_brokers!($test: kafka = Kafka, rabbitmq = RabbitMq, nats = Nats);
    };
}
use on_brokers;
