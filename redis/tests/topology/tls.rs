//! Tests for TLS connections.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use einmal::Tls;
use einmal_services::free_port;
use einmal_services::wait::until_async;
use tempfile::TempDir;

use crate::common::{Node, problems};
use crate::helpers::{
    assert_connect_fails, assert_duplicates, claim_and_complete, config, ids, on_redis_and_valkey, open,
    record_count, until_reply_contains,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A root certificate, and a certificate that it has signed.
struct Authority(TempDir);

impl Authority {
    fn new() -> Self {
        Self::for_name("IP:127.0.0.1")
    }

    fn for_name(name: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let settings = format!(
            "[req]\ndistinguished_name = d\n[d]\n[root]\nbasicConstraints = critical, CA:TRUE\n\
                        [leaf]\nsubjectAltName = {name}\nbasicConstraints = CA:FALSE\n"
        );
        std::fs::write(folder.path().join("conf"), settings).unwrap();
        let new = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -config conf";
        for line in [
            format!("req -x509 {new} -subj /CN=root -extensions root -days 2 -keyout root.key -out root.pem"),
            format!("req {new} -subj /CN=leaf -keyout leaf.key -out leaf.csr"),
            "x509 -req -in leaf.csr -CA root.pem -CAkey root.key -set_serial 2 -days 2 -extfile conf \
             -extensions leaf -out leaf.pem"
                .to_owned(),
        ] {
            let made = Command::new("openssl").args(line.split(' ')).current_dir(&folder).output().unwrap();
            assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        }
        Self(folder)
    }

    fn text(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    fn trusted(&self) -> Tls {
        Tls::default().trust(self.text("root.pem"))
    }

    /// Starts a server, and returns it with its TLS port.
    fn server(&self, program: &Path, extra_settings: &str) -> (Node, u16) {
        let (port, file) = (free_port().unwrap(), |name| self.0.path().join(name));
        let settings = format!(
            "tls-port {port}\ntls-cert-file {:?}\ntls-key-file {:?}\ntls-ca-cert-file {:?}",
            file("leaf.pem"),
            file("leaf.key"),
            file("root.pem")
        );
        (Node::start(program, &[&settings, extra_settings]), port)
    }
}

#[test]
fn server_certificate_must_match_the_trusted_root_and_the_host_name() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    on_redis_and_valkey(async |program| {
        let (_node, port) = ours.server(program, "tls-auth-clients no\nrequirepass hush");
        let at = |host| config(format!("rediss://:hush@{host}:{port}"));
        let (store, all) = (open(at("127.0.0.1").tls(ours.trusted())).await, ids("m", 2000));
        claim_and_complete(&store, &all).await;
        assert_duplicates(&store, &all).await;
        assert_connect_fails(
            at("127.0.0.1").tls(theirs.trusted()),
            "set a trusted root certificate with `tls`",
        )
        .await;
        assert_connect_fails(at("localhost").tls(ours.trusted()), "not valid for name").await;
    });
}

#[test]
fn tls_mismatch_error_names_the_right_scheme() {
    let ours = Authority::new();
    on_redis_and_valkey(async |program| {
        let (node, port) = ours.server(program, "tls-auth-clients no");
        assert_connect_fails(config(format!("redis://:hush@127.0.0.1:{port}")), "needs `rediss://`").await;
        // A plaintext server waits for a line ending, so this times out unless the handshake happens to contain one.
        let plain =
            config(format!("rediss://127.0.0.1:{}", node.server.port)).timeout(Duration::from_millis(300));
        assert_connect_fails(plain.tls(ours.trusted()), "needs `redis://`").await;
        let message = node.config().tls(ours.trusted()).build().unwrap_err().to_string();
        assert!(message.contains("`rediss://`"), "{message}");
    });
}

#[tokio::test]
async fn plaintext_reply_to_a_tls_handshake_names_the_right_scheme() {
    use tokio::io::AsyncWriteExt;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config =
        config(format!("rediss://{}", listener.local_addr().unwrap())).tls(Authority::new().trusted());
    let response = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"-ERR unknown command\r\n").await.unwrap();
        stream
    };
    tokio::join!(assert_connect_fails(config, "needs `redis://`"), response);
}

#[test]
fn client_certificate_is_presented_and_its_key_is_never_shown() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    on_redis_and_valkey(async |program| {
        let (_node, port) = ours.server(program, "tls-auth-clients yes");
        let bare = config(format!("rediss://127.0.0.1:{port}")).tls(ours.trusted());
        let showing = |certificate: &Authority, key: &Authority| {
            bare.clone().tls(ours.trusted().identity(certificate.text("leaf.pem"), key.text("leaf.key")))
        };
        let store = open(showing(&ours, &ours)).await;
        claim_and_complete(&store, &["m"]).await;
        let shown = format!("{store:?} {:?}", showing(&ours, &ours));
        assert!(!shown.contains(ours.text("leaf.key").lines().nth(1).unwrap()), "{shown}");

        assert_connect_fails(bare.clone(), "a client certificate").await;
        assert_connect_fails(showing(&theirs, &theirs), "a client certificate").await;
        let message = showing(&ours, &theirs).build().unwrap_err().to_string();
        assert!(message.contains("don't belong together"), "{message}");
    });
}

#[test]
fn certificate_error_says_that_a_renewal_needs_a_restart() {
    let [ours, stale] = [(); 2].map(|()| Authority::new());
    on_redis_and_valkey(async |program| {
        // TLS 1.2 refuses a client during the handshake, and TLS 1.3 after it.
        for version in ["TLSv1.2", "TLSv1.3"] {
            let (_node, port) =
                ours.server(program, &format!("tls-auth-clients yes\ntls-protocols {version}"));
            for (roots, identity, cause) in
                [(&stale, &ours, "the trusted roots"), (&ours, &stale, "whose issuer it trusts")]
            {
                let tls = roots.trusted().identity(identity.text("leaf.pem"), identity.text("leaf.key"));
                let config = config(format!("rediss://127.0.0.1:{port}")).tls(tls);
                // The server's reset can overtake its alert.
                let mut error = String::new();
                let names_cause = async || {
                    error = assert_connect_fails(config.clone(), "").await.to_string();
                    error.contains(cause)
                };
                until_async("the cause", TIMEOUT, names_cause).await;
                assert!(error.contains("needs a restart") && !error.contains("`redis://`"), "{error}");
            }
        }
    });
}

#[test]
fn sentinels_and_their_primary_are_both_reached_with_tls() {
    let ours = Authority::new();
    on_redis_and_valkey(async |program| {
        let (primary, port) = ours.server(program, "tls-auth-clients no");
        let watch =
            format!("sentinel monitor mine 127.0.0.1 {port} 1\ntls-replication yes\ntls-auth-clients no");
        let (_sentinel, port) = ours.server(program, &watch);
        claim_and_complete(
            &open(config(format!("rediss://127.0.0.1:{port}")).tls(ours.trusted())).await,
            &["m"],
        )
        .await;
        assert_eq!(record_count(&primary).await, 1);
    });
}

#[test]
fn cluster_node_that_is_announced_by_ip_address_is_verified_against_the_configured_name() {
    let ours = Authority::for_name("DNS:localhost");
    on_redis_and_valkey(async |program| {
        let settings = format!(
            "tls-auth-clients no\ncluster-enabled yes\ncluster-port {}\ncluster-announce-ip 127.0.0.1",
            free_port().unwrap()
        );
        let (node, port) = ours.server(program, &settings);
        node.query::<()>("CLUSTER ADDSLOTSRANGE 0 16383").await;
        until_reply_contains(&node, "CLUSTER INFO", "cluster_state:ok").await;
        let config = config(format!("rediss://localhost:{port}")).tls(ours.trusted());
        assert_eq!(problems(config.clone()).await, []);
        claim_and_complete(&open(config).await, &["m"]).await;
    });
}

#[test]
fn primary_behind_a_sentinel_needs_a_certificate_for_a_configured_name_or_its_ip_address() {
    let [ours, by_address, other] =
        ["DNS:localhost", "IP:127.0.0.1", "DNS:other.test"].map(Authority::for_name);
    on_redis_and_valkey(async |program| {
        for (authority, is_accepted) in [(&ours, true), (&by_address, true), (&other, false)] {
            let (_primary, port) = authority.server(program, "tls-auth-clients no");
            let (_sentinel, port) = ours
                .server(program, &format!("sentinel monitor mine 127.0.0.1 {port} 1\ntls-auth-clients no"));
            let roots = Tls::default().trust(ours.text("root.pem") + &authority.text("root.pem"));
            let mut config = config(format!("rediss://localhost:{port}")).tls(roots);
            if !is_accepted {
                assert_connect_fails(config.clone(), "set `tls_server_name`").await;
                assert_connect_fails(config.clone().tls_server_name("wrong.test"), "not valid for name")
                    .await;
                config = config.tls_server_name("other.test");
            }
            claim_and_complete(&open(config).await, &["m"]).await;
        }
    });
}
