//! The experimental controls of the power-loss test: plain files that are either synced before each acknowledgement,
//! or never. They prove that the simulation loses unsynced data and preserves synced data.

use std::collections::HashSet;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};

use super::acks::{self, Acks};
use super::read_back::Findings;
use crate::worker_files::Lines;

/// The number of writer tasks. Each has its own thread and its own file.
const TASKS: u32 = 4;

/// Appends numbered lines until the process is killed.
///
/// # Errors
/// If a file can't be written.
pub fn write(directory: &Path, synced: bool, acknowledged: &Acks, acks: &Arc<Lines>) -> Result<()> {
    let mut threads = Vec::new();
    for number in 1..=TASKS {
        let task = format!("c{number}");
        let next = acknowledged.get(&task).copied().unwrap_or_default();
        let mut file = OpenOptions::new().create(true).append(true).open(directory.join(&task))?;
        // Terminate any partial line that the previous power loss left.
        file.write_all(b"\n")?;
        // Make the file itself durable, so that only its contents are tested.
        file.sync_all()?;
        File::open(directory)?.sync_all()?;
        let acks = Arc::clone(acks);
        // The pause keeps the files small. It differs per task and comes before the sync, so that one task usually
        // syncs while others have unsynced lines.
        let pause = Duration::from_micros(200) * number;
        threads.push(std::thread::spawn(move || -> Result<()> {
            for number in next.. {
                file.write_all(format!("{number}\n").as_bytes())?;
                std::thread::sleep(pause);
                if synced {
                    file.sync_data()?;
                }
                acks.push(&acks::line(&task, number))?;
            }
            Ok(())
        }));
    }
    for thread in threads {
        thread.join().map_err(|_| anyhow!("a thread panicked"))??;
    }
    Ok(())
}

/// Compares the files with the acknowledged lines.
///
/// # Errors
/// If a file can't be read.
pub fn read_back(directory: &Path, acknowledged: &Acks) -> Result<Findings> {
    let mut found = Findings { opened: true, ..Findings::default() };
    for (task, count) in acknowledged {
        let file = directory.join(task);
        let text = if file.exists() { fs::read(&file)? } else { Vec::new() };
        // Check each line separately. A line that was in flight can be partial or all zeros, because the sync of any
        // other file makes ext4 persist the new length before the data. Earlier lines are not affected.
        let present: HashSet<u64> = text
            .split_inclusive(|byte| *byte == b'\n')
            .filter_map(|line| std::str::from_utf8(line.strip_suffix(b"\n")?).ok()?.parse().ok())
            .collect();
        found.acknowledged += count;
        found.lost += (0..*count).filter(|number| !present.contains(number)).count() as u64;
        found.beyond += present.iter().filter(|number| *number >= count).count() as u64;
    }
    Ok(found)
}
