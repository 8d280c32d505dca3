//! `einmal collect nats` and `einmal doctor nats`.

use std::process::Command;

use einmal_app::{Nats, Plain, Service};
use einmal_nats::async_nats::{self, HeaderMap, jetstream};
use einmal_nats::{NatsConfig, NatsWorker};
use einmal_services::nats::{Server, program_or_skip};
use einmal_services::wait::until_async;
use tokio_util::sync::CancellationToken;

use super::fixture::{Fixture, assert_fails};
use crate::doctor::{SECRET, doctor};
use crate::harness::{TIMEOUT, id};

const SUBJECT: &str = "dead-letter.orders.billing";

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_of_a_worker_and_a_service_are_collected_and_redriven_once() {
    let Some(program) = program_or_skip() else { return };
    let (server, fixture) = (Server::start(&program, "").unwrap(), Fixture::new().await);
    let url = &*server.address();
    let mut streams = jetstream::new(async_nats::connect(url).await.unwrap());
    streams.set_timeout(TIMEOUT);
    let mut orders = streams.create_stream("orders").await.unwrap();
    let fail = async |number: usize| {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", id(number));
        streams.publish_with_headers("orders", headers, "{}".into()).await.unwrap().await.unwrap();
        until_async("the dead letter", TIMEOUT, async || {
            let stream = streams.get_stream("orders-billing-dead-letter").await;
            stream.is_ok_and(|stream| stream.cached_info().state.messages > number as u64)
        })
        .await;
    };
    let worker =
        NatsWorker::builder(NatsConfig::builder(url, "orders", "billing").declare().build().unwrap());
    let worker = worker.build(fixture.store.clone(), fixture.handler.as_handler()).unwrap();
    let stop = CancellationToken::new();
    let (ended, ()) = tokio::join!(worker.run(stop.clone()), async {
        fail(0).await;
        stop.cancel();
    });
    ended.unwrap();

    // The service has the worker's default scope, and stores its own dead letter as well as publishing it.
    let consumer = Nats::new(url).consumer("orders", "billing").dead_letter_subject(SUBJECT);
    let service =
        Service::builder(fixture.store.clone()).consume(consumer, Plain(fixture.handler.as_handler()));
    let stop = CancellationToken::new();
    let service = tokio::spawn(service.run_until(stop.clone().cancelled_owned()));
    fail(1).await;
    fixture.until_stored(1);
    let collect = |arguments: &[&str]| {
        fixture.einmal(&["collect", "nats"]).args(arguments).env("NATS_URL", url).output().unwrap()
    };
    assert_fails(&collect(&["orders", "--yes"]), 2, "--any-subject");
    assert_eq!(orders.info().await.unwrap().state.consumer_count, 1);
    assert_fails(&collect(&[&url.replace("//", "//hunter2@")]), 2, "subject is missing");
    assert_fails(&collect(&["dead-letter.typo"]), 2, "no stream stores");
    assert_fails(&collect(&["orders", "--any-subject", "--yes"]), 2, "--scope");
    assert_fails(&collect(&[SUBJECT]), 2, "pass --yes");
    let dead_letters = streams.get_stream("orders-billing-dead-letter").await.unwrap();
    assert_eq!(dead_letters.cached_info().state.consumer_count, 0, "created without a confirmation");
    for stored in [1, 0] {
        assert_eq!(fixture.run_json(&["collect", "nats", url, SUBJECT, "--yes"], 0)["stored"], stored);
    }
    fixture.fix_and_redrive(2).await;
    assert_eq!(fixture.handler.only_delivery(0).key().unwrap(), "orders");
    stop.cancel();
    service.await.unwrap().unwrap();
}

#[test]
fn doctor_logs_in_with_flags_or_variables_and_creates_nothing() {
    let Some(program) = program_or_skip() else { return };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{SECRET}\n")).unwrap();
    let path = file.path().to_str().unwrap();
    let names = ["nats", "--stream", "orders", "--consumer", "billing"];
    for (login, flags, variables) in [
        ("token", &["--token-file", path][..], &[("NATS_TOKEN_FILE", path)][..]),
        (
            "user: app, password",
            &["--user", "app", "--password-file", path],
            &[("NATS_USER", "app"), ("NATS_PASSWORD", SECRET)],
        ),
    ] {
        let mut server = Server::start(&program, &format!("authorization {{ {login}: {SECRET} }}")).unwrap();
        let url = &*server.address();
        let variables = [variables, &[("NATS_URL", url)]].concat();
        let run = |more: &[&str], code| doctor(&[&names, more].concat(), &variables, code);
        let report = run(&["--declare-stream", "orders", "--dead-letter-subject", SUBJECT, "--strict"], 1);
        assert!(
            report.contains("retained for 8d") && report.contains("1 with a warning, 0 failed"),
            "{report}"
        );
        run(&[&[url, "--declare-stream", "orders"], flags].concat(), 0);
        assert!(run(&["--declare"], 1).contains("there is no stream"));
        // The variables' secret is not sent to a server that the command line names.
        assert!(run(&[url], 1).contains("authorization"));
        run(&["--user", "app"], 2);
        server.kill();
        run(&[], 4);
    }
}

#[test]
fn inbox_prefix_comes_from_a_flag_or_a_variable() {
    let Some(program) = program_or_skip() else { return };
    let user = r#"{ user: app, password: p, permissions: { subscribe: "_INBOX_app.>" } }"#;
    let server =
        Server::start(&program, &format!("no_auth_user: app\nauthorization {{ users: [{user}] }}")).unwrap();
    let url = ("NATS_URL", &*server.address());
    let names = ["nats", "--stream", "s", "--consumer", "c", "--declare-stream", "s"];
    assert!(doctor(&names, &[url], 1).contains("--inbox-prefix"));
    doctor(&names, &[url, ("NATS_INBOX_PREFIX", "_INBOX_app")], 0);
    doctor(
        &[&names[..], &["--inbox-prefix", "_INBOX_app"]].concat(),
        &[url, ("NATS_INBOX_PREFIX", "other")],
        0,
    );
}

#[test]
fn doctor_trusts_the_given_certificate() {
    let (Some(program), folder) = (program_or_skip(), tempfile::tempdir().unwrap()) else { return };
    let [certificate, key] = ["cert", "key"].map(|name| folder.path().join(name).display().to_string());
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=nats \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false";
    let Ok(made) = Command::new("openssl")
        .args(request.split(' '))
        .args(["-out", &certificate, "-keyout", &key])
        .output()
    else {
        return einmal_services::skip("operating", "openssl", ": install openssl");
    };
    assert!(made.status.success(), "{made:?}");
    // By default, the server ends a handshake after two seconds, which a busy machine can exceed.
    let tls = format!("tls {{ cert_file: {certificate:?}, key_file: {key:?}, timeout: 30 }}");
    let server = Server::start(&program, &tls).unwrap();
    let url = ("NATS_URL", &*server.address().replace("nats:", "tls:"));
    let names = ["nats", "--stream", "s", "--consumer", "c", "--declare-stream", "s"];
    doctor(&names, &[url, ("NATS_CA", &certificate)], 0);
    doctor(&[&names[..], &["--ca-file", &certificate]].concat(), &[url], 0);
    assert!(doctor(&names, &[url], 1).contains("certificate"));
}
