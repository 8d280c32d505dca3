//! Checks every default in the tables of the settings page against the code. A row that is neither checked here nor
//! listed in [`UNCHECKED`] fails the test. The page of questions repeats a few defaults, which are checked too.

mod page;
mod values;

use einmal::__private::defaults::RETRY_DEADLINE;
use einmal::outbox::Outbox;
use einmal::relay::{DeliveryPolicy, Destination};
use einmal::worker::DurableRetries;
use einmal::{FjallConfig, InboxMode, MemoryStore, Mode, Policy, SledConfig};
use einmal_amqp::AmqpConfig;
use einmal_app::{Bytes, Consumer, Jobs, Service, handler};
use einmal_http::webhook::WebhookDestination;
use einmal_http::{Accept, IdempotencyLayer, IdempotencyLayerBuilder};
use einmal_kafka::KafkaConfig;
use einmal_mqtt::MqttDestination;
use einmal_nats::NatsConfig;
use einmal_postgres::PostgresConfig;
use einmal_redis::RedisConfig;
use einmal_sqs::{SqsConfig, SqsDestination};

use self::page::Page;
use self::values::{Fields, count, delays, either, size, time};

/// The tables and rows whose defaults no configuration shows.
const UNCHECKED: &[(&str, &str)] = &[
    // Each kind of source chooses these.
    ("Services and consumers", "scope"),
    ("Services and consumers", "order_by_key"),
    // These are derived at startup from the platform, the store or the server.
    ("Services and consumers", "Service::shutdown_delay"),
    ("Services and consumers", "durable_retries"),
    ("Services and consumers", "circuit_breaker"),
    ("Method of DurableRetries", "dead_letter_holds_key"),
    ("Method of DurableRetries", "limit"),
    ("RedisConfig", "placement"),
    ("NATS", "ack_wait"),
    ("SQS", "visibility_timeout"),
];

/// Configurations need an address, but nothing here connects.
const ADDRESS: &str = "127.0.0.1:1";

#[tokio::test]
async fn every_default_matches_the_code() {
    let mut page = Page::parse(&super::read(&super::root().join("docs/reference/settings.md")));
    consumers(&mut page).await;
    retries(&mut page);
    kafka(&mut page);
    other_brokers(&mut page);
    embedded_stores(&mut page);
    shared_stores(&mut page);
    deliveries(&mut page);
    queues(&mut page);
    routes(&mut page);
    long_operations(&mut page);
    let problems = page.problems(UNCHECKED);
    assert!(problems.is_empty(), "docs/reference/settings.md:\n{}", problems.join("\n"));
}

#[tokio::test]
async fn defaults_on_the_page_of_questions_match_the_code() {
    let policy = Policy::default();
    let worker = worker_in_service().await.get("chosen");
    let expected = [
        vec![time(policy.time_limit()), worker.get("choices").time("drain"), kafka_config().time("drain")],
        vec![time(RETRY_DEADLINE), time(policy.max_age())],
        vec![],
        vec![kafka_config().text("auto.offset.reset")],
        vec![worker.text("rate").to_lowercase()],
    ];
    assert_eq!(crate::your_job::defaults(), expected);
}

/// Returns the settings that a starting service gives to a consumer's worker.
async fn worker_in_service() -> Fields {
    async fn ignore(_: Bytes) {}
    let store = MemoryStore::default();
    let jobs = Jobs::builder(store.clone(), "jobs").build().unwrap();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let consumer = Consumer::jobs(&jobs).configure(|builder| {
        sender.send(Fields::of(&builder)).unwrap();
        builder
    });
    tokio::select! {
        result = Service::builder(store).consume(consumer, handler(ignore)).run() => panic!("{result:?}"),
        fields = receiver => fields.unwrap(),
    }
}

async fn consumers(page: &mut Page) {
    let service = Fields::of(&Service::builder(MemoryStore::default()));
    let worker = worker_in_service().await.get("chosen");
    let config = worker.get("worker");
    page.table("Services and consumers")
        .row("format", worker.text("decoder"))
        .row("concurrency", config.count("handlers"))
        .row("limits.deliveries", config.count("deliveries"))
        .row("limits.bytes", config.size("bytes"))
        .row("limits.waiting", config.count("waiting"))
        .row("rate_limit", worker.text("rate"))
        .row("mode", format!("{:?}", Mode::default()))
        .row("inbox_mode", format!("{:?}", InboxMode::default()))
        .row("drain", worker.get("choices").time("drain"))
        .row("Service::shutdown_timeout", service.time("shutdown_timeout"))
        .row_start("WorkerBuilder::stalled_after", config.time("stalled_after") + ", or");
}

fn retries(page: &mut Page) {
    let policy = Policy::default();
    let rules = policy.rules();
    page.table("Retries and retention")
        .row("retention", time(rules.retention))
        .row("time_limit", time(policy.time_limit()))
        .row("max_attempts", rules.max_failures)
        .row("max_crashes", rules.max_crashes)
        .row("backoff", delays(policy.backoff()))
        .row("max_age", format!("{}; snoozes: {}", time(RETRY_DEADLINE), time(policy.max_age())))
        .row("lease", time(rules.lease))
        .row("key_lifetime", time(policy.key_lifetime()))
        .row("max_wait", time(policy.max_wait()))
        .row("batch", format!("{}, {}", count(policy.batch().0), time(policy.batch().1)))
        .row("shared_tx", count(policy.shared_tx()))
        .row("pipeline", count(policy.pipeline()))
        .row("max_result", size(policy.max_result()))
        .row_start("on_unknown", format!("{:?}, or", policy.on_unknown()))
        .row("on_late", format!("{:?}", policy.on_late()))
        .row("on_expired", format!("{:?}", policy.on_expired()));

    let durable = Fields::of(&DurableRetries::default());
    page.table("Method of DurableRetries").row("overtake", durable.switch("overtake"));
}

fn kafka_config() -> Fields {
    let mut client = rdkafka::ClientConfig::new();
    client.set("bootstrap.servers", ADDRESS).set("group.id", "ledger");
    Fields::of(&KafkaConfig::builder(client).topics(["payments"]).build().unwrap())
}

fn kafka(page: &mut Page) {
    let config = kafka_config();
    page.table("Kafka")
        .row("drain", config.time("drain"))
        .row("commit_every", config.time("commit_every"))
        .row("max_span", config.count("max_span"));
    for property in page.settings("Property") {
        page.table("Property").row(&property, config.text(&property));
    }
}

fn sqs_client() -> einmal_sqs::aws_sdk_sqs::Client {
    einmal_services::sqs::client(&format!("http://{ADDRESS}"))
}

fn other_brokers(page: &mut Page) {
    let amqp = Fields::of(&AmqpConfig::builder(format!("amqp://{ADDRESS}"), "payments").build().unwrap());
    page.table("RabbitMQ")
        .row("prefetch", amqp.count("prefetch"))
        .row("consumer_timeout", amqp.time("consumer_timeout"))
        .row("declare", amqp.switch("queues"))
        .row("delays", amqp.switch("delays"))
        .row("order_key", amqp.text("order_key"))
        .row("replies", amqp.switch("replies"));

    let nats = Fields::of(&NatsConfig::builder(ADDRESS, "payments", "ledger"));
    page.table("NATS")
        .row("declare, declare_stream", nats.switch("declares"))
        .row("declare, declare_stream", nats.switch("stream_subjects"))
        .row("filter", nats.text("filter"));

    let sqs = Fields::of(&SqsConfig::builder(sqs_client(), "payments"));
    page.table("SQS")
        .row("wait_time", sqs.time("wait_time"))
        .row("unwrap_envelopes", sqs.switch("unwrap_envelopes"));
}

fn embedded_stores(page: &mut Page) {
    for config in [Fields::of(&SledConfig::builder("store")), Fields::of(&FjallConfig::builder("store"))] {
        let is_unlimited = config.text("max_keys") == usize::MAX.to_string();
        page.table("SledConfig, FjallConfig")
            .row("max_keys", either(is_unlimited, "No limit", "A limit"))
            .row_start("max_bytes", config.size("max_bytes") + ";")
            .row("max_value", config.size("max_value"))
            .row("count_downtime", config.switch("count_downtime"))
            .row("watch_free_space", config.switch("watch_free_space"))
            .row("cache_bytes", config.size("cache_bytes"))
            .row("commit_interval", config.time("commit_interval"))
            .row("durability", config.text("durability"));
    }
}

fn shared_stores(page: &mut Page) {
    let postgres = Fields::of(&PostgresConfig::new(format!("postgres://app@{ADDRESS}/shop")).unwrap());
    let prefix = postgres.text("prefix");
    page.table("PostgresConfig")
        .row("max_keys", postgres.count("keys"))
        .row("max_value", postgres.size("result_bytes"))
        .row("store_connections", postgres.count("store_connections"))
        .row("tx_connections", postgres.count("tx_connections"))
        .row("timeout", postgres.time("timeout"))
        .row("isolation", postgres.text("isolation"))
        .row("durable_claims", postgres.switch("durable_claims"))
        .row(
            "schema, prefix",
            format!("{}, {}", postgres.text("schema"), either(prefix.is_empty(), "none", &prefix)),
        )
        .row("pooler", either(postgres.is_on("pooler"), "On", "Detected"));

    let redis = Fields::of(&RedisConfig::new(format!("redis://{ADDRESS}")).unwrap());
    page.table("RedisConfig")
        .row("prefix", redis.text("prefix"))
        .row("max_value", redis.size("max_value"))
        .row("wait_for_disk", redis.switch("wait_for_disk"))
        .row("wait_for_replicas", redis.count("wait_for_replicas"))
        .row("must_exist", redis.switch("must_exist"))
        .row("timeout", redis.time("timeout"));
}

fn deliveries(page: &mut Page) {
    let sqs = SqsDestination::queue(sqs_client(), "receipts").build().unwrap().policy();
    let mqtt = MqttDestination::topic(format!("mqtt://{ADDRESS}"), "receipts").build().unwrap().policy();
    let (broker, webhook) = (DeliveryPolicy::default(), WebhookDestination::POLICY);
    let endpoints = WebhookDestination::ENDPOINTS_POLICY;
    page.table("Brokers")
        .row("at_once", format!("{}; SQS: {}; MQTT: {}", count(broker.at_once), sqs.at_once, mqtt.at_once));
    page.table("Webhooks")
        .row("at_once", format!("{}; customer endpoints: {}", webhook.at_once, endpoints.at_once));
    let holds_key = |policy: DeliveryPolicy| either(policy.dead_letter_holds_key, "On", "Off");
    for policy in [broker, sqs, mqtt] {
        page.table("Brokers").row("dead_letter_holds_key", holds_key(policy));
    }
    let webhooks = format!("{}; customer endpoints: {}", holds_key(webhook), holds_key(endpoints));
    page.table("Webhooks").row("dead_letter_holds_key", webhooks);

    for (column, policy) in [
        ("Brokers", broker),
        ("Brokers", sqs),
        ("Brokers", mqtt),
        ("Webhooks", webhook),
        ("Webhooks", endpoints),
    ] {
        let attempts = policy.max_attempts;
        page.table(column)
            .row("time_limit", time(policy.time_limit))
            .row("max_attempts", either(attempts == u32::MAX, "Unlimited", &attempts.to_string()))
            .row("max_age", time(policy.__private_default_max_age))
            .row("backoff", delays(policy.backoff))
            .row("stalled_after", policy.stalled_after.map_or_else(|| "None".to_owned(), time));
    }
}

fn queues(page: &mut Page) {
    let outbox = Fields::of(&Outbox::new(["receipts"]));
    page.table("Outbox and jobs")
        .row("Outbox::destination", outbox.bound("destinations"))
        .row("JobsBuilder::bound", Fields::of(&Jobs::builder(MemoryStore::default(), "jobs")).bound("bound"))
        .row("Outbox::total", outbox.bound("total"));
}

fn route_builder() -> IdempotencyLayerBuilder {
    IdempotencyLayer::builder(MemoryStore::default()).add_outbox(Some(&Outbox::new(["receipts"])))
}

fn route_in_service() -> Fields {
    Fields::of(&route_builder().unscoped().build().unwrap())
}

fn routes(page: &mut Page) {
    let layer = route_in_service();
    let fingerprint = layer.get("fingerprint");
    let is_complete = ["method", "path", "query"].iter().all(|part| fingerprint.is_on(part))
        && fingerprint.text("body") == "Bytes";
    page.table("Api::configure")
        .row("scope", either(route_builder().build().is_err(), "Required", "Optional"))
        .row("responses", layer.text("responses"))
        .row("on_error_response", layer.text("on_error_response"))
        .row("retention", layer.time("retention"))
        .row("key_lifetime", layer.time("key_lifetime"))
        .row("methods", layer.text("methods"))
        .row_start("missing_header", layer.text("missing_header") + " (")
        .row_start("in_flight", layer.text("in_flight") + " (")
        .row("fingerprint", either(is_complete, "Method, path, query, body", &layer.text("fingerprint")))
        .row_start("on_store_error", layer.text("on_store_error") + " (")
        .row("max_request_body", layer.size("max_request_body"))
        .row("max_response_body", layer.size("max_response_body"))
        .row("max_response_time", layer.time("max_response_time"))
        .row("max_running, max_waiting", layer.count("max_running"))
        .row("max_running, max_waiting", layer.count("max_waiting"));
}

fn long_operations(page: &mut Page) {
    let accept = Fields::of(&Accept::new("exports", "/operations").in_service());
    page.table("Accept")
        .row("respond", accept.text("respond"))
        .row("retry_after", accept.time("retry_after"))
        .row("time_limit", accept.time("time_limit"))
        .row("limits", accept.count("handlers") + " handlers")
        .row("bound", accept.bound("bound"));
}
