//! What the example workers share, whatever their broker. The programs are in `src/bin`, `amqp_worker` and `orders`.
//!
//! In reading order: `handler` (the effect), `settings` and `session` (the worker's surroundings), `ledger` (a file that
//! is durable before a handler returns), `metrics`, `signals`, `progress` and `report` (what people see), `produce` and
//! `stream` (the payments), `accounts` (what the inbox left).
//!
//! The code in the README and in the pages under `docs` is compiled here too, as doc tests.
#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "for the programs beside it, and nobody else"
)]

pub mod accounts;
pub mod handler;
pub mod launch;
pub mod ledger;
pub mod progress;
pub mod metrics;
pub mod produce;
pub mod report;
pub mod session;
pub mod settings;
pub mod signals;
pub mod stream;

/// Compiles the code of pages.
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
    readme: "../../README.md",
    accept_first: "../../docs/accept-first.md",
    batches: "../../docs/batches.md",
    choosing_a_store: "../../docs/choosing-a-store.md",
    connecting: "../../docs/connecting.md",
    deploying: "../../docs/deploying.md",
    edge: "../../docs/edge.md",
    glossary: "../../docs/glossary.md",
    guarantees: "../../docs/guarantees.md",
    handlers: "../../docs/handlers.md",
    http: "../../docs/http.md",
    jobs: "../../docs/jobs.md",
    kafka: "../../docs/kafka.md",
    message_ids: "../../docs/message-ids.md",
    migrating: "../../docs/migrating.md",
    operating: "../../docs/operating.md",
    performance: "../../docs/performance.md",
    postgresql: "../../docs/postgresql.md",
    rabbitmq: "../../docs/rabbitmq.md",
    redis_page: "../../docs/redis.md",
    rolling_out: "../../docs/rolling-out.md",
    running: "../../docs/running.md",
    sending: "../../docs/sending.md",
    testing: "../../docs/testing.md",
    upgrading: "../../docs/upgrading.md",
    webhooks: "../../docs/webhooks.md",
}
