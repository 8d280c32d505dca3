//! The program for power-loss tests. `power run` simulates power losses and counts the lost writes. It starts `power
//! write` and `power read` as child processes.

#[cfg(target_os = "linux")]
fn main() -> anyhow::Result<std::process::ExitCode> {
    linux::main()
}

#[cfg(not(target_os = "linux"))]
fn main() -> anyhow::Result<()> {
    anyhow::bail!("power-loss tests need Linux, for loop devices and mount namespaces")
}

#[cfg(target_os = "linux")]
mod linux {
    use std::path::PathBuf;
    use std::process::ExitCode;

    use anyhow::{Context, Result, bail};
    use clap::Parser;
    use einmal_tests::power::read_back::read_back;
    use einmal_tests::power::run::{Settings, run};
    use einmal_tests::power::sandbox::{self, Sandbox};
    use einmal_tests::power::subject::Subject;
    use einmal_tests::power::writer::write;

    /// Simulates a power loss during writes, and checks that every acknowledged write survived.
    #[derive(Parser)]
    enum Task {
        /// Simulates repeated power losses for each durability level of a store, and for two controls.
        Run {
            /// The store to test: sled or fjall, or sled-original or fjall-original for the original format.
            #[arg(long, default_value = "sled")]
            store: String,
            /// The number of power losses per durability level. The controls get a quarter as many.
            #[arg(long, default_value_t = 20)]
            cycles: usize,
            /// The seed for the random choices. The default is a random seed.
            #[arg(long)]
            seed: Option<u64>,
        },
        /// Writes until the process is killed.
        Write { subject: String, directory: PathBuf, acks: PathBuf },
        /// Verifies the acknowledged writes, and prints the findings as a JSON object.
        Read { subject: String, directory: PathBuf, acks: PathBuf },
    }

    pub(super) fn main() -> Result<ExitCode> {
        match Task::parse() {
            Task::Write { subject, directory, acks } => {
                write(&Subject::parse(&subject)?, &directory, &acks)?;
                bail!("the writer returned, but it should run until it is killed")
            }
            Task::Read { subject, directory, acks } => {
                let found = read_back(&Subject::parse(&subject)?, &directory, &acks)?;
                println!("{}", serde_json::to_string(&found)?);
                Ok(ExitCode::SUCCESS)
            }
            Task::Run { store, cycles, seed } => {
                let program = std::env::current_exe()?;
                if !sandbox::is_inside() {
                    if let Some(reason) = sandbox::missing() {
                        bail!("power losses need root, loop devices and ext4: {reason}");
                    }
                    let status = sandbox::command(program).args(std::env::args_os().skip(1)).status()?;
                    return Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
                }
                run_all(&store, cycles, seed.unwrap_or_else(rand::random), program)
            }
        }
    }

    fn run_all(store: &str, cycles: usize, seed: u64, program: PathBuf) -> Result<ExitCode> {
        eprintln!("seed {seed}");
        let sandbox = Sandbox::begin()?;
        let (mut reports, mut ok) = (Vec::new(), true);
        let [fsync, flush] = ["fsync", "flush"].map(|class| format!("{store}:{class}"));
        let control_cycles = cycles.div_ceil(4);
        let plan = [
            ("control:synced", control_cycles, false),
            ("control:unsynced", control_cycles, false),
            (&fsync, cycles, false),
            (&fsync, cycles, true),
            (&flush, cycles, false),
        ];
        for (name, cycles, during_creation) in plan {
            let subject = Subject::parse(name)?;
            let is_durable = subject.is_durable();
            let settings = Settings { subject, cycles, seed, during_creation, program: program.clone() };
            let report = run(&sandbox, &settings).with_context(|| format!("{name} with seed {seed}"))?;
            let counts = (report.acknowledged, report.lost, report.not_opened);
            let suffix = if during_creation { ", during its creation" } else { "" };
            eprintln!("{name}{suffix}: {cycles} power losses; acknowledged, lost, not opened: {counts:?}");
            ok &= if is_durable { report.is_whole() } else { report.losing > 0 };
            reports.push(report);
        }
        println!("{}", serde_json::to_string_pretty(&serde_json::json!({ "ok": ok, "reports": reports }))?);
        Ok(if ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}
