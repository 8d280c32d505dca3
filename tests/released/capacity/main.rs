//! Fills a store to 12 of its 16 MiB, and records how much further work copies of it take. See `make.sh`.

mod workload;

use std::path::Path;
use std::process::Command;

use einmal::DedupStore;
use einmal::store::embedded::Engine;
use einmal::store::{fjall::Fjall, sled::Sled};
use workload::{CASES, Work, offer, open};

#[tokio::main]
async fn main() {
    let directory = std::env::args().nth(1).expect("usage: capacity DIRECTORY");
    make::<Sled>(&Path::new(&directory).join("sled")).await;
    make::<Fjall>(&Path::new(&directory).join("fjall")).await;
}

async fn make<E: Engine>(directory: &Path) {
    let (path, copy) = (directory.join("store"), directory.join("copy"));
    // An existing store is only used briefly, as it is after an upgrade.
    let is_new = !path.exists();
    for round in 0.. {
        // Reopening empties the log, which would count towards the size.
        let store = open::<E>(&path).await;
        let is_filled = store.stats().await.unwrap().bytes_on_disk >= Some(12 << 20);
        if !is_new {
            println!("{} of 100 further IDs", offer(&store, "upgraded", Work::Ids(0), 100).await);
            return store.close().await.unwrap();
        }
        if is_filled {
            store.close().await.unwrap();
            break;
        }
        offer(&store, &round.to_string(), Work::Ids(2048), 200).await;
        store.close().await.unwrap();
    }
    let mut taken = String::new();
    for (work, count) in CASES {
        assert!(Command::new("cp").arg("-R").args([&path, &copy]).status().unwrap().success());
        let store = open::<E>(&copy).await;
        taken += &format!("{work:?} {}\n", offer(&store, "further", work, count).await);
        store.close().await.unwrap();
        std::fs::remove_dir_all(&copy).unwrap();
    }
    std::fs::write(directory.join("taken.txt"), taken).unwrap();
}
