//! The README's program with one line changed. `tests/manual` runs it unchanged, on Kafka.

use std::fs::File;
use std::process::{Child, Command};

use einmal_services::wait::until_async;
use rustix::process::{Pid, Signal, kill_process};

use super::servers::{Broker, ElasticMq, NatsServer};
use crate::common::{TIMEOUT, until};

const IS_CHILD: &str = "EINMAL_TEST_README";
/// Even directives that name the clients must not reveal a payload.
const LEVELS: &str = "trace,async_nats=trace,aws_smithy_runtime=trace";
const PAYMENT: &str = r#"{"id": "p1", "account": 7, "cents": 100, "note": "hunter2"}"#;

#[rustfmt::skip]
macro_rules! program {
    ($broker:expr) => {{
        use einmal_app::{Json, Message, Sender, Service, SledTx, handler, store};

        #[derive(serde::Deserialize)]
        struct Payment {
            id: String,
            account: i64,
            cents: i64,
        }

        // Return every error: after `Ok`, the message counts as handled, and a resend is skipped.
        async fn record(Json(payment): Json<Payment>, out: Sender, tx: &mut SledTx) -> anyhow::Result<()> {
            tx.append("ledger", format!("{} {}", payment.account, payment.cents))?;
            out.send(Message::to("receipts").json(&payment.id)?)?;
            Ok(())
        }

        #[tokio::main]
        async fn main() -> anyhow::Result<()> {
            let broker = $broker;
            // sled needs a persistent volume, and serves one replica.
            Service::builder(store::sled("ledger-store").await?)
                .consume(broker.subscribe("payments", "ledger").id_at("/id").order_by_key(), handler(record))
                // The topic must exist. A receipt is published once its transaction has committed.
                .destination("receipts", broker.destination("receipts")?)
                .serve_ops("0.0.0.0:9464") // Probes and metrics.
                .run()
                .await
        }
        main
    }};
}

/// Kills the program if the test fails.
struct Program(Child);

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

/// Runs `main` in a child process, whose only variables are those of the test's broker.
fn assert_sends_one_receipt<B: Broker>(main: fn() -> anyhow::Result<()>) {
    if std::env::var_os(IS_CHILD).is_some() {
        return main().unwrap();
    }
    // The program has a fixed port and fixed queues, so only one may run at a time.
    let lock = File::create(std::env::temp_dir().join("einmal-minimal-example.lock")).unwrap();
    lock.lock().unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let Some(broker) = B::start().await else { return };
        broker.create("payments").await;
        broker.create("receipts").await;
        broker.publish("payments", vec![PAYMENT.to_owned(); 2]).await;
        let (folder, mut command) =
            (tempfile::tempdir().unwrap(), Command::new(std::env::current_exe().unwrap()));
        let log = folder.path().join("log");
        command.args(["--exact", std::thread::current().name().unwrap()]).current_dir(&folder);
        command.env_clear().envs(broker.variables()).env(IS_CHILD, "1").env("RUST_LOG", LEVELS);
        let mut program = Program(command.stderr(File::create(&log).unwrap()).spawn().unwrap());
        broker.until_empty("payments").await;
        until_async("the receipt", TIMEOUT, async || broker.count("receipts").await > 0).await;
        kill_process(Pid::from_child(&program.0), Signal::TERM).unwrap();
        until("the exit", || program.0.try_wait().unwrap().is_some()).await;
        let log = std::fs::read_to_string(log).unwrap();
        assert!(program.0.wait().unwrap().success() && log.contains("succeeded=1 "), "{log}");
        let mut clients = log.lines().filter(|line| line.contains(" async_nats") || line.contains(" aws_"));
        assert_eq!(clients.find(|line| !line.contains(" WARN ") && !line.contains(" ERROR ")), None);
        assert!(!log.contains("use a FIFO queue"), "{log}");
        assert!(!log.contains("hunter2"), "the log has the payload");
        assert_eq!(broker.count("receipts").await, 1);
    });
}

#[test]
fn tested_programs_are_the_readmes_except_for_the_brokers_line() {
    let words = |text: &str| Vec::from_iter(text.split_whitespace()).join(" ");
    let readme = include_str!("../../../../README.md").split_once("```rust,no_run").unwrap().1;
    let readme = words(readme.split_once("```").unwrap().0);
    assert!(words(include_str!("../../../../app/examples/minimal.rs")).ends_with(&readme));
    let changed = readme.replacen("einmal_app::Kafka::from_env()?", "$broker", 1);
    assert!(words(include_str!("readme.rs")).contains(&changed));
    let _compiles = program!(einmal_app::RabbitMq::from_env()?);
}

#[test]
fn program_sends_one_receipt_on_nats() {
    assert_sends_one_receipt::<NatsServer>(program!(einmal_app::Nats::from_env()?));
}

#[test]
fn program_sends_one_receipt_on_sqs() {
    assert_sends_one_receipt::<ElasticMq>(program!(einmal_app::Sqs::from_env().await?));
}
