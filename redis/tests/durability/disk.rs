//! Simulates power cuts by running a server on ext4 on a loop device. A power cut keeps the data that reached the
//! device, and loses the page cache.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

use einmal_services::redis::Server;
use tempfile::TempDir;

use crate::common::Node;

const ON_DISK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/durability/on-disk.sh");

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

pub(crate) fn signal(signal: &str, pid: u32) -> bool {
    succeeds(Command::new("sh").arg("-c").arg(format!("kill -{signal} {pid}")))
}

fn folder_with_image() -> Option<TempDir> {
    let folder = tempfile::tempdir().unwrap();
    let image = folder.path().join("image");
    fs::create_dir(folder.path().join("disk")).unwrap();
    fs::File::create(&image).unwrap().set_len(4 << 20).unwrap();
    succeeds(Command::new("mkfs.ext4").args(["-q", "-F", "-E", "lazy_itable_init=0"]).arg(image))
        .then_some(folder)
}

/// Returns whether loop devices are available. If not, it records the current test as skipped.
pub(crate) fn has_loop_devices() -> bool {
    static HAS: OnceLock<bool> = OnceLock::new();
    let mounts =
        |folder: TempDir| succeeds(Command::new(ON_DISK).env("SERVER", "true").env("FOLDER", folder.path()));
    let has = *HAS.get_or_init(|| folder_with_image().is_some_and(mounts));
    if !has {
        let hint = ": it needs Linux, root, util-linux, mount and e2fsprogs";
        einmal_services::skip(std::thread::current().name().unwrap(), "loop-devices", hint);
    }
    has
}

pub(crate) trait OnDisk {
    fn on_disk(program: &Path, settings: &[&str]) -> Self;

    /// Kills the server and discards its page cache. The server is not restarted.
    fn cut_power(&mut self);
}

impl OnDisk for Node {
    fn on_disk(program: &Path, settings: &[&str]) -> Self {
        let folder = folder_with_image().unwrap();
        let dir = format!("dir {:?}", folder.path().join("disk"));
        let mut server =
            Server::new(Path::new(ON_DISK), folder.path(), &[settings, &[&dir]].concat()).unwrap();
        server.command().env("SERVER", program).env("FOLDER", folder.path());
        server.start().unwrap();
        Self { server, folder }
    }

    fn cut_power(&mut self) {
        // Stop the server first, so that no sync runs while the image is copied.
        let pid = self.server.pid().unwrap();
        assert!(signal("STOP", pid));
        let runs = |thread: fs::DirEntry| {
            fs::read_to_string(thread.path().join("status"))
                .is_ok_and(|status| !status.contains("T (stopped)"))
        };
        while fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten().any(runs) {
            std::thread::yield_now();
        }
        // Replace the image with a copy. When the mount ends, the page cache is flushed to the old file.
        let (image, copy) = (self.folder.path().join("image"), self.folder.path().join("copy"));
        fs::copy(&image, &copy).unwrap();
        fs::rename(copy, image).unwrap();
        self.server.kill();
    }
}
