//! Checks that each Cargo feature enables its settings, and that `KafkaConfig` rejects exactly the settings that this
//! build of librdkafka rejects.

#![allow(clippy::unwrap_used, reason = "tests report errors by panicking")]

use einmal_kafka::KafkaConfig;
use rdkafka::ClientConfig;
use rdkafka::producer::BaseProducer;

#[test]
fn setting_that_needs_a_feature_is_accepted_only_with_it() {
    let (tls, sasl, zstd) = (cfg!(feature = "tls"), cfg!(feature = "sasl"), cfg!(feature = "zstd"));
    for (settings, is_enabled) in [
        ([("security.protocol", "sasl_plaintext"), ("sasl.mechanism", "PLAIN")], true),
        ([("security.protocol", "sasl_ssl"), ("sasl.mechanism", "SCRAM-SHA-512")], tls && sasl),
        ([("compression.codec", "zstd"), ("security.protocol", "plaintext")], zstd),
        ([("ssl.endpoint.identification.algorithm", "none"), ("security.protocol", "ssl")], tls),
    ] {
        let mut client = ClientConfig::new();
        client.set("bootstrap.servers", "localhost:1").set("group.id", "features");
        client.set("sasl.username", "u").set("sasl.password", "p");
        for (field, value) in settings {
            client.set(field, value);
        }
        // Another crate in the build can enable a librdkafka feature too.
        let is_accepted = client.create::<BaseProducer>().is_ok();
        assert!(is_accepted || !is_enabled, "{settings:?}");
        let built = KafkaConfig::builder(client).topics(["payments"]).build();
        assert_eq!(built.is_ok(), is_accepted, "{settings:?}: {built:?}");
    }
}

#[cfg(not(feature = "zstd"))]
mod without_zstd;
