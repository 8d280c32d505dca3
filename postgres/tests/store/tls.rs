//! Tests for TLS connections.

use std::fs;
use std::process::Command;

use einmal::claim::ClaimAnswer;
use einmal::{DedupStoreExt, Password, TransactionalStore};
use einmal_postgres::{PostgresStore, Tls};
use einmal_services::certificates::{Certificates, Renewal};
use einmal_services::postgres::Programs;
use tempfile::TempDir;

use crate::common::pooler::Pooler;
use crate::common::{Schema, WAIT_TIMEOUT, connect, dedicated, request, until_row};

/// Creates a self-signed certificate for 127.0.0.1, and returns the paths of the certificate and its key.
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
async fn server_is_trusted_only_with_a_trusted_certificate() {
    let dir = TempDir::new().unwrap();
    let (pem, key) = certificate(&dir, "server");
    let (stranger, _) = certificate(&dir, "stranger");
    let settings =
        format!("client_tls_sslmode = require\nclient_tls_key_file = {key}\nclient_tls_cert_file = {pem}");
    let test = "server_is_trusted_only_with_a_trusted_certificate";
    let Some(pooler) = Pooler::start(test, &settings).await else { return };
    let Some(schema) = Schema::create().await else { return };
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

/// Simulates a hosted database: a private root certificate, SCRAM authentication, and a host name that is not in the
/// certificate.
#[tokio::test]
async fn hosted_database_address_works_and_its_password_can_rotate() {
    let test = "hosted_database_address_works_and_its_password_can_rotate";
    let Some((dir, server)) = dedicated::cluster(test) else { return };
    let ((pem, key), (stranger, _)) = (certificate(&dir, "server"), certificate(&dir, "stranger"));
    Programs::find().unwrap().chown_dir(key.as_ref()).unwrap();
    let rules = "host all einmal 127.0.0.1/32 trust\nhostssl all app 127.0.0.1/32 scram-sha-256\n";
    fs::write(dir.path().join("data/pg_hba.conf"), rules).unwrap();
    server.start(&["ssl=on", &format!("ssl_cert_file={pem}"), &format!("ssl_key_file={key}")]).unwrap();
    let schema = Schema::at(server.address()).await;
    let made =
        r#"CREATE ROLE app SUPERUSER LOGIN PASSWORD 'a@b/1'; CREATE SCHEMA "My Shop" CREATE TABLE orders ()"#;
    schema.run_as_is(made).await;
    let secret = dir.path().join("secret");
    fs::write(&secret, "a@b/1\n").unwrap();
    let connect = async |host: &str, query: &str| {
        let config = schema.config_at(&format!("postgres://{host}:{}/postgres?{query}", server.port()));
        PostgresStore::connect(config.user("app").password(Password::file(&secret)).build().unwrap()).await
    };
    for (host, query, fix) in [
        ("127.0.0.1", String::new(), "`sslmode=require`"),
        ("127.0.0.1", "sslmode=require".to_owned(), "`sslrootcert=<file>`"),
        ("localhost", format!("sslmode=verify-full&sslrootcert={pem}"), "`sslmode=verify-ca`"),
        ("localhost", format!("sslmode=verify-ca&sslrootcert={stranger}"), "certificate"),
    ] {
        let message = connect(host, &format!("hostaddr=127.0.0.1&{query}")).await.unwrap_err().to_string();
        assert!(message.contains(fix), "{query}: {message}");
    }
    let query = format!("sslmode=verify-ca&sslrootcert={pem}&channel_binding=require&schema=My%20Shop");
    let store = connect("localhost", &query).await.unwrap();
    let ClaimAnswer::Acquired(claim) = store.claim(request("m")).await.unwrap() else {
        panic!("not acquired")
    };

    schema.run_as_is("ALTER ROLE app PASSWORD 'new'").await;
    let write = async || store.begin(&claim).await?.execute("INSERT INTO orders DEFAULT VALUES", &[]).await;
    let between = write().await.unwrap_err();
    assert!(
        between.is_retryable() && between.to_string().contains("28P01"),
        "a password rotation must not count as an attempt: {between}"
    );
    assert!(
        !connect("localhost", &query).await.unwrap_err().is_retryable(),
        "a wrong password is fatal at startup"
    );
    fs::write(&secret, "new\n").unwrap();
    assert_eq!(write().await.unwrap(), 1);
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn new_connection_uses_a_new_root_and_a_renewed_client_certificate() {
    let Some((dir, server)) = dedicated::cluster("renewed_certificates") else { return };
    let mut certificates = Certificates::new().unwrap();
    let [root, certificate, key] = certificates.server_files();
    Programs::find().unwrap().chown_dir(key.as_ref()).unwrap();
    let rules = "hostnossl all einmal 127.0.0.1/32 trust\nhostssl all einmal 127.0.0.1/32 trust clientcert=verify-ca\n";
    fs::write(dir.path().join("data/pg_hba.conf"), rules).unwrap();
    let files = [
        format!("ssl_ca_file={root}"),
        format!("ssl_cert_file={certificate}"),
        format!("ssl_key_file={key}"),
    ];
    server.start(&["ssl=on", &files[0], &files[1], &files[2]]).unwrap();
    let admin = connect(&server.address()).await;

    let [root, certificate, key] = certificates.client_files();
    let url = format!(
        "{}?sslmode=verify-full&sslrootcert={root}&sslcert={certificate}&sslkey={key}",
        server.address()
    );
    let store = PostgresStore::migrate_and_connect(einmal_postgres::PostgresConfig::new(&url).unwrap())
        .await
        .unwrap();
    // sqlx may be built without TLS, so the pool's only connection is opened before the pool gets the address.
    let plain = format!("{}?sslmode=disable", server.address());
    let pool = sqlx::postgres::PgPoolOptions::new().max_connections(1).connect(&plain).await.unwrap();
    pool.set_connect_options(url.parse().unwrap());
    let inbox = Box::pin(einmal_postgres::inbox(pool)).await.unwrap();

    for renewal in [Renewal::Root, Renewal::Client] {
        certificates.renew(renewal).unwrap();
        let id = format!("{renewal:?}");
        store.claim(request(&format!("{id} on an open connection"))).await.unwrap();

        // The postmaster has read its files when it has passed the signal on to this session.
        let loaded_at = "SELECT pg_conf_load_time()::text";
        let before: String = admin.query_one(loaded_at, &[]).await.unwrap().get(0);
        admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
        until_row(&admin, &format!("SELECT WHERE pg_conf_load_time() > '{before}'")).await;
        admin
            .batch_execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_ssl WHERE ssl")
            .await
            .unwrap();
        let claims = async || {
            store.claim(request(&id)).await.is_ok()
                && inbox.claim(request(&format!("{id} inbox"))).await.is_ok()
        };
        einmal_services::wait::until_async("new connections", WAIT_TIMEOUT, claims).await;
    }
}

#[tokio::test]
async fn certificate_error_names_its_cause_and_needs_a_restart_only_for_pem_text() {
    let Some((_dir, server)) = dedicated::cluster("certificate_errors") else { return };
    let [ours, stale] = [(); 2].map(|()| Certificates::new().unwrap());
    let [root, certificate, key] = ours.server_files();
    Programs::find().unwrap().chown_dir(key.as_ref()).unwrap();
    let files = [
        format!("ssl_ca_file={root}"),
        format!("ssl_cert_file={certificate}"),
        format!("ssl_key_file={key}"),
    ];
    server.start(&["ssl=on", &files[0], &files[1], &files[2]]).unwrap();
    let read = |path| fs::read_to_string(path).unwrap();

    for (roots, identity, cause) in
        [(&stale, &ours, "the trusted roots"), (&ours, &stale, "whose issuer it trusts")]
    {
        let [root, ..] = roots.client_files();
        let [_, certificate, key] = identity.client_files();
        let root_file = format!("&sslrootcert={root}");
        let identity_files = format!("&sslcert={certificate}&sslkey={key}");
        let root_text = Tls::default().trust_only(read(root));
        let identity_text = Tls::default().identity(read(certificate), read(key));
        // Only the origin of the certificate that is at fault matters.
        let is_root_stale = std::ptr::eq(roots, &raw const stale);
        for (query, tls, needs_restart) in [
            (format!("{root_file}{identity_files}"), Tls::default(), false),
            (identity_files, root_text, is_root_stale),
            (root_file, identity_text, !is_root_stale),
        ] {
            let url = format!("{}?sslmode=verify-full{query}", server.address());
            let config = einmal_postgres::PostgresConfig::builder(url).tls(tls).build().unwrap();
            // The server's reset can overtake its alert.
            let mut error = String::new();
            let names_cause = async || {
                error = PostgresStore::connect(config.clone()).await.unwrap_err().to_string();
                error.contains(cause)
            };
            einmal_services::wait::until_async("the cause", WAIT_TIMEOUT, names_cause).await;
            assert!(!error.contains("sslrootcert"), "{error}");
            assert_eq!(error.contains("needs a restart"), needs_restart, "{error}");
            let fails = async || {
                crate::check::problems(&einmal_postgres::check(&config).await) == ["Failed connection"]
            };
            einmal_services::wait::until_async("the failed check", WAIT_TIMEOUT, fails).await;
        }
    }
}

#[tokio::test]
async fn remote_address_without_a_mode_is_encrypted_if_the_server_accepts_that() {
    let test = "remote_address_without_a_mode_is_encrypted_if_the_server_accepts_that";
    let Some((dir, server)) = dedicated::cluster(test) else { return };
    let (pem, key) = certificate(&dir, "server");
    Programs::find().unwrap().chown_dir(key.as_ref()).unwrap();
    let rules = "host all einmal 127.0.0.1/32 trust\nhostnossl all plain 127.0.0.1/32 trust\n\
                 hostssl all app 127.0.0.1/32 scram-sha-256\n";
    fs::write(dir.path().join("data/pg_hba.conf"), rules).unwrap();
    server.start(&["ssl=on", &format!("ssl_cert_file={pem}"), &format!("ssl_key_file={key}")]).unwrap();
    let schema = Schema::at(server.address()).await;
    schema
        .run_as_is("CREATE ROLE plain SUPERUSER LOGIN; CREATE ROLE app SUPERUSER LOGIN PASSWORD 'right'")
        .await;
    let connect = async |login: &str| {
        // With `hostaddr`, the host's name is not resolved.
        let address =
            format!("host=db.test hostaddr=127.0.0.1 port={} dbname=postgres {login}", server.port());
        PostgresStore::connect(schema.config_at(&address).build().unwrap()).await
    };
    for (login, encrypted) in [
        ("user=einmal", 1),
        ("user=app password=right sslmode=prefer", 1),
        ("user=einmal sslmode=disable", 0),
        ("user=plain", 0),
    ] {
        let store = connect(login).await.unwrap();
        let claim = crate::common::claim(&store, login).await;
        let sql = "SELECT 1 FROM pg_stat_ssl WHERE ssl AND pid = pg_backend_pid()";
        assert_eq!(store.begin(&claim).await.unwrap().execute(sql, &[]).await.unwrap(), encrypted, "{login}");
    }
    let error = connect("user=app password=wrong").await.unwrap_err().to_string();
    assert!(error.contains("28P01"), "{error}");
}

/// A cancel request uses a separate connection, which needs TLS too.
#[tokio::test]
async fn dropped_statement_is_cancelled_over_tls() {
    let Some((dir, server)) = dedicated::cluster("dropped_statement_is_cancelled_over_tls") else { return };
    let (pem, key) = certificate(&dir, "server");
    Programs::find().unwrap().chown_dir(key.as_ref()).unwrap();
    server.start(&["ssl=on", &format!("ssl_cert_file={pem}"), &format!("ssl_key_file={key}")]).unwrap();
    let schema = Schema::at(server.address()).await;
    let config = schema.config_at(&format!("{}?sslmode=verify-ca&sslrootcert={pem}", server.address()));
    let store = PostgresStore::connect(config.build().unwrap()).await.unwrap();
    crate::cancellation::assert_dropped_statement_blocks_nobody(&store, &schema).await;
}

/// These addresses are only parsed.
#[test]
fn addresses_in_the_formats_of_providers_consoles_are_accepted() {
    let dir = TempDir::new().unwrap();
    let (pem, _) = certificate(&dir, "root");
    for (user, location, query) in [
        ("postgres", "db.ref.supabase.co:5432/postgres", ""),
        ("postgres.ref", "aws-0-region.pooler.supabase.com:5432/postgres", ""),
        ("postgres.ref", "aws-0-region.pooler.supabase.com:6543/postgres", "?pgbouncer=true"),
        (
            "neondb_owner",
            "ep-name-pooler.region.aws.neon.tech/neondb",
            "?sslmode=require&channel_binding=require",
        ),
        (
            "neondb_owner",
            "ep-name.region.aws.neon.tech/neondb",
            "?sslmode=require&options=endpoint%3Dep-name",
        ),
        (
            "app",
            "shop.cluster-id.region.rds.amazonaws.com/shop",
            &format!("?sslmode=verify-full&sslrootcert={pem}"),
        ),
        ("app", "shop.proxy-id.region.rds.amazonaws.com/shop", "?sslmode=require&pooler=true"),
    ] {
        let config =
            einmal_postgres::PostgresConfig::new(format!("postgresql://{user}:hush@{location}{query}"));
        assert!(config.unwrap().to_string().contains(location.split_once('/').unwrap().0), "{location}");
    }
}
