//! Tests that other users can't read a store, and that nobody else loses access to anything.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use super::files::{error, files, fill};
use super::*;
use crate::store::embedded::config::with_test_format;
use crate::store::embedded::{Incomplete, StoreFormat};

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Returns the entries of `directory` for which other users have a permission.
fn exposed(directory: &Path) -> Vec<String> {
    let names = files(directory).into_keys().map(|name| name.into_string().unwrap());
    names.filter(|name| mode(&directory.join(name)) & 0o007 != 0).collect()
}

#[track_caller]
fn assert_private(directory: &Path) {
    assert_eq!(mode(directory) & 0o007, 0);
    assert_eq!(exposed(directory), [""; 0]);
}

#[tokio::test]
async fn new_converted_imported_and_reset_stores_are_closed_to_other_users() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data/store");
    let config = with_test_format(Config::builder(&path), StoreFormat::Original).build().unwrap();
    Store::open(config.clone()).await.unwrap().close().await.unwrap();
    assert_private(&path);
    let ordinary = dir.path().join("ordinary");
    fs::create_dir(&ordinary).unwrap();
    assert_eq!(mode(&dir.path().join("data")), mode(&ordinary));
    assert_eq!(mode(&path), mode(&ordinary) & 0o7770);

    Store::convert(&config).unwrap().unwrap();
    assert_private(&path);

    let mut export = Vec::new();
    Store::export(&config, &mut export).unwrap();
    Store::import(&Config::new(&ordinary).unwrap(), &export[..], Incomplete::Refuse).unwrap();
    assert_private(&ordinary);

    Store::reset(&config).unwrap();
    assert_private(&path);
}

#[tokio::test]
async fn existing_store_is_closed_to_other_users_and_keeps_its_group() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path(), 0..1).await;
    fs::write(dir.path().join("notes.txt"), "").unwrap();
    // Of a directory with the sticky bit, such as `/tmp`, only the store's own files change.
    for (before, after) in [(0o775, 0o770), (0o1777, 0o1777)] {
        files(dir.path()).keys().for_each(|name| set_mode(&dir.path().join(name), 0o775));
        set_mode(dir.path(), before);
        let store = open(dir.path()).await;
        assert!(is_completed(&store, &key(0)).await);
        store.close().await.unwrap();
        assert_eq!(mode(dir.path()), after);
        assert_eq!(mode(&dir.path().join("db")), 0o770);
        assert_eq!(exposed(dir.path()), ["notes.txt"]);
    }
}

#[tokio::test]
async fn foreign_directory_and_store_of_another_user_keep_their_permissions() {
    let foreign = tempfile::tempdir().unwrap();
    fs::write(foreign.path().join("notes.txt"), "").unwrap();
    set_mode(foreign.path(), 0o755);
    error(foreign.path()).await;
    assert_eq!(mode(foreign.path()), 0o755);

    // This volume belongs to root, and the service uses it as another user. Only root can set that up.
    let volume = tempfile::tempdir().unwrap();
    fill(volume.path(), 0..1).await;
    set_mode(volume.path(), 0o777);
    if rustix::process::geteuid().is_root()
        && chown(volume.path().join("einmal.started"), Some(1000), None).is_ok()
    {
        fill(volume.path(), 1..2).await;
        assert_eq!(mode(volume.path()), 0o777);
    }
}
