//! Logins, permissions and TLS.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use einmal::__private::rustls_config::{UnusableRoot, client_config};
use einmal::Policy;
use einmal::check::{Finding, Severity};
use einmal_nats::{
    NatsConfig, NatsConfigBuilder, NatsConnection, NatsDestination, NatsWorker, Password, Tls, check,
};
use einmal_services::certificates::{Certificates, Renewal};
use einmal_services::wait::{until, until_async};
use einmal_test_support::logs::Logs;
use einmal_tests::kafka_secure::SecureListeners;
use einmal_tests::running::{Running, Runs, WAIT_TIMEOUT};
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::broker_support::relay::{TestRelay, message, single_attempt};
use crate::fixture::{Nats, server, start, until_healthy};

fn config(connection: impl Into<NatsConnection>) -> NatsConfigBuilder {
    NatsConfig::builder(connection, "orders", "billing").declare_stream(["orders.>"]).fail_on_refusal(true)
}

async fn worst_finding(config: NatsConfigBuilder) -> Finding {
    let findings = check(&config.build().unwrap(), &Policy::default(), None).await;
    findings.into_iter().max_by_key(|finding| finding.severity).unwrap()
}

/// Sends one message from a relay to a worker.
async fn assert_works(connection: NatsConnection) -> Running<NatsWorker> {
    let runs = Runs::default();
    let running = start(config(connection.clone()), runs.counter());
    let relay = TestRelay::start(
        NatsDestination::subject(connection, "orders.a").policy(single_attempt()).build().unwrap(),
    );
    let ids = relay.send([message().payload("{}")]).await;
    running.until("the message", || Ok(runs.count(&ids[0]) == 1)).await.unwrap();
    running
}

async fn assert_refused(connection: NatsConnection, cause: &str) {
    let finding = worst_finding(config(connection.clone())).await;
    assert_eq!(finding.severity, Severity::Failed, "{finding}");
    let error = start(config(connection), Runs::default().counter()).end().await.unwrap_err().to_string();
    assert!(error.contains(cause) && !error.contains("hush"), "{error}");
}

#[tokio::test]
async fn password_in_the_address_logs_in() {
    let Some(server) = server(r#"authorization { user: u, password: "hush/@" }"#) else { return };
    let connection = NatsConnection::new(server.address().replace("//", "//u:hush%2F%40@"));
    assert_refused(connection.clone().login("u", "hush"), "authorization").await;
    assert_works(connection).await;
}

#[tokio::test]
async fn rotated_token_is_read_again() {
    let Some(mut server) = server("authorization { token: hush1 }") else { return };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "hush1\n").unwrap();
    let connection = NatsConnection::new(server.address()).token(Password::file(file.path()));
    let running = assert_works(connection).await;
    server.configure("authorization { token: hush2 }").unwrap();
    server.restart().unwrap();
    running.until_not_ready("authorization").await.unwrap();
    std::fs::write(&file, "hush2\n").unwrap();
    until_healthy(&running).await;
    let finding = worst_finding(config(server.address().replace("//", "//hush2@"))).await;
    // A declared stream outlives the outcomes.
    assert_eq!((finding.check, finding.severity), ("retention", Severity::Warning), "{finding}");
}

#[tokio::test]
async fn nkey_logs_in() {
    let user = KeyPair::new_user();
    let Some(server) = server(&format!("authorization {{ users: [{{ nkey: {} }}] }}", user.public_key()))
    else {
        return;
    };
    let with = |key: KeyPair| NatsConnection::new(server.address()).nkey(key.seed().unwrap());
    assert_refused(with(KeyPair::new_user()), "authorization").await;
    assert_works(with(user)).await;
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, mut nats: Value) -> String {
    nats["version"] = 2.into();
    let claims = json!({ "iat": 1, "iss": issuer.public_key(), "sub": subject.public_key(), "nats": nats });
    let text = [json!({ "typ": "JWT", "alg": "ed25519-nkey" }), claims]
        .map(|part| BASE64.encode(part.to_string()))
        .join(".");
    format!("{text}.{}", BASE64.encode(issuer.sign(text.as_bytes()).unwrap()))
}

#[tokio::test]
async fn credentials_log_in() {
    let (operator, user) = (KeyPair::new_operator(), KeyPair::new_user());
    let (system, account) = (KeyPair::new_account(), KeyPair::new_account());
    let preload = |key: &KeyPair, disk: i64| {
        let limits = json!({ "subs": -1, "conn": -1, "data": -1, "payload": -1, "disk_storage": disk });
        format!(
            "{}: {:?}",
            key.public_key(),
            jwt(&operator, key, json!({ "type": "account", "limits": limits }))
        )
    };
    let settings = format!(
        "operator: {:?}\nsystem_account: {}\nresolver: MEMORY\nresolver_preload {{ {}, {} }}",
        jwt(&operator, &operator, json!({ "type": "operator" })),
        system.public_key(),
        preload(&system, 0),
        preload(&account, -1),
    );
    let Some(server) = server(&settings) else { return };
    let block = |name, text| format!("-----BEGIN {name}-----\n{text}\n------END {name}------\n\n");
    let token = jwt(&account, &user, json!({ "type": "user", "subs": -1, "data": -1, "payload": -1 }));
    let credentials = block("NATS USER JWT", token) + &block("USER NKEY SEED", user.seed().unwrap());
    let connection = NatsConnection::new(server.address());
    assert_refused(connection.clone().credentials("hush.creds"), "credentials file").await;
    assert_works(connection.credentials(credentials)).await;
}

#[tokio::test]
async fn mutual_tls_verifies_the_server_and_never_falls_back_to_plain_text() {
    let Some(mut server) = server("") else { return };
    let files = SecureListeners::new().unwrap();
    let pem = |name| std::fs::read_to_string(files.file(name)).unwrap();
    let address = server.address();
    let trusting = |name| {
        NatsConnection::new(&address)
            .tls(Tls::default().trust_only(pem(name)).identity(pem("client.pem"), pem("client.key")))
    };
    assert_refused(trusting("authority.pem"), "does not offer").await;
    let [cert, key, ca] = ["broker.pem", "broker.key", "authority.pem"].map(|name| files.file(name));
    let tls = format!("cert_file: {cert:?}, key_file: {key:?}, ca_file: {ca:?}, verify: true, timeout: 30");
    server.configure(&format!("tls {{ {tls} }}")).unwrap();
    server.restart().unwrap();
    assert_refused(trusting("stranger.pem"), "UnknownIssuer").await;
    assert_works(trusting("authority.pem")).await;
}

#[tokio::test]
async fn new_connection_uses_a_new_root_and_a_renewed_client_certificate() {
    let mut certificates = Certificates::new().unwrap();
    let [root, certificate, key] = certificates.server_files();
    let tls = format!(
        "cert_file: {certificate:?}, key_file: {key:?}, ca_file: {root:?}, verify: true, timeout: 30"
    );
    let Some(mut server) = server(&format!("tls {{ {tls} }}")) else { return };
    let [root, certificate, key] = certificates.client_files();
    let variables =
        [("NATS_URL", server.address()), ("NATS_CA", root), ("NATS_CERT", certificate), ("NATS_KEY", key)];
    let connection = einmal_app::Nats::from_vars(variables).unwrap().connection();
    let runs = Runs::default();
    let running = start(config(connection.clone()).fail_on_refusal(false), runs.counter());
    until_healthy(&running).await;
    let relay = TestRelay::start(NatsDestination::subject(connection, "orders.a").build().unwrap());

    for renewal in [None, Some(Renewal::Root), Some(Renewal::Client)] {
        if let Some(renewal) = renewal {
            certificates.renew(renewal).unwrap();
            server.restart().unwrap();
        }
        let ids = relay.send([message().payload("{}")]).await;
        running.until("the message", || Ok(runs.count(&ids[0]) == 1)).await.unwrap();
    }
}

#[tokio::test]
async fn certificate_error_names_its_cause_and_needs_a_restart_only_for_pem_text() {
    let [ours, stale] = [(); 2].map(|()| Certificates::new().unwrap());
    let [root, certificate, key] = ours.server_files();
    let tls = format!(
        "cert_file: {certificate:?}, key_file: {key:?}, ca_file: {root:?}, verify: true, timeout: 30"
    );
    let Some(server) = server(&format!("tls {{ {tls} }}")) else { return };
    let read = |path: &str| std::fs::read_to_string(path).unwrap();

    for (roots, identity, cause) in
        [(&stale, &ours, "the trusted roots"), (&ours, &stale, "whose issuer it trusts")]
    {
        let [root, ..] = roots.client_files();
        let [_, certificate, key] = identity.client_files();
        let text = Tls::default().trust_only(read(&root)).identity(read(&certificate), read(&key));
        let variables = [
            ("NATS_URL", server.address()),
            ("NATS_CA", root.clone()),
            ("NATS_CERT", certificate.clone()),
            ("NATS_KEY", key.clone()),
        ];
        let files = einmal_app::Nats::from_vars(variables).unwrap().connection();
        for (nats, needs_restart) in [(files, false), (NatsConnection::new(server.address()).tls(text), true)]
        {
            let logs = Logs::default();
            let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
            let running = start(config(nats.clone()).fail_on_refusal(false), Runs::default().counter());
            let issue = running.until_not_ready(cause).await.unwrap();
            // The server's reset can overtake its alert.
            let mut finding = String::new();
            let names_cause = async || {
                finding = worst_finding(config(nats.clone())).await.to_string();
                finding.contains(cause)
            };
            until_async("the finding", WAIT_TIMEOUT, names_cause).await;

            let relay = TestRelay::start(NatsDestination::subject(nats, "orders.a").build().unwrap());
            relay.send([message()]).await;
            let lines = || logs.lines(&["the TLS handshake failed", cause]);
            until("the warning", WAIT_TIMEOUT, || !lines().is_empty()).await;
            let stored = relay.until_health_issue("can't connect").await;
            assert!(!stored.contains(cause), "{stored}");

            for text in [issue, finding, lines().concat()] {
                assert_eq!(text.contains("needs a restart"), needs_restart, "{text}");
            }
        }
    }
}

#[tokio::test]
async fn documented_permissions_suffice_and_a_missing_one_is_named() {
    let settings = r#"no_auth_user: admin
        authorization { users: [
            { user: admin, password: p }
            { user: deaf, password: p, permissions: { subscribe: nothing } }
            { user: viewer, password: p, permissions: { publish: "$JS.API.CONSUMER.INFO.>" } }
            { user: worker, password: p, permissions: { subscribe: "_INBOX.>", publish: [
                "$JS.API.CONSUMER.INFO.orders.billing", "$JS.API.CONSUMER.MSG.NEXT.orders.billing", "$JS.ACK.>"
                "$JS.API.STREAM.MSG.GET.orders"
            ] } }
        ] }"#;
    let Some(nats) = Nats::start(settings).await else { return };
    nats.create_consumer(json!({})).await;
    nats.send_numbered(0..3).await;
    let user = |name| {
        NatsConfig::builder(NatsConnection::new(nats.server.address()).login(name, "p"), "orders", "billing")
    };
    assert_eq!(worst_finding(user("deaf")).await.check, "permissions");
    assert_eq!(worst_finding(user("worker")).await.severity, Severity::Unchecked);
    let viewer = start(user("viewer"), Runs::default().counter());
    assert!(viewer.until_not_ready("MSG.NEXT").await.unwrap().contains("permission"));
    let _worker = start(user("worker"), Runs::default().counter());
    nats.until_settled().await;
}

#[tokio::test]
async fn domain_selects_the_api() {
    let folder = tempfile::tempdir().unwrap();
    let Some(server) = server(&format!("jetstream {{ domain: hub, store_dir: {:?} }}", folder.path())) else {
        return;
    };
    let domain = |name| NatsConnection::new(server.address()).domain(name);
    assert!(worst_finding(config(domain("other"))).await.found.contains("$JS.other.API"));
    assert_works(domain("hub")).await;
}

/// A program that links two of rustls's providers has no default. An unusable default causes a panic in the same call.
#[tokio::test]
async fn tls_that_the_server_demands_needs_no_default_provider() {
    let files = SecureListeners::new().unwrap();
    let tls = Tls::default().trust_only(std::fs::read_to_string(files.file("authority.pem")).unwrap());
    let mut provider = (**client_config(&tls, UnusableRoot::Skip).unwrap().crypto_provider()).clone();
    provider.cipher_suites.clear();
    provider.install_default().unwrap();
    let [cert, key] = ["broker.pem", "broker.key"].map(|name| files.file(name));
    let Some(server) = server(&format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, timeout: 30 }}"))
    else {
        return;
    };
    assert_refused(server.address().into(), "UnknownIssuer").await;
}

#[tokio::test]
async fn options_that_require_tls_never_fall_back_to_plain_text() {
    let Some(server) = server("") else { return };
    let options = async_nats::ConnectOptions::new;
    for options in [options().require_tls(true), options().add_root_certificates("ca.pem".into())] {
        assert_refused(NatsConnection::new(server.address()).options(options), "does not offer").await;
    }
}

#[tokio::test]
async fn inbox_prefix_serves_a_user_with_a_private_inbox() {
    let user = r#"{ user: u, password: p, permissions: { subscribe: "inbox.billing.>" } }"#;
    let Some(server) = server(&format!("authorization {{ users: [{user}] }}")) else { return };
    let connection = NatsConnection::new(server.address()).login("u", "p");
    assert!(worst_finding(config(connection.clone())).await.found.contains("`inbox_prefix`"));
    let with = |prefix| connection.clone().inbox_prefix(prefix);
    for prefix in ["", ">", "a b", "a.*", "a..b"] {
        assert_eq!(config(with(prefix)).build().unwrap_err().field(), "inbox_prefix");
    }
    for prefix in ["inbox.billing.", "inbox.billing.>", " \"inbox.billing\"\n"] {
        assert!(!worst_finding(config(with(prefix))).await.is_failure(), "{prefix}");
    }
    assert_works(with("inbox.billing").options(async_nats::ConnectOptions::new())).await;
}
