//! `cargo xtask simulate`: runs the seeded simulation for longer than the test suite does, or with a given seed.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::command::run as run_command;
use crate::test;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// How long to try seeds. The default is half a minute.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: Option<u32>,
    /// The seed to run, as printed by a failure. With --minutes, the first seed to try.
    #[arg(long)]
    seed: Option<u64>,
}

pub(crate) fn run(root: &Path, args: &Args) -> Result<()> {
    run_command(&mut command(root, args))
}

/// Uses `cargo test`, because nextest terminates a test after ten minutes.
fn command(root: &Path, args: &Args) -> Command {
    let mut command = test::cargo_test(root, &test::Args::default());
    command.args(["--test", "simulation", "--", "overlapping_faults", "after_any_incident", "--nocapture"]);
    command.args([
        "lost_writes_are_reread",
        "overtakes_a_dead_letter",
        "partitions_take_turns",
        "unavailable_batches",
        "throttled_backlog_drains",
        "throttled_steady",
    ]);
    let seconds = args.minutes.map(|minutes| u64::from(minutes) * 60).or(args.seed.is_none().then_some(30));
    command.envs(seconds.map(|seconds| ("EINMAL_SIM_SECONDS", seconds.to_string())));
    command.envs(args.seed.map(|seed| ("EINMAL_SIM_SEED", seed.to_string())));
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minutes_and_seed_reach_the_simulation() {
        let command = command(Path::new("/"), &Args { minutes: Some(60), seed: Some(7) });
        let value = |name| command.get_envs().find(|(key, _)| *key == name)?.1?.to_str();
        assert_eq!((value("EINMAL_SIM_SECONDS"), value("EINMAL_SIM_SEED")), (Some("3600"), Some("7")));
    }
}
