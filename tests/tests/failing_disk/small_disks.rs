//! Tests that the embedded stores do not fill a small disk, and accept work again without help.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use einmal::StoreErrorKind;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine, check_capacity};
use einmal::store::fjall::Fjall;
use einmal::store::queue::QueueStore;
use einmal_tests::power::sandbox::{self, Sandbox};

use crate::gateway::{Gateway, LIMIT, MIB, READING, Target, entry, on_both_engines};

/// Runs the current test again in a sandbox. Returns an empty disk there, and `None` here.
fn small_disk(bytes: u64) -> Option<(Sandbox, PathBuf)> {
    // The test harness names each thread after its test.
    let sandbox = sandbox::enter(std::thread::current().name().unwrap())?;
    let (disk, size) = (sandbox.path().join("disk"), format!("size={bytes}"));
    fs::create_dir(&disk).unwrap();
    sandbox::run(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "einmal"]).arg(&disk)).unwrap();
    Some((sandbox, disk))
}

async fn outages_do_not_fill_a_small_disk<E: Engine>() {
    let Some((_sandbox, disk)) = small_disk(LIMIT) else { return };
    let mut gateway = Gateway::<E>::open(&disk, None).await;
    for restarts in [false, true, false] {
        let accepted = gateway.refill(400, "disk is almost full").await;
        if restarts {
            gateway.restart(|| ()).await;
        }
        assert_eq!(gateway.drain().await, accepted);
        gateway.recover().await;
    }
}

async fn store_drains_on_a_disk_that_another_program_has_filled<E: Engine>() {
    let Some((_sandbox, disk)) = small_disk(24 * MIB) else { return };
    let mut gateway = Gateway::<E>::open(&disk.join("store"), None).await;
    for _ in 0..2 {
        let mut accepted = gateway.fill(Target::Outbox, "disk is almost full").await;
        gateway.restart(|| drop(fs::write(disk.join("other"), vec![1; 24 << 20]).unwrap_err())).await;
        accepted += gateway.fill(Target::Outbox, "disk is almost full").await;
        assert!(gateway.health().contains("disk is almost full"), "{}", gateway.health());
        assert!(gateway.doctor().contains("disk is almost full"), "{}", gateway.doctor());
        assert_eq!(gateway.drain().await, accepted);
        fs::remove_file(disk.join("other")).unwrap();
        gateway.recover().await;
    }
}

async fn work_in_flight_finishes_when_another_program_fills_the_disk<E: Engine>() {
    let Some((_sandbox, disk)) = small_disk(LIMIT) else { return };
    let gateway = Gateway::<E>::open(&disk.join("store"), None).await;
    fs::write(disk.join("other"), vec![1; 16 << 20]).unwrap_err();
    let accepted = gateway.fill(Target::Outbox, "disk is almost full").await;
    assert_eq!(gateway.drain().await, accepted);
}

async fn new_store_is_refused_on_a_disk_that_is_too_small<E: Engine>() {
    let Some((_sandbox, disk)) = small_disk(4 * MIB) else { return };
    let error = EmbeddedStore::<E>::open(EmbeddedConfig::new(&disk).unwrap()).await.unwrap_err();
    assert!(error.to_string().contains("4 MiB free, but a new store needs 14 MiB"), "{error}");
    assert!(check_capacity(&disk).is_failure());
}

/// The store has 12 MiB, so the disk has no room for a copy of it besides the reserve and the headroom.
async fn store_of_0_1_2_uses_the_free_space_of_its_disk<E: Engine>() {
    let Some((_sandbox, disk)) = small_disk(28 * MIB) else { return };
    let archive = format!("{}/released/capacity/{}-0.1.2.tar.gz", env!("CARGO_MANIFEST_DIR"), E::NAME);
    sandbox::run(Command::new("tar").args(["-xzf", &archive, "-C"]).arg(&disk)).unwrap();
    let gateway = Gateway::<E>::open(&disk.join("store"), None).await;
    let accepted = gateway.fill(Target::Outbox, "disk is almost full").await;
    assert!(accepted >= 100, "{accepted}");
    assert_eq!(gateway.drain().await, accepted);
    gateway.expire_after(Duration::from_secs(3651 * 86_400)).await;
    gateway.recover().await;
}

/// Each opening adds a table, and fjall's list of tables overflows at 256.
#[tokio::test]
async fn fjall_survives_a_restart_loop_without_room_to_compact() {
    let Some((_sandbox, disk)) = small_disk(LIMIT) else { return };
    let config = EmbeddedConfig::<Fjall>::builder(disk.join("store")).watch_free_space(false).socket(false);
    let config = config.build().unwrap();
    let store = EmbeddedStore::open(config.clone()).await.unwrap();
    for _ in 0..15 {
        store.push((0..100).map(|_| entry(READING.into())).collect()).await.unwrap();
    }
    store.close().await.unwrap();
    fs::write(disk.join("gap"), vec![1; 2 << 20]).unwrap();
    fs::write(disk.join("other"), vec![1; 16 << 20]).unwrap_err();
    fs::remove_file(disk.join("gap")).unwrap();
    for _ in 0..260 {
        match EmbeddedStore::open(config.clone()).await {
            Ok(store) => drop(store.close().await),
            Err(error) => assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{error}"),
        }
    }
    fs::remove_file(disk.join("other")).unwrap();
    assert_eq!(Gateway::<Fjall>::open(config.path(), None).await.drain().await, 1500);
}

on_both_engines! {
    outages_do_not_fill_a_small_disk,
    store_drains_on_a_disk_that_another_program_has_filled,
    work_in_flight_finishes_when_another_program_fills_the_disk,
    new_store_is_refused_on_a_disk_that_is_too_small,
    store_of_0_1_2_uses_the_free_space_of_its_disk,
}
