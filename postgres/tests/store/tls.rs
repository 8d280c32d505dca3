//! Encrypted connections, to a pooler that ends them.
#![allow(dead_code, reason = "other tests use the rest")]

use std::fs;
use std::process::Command;

use einmal::DedupStoreExt;
use einmal::claim::ClaimAnswer;
use einmal_postgres::{PostgresStore, Tls};
use tempfile::TempDir;

use crate::common::pooler::Pooler;
use crate::common::{Schema, request};

/// A certificate for 127.0.0.1 that vouches for itself, and its key.
fn certificate(dir: &TempDir, name: &str) -> (String, String) {
    let file = |end: &str| dir.path().join(format!("{name}.{end}")).display().to_string();
    let settings = "[req]\ndistinguished_name = d\nx509_extensions = x\nprompt = no\n[d]\nCN = einmal\n\
                    [x]\nsubjectAltName = IP:127.0.0.1\nbasicConstraints = CA:FALSE\n";
    fs::write(file("conf"), settings).unwrap();
    let made = Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-days",
            "2",
        ])
        .args(["-config", &file("conf"), "-keyout", &file("key"), "-out", &file("pem")])
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    (file("pem"), file("key"))
}

#[tokio::test]
async fn a_server_is_trusted_by_its_certificate_only() {
    let dir = TempDir::new().unwrap();
    let (pem, key) = certificate(&dir, "server");
    let (stranger, _) = certificate(&dir, "stranger");
    let settings =
        format!("client_tls_sslmode = require\nclient_tls_key_file = {key}\nclient_tls_cert_file = {pem}");
    let test = "a_server_is_trusted_by_its_certificate_only";
    let Some(pooler) = Pooler::start(test, &settings).await else { return };
    let Some(schema) = Schema::make().await else { return };
    let trusting = |pem: &str| Tls::default().trust(fs::read_to_string(pem).unwrap());
    let connect = async |mode: &str, tls: Tls| {
        let config = schema.config_at(&format!("{}?sslmode={mode}", pooler.address)).pooler(true).tls(tls);
        PostgresStore::connect(config.build().unwrap()).await
    };
    for mode in ["require", "verify-full"] {
        let store = connect(mode, trusting(&pem)).await.unwrap();
        assert!(matches!(store.claim(request(mode)).await.unwrap(), ClaimAnswer::Acquired(_)));
        let error = connect(mode, trusting(&stranger)).await.unwrap_err();
        assert!(error.to_string().contains("certificate"), "{error}");
    }
    connect("disable", Tls::default()).await.unwrap_err();
}
