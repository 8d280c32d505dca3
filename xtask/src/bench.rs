//! `cargo xtask bench`: builds and runs the benchmarks, which are a separate workspace in `bench`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::Subcommand;
use einmal_services::Service;

use crate::command::{capture, cargo, run as run_command, without_c_builds};
use crate::services::{Provider, Session};

#[derive(Subcommand)]
pub(crate) enum Task {
    /// The worker, Kafka, RabbitMQ and HTTP in one table. `--against REVISION` compares with another commit,
    /// and `--rounds` sets the number of runs.
    Quick(BenchArgs),
    /// A Kafka worker, compared with a bare consumer.
    /// Options: --only, --messages.
    Kafka(BenchArgs),
    /// A RabbitMQ worker, compared with bare lapin loops.
    /// Options: --subjects, --prefetch.
    Amqp(BenchArgs),
    /// Each way in, from Kafka to a redrive, compared with a hand-written program.
    /// Options: --ways, --inputs, --rounds, --messages.
    Ways(BenchArgs),
    /// A service on Kafka, in each order and inbox mode, compared with hand-written loops.
    #[command(alias = "inbox")]
    Service(BenchArgs),
    /// The outbox, from fjall and PostgreSQL into Kafka.
    /// Options: --only, --stores, --rounds.
    Outbox(BenchArgs),
    /// An axum handler behind the `Idempotency-Key` layer, compared with the bare handler.
    /// Options: --subjects, --connections, --seconds.
    Http(BenchArgs),
    /// The Redis store, compared with the bare client.
    /// Options: --callers.
    Redis(BenchArgs),
    /// A consumer on Redis with `appendfsync always` and with `everysec`.
    /// Options: --messages, --rounds.
    RedisSyncs(BenchArgs),
    /// The operator's queries on a million dead letters.
    DeadLetters(BenchArgs),
    /// A worker on each store while IDs expire.
    /// It needs Linux. Options: --retention or --ids, --retentions, --rate.
    Sustained(BenchArgs),
    /// A whole service for 30 minutes. It fails unless its resources are level and each effect happens once.
    /// It needs Linux. Options: --minutes, --rate.
    Soak(BenchArgs),
}

#[derive(clap::Args)]
pub(crate) struct BenchArgs {
    /// Arguments for the benchmark. `-- --help` lists them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

/// The programs that `quick` starts.
const QUICK_PROGRAMS: [&str; 4] = ["worker", "kafka_throughput", "amqp_throughput", "http"];
const RELEASE: [&str; 2] = ["--release", "--locked"];
/// The flag for benchmarks that need no Kafka, which avoids building librdkafka.
const NO_DEFAULT_FEATURES: &str = "--no-default-features";

pub(crate) fn run(root: &Path, task: &Task) -> Result<()> {
    use Service::{Kafka, Postgres, RabbitMq, Sqs};
    match task {
        Task::Quick(BenchArgs { args }) => {
            let args = resolve_against(root, args)?;
            run_command(&mut build_quick_programs(root))?;
            run_benchmark(root, "quick", &[], &[Kafka, RabbitMq], &args)
        }
        Task::Kafka(BenchArgs { args }) => run_benchmark(root, "kafka_throughput", &[], &[Kafka], args),
        Task::Amqp(BenchArgs { args }) => run_benchmark(root, "amqp_throughput", &[], &[RabbitMq], args),
        Task::Ways(BenchArgs { args }) => {
            let features = [NO_DEFAULT_FEATURES, "--features=ways"];
            run_benchmark(root, "ways", &features, &[Kafka, RabbitMq, Sqs], args)
        }
        Task::Service(BenchArgs { args }) => {
            let counts = args.iter().any(|arg| arg == "--allocations");
            let features = if counts { "--features=service,allocations" } else { "--features=service" };
            run_benchmark(root, "service", &[NO_DEFAULT_FEATURES, features], &[Kafka, Postgres], args)
        }
        Task::Outbox(BenchArgs { args }) => run_benchmark(root, "outbox", &[], &[Kafka, Postgres], args),
        Task::Http(BenchArgs { args }) => {
            run_benchmark(root, "http", &[NO_DEFAULT_FEATURES, "--features=http"], &[], args)
        }
        Task::Redis(BenchArgs { args }) => {
            crate::test::fetch_redis_servers()?;
            run_benchmark(root, "redis", &[NO_DEFAULT_FEATURES, "--features=redis"], &[], args)
        }
        Task::RedisSyncs(BenchArgs { args }) => {
            crate::test::fetch_redis_servers()?;
            run_benchmark(root, "redis_syncs", &[NO_DEFAULT_FEATURES, "--features=redis"], &[], args)
        }
        Task::DeadLetters(BenchArgs { args }) => {
            crate::test::fetch_redis_servers()?;
            run_benchmark(
                root,
                "dead_letters",
                &[NO_DEFAULT_FEATURES, "--features=postgres,redis"],
                &[Postgres],
                args,
            )
        }
        Task::Sustained(BenchArgs { args }) => {
            crate::test::fetch_redis_servers()?;
            run_benchmark(
                root,
                "sustained",
                &[NO_DEFAULT_FEATURES, "--features=postgres,redis"],
                &[Postgres],
                args,
            )
        }
        Task::Soak(BenchArgs { args }) => {
            run_benchmark(root, "soak", &[NO_DEFAULT_FEATURES, "--features=soak"], &[], args)
        }
    }
}

/// Builds a benchmark, starts the services whose address is not set in the environment, and runs the benchmark.
fn run_benchmark(
    root: &Path,
    name: &str,
    features: &[&str],
    services: &[Service],
    args: &[String],
) -> Result<()> {
    run_command(cargo_bench(root, "build").args(RELEASE).args(features).args(["--bin", name]))?;
    let mut session = Session::begin(root, services, Provider::Any)?;
    let mut command = cargo_bench(root, "run");
    command.args(RELEASE).args(features).args(["--quiet", "--bin", name, "--"]).args(args);
    run_command(command.envs(session.report().addresses())).and(session.end())
}

fn build_quick_programs(root: &Path) -> Command {
    let mut command = cargo_bench(root, "build");
    command.args(RELEASE).args(QUICK_PROGRAMS.map(|name| format!("--bin={name}")));
    command
}

/// Returns the arguments for `quick`. If the value of `--against` is not a directory, it is built as a git revision,
/// and replaced with the directory of that build.
fn resolve_against(root: &Path, args: &[String]) -> Result<Vec<String>> {
    let mut resolved: Vec<String> = Vec::new();
    for arg in args.iter().flat_map(|arg| arg.splitn(if arg.starts_with("--") { 2 } else { 1 }, '=')) {
        // `quick` runs in `bench`, so a relative directory starts there.
        if resolved.last().is_some_and(|flag| flag == "--against") && !root.join("bench").join(arg).is_dir() {
            resolved.push(build_revision(root, arg)?.display().to_string());
        } else {
            resolved.push(arg.to_owned());
        }
    }
    Ok(resolved)
}

/// Builds the programs of `quick` from a revision's own sources, and returns the directory that contains them.
fn build_revision(root: &Path, revision: &str) -> Result<PathBuf> {
    let mut rev_parse = Command::new("git");
    rev_parse.current_dir(root).args(["rev-parse", "--verify", &format!("{revision}^{{commit}}")]);
    let commit = capture(&mut rev_parse)
        .with_context(|| format!("--against {revision} is neither a directory nor a git revision"))?;
    let (commit, target) = (commit.trim(), root.join("target"));
    let checkout = target.join("bench-against").join(commit);
    let (archive, programs) = (checkout.join("sources.tar"), checkout.join("programs"));
    fs::create_dir_all(&programs).with_context(|| programs.display().to_string())?;
    run_command(
        Command::new("git").current_dir(root).args(["archive", "--output"]).arg(&archive).arg(commit),
    )?;
    run_command(Command::new("tar").current_dir(&checkout).arg("-xf").arg(&archive))?;

    // Both builds use the same cargo settings and target directory, so they share their third-party dependencies.
    let mut build = build_quick_programs(root);
    build.arg("--manifest-path").arg(checkout.join("bench/Cargo.toml")).arg("--target-dir").arg(&target);
    run_command(&mut build)?;
    // Copy the programs, because the build of the current sources writes to the same paths.
    for name in QUICK_PROGRAMS {
        let built = target.join("release").join(name);
        fs::copy(&built, programs.join(name)).with_context(|| built.display().to_string())?;
    }
    Ok(programs)
}

/// Runs clippy on the benchmarks. The root workspace lints `service`, `soak` and `ways`, as part of `bench/smoke`.
pub(crate) fn lints(root: &Path) -> Result<()> {
    let mut command = cargo_bench(root, "clippy");
    command.args(["--locked", "--all-targets"]);
    run_command(command.args(without_c_builds()?).args(["--", "-D", "warnings"]))
}

pub(crate) fn format(root: &Path) -> Result<()> {
    run_command(cargo_bench(root, "fmt").args(["--", "--check"]))
}

/// Returns the command that runs the benchmarks' unit tests. They need no broker client.
pub(crate) fn tests(root: &Path) -> Command {
    let mut command = cargo_bench(root, "test");
    command.args(["--locked", "--all-targets", NO_DEFAULT_FEATURES, "--features=http"]);
    command
}

/// Returns a cargo command that runs in `bench`, where cargo finds the benchmarks' lock file and settings.
fn cargo_bench(root: &Path, task: &str) -> Command {
    let mut command = cargo(&root.join("bench"));
    command.arg(task);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_after_against_is_passed_on_unchanged() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let args = ["--rounds", "1", "--against=src"].map(str::to_owned);
        assert_eq!(resolve_against(root, &args).unwrap(), ["--rounds", "1", "--against", "src"]);
    }
}
