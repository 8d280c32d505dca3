//! Compiles the code in the README and in the pages under `docs`, as doc tests.

/// Compiles the code blocks of Markdown pages as doc tests.
#[cfg(doctest)]
macro_rules! pages {
    ($($name:ident: $path:literal,)*) => {
        $(
            #[doc = include_str!($path)]
            mod $name {}
        )*
    };
}

#[cfg(doctest)]
pages! {
    readme: "../../../README.md",
    index: "../../../docs/README.md",
    tutorial: "../../../docs/tutorial.md",
    your_job: "../../../docs/your-job.md",
    concepts_how_it_works: "../../../docs/concepts/how-it-works.md",
    concepts_guarantees: "../../../docs/concepts/guarantees.md",
    concepts_message_ids: "../../../docs/concepts/message-ids.md",
    concepts_stores: "../../../docs/concepts/stores.md",
    concepts_alternatives: "../../../docs/concepts/alternatives.md",
    guides_handlers: "../../../docs/guides/handlers.md",
    guides_formats: "../../../docs/guides/formats.md",
    guides_errors: "../../../docs/guides/errors.md",
    guides_steps: "../../../docs/guides/steps.md",
    guides_batches: "../../../docs/guides/batches.md",
    guides_kafka: "../../../docs/guides/kafka.md",
    guides_rabbitmq: "../../../docs/guides/rabbitmq.md",
    guides_mqtt: "../../../docs/guides/mqtt.md",
    guides_nats: "../../../docs/guides/nats.md",
    guides_sqs: "../../../docs/guides/sqs.md",
    guides_inbox: "../../../docs/guides/inbox.md",
    guides_outbox: "../../../docs/guides/outbox.md",
    guides_webhooks: "../../../docs/guides/webhooks.md",
    guides_sending_webhooks: "../../../docs/guides/sending-webhooks.md",
    guides_http: "../../../docs/guides/http.md",
    guides_long_operations: "../../../docs/guides/long-operations.md",
    guides_jobs: "../../../docs/guides/jobs.md",
    guides_rebuilding: "../../../docs/guides/rebuilding.md",
    guides_edge: "../../../docs/guides/edge.md",
    guides_own_loop: "../../../docs/guides/own-loop.md",
    guides_core_api: "../../../docs/guides/core-api.md",
    guides_testing: "../../../docs/guides/testing.md",
    guides_existing_application: "../../../docs/guides/existing-application.md",
    guides_service_objects: "../../../docs/guides/service-objects.md",
    guides_other_clients: "../../../docs/guides/other-clients.md",
    operations_checklist: "../../../docs/operations/checklist.md",
    operations_deploying: "../../../docs/operations/deploying.md",
    operations_connecting: "../../../docs/operations/connecting.md",
    operations_monitoring: "../../../docs/operations/monitoring.md",
    operations_runbook: "../../../docs/operations/runbook.md",
    operations_dead_letters: "../../../docs/operations/dead-letters.md",
    operations_erasing: "../../../docs/operations/erasing.md",
    operations_restoring: "../../../docs/operations/restoring.md",
    operations_postgresql: "../../../docs/operations/postgresql.md",
    operations_redis: "../../../docs/operations/redis.md",
    operations_embedded_stores: "../../../docs/operations/embedded-stores.md",
    reference_settings: "../../../docs/reference/settings.md",
    reference_dependencies: "../../../docs/reference/dependencies.md",
    reference_metrics: "../../../docs/reference/metrics.md",
    reference_dead_letter_headers: "../../../docs/reference/dead-letter-headers.md",
    reference_webhook_providers: "../../../docs/reference/webhook-providers.md",
    reference_managed_services: "../../../docs/reference/managed-services.md",
    reference_performance: "../../../docs/reference/performance.md",
    reference_sizing: "../../../docs/reference/sizing.md",
    reference_platforms: "../../../docs/reference/platforms.md",
    reference_fault_tests: "../../../docs/reference/fault-tests.md",
    reference_glossary: "../../../docs/reference/glossary.md",
    reference_upgrading: "../../../docs/reference/upgrading.md",
    extending_broker_adapter: "../../../docs/extending/broker-adapter.md",
    extending_store: "../../../docs/extending/store.md",
}
