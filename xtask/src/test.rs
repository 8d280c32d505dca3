//! `cargo xtask test`: every test, and no silent skip.
//!
//! A test that lacks what it needs (a broker, a database) returns early and appends one line,
//! `name: reason`, to the file that `EINMAL_SKIPPED_TESTS` names.

mod runner;

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use anyhow::{Context, Result, bail};
use einmal_services::postgres::{BIN, Cluster, Programs};
use einmal_services::redis::Flavour;
use einmal_services::{Exempt, Service};

use crate::bench;
use crate::command::{Held, cargo, conda_forge, run as run_command, timed};
use crate::services::{Session, interrupt, required};
use runner::Runner;

#[derive(clap::Args, Default)]
pub(crate) struct Args {
    /// Test the release build.
    #[arg(long)]
    release: bool,
    /// Bring up every service first, not only those that tests need, and run the tests of TLS, SASL and zstd too,
    /// for which librdkafka is built once more. Where services are required, those tests always run.
    #[arg(long)]
    services: bool,
    /// Run the benchmarks' own tests too, which are another build of nearly everything.
    #[arg(long)]
    benches: bool,
    /// Run only tests whose name holds one of these. What follows `--` goes to the test binaries.
    filter: Vec<String>,
}

/// The services that tests of the workspace talk to. They are found, or else installed and started, before the
/// tests run. A service belongs here once a test asks for it.
const NEEDED: &[Service] = &[Service::Kafka, Service::RabbitMq, Service::Postgres];

/// What the clients can be given beyond the default, of which some is built in C.
pub(crate) const SECURE: &str =
    "einmal-tests/secure,einmal-tests/clients,einmal-postgres/tls,einmal-cli/kafka";

/// The same without what changes librdkafka: so both builds share the other crates.
const WITHOUT_C: &str = "einmal-tests/amqp-tls,einmal-tests/clients,einmal-postgres/tls,einmal-kafka/schema-registry,einmal-cli/kafka";

/// Cargo builds nothing anew for it, so other commands share the build.
const WRAPPER: &str = "RUSTC_WRAPPER";

pub(crate) fn run(root: &Path, args: &Args) -> Result<()> {
    let skips = skip_file(root);
    reset(&skips)?;
    let needed = if args.services { &Service::ALL } else { NEEDED };
    let mut session = Session::for_tests(root, needed)?;
    interrupt::check()?;
    session.report().print();
    fetch_redis_servers()?;

    let (addresses, runner) = (session.report().addresses(), Runner::find(root));
    let told = |mut command: Command| {
        command.env("EINMAL_SKIPPED_TESTS", &skips).envs(addresses.iter().copied());
        args.add_to(command)
    };
    let of_workspace = |words: &[&str]| {
        let mut command = runner.command(root);
        command.arg("--workspace").args(words);
        told(command)
    };
    timed("build", || run_command(&mut build(root, args)))?;
    let mut tests = Ok(());
    if args.benches {
        tests = timed("tests of the benchmarks", || run_command(&mut told(bench::tests(root))));
    }
    interrupt::check()?;

    // These are mostly compiling, on one core. Beside the others they fill the time in which those wait.
    let without_c = args.is_secure().then(|| of_workspace(&["--test", "features", "--features", WITHOUT_C]));
    let (main, beside) = thread::scope(|scope| {
        let beside = scope.spawn(|| (Held::run(doc_tests(root, args)), without_c.map(Held::run)));
        (timed("tests", || run_command(&mut of_workspace(args.features()))), beside.join())
    });
    let (doc_tests, without_c) = beside.ok().context("the thread of the doc tests panicked")?;
    tests = tests.and(main);
    if let Some(held) = without_c {
        tests = tests.and(held.show("tests of librdkafka without TLS, SASL and zstd"));
    }
    interrupt::check()?;
    if let Some(bin) = std::env::var_os("EINMAL_POSTGRES_18").filter(|_| args.filter.is_empty()) {
        tests = tests.and(timed("tests on PostgreSQL 18", || on_other_postgres(root, args, bin.as_ref())));
    }
    // Before the doc tests: the last lines of a good run are cargo's own summary.
    let skipped = read_skips(&skips)?;
    session.report().print();
    report(&skipped);
    let doc_tests = doc_tests.show("doc tests");
    let judged = session.report().judge(&Exempt::from_env());
    let ended = session.end();

    interrupt::check()?;
    tests.and(doc_tests).and(judged).and(ended)?;
    let counted = not_exempt(&skipped, &Exempt::from_env());
    if counted > 0 && required() {
        bail!("skipped tests: {counted}; none may be skipped here");
    }
    Ok(())
}

/// Each test starts its own. Without micromamba they are skipped, and say so.
pub(crate) fn fetch_redis_servers() -> Result<()> {
    let missing = Flavour::ALL.into_iter().filter(|flavour| flavour.program().is_none());
    missing
        .filter_map(|flavour| conda_forge(flavour.names().2, &flavour.folder()))
        .try_for_each(|mut install| run_command(&mut install))
}

impl Args {
    fn is_secure(&self) -> bool {
        self.services || required()
    }

    fn features(&self) -> &'static [&'static str] {
        if self.is_secure() { &["--features", SECURE] } else { &[] }
    }

    fn add_to(&self, mut command: Command) -> Command {
        command.args(self.release.then_some("--release")).arg("--").args(&self.filter);
        command
    }
}

fn build(root: &Path, args: &Args) -> Command {
    let mut command = cargo(root);
    command.args(["test", "--workspace", "--no-run"]).args(args.features());
    if args.release {
        command.arg("--release");
    } else if std::env::var_os(WRAPPER).is_none() {
        command.env(WRAPPER, root.join("xtask/rustc.sh"));
    }
    command
}

/// The store's tests once more, with the programs in `bin`. conda-forge's have no translations.
fn on_other_postgres(root: &Path, args: &Args, bin: &Path) -> Result<()> {
    let folder = einmal_services::server_folder()?;
    let server = Cluster::make_with(
        Programs::at(bin.to_owned()).context("there is no user `postgres`")?,
        folder.path(),
    )?;
    server.start(&["max_connections=500"])?;
    let mut command = Runner::find(root).command(root);
    command.args(["--workspace", "--test", "store"]).args(args.features());
    command.env(Service::Postgres.variable(), server.address()).env(BIN, bin);
    run_command(args.add_to(command).args(["--skip", "language::"]))
}

fn not_exempt(skipped: &[String], exempt: &Exempt) -> usize {
    skipped.iter().filter(|line| !exempt.line(line)).count()
}

fn doc_tests(root: &Path, args: &Args) -> Command {
    let mut command = cargo(root);
    command.args(["test", "--workspace", "--doc", "--no-fail-fast", "--quiet"]).args(args.features());
    args.add_to(command)
}

/// Always under the root, so that a test finds it even when cargo builds elsewhere.
fn skip_file(root: &Path) -> PathBuf {
    root.join("target").join("skipped-tests.txt")
}

/// Removes what an earlier run left, and makes sure that a test can append.
fn reset(file: &Path) -> Result<()> {
    if let Some(folder) = file.parent() {
        fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
    }
    match fs::remove_file(file) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| file.display().to_string())
        }
        _ => Ok(()),
    }
}

/// No file means that no test was skipped.
fn read_skips(file: &Path) -> Result<Vec<String>> {
    match fs::read_to_string(file) {
        Ok(text) => Ok(parse_skips(&text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).with_context(|| file.display().to_string()),
    }
}

/// Sorted, because tests run in any order.
fn parse_skips(text: &str) -> Vec<String> {
    let mut lines: Vec<_> =
        text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect();
    lines.sort();
    lines.dedup();
    lines
}

fn report(skipped: &[String]) {
    if skipped.is_empty() {
        return;
    }
    eprintln!("\nskipped tests: {}", skipped.len());
    for line in skipped {
        eprintln!("    {line}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_file_is_no_skip() {
        let folder = tempfile::tempdir().unwrap();
        let file = skip_file(folder.path());
        assert!(read_skips(&file).unwrap().is_empty());
    }

    #[test]
    fn a_run_starts_without_the_skips_of_the_last() {
        let folder = tempfile::tempdir().unwrap();
        let file = skip_file(folder.path());
        reset(&file).unwrap();
        fs::write(&file, "old: no broker\n").unwrap();
        assert_eq!(read_skips(&file).unwrap(), ["old: no broker"]);
        reset(&file).unwrap();
        assert!(read_skips(&file).unwrap().is_empty());
    }

    #[test]
    fn skips_are_sorted_and_named_once() {
        let text = "b: no broker\n\n  a: no broker  \nb: no broker\n";
        assert_eq!(parse_skips(text), ["a: no broker", "b: no broker"]);
    }

    #[test]
    fn what_is_exempt_does_not_count() {
        let skipped = ["a: no kafka".to_owned(), "b: no redis".to_owned()];
        assert_eq!(not_exempt(&skipped, &Exempt::default()), 2);
        assert_eq!(not_exempt(&skipped, &Exempt::parse("kafka")), 1);
    }

    #[test]
    fn filters_go_to_the_test_binaries() {
        let filter = vec!["one".to_owned(), "--nocapture".to_owned()];
        let args = Args { release: true, services: true, benches: false, filter };
        let command = doc_tests(Path::new("/"), &args);
        let words: Vec<_> = command.get_args().collect();
        assert_eq!(
            words,
            [
                "test",
                "--workspace",
                "--doc",
                "--no-fail-fast",
                "--quiet",
                "--features",
                SECURE,
                "--release",
                "--",
                "one",
                "--nocapture"
            ]
        );
    }
}
