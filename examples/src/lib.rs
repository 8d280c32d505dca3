//! The broker-independent code that the example workers share. The programs are in `src/bin`, `amqp_worker` and
//! `orders`.
//!
//! - Booking payments: start reading at `handler`, which writes to a file (`ledger`) or to the store (`accounts`).
//! - Configuring and running a worker: `settings` and `session`.
//! - Signals, monitoring and output: `signals`, `metrics`, `progress` and `report`.
//! - Generating payments: `produce` and `stream`.
//! - Starting the examples that live in other packages: `launch`.
//!
//! The code in the README and in the pages under `docs` is compiled here too, as doc tests.
#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "only the example programs use this library"
)]

pub mod accounts;
pub mod handler;
pub mod launch;
pub mod ledger;
pub mod metrics;
pub mod produce;
pub mod progress;
pub mod report;
pub mod session;
pub mod settings;
#[path = "../edge/src/signals.rs"]
pub mod signals;
pub mod stream;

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
    readme: "../../README.md",
    accept_first: "../../docs/accept-first.md",
    batches: "../../docs/batches.md",
    choosing_a_store: "../../docs/choosing-a-store.md",
    connecting: "../../docs/connecting.md",
    deploying: "../../docs/deploying.md",
    edge: "../../docs/edge.md",
    flow_control: "../../docs/flow-control.md",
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
    service: "../../docs/service.md",
    testing: "../../docs/testing.md",
    upgrading: "../../docs/upgrading.md",
    webhooks: "../../docs/webhooks.md",
}
