//! The command-line options of `run`, including the limits on disk usage.

use std::path::PathBuf;

use clap::Args as ClapArgs;

use crate::device::Device;
use crate::forward::Downstream;

#[derive(Clone, Debug, ClapArgs)]
pub(crate) struct Args {
    /// The source of events: - (standard input), file:PATH, or tcp:HOST:PORT or unix:PATH of a listening device.
    #[arg(long, value_name = "DEVICE")]
    pub(crate) from: Device,
    /// The destination of forwarded events: file:PATH or tcp:HOST:PORT. A TCP peer must deduplicate events by key,
    /// and confirm each line by replying with its key.
    #[arg(long, value_name = "DOWNSTREAM")]
    pub(crate) to: Downstream,
    /// The directory for the store and the dead letters.
    #[arg(long, value_name = "DIR", default_value = "edge-data")]
    pub(crate) data: PathBuf,
    /// How long an event's ID is retained, in hours. It must be longer than the device may resend the event.
    #[arg(long, value_name = "HOURS", default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..=24 * 365))]
    pub(crate) remember: u32,
    /// The maximum number of retained IDs, each of which takes about 1 KiB on disk. At the limit, the device has to
    /// wait until some IDs have expired.
    #[arg(long, value_name = "IDS", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1_000..))]
    pub(crate) max_ids: u32,
    /// The maximum number of sensors. Events from further sensors are dead-lettered.
    #[arg(long, value_name = "SENSORS", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) max_sensors: u32,
    /// The maximum size of the output file in MiB. At the limit, forwarding waits until the file is moved away.
    #[arg(long, value_name = "MIB", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    pub(crate) max_file: u64,
    /// The disk space for dead letters in MiB. At the limit, the oldest dead letters are deleted.
    #[arg(long = "max-dead-letters", alias = "max-letters", value_name = "MIB", default_value_t = 4)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    pub(crate) max_letters: u64,
}
