//! Passwords and TLS, from a service's environment variables.

use std::process::Command;

use einmal::check::Severity::{Failed, Passed, Unchecked};
use einmal::{MemoryStore, Tls};
use einmal_app::Mqtt;
use einmal_mqtt::{MqttConnection, MqttDestination};
use einmal_services::certificates::{Certificates, Renewal};
use einmal_services::free_port;
use einmal_services::wait::{until, until_async};
use einmal_test_support::logs::Logs;
use einmal_tests::kafka_secure::SecureListeners;
use einmal_tests::running::{Running, WAIT_TIMEOUT};

use crate::doctor::assert_findings;
use crate::fixture::{Handled, builder, config, reading, send, server, start, until_cleared};
use crate::relay::{TestRelay, message};

fn connection(variables: &[(&str, &str)]) -> MqttConnection {
    Mqtt::from_vars(variables.iter().copied()).unwrap().connection()
}

/// Returns the findings of a failed check that names `cause`. It may take several, because the broker's reset can overtake
/// its alert.
async fn findings_with(broker: &MqttConnection, cause: &str) -> String {
    let config = config(broker.clone()).build().unwrap();
    let mut findings = Vec::new();
    let names_cause = async || {
        findings = einmal_mqtt::check(&config, None).await;
        format!("{findings:?}").contains(cause)
    };
    until_async(cause, WAIT_TIMEOUT, names_cause).await;
    assert_eq!((findings[0].check, findings[0].severity), ("connection", Failed), "{findings:#?}");
    format!("{findings:?}")
}

#[tokio::test]
async fn wrong_password_is_reported_and_its_file_is_read_again() {
    let Some(mut server) = server("") else { return };
    let folder = tempfile::tempdir().unwrap();
    let [users, file] = ["users", "password"].map(|name| folder.path().join(name).display().to_string());
    assert!(
        Command::new("mosquitto_passwd")
            .args(["-c", "-b", &users, "ada", "hush/@"])
            .status()
            .unwrap()
            .success()
    );
    server.configure(&format!("allow_anonymous false\npassword_file {users}")).unwrap();
    server.restart().unwrap();

    let (url, with_login) = (server.address(), server.address().replace("//", "//ada:hush%2F%40@"));
    for variables in [
        &[("MQTT_URL", &*with_login)][..],
        &[("MQTT_URL", &url), ("MQTT_USERNAME", "ada"), ("MQTT_PASSWORD", "hush/@")],
    ] {
        assert_findings(config(connection(variables)), [Passed; 4]).await;
    }

    std::fs::write(&file, "hush-old\n").unwrap();
    let config =
        config(connection(&[("MQTT_URL", &url), ("MQTT_USER", "ada"), ("MQTT_PASSWORD_FILE", &file)]));
    let gateway =
        Running::start(builder(config).build(MemoryStore::default(), Handled::default().handler()).unwrap());
    let issue = gateway.until_not_ready("check the user and the password").await.unwrap();
    assert!(!format!("{issue} {gateway:?}").contains("hush"));
    std::fs::write(&file, "hush/@\n").unwrap();
    until_cleared(&gateway, "mqtt broker").await;
}

#[tokio::test]
async fn tls_verifies_the_broker_and_presents_the_client_certificate() {
    let (files, port) = (SecureListeners::new().unwrap(), free_port().unwrap());
    let [ca, broker, broker_key, cert, key, stranger] =
        ["authority.pem", "broker.pem", "broker.key", "client.pem", "client.key", "stranger.pem"]
            .map(|name| files.file(name).display().to_string());
    let settings = format!(
        "listener {port} 127.0.0.1\ncafile {ca}\ncertfile {broker}\nkeyfile {broker_key}\nrequire_certificate true"
    );
    let Some(server) = server(&settings) else { return };
    let url = format!("mqtts://127.0.0.1:{port}");
    let mutual = |url: &str, ca: &str| {
        connection(&[("MQTT_URL", url), ("MQTT_CA", ca), ("MQTT_CERT", &cert), ("MQTT_KEY", &key)])
    };

    let handled = Handled::default();
    let gateway = start(config(mutual(&url, &ca)), MemoryStore::default(), handled.handler()).await;
    server.publish("sensors/a", [reading(0) + &" ".repeat(100_000)], &[]).unwrap();
    handled.assert_becomes(&gateway, [0]).await;

    for (wrong, cause) in [
        (mutual(&url, &stranger), "UnknownIssuer"),
        (mutual(&url.replace("127.0.0.1", "localhost"), &ca), "not valid for name"),
        (connection(&[("MQTT_URL", &url), ("MQTT_CA", &ca)]), "client certificate"),
        (connection(&[("MQTT_URL", &url.replace("mqtts", "mqtt"))]), "needs TLS"),
    ] {
        let findings = assert_findings(config(wrong), [Failed, Unchecked, Unchecked, Unchecked]).await;
        assert!(findings.contains(cause), "{findings}");
    }
}

#[tokio::test]
async fn new_connection_uses_a_new_root_and_a_renewed_client_certificate() {
    let mut certificates = Certificates::new().unwrap();
    let port = free_port().unwrap();
    let [root, certificate, key] = certificates.server_files();
    let settings = format!(
        "listener {port} 127.0.0.1\ncafile {root}\ncertfile {certificate}\nkeyfile {key}\nrequire_certificate true"
    );
    let Some(mut server) = server(&format!("persistence true\n{settings}")) else { return };
    let url = format!("mqtts://127.0.0.1:{port}");
    let [root, certificate, key] = certificates.client_files();
    let broker = connection(&[
        ("MQTT_URL", &url),
        ("MQTT_CA", &root),
        ("MQTT_CERT", &certificate),
        ("MQTT_KEY", &key),
    ]);
    let handled = Handled::default();
    let gateway = start(config(broker), MemoryStore::default(), handled.handler()).await;

    for (id, renewal) in [Renewal::Root, Renewal::Client].into_iter().enumerate() {
        certificates.renew(renewal).unwrap();
        // A graceful stop saves the session, which receives the message while the gateway reconnects.
        server.stop().unwrap();
        server.restart().unwrap();
        send(&server, id..id + 1);
        handled.assert_becomes(&gateway, 0..=id).await;
    }
}

#[tokio::test]
async fn certificate_error_names_its_cause_and_needs_a_restart_only_for_pem_text() {
    let [ours, stale] = [(); 2].map(|()| Certificates::new().unwrap());
    let port = free_port().unwrap();
    let [root, certificate, key] = ours.server_files();
    let settings = format!(
        "listener {port} 127.0.0.1\ncafile {root}\ncertfile {certificate}\nkeyfile {key}\nrequire_certificate true"
    );
    let Some(_server) = server(&settings) else { return };
    let url = format!("mqtts://127.0.0.1:{port}");
    let logs = Logs::default();
    let _logs = tracing::dispatcher::set_default(&logs.subscriber(tracing::Level::WARN));
    let read = |path| std::fs::read_to_string(path).unwrap();

    for (roots, identity, cause) in
        [(&stale, &ours, "the trusted roots"), (&ours, &stale, "whose issuer it trusts")]
    {
        let [root, ..] = roots.client_files();
        let [_, certificate, key] = identity.client_files();
        let files = connection(&[
            ("MQTT_URL", &url),
            ("MQTT_CA", &root),
            ("MQTT_CERT", &certificate),
            ("MQTT_KEY", &key),
        ]);
        let text = Tls::default().trust_only(read(root)).identity(read(certificate), read(key));
        for (broker, needs_restart) in [(files, false), (MqttConnection::new(&url).tls(text), true)] {
            let gateway =
                builder(config(broker.clone())).build(MemoryStore::default(), Handled::default().handler());
            let issue = Running::start(gateway.unwrap()).until_not_ready(cause).await.unwrap();
            let findings = findings_with(&broker, cause).await;

            let relay = TestRelay::start(MqttDestination::topic(broker, "up/a").build().unwrap());
            relay.send([message()]).await;
            let stored = relay.until_health_issue("can't publish").await;
            assert!(!stored.contains(cause), "{stored}");
            let lines = || logs.lines(&["the TLS handshake failed", cause]);
            until("the warning", WAIT_TIMEOUT, || lines().len() > usize::from(needs_restart)).await;
            let logged = lines().pop().unwrap();

            for text in [issue, findings, logged] {
                assert!(text.contains(cause) && !text.contains("bridge"), "{text}");
                assert_eq!(text.contains("needs a restart"), needs_restart, "{text}");
            }
        }
    }
}

#[tokio::test]
async fn expired_client_certificate_is_named_as_the_cause() {
    let certificates = Certificates::new().unwrap();
    let [root, certificate, key] = certificates.client_files();
    let expired = format!("{certificate}.expired");
    let self_sign =
        ["x509", "-in", &certificate, "-signkey", &key, "-clrext", "-days", "-1", "-out", &expired];
    assert!(Command::new("openssl").args(self_sign).output().unwrap().status.success());
    let port = free_port().unwrap();
    let [_, broker, broker_key] = certificates.server_files();
    let settings = format!(
        "listener {port} 127.0.0.1\ncafile {expired}\ncertfile {broker}\nkeyfile {broker_key}\nrequire_certificate true"
    );
    let Some(_server) = server(&settings) else { return };
    let url = format!("mqtts://127.0.0.1:{port}");
    let broker =
        connection(&[("MQTT_URL", &url), ("MQTT_CA", &root), ("MQTT_CERT", &expired), ("MQTT_KEY", &key)]);

    let findings = findings_with(&broker, "CertificateExpired").await;
    assert!(!findings.contains("bridge"), "{findings}");
}
