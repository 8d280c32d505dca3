//! Connection settings from environment variables.

use einmal::MemoryStore;
use einmal_app::{Kafka, Nats, Plain, RabbitMq, Service};

use crate::common::forward;

const SECRET: &str = "hunter2";
const BROKERS: (&str, &str) = ("KAFKA_BROKERS", "a:9092");
/// Any readable file will do, because no client is started.
const TOKEN: (&str, &str) = ("KAFKA_SASL_TOKEN_FILE", "Cargo.toml");

#[test]
fn each_spelling_of_the_brokers_is_read_and_an_empty_variable_is_ignored() {
    for name in ["KAFKA_BROKERS", "KAFKA_BOOTSTRAP_SERVERS", "EINMAL_KAFKA_BROKERS"] {
        let kafka = Kafka::from_vars([("KAFKA_BROKERS", " "), (name, "a:9092\n")]).unwrap();
        assert!(format!("{kafka:?}").contains("\"a:9092\""), "{kafka:?}");
    }
    assert!(Kafka::from_vars([BROKERS, ("KAFKA_BOOTSTRAP_SERVERS", "a:9092")]).is_ok());
}

#[test]
fn kafka_variable_that_is_missing_or_conflicts_is_named_without_its_value() {
    let (user, password) = (("KAFKA_USERNAME", "app"), ("KAFKA_SASL_PASSWORD", SECRET));
    let protocol = ("KAFKA_SECURITY_PROTOCOL", "SASL_PLAINTEXT");
    for (variables, expected) in [
        (&[][..], "KAFKA_BROKERS must be set to the brokers' addresses"),
        (
            &[BROKERS, ("EINMAL_KAFKA_BROKERS", "b:9092")],
            "KAFKA_BROKERS and EINMAL_KAFKA_BROKERS have different",
        ),
        (&[BROKERS, user], "KAFKA_SASL_PASSWORD must be set because KAFKA_USERNAME is set"),
        (&[BROKERS, password], "KAFKA_SASL_USERNAME must be set because KAFKA_SASL_PASSWORD is set"),
        (&[BROKERS, user, password], "KAFKA_SECURITY_PROTOCOL must be set to SASL_SSL"),
        (&[BROKERS, user, password, protocol], "KAFKA_SASL_MECHANISM must be set to PLAIN"),
        (
            &[BROKERS, password, ("KAFKA_PASSWORD_FILE", "x")],
            "KAFKA_SASL_PASSWORD and KAFKA_PASSWORD_FILE are both",
        ),
        (&[BROKERS, ("KAFKA_PASSWORD_FILE", SECRET)], "KAFKA_PASSWORD_FILE must name a readable file"),
        (&[BROKERS, ("KAFKA_SASL_TOKEN_FILE", SECRET)], "KAFKA_SASL_TOKEN_FILE must name a readable file"),
        (&[BROKERS, password, TOKEN], "KAFKA_SASL_PASSWORD and KAFKA_SASL_TOKEN_FILE are both"),
        (&[BROKERS, TOKEN], "KAFKA_SECURITY_PROTOCOL must be set to SASL_SSL"),
        (&[BROKERS, ("KAFKA_SSL_CA_LOCATION", "ca.pem")], "KAFKA_SECURITY_PROTOCOL must be set to SSL"),
    ] {
        let error = Kafka::from_vars(variables.iter().copied()).unwrap_err().to_string();
        assert!(error.starts_with(expected) && !error.contains(SECRET), "{error}");
    }
    let kafka =
        Kafka::from_vars([BROKERS, user, password, protocol, ("KAFKA_SASL_MECHANISMS", "PLAIN")]).unwrap();
    assert!(
        !format!("{kafka:?} {:?} {:?}", kafka.topic("t"), kafka.destination_builder("t")).contains(SECRET)
    );
}

#[tokio::test]
async fn token_file_reaches_consumers_and_destinations() {
    // Only a client that was given the token provider objects to another mechanism.
    let variables = [("KAFKA_BROKERS", ","), TOKEN, ("KAFKA_SECURITY_PROTOCOL", "SASL_PLAINTEXT")];
    let kafka = Kafka::from_vars(variables).unwrap().set("sasl.mechanism", "PLAIN");
    let service =
        Service::builder(MemoryStore::default()).consume(kafka.topic("t").group("g"), Plain(forward));
    for error in
        [kafka.destination("t").unwrap_err().to_string(), format!("{:?}", service.run().await.unwrap_err())]
    {
        assert!(error.contains("token_provider has no effect"), "{error}");
    }
}

#[test]
fn variables_override_the_properties_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let properties = ("KAFKA_PROPERTIES_FILE", file.path().to_str().unwrap());
    std::fs::write(&file, "# The cluster\nbootstrap.servers = file:9092\n").unwrap();
    assert!(format!("{:?}", Kafka::from_vars([properties]).unwrap()).contains("file:9092"));
    assert!(format!("{:?}", Kafka::from_vars([properties, BROKERS]).unwrap()).contains("a:9092"));
    std::fs::write(&file, format!("a=b\n{SECRET}")).unwrap();
    let error = Kafka::from_vars([properties]).unwrap_err().to_string();
    assert_eq!(error, "KAFKA_PROPERTIES_FILE names a file whose line 2 is not `name=value`");
}

#[test]
fn rabbitmq_variable_that_is_missing_or_conflicts_is_named_without_its_value() {
    let (url, host) = (("AMQP_URL", "amqp://app:hunter2@a"), ("RABBITMQ_HOST", "a"));
    for (variables, expected) in [
        (&[][..], "AMQP_URL must be set to the broker's address"),
        (&[url, ("RABBITMQ_URL", "amqp://b")], "AMQP_URL and RABBITMQ_URL have different values"),
        (&[url, host], "AMQP_URL and RABBITMQ_HOST are both set"),
        (&[host, ("RABBITMQ_PORT", "x")], "RABBITMQ_PORT must be a port number"),
        (&[url, ("RABBITMQ_SSL_CERTFILE", "c.pem")], "RABBITMQ_SSL_KEYFILE must be set because"),
    ] {
        let error = RabbitMq::from_vars(variables.iter().copied()).unwrap_err().to_string();
        assert!(error.starts_with(expected) && !error.contains(SECRET), "{error}");
    }
    assert!(!format!("{:?}", RabbitMq::from_vars([url]).unwrap()).contains(SECRET));
    let in_kubernetes = RabbitMq::from_vars([host, ("RABBITMQ_PORT", "tcp://10.0.0.1:5672")]).unwrap();
    assert!(in_kubernetes.destination("orders").is_ok());
}

#[test]
fn nats_variable_that_is_missing_or_conflicts_is_named_without_its_value() {
    let (url, token) = (("NATS_URL", "nats://app:hunter2@a"), ("NATS_TOKEN", SECRET));
    for (variables, expected) in [
        (&[][..], "NATS_URL must be set to the server's address"),
        (&[url, ("NATS_URL_FILE", "x")], "NATS_URL and NATS_URL_FILE are both set"),
        (&[url, ("NATS_USER", "app")], "NATS_PASSWORD must be set because NATS_USER"),
        (&[url, ("NATS_PASSWORD", SECRET)], "NATS_USER must be set because NATS_PASSWORD"),
        (&[url, token, ("NATS_CREDS", "Cargo.toml")], "NATS_TOKEN and NATS_CREDS are both set"),
        (&[url, ("NATS_NKEY", SECRET)], "NATS_NKEY must name a readable file"),
        (&[url, ("NATS_CERT", "c.pem")], "NATS_KEY must be set because NATS_CERT"),
    ] {
        let error = Nats::from_vars(variables.iter().copied()).unwrap_err().to_string();
        assert!(error.starts_with(expected) && !error.contains(SECRET), "{error}");
    }
    let nats = Nats::from_vars([url, token]).unwrap();
    assert!(!format!("{nats:?} {:?}", nats.destination_builder("s")).contains(SECRET));
}
