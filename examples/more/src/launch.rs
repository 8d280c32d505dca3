//! Launches an example that lives in a separate package.
//!
//! Version 0.1.0 documented `cargo run -p einmal-examples --bin amqp_worker` and `--bin orders`. Building those
//! examples in this package would add their dependencies to the quickstart's build.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

/// Replaces this process with the program of `package`, using the same arguments, profile and `feature`. Returns only
/// on failure.
pub fn launch(package: &str, feature: Option<&str>) -> ExitCode {
    let sibling =
        env::current_exe().ok().map(|own| own.with_file_name(package)).filter(|path| path.is_file());
    // Under `cargo run`, go through cargo, because an existing binary may be older than its sources.
    let mut command = match (env::var_os("CARGO"), sibling) {
        (None, Some(built)) => Command::new(built),
        (cargo, _) => {
            let mut cargo = Command::new(cargo.unwrap_or_else(|| "cargo".into()));
            let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../../Cargo.toml");
            cargo.args(["run", "--manifest-path", manifest, "-p", package]);
            cargo.args((!cfg!(debug_assertions)).then_some("--release"));
            cargo.args(feature.map(|feature| format!("--features={feature}"))).arg("--");
            cargo
        }
    };
    let error = command.args(env::args_os().skip(1)).exec();
    eprintln!("{package} can't be started ({error}): build it with `cargo build -p {package}`, and run that");
    ExitCode::FAILURE
}
