//! Runs the gateway's build for aarch64 under qemu, in turns with this machine's build, on one store.

use std::process::Command;

use einmal_services::{mosquitto, which};

use crate::rig::{Gateway, PROGRAM, Receiver, broker, publish};
use crate::{INVALID, check};

/// The number of new readings for each start.
const READINGS: usize = 400;

fn emulated() -> Command {
    let mut qemu = Command::new(which("qemu-aarch64").unwrap());
    qemu.args(["-L", "/usr/aarch64-linux-gnu"]).arg(std::env::var_os("EINMAL_AARCH64_GATEWAY").unwrap());
    qemu
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs the build of `cargo xtask platforms`"]
async fn every_reading_counts_once_while_the_store_moves_between_architectures() {
    let Some(program) = mosquitto::program_or_skip() else { return };
    let (sensors, cloud, disk) = (broker(&program), broker(&program), tempfile::tempdir().unwrap());
    let receiver = Receiver::start(&cloud).await;
    let boot = |command| Gateway::start_program(command, disk.path(), &sensors, &cloud.address(), |_| ());

    let mut count = 0;
    for command in [emulated(), Command::new(PROGRAM), emulated()] {
        let mut gateway = boot(command);
        gateway.until("the subscription", |_| sensors.log().contains("sensors/#"));
        if count == 0 {
            sensors.publish("sensors/0", INVALID, &[]).unwrap();
        }
        // All earlier readings are sent again, and the gateway is killed once it has forwarded some new ones.
        publish(&sensors, 0..count + READINGS, 0);
        gateway.until("some new readings", |_| receiver.numbers().len() > count + READINGS / 10);
        count += READINGS;
    }
    let mut gateway = boot(emulated());
    publish(&sensors, count..count + 1, 0);
    gateway.until("all readings", |_| receiver.numbers().len() > count);
    gateway.stop();
    check(disk.path(), &receiver.numbers(), count + 1).await;
}
