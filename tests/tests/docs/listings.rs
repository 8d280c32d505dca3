//! Checks that the listings which readers copy are the code that the tests run.

mod http_call;

use crate::{read, root};

/// Returns a file without its header and without `pub(crate)`, which a listing does not need.
fn code(path: &str) -> String {
    let source = read(&root().join(path));
    let lines = source.lines().skip_while(|line| line.starts_with("//!") || line.is_empty());
    lines.map(|line| line.replace("pub(crate) ", "") + "\n").collect()
}

#[test]
fn guides_show_the_tested_code() {
    let example = code("examples/service_objects/src/main.rs");
    let handler = &example[example.find("#[derive").unwrap()..example.find("\n#[tokio::main]").unwrap()];
    for (guide, listing) in [
        ("batches", code("tests/tests/app/key_fairness/sorted_locks.rs")),
        ("edge", code("tests/tests/app/station/listing.rs")),
        ("errors", code("tests/tests/docs/listings/http_call.rs")),
        ("jobs", code("tests/tests/app/job_patterns/parts.rs")),
        ("jobs", code("tests/tests/app/job_patterns/chain.rs")),
        ("testing", code("tests/clients/tests/clients/inbox/outage_test.rs")),
        ("other-clients", code("tests/clients/tests/clients/inbox/tx_pool.rs")),
        ("other-clients", code("examples/tests/own_delivery/listing.rs")),
        ("../operations/postgresql", code("tests/clients/tests/clients/inbox/pool_options.rs")),
        ("../operations/postgresql", code("tests/tests/app/postgres/own_schema.rs")),
        ("service-objects", code("examples/service_objects/src/services.rs") + "\n" + handler),
    ] {
        let page = read(&root().join(format!("docs/guides/{guide}.md")));
        assert!(page.contains(&format!("{listing}```")), "{guide}.md lacks:\n{listing}");
    }
}

#[test]
fn http_guides_show_the_tested_scope_function() {
    let source = code("app/tests/app_service/api/caller.rs");
    let function = source.split_once("\n\n").unwrap().1;
    for guide in ["http", "long-operations"] {
        let page = read(&root().join(format!("docs/guides/{guide}.md")));
        assert!(page.contains(function), "{guide}.md lacks:\n{function}");
    }
}

#[tokio::test]
async fn http_listing_treats_a_refused_connection_as_unavailable() {
    // The socket reserves its port, but does not listen.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("http://{}/charges", socket.local_addr().unwrap());
    let failure = http_call::call(http_call::client().unwrap().post(url)).await.unwrap_err();
    assert!(format!("{failure:?}").contains("kind: Unavailable"), "{failure:?}");
}
