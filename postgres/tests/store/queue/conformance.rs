//! Runs the queue conformance suite against a real server, both directly and through PgBouncer.

mod direct {
    use einmal_services::{Service, address_or_skip};

    einmal_testkit::queue_conformance!(
        {
            let test = std::thread::current().name().unwrap_or("conformance").to_owned();
            if address_or_skip(Service::Postgres, &test).is_none() {
                return;
            }
            crate::common::PostgresHarness::default()
        },
        without = []
    );
}

mod pooled {
    einmal_testkit::queue_conformance!(
        {
            let test = std::thread::current().name().unwrap_or("conformance").to_owned();
            let Some(pooler) = crate::common::pooler::Pooler::start(&test, "").await else { return };
            crate::common::PostgresHarness::behind(pooler)
        },
        without = []
    );
}
