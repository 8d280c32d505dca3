//! Power losses: `power run` cuts the power of writers and counts what is lost; `power write` and `power read` are
//! the two processes that it starts.

#[cfg(target_os = "linux")]
fn main() -> anyhow::Result<std::process::ExitCode> {
    linux::main()
}

#[cfg(not(target_os = "linux"))]
fn main() -> anyhow::Result<()> {
    anyhow::bail!("it needs Linux: loop devices and mount namespaces")
}

#[cfg(target_os = "linux")]
mod linux {
    use std::path::PathBuf;
    use std::process::ExitCode;

    use anyhow::{Context, Result, bail};
    use clap::Parser;
    use einmal_tests::power::cell::{self, Cell};
    use einmal_tests::power::read_back::read_back;
    use einmal_tests::power::run::{Settings, run};
    use einmal_tests::power::subject::Subject;
    use einmal_tests::power::writer::write;

    /// Cuts the power of a writer, and reads back what it had acknowledged.
    #[derive(Parser)]
    enum Task {
        /// Cuts the power again and again, of each durability class of a store and of two controls.
        Run {
            /// The store.
            #[arg(long, default_value = "sled")]
            store: String,
            /// Power losses a class. The controls have a quarter of it.
            #[arg(long, default_value_t = 20)]
            cycles: usize,
            /// Of the random choices; another one each time when not given.
            #[arg(long)]
            seed: Option<u64>,
        },
        /// Writes until it is killed.
        Write { subject: String, directory: PathBuf, acks: PathBuf },
        /// Reads back, and prints what it found as one JSON object.
        Read { subject: String, directory: PathBuf, acks: PathBuf },
    }

    pub(super) fn main() -> Result<ExitCode> {
        match Task::parse() {
            Task::Write { subject, directory, acks } => {
                write(&Subject::parse(&subject)?, &directory, &acks)?;
                bail!("a writer ends by being killed")
            }
            Task::Read { subject, directory, acks } => {
                let found = read_back(&Subject::parse(&subject)?, &directory, &acks)?;
                println!("{}", serde_json::to_string(&found)?);
                Ok(ExitCode::SUCCESS)
            }
            Task::Run { store, cycles, seed } => {
                let program = std::env::current_exe()?;
                if !cell::is_inside() {
                    if let Some(reason) = cell::missing() {
                        bail!("power losses need root, loop devices and ext4: {reason}");
                    }
                    let status = cell::command(program).args(std::env::args_os().skip(1)).status()?;
                    return Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
                }
                run_all(&store, cycles, seed.unwrap_or_else(rand::random), program)
            }
        }
    }

    fn run_all(store: &str, cycles: usize, seed: u64, program: PathBuf) -> Result<ExitCode> {
        eprintln!("seed {seed}");
        let cell = Cell::begin()?;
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
        for (name, cycles, in_the_making) in plan {
            let subject = Subject::parse(name)?;
            let is_durable = subject.is_durable();
            let settings = Settings { subject, cycles, seed, in_the_making, program: program.clone() };
            let report = run(&cell, &settings).with_context(|| format!("{name} with seed {seed}"))?;
            let lost = (report.acknowledged, report.lost, report.not_opened);
            let when = if in_the_making { ", while it was being made" } else { "" };
            eprintln!("{name}{when}: {cycles} power losses; acknowledged, lost, not opened: {lost:?}");
            ok &= if is_durable { report.is_whole() } else { report.losing > 0 };
            reports.push(report);
        }
        println!("{}", serde_json::to_string_pretty(&serde_json::json!({ "ok": ok, "reports": reports }))?);
        Ok(if ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}
