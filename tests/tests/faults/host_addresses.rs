//! Each client connects to a host name whose first addresses drop packets, refuse connections or fail the handshake.
//!
//! A test runs itself again in a private mount namespace, where the names resolve to loopback addresses. The machine's
//! own hosts file does not change.

use std::net::{SocketAddr, ToSocketAddrs};
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use einmal::Policy;
use einmal::check::{Finding, Severity};
use einmal_amqp::AmqpConfig;
use einmal_mqtt::MqttConfig;
use einmal_nats::NatsConfig;
use einmal_postgres::PostgresConfig;
use einmal_redis::RedisConfig;
use einmal_services::wait::until_async;
use einmal_services::{Service, Url, address_or_skip, mosquitto, nats, redis, skip};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

const NAME: &str = "server.test";

/// Runs `test` again where [`NAME`] has `count` addresses. Returns `true` there, and `false` here.
fn name_has_addresses(test: &str, count: u8) -> bool {
    const HOSTS: &str = "EINMAL_TEST_HOSTS";
    if env::var_os(HOSTS).is_some() {
        return true;
    }
    if !Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|output| output.status.success())
    {
        skip(test, "loop-devices", ": it needs root, util-linux and mount");
        return false;
    }
    let hosts = tempfile::NamedTempFile::new().unwrap();
    let lines: Vec<_> = (1..=count).map(|last| format!("127.0.1.{last} {NAME}\n")).collect();
    fs::write(&hosts, lines.concat()).unwrap();
    let script = format!(
        r#"mount --bind "${HOSTS}" /etc/hosts && exec "$0" --exact host_addresses::{test} --nocapture"#
    );
    let mut child = Command::new("unshare");
    child.args(["--mount", "--propagation", "private", "sh", "-c", &script]).arg(env::current_exe().unwrap());
    // Without this option, glibc may return only a name's first line.
    let output = child.env(HOSTS, hosts.path()).env("RESOLV_MULTI", "on").output().unwrap();
    let output = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.contains("1 passed"), "{output}");
    false
}

/// What every address but the last does.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Drops,
    Refuses,
    /// Accepts connections, and never responds.
    Silent,
    /// Accepts connections, and closes them.
    Closes,
}

/// Applies `fault` until the test ends, and returns a listener on the last address of [`NAME`].
async fn listen_behind(fault: Fault) -> TcpListener {
    // The resolver decides the order.
    let mut faulty: Vec<_> = (NAME, 0).to_socket_addrs().unwrap().collect();
    let listener = TcpListener::bind(faulty.pop().unwrap()).await.unwrap();
    assert!(!faulty.is_empty(), "the name has only one address");
    for address in faulty {
        let address = SocketAddr::new(address.ip(), listener.local_addr().unwrap().port());
        // A socket that is bound but does not listen refuses connections.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(address).unwrap();
        if fault == Fault::Refuses {
            keep(socket);
            continue;
        }
        if fault == Fault::Silent {
            // The kernel accepts the connections.
            keep(socket.listen(128).unwrap());
            continue;
        }
        if fault == Fault::Closes {
            let closing = socket.listen(128).unwrap();
            tokio::spawn(async move { while closing.accept().await.map(drop).is_ok() {} });
            continue;
        }
        // A listener with a full backlog drops packets.
        keep(socket.listen(0).unwrap());
        while let Ok(waiting) = std::net::TcpStream::connect_timeout(&address, Duration::from_millis(100)) {
            keep(waiting);
        }
    }
    listener
}

/// Keeps `socket` open until the test ends.
fn keep(socket: impl Send + 'static) {
    tokio::spawn(async move {
        std::future::pending::<()>().await;
        drop(socket);
    });
}

/// Returns `url` with the host [`NAME`], whose last address leads to the URL's server.
async fn behind(fault: Fault, url: &str) -> String {
    let Url { host, port, .. } = Url::parse(url).unwrap();
    let server = format!("{host}:{}", port.unwrap());
    let listener = listen_behind(fault).await;
    let url = url.replace(&server, &format!("{NAME}:{}", listener.local_addr().unwrap().port()));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&server).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    url
}

fn has_passed(findings: &[Finding], check: &str) -> bool {
    findings.iter().any(|finding| finding.check == check && finding.severity == Severity::Passed)
}

#[tokio::test]
async fn rabbitmq_connects_although_the_first_address_drops_packets() {
    let test = "rabbitmq_connects_although_the_first_address_drops_packets";
    let Some(url) = address_or_skip(Service::RabbitMq, test) else { return };
    if !name_has_addresses(test, 2) {
        return;
    }
    let config = AmqpConfig::builder(behind(Fault::Drops, &url).await, test).build().unwrap();
    let findings = einmal_amqp::check(&config, None, &Policy::default()).await;
    assert!(has_passed(&findings, "connection"), "{findings:#?}");
    // The version is read from a socket that lapin does not open.
    assert!(has_passed(&findings, "version"), "{findings:#?}");
}

#[tokio::test]
async fn rabbitmq_connects_although_the_first_address_never_responds() {
    let test = "rabbitmq_connects_although_the_first_address_never_responds";
    let Some(url) = address_or_skip(Service::RabbitMq, test) else { return };
    if !name_has_addresses(test, 2) {
        return;
    }
    let config = AmqpConfig::builder(behind(Fault::Silent, &url).await, test);
    let config = config.connect_timeout(Duration::from_secs(3)).build().unwrap();
    let findings = einmal_amqp::check(&config, None, &Policy::default()).await;
    assert!(has_passed(&findings, "connection"), "{findings:#?}");
    assert!(has_passed(&findings, "version"), "{findings:#?}");
}

#[cfg(feature = "amqp-tls")]
#[tokio::test]
async fn rabbitmq_uses_the_host_name_for_tls_on_the_second_address() {
    use tokio::io::AsyncReadExt;

    if !name_has_addresses("rabbitmq_uses_the_host_name_for_tls_on_the_second_address", 2) {
        return;
    }
    let listener = listen_behind(Fault::Drops).await;
    let url = format!("amqps://{NAME}:{}", listener.local_addr().unwrap().port());
    let config = AmqpConfig::builder(url, "orders").build().unwrap();
    let client_hello = async {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut type_and_version = [0; 3];
        client.read_exact(&mut type_and_version).await.unwrap();
        let mut record = vec![0; client.read_u16().await.unwrap().into()];
        client.read_exact(&mut record).await.unwrap();
        record
    };
    tokio::select! {
        biased;
        record = client_hello => assert!(String::from_utf8_lossy(&record).contains(NAME)),
        result = config.connect() => panic!("no handshake began: {:?}", result.err()),
    }
}

#[tokio::test]
async fn redis_connects_within_its_shortest_timeout_although_the_first_address_fails() {
    let test = "redis_connects_within_its_shortest_timeout_although_the_first_address_fails";
    let Some(program) = redis::Flavour::Redis.program_or_skip() else { return };
    if !name_has_addresses(test, 2) {
        return;
    }
    let folder = einmal_services::server_folder().unwrap();
    let mut server = redis::Server::new(&program, folder.path(), &[]).unwrap();
    server.start().unwrap();
    let url = server.address();
    for fault in [Fault::Refuses, Fault::Drops] {
        let config = RedisConfig::builder(behind(fault, &url).await);
        let config = config.timeout(Duration::from_millis(100)).build().unwrap();
        // On a busy machine, a single try can exceed so short a timeout.
        let connects = async || has_passed(&einmal_redis::check(&config).await, "connection");
        until_async(&format!("a connection ({fault:?})"), Duration::from_secs(20), connects).await;
    }
}

#[tokio::test]
async fn redis_connects_at_its_first_try_although_two_addresses_never_respond() {
    let Some(program) = redis::Flavour::Redis.program_or_skip() else { return };
    if !name_has_addresses("redis_connects_at_its_first_try_although_two_addresses_never_respond", 3) {
        return;
    }
    let folder = einmal_services::server_folder().unwrap();
    let mut server = redis::Server::new(&program, folder.path(), &[]).unwrap();
    server.start().unwrap();
    let config = RedisConfig::builder(behind(Fault::Silent, &server.address()).await);
    let config = config.timeout(Duration::from_secs(2)).build().unwrap();
    let findings = einmal_redis::check(&config).await;
    assert!(has_passed(&findings, "connection"), "{findings:#?}");
}

async fn assert_mqtt_connects(test: &str, fault: Fault, addresses: u8) {
    let Some(program) = mosquitto::program_or_skip() else { return };
    if !name_has_addresses(test, addresses) {
        return;
    }
    let server = mosquitto::Server::start(&program, "").unwrap();
    let config = MqttConfig::builder(behind(fault, &server.address()).await, "readings", "gateway");
    let findings = einmal_mqtt::check(&config.build().unwrap(), None).await;
    assert!(has_passed(&findings, "connection"), "{findings:#?}");
}

#[tokio::test]
async fn mqtt_connects_although_the_first_address_drops_packets() {
    assert_mqtt_connects("mqtt_connects_although_the_first_address_drops_packets", Fault::Drops, 2).await;
}

#[tokio::test]
async fn mqtt_tries_the_next_address_after_a_failed_handshake() {
    assert_mqtt_connects("mqtt_tries_the_next_address_after_a_failed_handshake", Fault::Closes, 2).await;
}

/// With a delay after each of this many refusals, the connection would time out.
#[tokio::test]
async fn mqtt_tries_the_next_address_as_soon_as_one_refuses() {
    assert_mqtt_connects("mqtt_tries_the_next_address_as_soon_as_one_refuses", Fault::Refuses, 50).await;
}

#[tokio::test]
async fn nats_connects_although_the_first_address_drops_packets() {
    let Some(program) = nats::program_or_skip() else { return };
    if !name_has_addresses("nats_connects_although_the_first_address_drops_packets", 2) {
        return;
    }
    let server = nats::Server::start(&program, "").unwrap();
    let config = NatsConfig::builder(behind(Fault::Drops, &server.address()).await, "orders", "billing");
    let findings = einmal_nats::check(&config.build().unwrap(), &Policy::default(), None).await;
    assert!(has_passed(&findings, "connection"), "{findings:#?}");
}

async fn assert_postgres_connects(test: &str, parameter: &str, addresses: u8) {
    let Some(url) = address_or_skip(Service::Postgres, test) else { return };
    if !name_has_addresses(test, addresses) {
        return;
    }
    let url = behind(Fault::Drops, &url).await;
    let separator = if url.contains('?') { '&' } else { '?' };
    let config = PostgresConfig::new(format!("{url}{separator}{parameter}")).unwrap();
    let findings = einmal_postgres::check(&config).await;
    assert!(has_passed(&findings, "connection"), "{findings:#?}");
}

#[tokio::test]
async fn postgres_connects_although_the_first_address_drops_packets() {
    let test = "postgres_connects_although_the_first_address_drops_packets";
    assert_postgres_connects(test, "sslmode=disable", 2).await;
}

#[tokio::test]
async fn postgres_with_a_short_connect_timeout_reaches_the_third_address() {
    let test = "postgres_with_a_short_connect_timeout_reaches_the_third_address";
    assert_postgres_connects(test, "connect_timeout=1", 3).await;
}
