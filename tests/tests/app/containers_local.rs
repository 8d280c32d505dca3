//! Runs the bodies of the tests in `containers.rs` on the shared servers. That file is for users to copy, so it can't
//! use the test helpers itself.

use einmal_services::images::Image;
use einmal_services::{Service, address_or_skip};

use crate::containers::{skip_duplicate_on_kafka, skip_duplicate_on_rabbitmq};

fn unique_name() -> String {
    format!("payments-{:x}", rand::random::<u64>())
}

#[tokio::test]
async fn kafka_worker_skips_a_duplicate() {
    let Some(brokers) = address_or_skip(Service::Kafka, "kafka_worker_skips_a_duplicate") else { return };
    skip_duplicate_on_kafka(&brokers, &unique_name()).await.unwrap();
}

#[tokio::test]
async fn rabbitmq_worker_skips_a_duplicate() {
    let Some(url) = address_or_skip(Service::RabbitMq, "rabbitmq_worker_skips_a_duplicate") else { return };
    skip_duplicate_on_rabbitmq(&url, &unique_name()).await.unwrap();
}

#[test]
fn copyable_test_uses_the_images_of_the_shared_servers() {
    for service in [Service::Kafka, Service::RabbitMq] {
        let image = Image::for_service(service).unwrap();
        let expected = format!("GenericImage::new({:?}, {:?})", image.name, image.tag);
        assert!(include_str!("containers.rs").contains(&expected), "containers.rs lacks `{expected}`");
    }
}
