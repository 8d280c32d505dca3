//! What a program sees with Einmal's subscriber, with the `log` crate, and with no logger. Each case is a child process.

use std::process::Command;

use einmal_app::{
    Consumer, Delivery, Failure, Message, MessageId, Position, Sender, Service, handler, store,
};

use crate::common::Collect;

const LOGGER: &str = "TEST_LOGGER";

struct Stderr;

impl log::Log for Stderr {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        eprintln!("{} {}", record.level(), record.args());
    }

    fn flush(&self) {}
}

#[tokio::test]
#[ignore = "the body of a child process"]
async fn child() {
    async fn book(id: MessageId, out: Sender) -> Result<(), Failure> {
        out.send(Message::to("out"))?;
        if id.as_str() == "bad" { Err(Failure::reject("invalid")) } else { Ok(()) }
    }
    let Ok(logger) = std::env::var(LOGGER) else { return };
    if logger == "log" {
        log::set_logger(&Stderr).unwrap();
        log::set_max_level(log::LevelFilter::Info);
    }
    let (payments, ledger) = Consumer::from_loop("ledger");
    let service =
        Service::builder(store::sled("store").await.unwrap()).consume(payments.id_at(""), handler(book));
    let service = service.destination("out", Collect::default());
    let work = async {
        for id in ["good", "good", "bad"] {
            let delivery = Delivery::new(Position::in_queue("payments"), Some(format!("{id:?}").into()));
            ledger.process(delivery).await.unwrap();
        }
    };
    match &*logger {
        "einmal" => service.run_until(work).await.unwrap(),
        _ => service.start().await.unwrap().1.run_until(work).await.unwrap(),
    }
}

fn output(logger: &str, folder: &tempfile::TempDir) -> String {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "loggers::child", "--ignored", "--nocapture"]).current_dir(folder);
    let output = child.env_clear().env(LOGGER, logger).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
#[cfg(target_os = "linux")]
fn warnings_from_opening_the_store_are_shown_once_with_any_logger() {
    for logger in ["einmal", "log", "none"] {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let log = output(logger, &folder);
        assert_eq!(log.matches("file system is tmpfs").count(), 1, "{log}");
        assert_eq!(
            log.matches("has no `tracing` subscriber").count(),
            usize::from(logger == "none"),
            "{log}"
        );
        let path = format!("path={}/store", folder.path().display());
        assert_eq!(log.contains(&path), logger != "none", "{log}");
        assert!(!output(logger, &folder).contains("created a new"));
    }
}

#[test]
fn log_crate_gets_errors_only_for_failures_and_with_their_ids() {
    let log = output("log", &tempfile::tempdir().unwrap());
    assert_eq!(log.matches("ERROR").count(), 1, "{log}");
    assert!(!log.contains("good") && !log.contains("warning: "), "{log}");
    for event in ["the handler rejected", "dead letter published"] {
        assert!(log.lines().any(|line| line.contains(event) && line.contains("ledger/bad")), "{log}");
    }
}
