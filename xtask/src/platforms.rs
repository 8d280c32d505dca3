//! `cargo xtask platforms`: checks the platforms that `docs/reference/platforms.md` lists for this task.

mod toolchain;

use std::env;
use std::path::Path;

use anyhow::{Result, ensure};
use einmal_services::{SkipAllowlist, which};

use crate::check::{self, Step, edge};
use crate::command::run as run_command;
use crate::services::install_packages;
use crate::{consent, test};
use toolchain::Toolchain;

const AARCH64: &str = "aarch64-unknown-linux-gnu";
const LINKER: &str = "aarch64-linux-gnu-gcc";
/// The programs that link, emulate and serve the gateway, each with its Debian packages.
const PROGRAMS: [(&str, &[&str]); 3] = [
    (LINKER, &["gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross"]),
    ("qemu-aarch64", &["qemu-user"]),
    ("mosquitto_pub", &["mosquitto", "mosquitto-clients"]),
];

/// Selects `einmal-app` with the features that compile no C code.
const APP: [&str; 4] = [
    "check",
    "--locked",
    "--package=einmal-app",
    "--features=admin,amqp,api-client,diesel-async,fjall,mqtt,opentelemetry,redis,sea-orm-1,sqlx,testkit,webhook",
];

const STEPS: &[Step] = &[("aarch64", aarch64), ("macOS", macos)];

pub(crate) fn run(root: &Path) -> Result<()> {
    check::run_steps(root, STEPS)
}

/// Runs `check` with the toolchain, if that could be installed.
fn with(
    name: &'static str,
    toolchain: Result<Toolchain>,
    check: impl FnOnce(Toolchain) -> Result<()>,
) -> Result<()> {
    toolchain.map_or_else(|cause| check::skip(name, &cause, &SkipAllowlist::from_env()), check)
}

fn aarch64(root: &Path) -> Result<()> {
    with("aarch64", install_programs(root).and_then(|()| Toolchain::for_target(root, AARCH64)), |toolchain| {
        let target =
            env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), |dir| root.join(dir));
        let mut build = toolchain.cargo(root);
        build.args(["build", "--locked", "--target", AARCH64]).args(edge::PACKAGES);
        build.arg("--target-dir").arg(&target).env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", LINKER);
        run_command(&mut build)?;

        let mut test = test::cargo_test(root, &test::Args::from_env());
        test.args(["--test=outage", "--", "--ignored", "aarch64::"]).env("EINMAL_REQUIRE_SERVICES", "1");
        run_command(test.env("EINMAL_AARCH64_GATEWAY", target.join(AARCH64).join("debug/einmal-gateway")))
    })
}

fn install_programs(root: &Path) -> Result<()> {
    let missing = PROGRAMS.into_iter().filter(|(program, _)| which(program).is_none());
    let packages = Vec::from_iter(missing.flat_map(|(_, packages)| packages).copied());
    if packages.is_empty() {
        return Ok(());
    }
    ensure!(which("apt-get").is_some(), "it needs Debian's packages {}", packages.join(", "));
    consent::ask(&[format!("with apt-get, as root: {}", packages.join(" "))])?;
    install_packages(root, &packages)
}

fn macos(root: &Path) -> Result<()> {
    const TARGET: &str = "aarch64-apple-darwin";
    with("macos", Toolchain::for_target(root, TARGET), |toolchain| {
        run_command(toolchain.cargo(root).args(APP).args(["--target", TARGET]))?;
        // In one command, this would also enable the dev-dependencies of `einmal-app`, which compile C code.
        run_command(toolchain.cargo(root).args([
            "check",
            "--locked",
            "--test=essentials",
            "--target",
            TARGET,
        ]))
    })
}
