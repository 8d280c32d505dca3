//! `cargo xtask test`: runs all tests with the services that they need, and reports every skipped test.

pub(crate) mod runner;
mod skips;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use anyhow::{Context, Result, ensure};
use einmal_services::Service;
use einmal_services::postgres::{BIN, Cluster, Programs};
use einmal_services::redis::Flavour;

use crate::command::{CapturedRun, cargo, conda_forge, run as run_command, timed};
use crate::services::{Session, are_required, interrupt};
use crate::{bench, setup};
use runner::Runner;
use skips::Skips;

#[derive(clap::Args, Default)]
pub(crate) struct Args {
    /// Test the release build.
    #[arg(long)]
    release: bool,
    /// Start all services, not only those that the tests need. Also run the tests of TLS, SASL and zstd, which need
    /// another build of librdkafka. Those tests always run if services are required.
    #[arg(long)]
    services: bool,
    /// Run the long suite: more seeds, larger sizes, the tests in `.config/long-suite.txt`, the tests on
    /// clusters, and those of a second build of librdkafka without TLS, SASL and zstd.
    #[arg(long, default_value_t = einmal_services::is_long_suite())]
    long: bool,
    /// Only build the tests. Nothing is installed or started.
    #[arg(long)]
    no_run: bool,
    /// Also repeat the PostgreSQL store's tests on PostgreSQL 18. Use it when you change that store.
    #[arg(long)]
    all_versions: bool,
    /// Also run the benchmarks' own tests, which need a second build of nearly everything.
    #[arg(long)]
    benches: bool,
    /// Install nothing. Tests with a missing requirement are skipped instead of failing, and the run is reported as
    /// incomplete.
    #[arg(long)]
    no_install: bool,
    /// Run only the tests whose name contains one of these strings. Arguments after `--` go to the test binaries.
    filter: Vec<String>,
}

/// The services that the tests use. They are found, or else installed and started, before the tests run.
pub(crate) const NEEDED_SERVICES: &[Service] =
    &[Service::Kafka, Service::RabbitMq, Service::Postgres, Service::Sqs];

/// All optional features of the clients. Some of them build C libraries.
pub(crate) const ALL_CLIENT_FEATURES: &str = "einmal-tests/secure,einmal-tests/clients,einmal-postgres/tls,einmal-cli/kafka,einmal-client-tests/sqlx-0_9";

/// The clients that take minutes to build, so that only the long suite tests and lints them.
pub(crate) const LONG_SUITE_FEATURES: &str =
    "--features=einmal-client-tests/mongodb,einmal-client-tests/sea-orm-2";

/// Selects a build of librdkafka without TLS, SASL and zstd. It leaves out the packages that enable `einmal-app/kafka`,
/// which includes zstd. The other features let it share `core` with the build that has `ALL_CLIENT_FEATURES`.
pub(crate) const WITHOUT_C_LIBRARIES: [&str; 8] = [
    "--exclude=einmal-bench-smoke",
    "--exclude=einmal-cli",
    "--exclude=example-*",
    "--exclude=einmal-manual-tests",
    "--exclude=einmal-tests",
    "--features=einmal-postgres/tls,einmal-postgres/sqlx-0_8,einmal-postgres/sqlx-0_9,einmal-kafka/schema-registry",
    "--features=einmal-client-tests/sqlx-0_9,einmal-app/actix-web",
    "--features=einmal/default,einmal/time,einmal-app/amqp-tls,einmal-app/mqtt-tls,einmal-app/admin",
];

/// The variable through which cargo runs `xtask/rustc.sh`. Changing it does not make cargo rebuild anything, so other
/// commands share the build.
const WRAPPER_VARIABLE: &str = "RUSTC_WRAPPER";

pub(crate) fn run(root: &Path, args: &Args) -> Result<()> {
    let build = || timed("build", || run_command(cargo_test(root, args).arg("--no-run")));
    if args.no_run {
        return build();
    }
    // This is not under `target`, because PostgreSQL runs as its own user, who must be able to reach its programs.
    let scratch = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
    let named_postgres = std::env::var_os("EINMAL_POSTGRES_18").map(PathBuf::from);
    let postgres_18 = scratch.path().join("postgres-18");
    if !args.no_install {
        let is_wanted = args.all_versions && named_postgres.is_none();
        setup::run(root, is_wanted.then_some(&postgres_18), args.long)?;
    }
    let postgres_18 = named_postgres.or_else(|| Some(postgres_18.join("bin")).filter(|bin| bin.is_dir()));
    ensure!(
        postgres_18.is_some() || !args.all_versions,
        "--all-versions needs PostgreSQL 18: let micromamba install it, or set EINMAL_POSTGRES_18 to its `bin` folder"
    );
    let skips = Skips::begin(root, setup::exemptions(), are_required() || !args.no_install)?;
    let needed = if args.services { &Service::ALL } else { NEEDED_SERVICES };
    let mut session = Session::for_tests(root, needed, !args.no_install)?;
    interrupt::check()?;
    session.report().print();

    let (addresses, runner) = (session.report().addresses(), Runner::find(root));
    let configure = |mut command: Command| {
        // An address inherited from a developer's shell would let a test pass that fails on a fresh machine.
        for service in Service::ALL {
            command.env_remove(service.variable());
        }
        skips.set_env(&mut command).envs(addresses.iter().copied());
        args.add_to(command)
    };
    let workspace_tests = |arguments: &[&str]| {
        let mut command = runner.command(root);
        command.args(args.packages()).args(arguments);
        let mut command = configure(command);
        command.args(args.left_to_long_suite().flat_map(|name| ["--skip", name]));
        command
    };
    build()?;
    let mut tests = Ok(());
    if args.benches {
        tests = timed("tests of the benchmarks", || run_command(&mut configure(bench::tests(root))));
    }
    interrupt::check()?;

    // The doc tests and the tests without C libraries mostly compile, on one core. Run them in the background, while
    // the main tests mostly wait.
    let without_c = (args.long && args.tests_all_features())
        .then(|| workspace_tests(&[&WITHOUT_C_LIBRARIES[..], &["--test=features"]].concat()));
    let (main, background) = thread::scope(|scope| {
        let background =
            scope.spawn(|| (CapturedRun::run(doc_tests(root, args)), without_c.map(CapturedRun::run)));
        (timed("tests", || run_command(&mut workspace_tests(args.features()))), background.join())
    });
    let (doc_tests, without_c) = background.ok().context("the thread of the doc tests panicked")?;
    tests = tests.and(main);
    if let Some(captured) = without_c {
        tests = tests.and(captured.show("tests of librdkafka without TLS, SASL and zstd"));
    }
    interrupt::check()?;
    if args.long && args.filter.is_empty() {
        // This is a separate build, because MongoDB's driver changes the order of serde_json's maps.
        let mut command = runner.command(root);
        command.args(["--package=einmal-client-tests", "--package=einmal-postgres", LONG_SUITE_FEATURES]);
        command.args(["--test=clients", "--test=store"]);
        let mut command = configure(command);
        command.args(["mongodb", "sea_orm"]);
        tests = tests.and(timed("tests of MongoDB and SeaORM", || run_command(&mut command)));
    }
    if args.long {
        // These tests run by themselves, because three brokers leave no CPU time for other tests.
        let mut command = workspace_tests(&[args.features(), &["--test=clusters"]].concat());
        tests = tests.and(timed("tests on clusters", || run_command(&mut command)));
    }
    if let Some(bin) = postgres_18.filter(|_| args.all_versions) {
        tests = tests.and(timed("tests on PostgreSQL 18", || on_other_postgres(root, args, &skips, &bin)));
    }
    // Print these before the doc tests' output, so that a successful run ends with cargo's own summary.
    session.report().print();
    skips.list()?;
    let doc_tests = doc_tests.show("doc tests");
    let services_available = session.report().ensure_available(skips.allowlist());
    let ended = session.end();

    interrupt::check()?;
    tests.and(doc_tests).and(services_available).and(ended)?;
    if let Some(incomplete) = skips.result()? {
        eprintln!("{incomplete}");
    }
    Ok(())
}

/// Installs the missing Redis and Valkey servers. Each test starts its own server. Without micromamba nothing is
/// installed, and those tests are reported as skipped.
pub(crate) fn fetch_redis_servers() -> Result<()> {
    let missing = Flavour::ALL.into_iter().filter(|flavour| flavour.program().is_none());
    missing
        .filter_map(|flavour| conda_forge(flavour.names().2, &flavour.folder()))
        .try_for_each(|mut install| run_command(&mut install))
}

impl Args {
    /// Returns the arguments of a plain `cargo xtask test` in this environment.
    pub(crate) fn from_env() -> Self {
        Self { long: einmal_services::is_long_suite(), ..Self::default() }
    }

    /// Returns the arguments that select the packages. All steps use them, because they decide the features of the
    /// dependencies, and other features would cause another build.
    fn packages(&self) -> &'static [&'static str] {
        if self.long || self.benches {
            &["--workspace"]
        } else {
            &["--workspace", "--exclude=einmal-bench-smoke"]
        }
    }

    /// Returns parts of the names of the tests that this run leaves out.
    fn left_to_long_suite(&self) -> impl Iterator<Item = &'static str> {
        let is_short = !self.long && self.filter.is_empty();
        let lines = include_str!("../../.config/long-suite.txt").lines();
        lines.filter(move |line| is_short && !line.is_empty() && !line.starts_with('#'))
    }

    fn tests_all_features(&self) -> bool {
        self.services || are_required()
    }

    fn features(&self) -> &'static [&'static str] {
        if self.tests_all_features() { &["--features", ALL_CLIENT_FEATURES] } else { &[] }
    }

    fn add_to(&self, mut command: Command) -> Command {
        command.envs(self.long.then_some((einmal_services::LONG_SUITE_VARIABLE, "1")));
        command.args(self.release.then_some("--release")).arg("--").args(&self.filter);
        command
    }
}

/// Returns a `cargo test` command with this task's features and optimisations, so that both share one build.
pub(crate) fn cargo_test(root: &Path, args: &Args) -> Command {
    let mut command = cargo(root);
    command.arg("test").args(args.packages()).args(args.features());
    if args.release {
        command.arg("--release");
    } else if std::env::var_os(WRAPPER_VARIABLE).is_none() {
        command.env(WRAPPER_VARIABLE, root.join("xtask/rustc.sh"));
    }
    command
}

/// Runs the PostgreSQL store's tests again with the server programs in `bin`. The language tests are skipped, because
/// the conda-forge build has no translations.
fn on_other_postgres(root: &Path, args: &Args, skips: &Skips, bin: &Path) -> Result<()> {
    let folder = einmal_services::server_folder()?;
    let server = Cluster::make_with(
        Programs::in_dir(bin.to_owned()).context("there is no user `postgres`")?,
        folder.path(),
    )?;
    server.start(&["max_connections=500"])?;
    let mut command = Runner::find(root).command(root);
    command.args(args.packages()).args(["--test", "store"]).args(args.features());
    skips.set_env(&mut command).env(Service::Postgres.variable(), server.address()).env(BIN, bin);
    run_command(args.add_to(command).args(["--skip", "language::"]))
}

fn doc_tests(root: &Path, args: &Args) -> Command {
    let mut command = cargo(root);
    command.arg("test").args(args.packages());
    command.args(["--doc", "--no-fail-fast", "--quiet"]).args(args.features());
    args.add_to(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_suite_and_filters_leave_out_no_test() {
        assert!(Args::default().left_to_long_suite().any(|name| name == "::valkey"));
        assert_eq!(Args { long: true, ..Args::default() }.left_to_long_suite().count(), 0);
        assert_eq!(
            Args { filter: vec!["valkey".to_owned()], ..Args::default() }.left_to_long_suite().count(),
            0
        );
    }

    #[test]
    fn upgrade_script_shares_the_build_of_the_tests() {
        let command = cargo_test(Path::new("/"), &Args { services: true, ..Args::default() });
        let arguments: Vec<_> = command.get_args().map(|word| word.to_str().unwrap()).collect();
        let expected = format!("cargo {} ", arguments.join(" "));
        assert!(include_str!("../../tests/released/upgrade.sh").contains(&expected), "{expected}");
    }

    #[test]
    fn filters_go_to_the_test_binaries() {
        let filter = vec!["one".to_owned(), "--nocapture".to_owned()];
        let args = Args { release: true, services: true, filter, ..Args::default() };
        let command = doc_tests(Path::new("/"), &args);
        let arguments: Vec<_> = command.get_args().collect();
        assert_eq!(
            arguments,
            [
                "test",
                "--workspace",
                "--exclude=einmal-bench-smoke",
                "--doc",
                "--no-fail-fast",
                "--quiet",
                "--features",
                ALL_CLIENT_FEATURES,
                "--release",
                "--",
                "one",
                "--nocapture"
            ]
        );
    }
}
