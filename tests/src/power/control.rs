//! The controls: files of lines, synced before each acknowledgement or not at all. They show that the method tells
//! one from the other.

use std::collections::HashSet;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};

use super::acks::{self, Acks};
use super::read_back::Found;
use crate::witness::Lines;

/// Each has a file, and is a thread.
const TASKS: u32 = 4;

/// Writes until it is killed.
///
/// # Errors
/// When a file can't be written.
pub fn write(directory: &Path, synced: bool, acknowledged: &Acks, acks: &Arc<Lines>) -> Result<()> {
    let mut threads = Vec::new();
    for number in 1..=TASKS {
        let task = format!("c{number}");
        let next = acknowledged.get(&task).copied().unwrap_or_default();
        let mut file = OpenOptions::new().create(true).append(true).open(directory.join(&task))?;
        // What a power loss left of a line in flight must not run into the next one.
        file.write_all(b"\n")?;
        // The file itself is there whatever comes: only what is written to it is in question.
        file.sync_all()?;
        File::open(directory)?.sync_all()?;
        let acks = Arc::clone(acks);
        // Slow enough that the files stay small. Each waits for another time, and before its sync: so the sync of
        // one comes, as a rule, while lines of others are in flight.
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

/// Reads back what is there.
///
/// # Errors
/// When a file can't be read.
pub fn read_back(directory: &Path, acknowledged: &Acks) -> Result<Found> {
    let mut found = Found { opened: true, ..Found::default() };
    for (task, count) in acknowledged {
        let file = directory.join(task);
        let text = if file.exists() { fs::read(&file)? } else { Vec::new() };
        // Each line is judged by itself. One that was in flight can be half there, or zeros: ext4 writes the new
        // length down with the sync of any other file, before the data. That takes nothing from the lines before.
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
