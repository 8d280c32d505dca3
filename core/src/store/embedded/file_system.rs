//! What the file system says about a directory: its size, the free space, and whether a synced write outlasts the
//! machine or the container.

use std::fs;
use std::path::{Path, PathBuf};

use crate::check::{Finding, Severity};
use crate::connect::environment::is_in_kubernetes;

const CHECK: &str = "file_system";
const FIX: &str = "keep the store on a persistent block volume";
/// Stands for the type of a mount whose directory the kubelet deletes with its pod.
const EMPTY_DIR: &str = "emptyDir";
/// Stand for the types of two mounts that are deleted with a pod's container, whatever their file system is.
const IMAGE_VOLUME: &str = "a `VOLUME` of the image with nothing mounted";
const CONTAINER_ROOT: &str = "the container's own disk";

/// Checks the type of the file system that holds `path`, or would hold it. The type is known only on Linux.
///
/// ```
/// println!("{}", einmal::store::embedded::check_file_system("billing-store".as_ref()));
/// ```
pub fn check_file_system(path: &Path) -> Finding {
    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mounts = String::from_utf8_lossy(&mounts);
    let path = std::path::absolute(path).unwrap_or_default();
    let nearest = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok());
    let kind =
        nearest.and_then(|path| file_system_type(&mounts, &path, is_in_kubernetes())).unwrap_or("unknown");
    check_type(kind)
}

/// Returns the canonical form of `path`, if its files are lost with the container or in a reboot.
pub(super) fn volatile_directory(path: &Path) -> Option<PathBuf> {
    let is_volatile = check_file_system(path).severity == Severity::Warning;
    is_volatile.then(|| path.canonicalize().unwrap_or_else(|_| path.to_owned()))
}

fn check_type(kind: &str) -> Finding {
    let found = format!("the type of the store's file system is {kind}");
    let volatile = |event: &str| {
        Finding::warning(
            CHECK,
            format!("{found}, so outcomes and queued messages are lost when {event}"),
            FIX,
        )
    };
    match kind {
        "tmpfs" | "ramfs" | "devtmpfs" => volatile("the machine restarts"),
        EMPTY_DIR => volatile("the pod is replaced"),
        IMAGE_VOLUME | CONTAINER_ROOT => volatile("the container is replaced"),
        "overlay" | "fuse.fuse-overlayfs" => {
            volatile("the container is replaced, or when a device with a read-only overlay restarts")
        }
        "ext3" | "ext4" | "xfs" | "btrfs" | "zfs" | "f2fs" | "ubifs" => Finding::passed(CHECK, found),
        _ => Finding::unchecked(CHECK, format!("{found}, which may not honor fsync and file locks"), FIX),
    }
}

/// Returns the type of the innermost mount that contains `path`. Of several at one mount point, the last is visible.
fn file_system_type<'a>(mounts: &'a str, path: &Path, is_in_pod: bool) -> Option<&'a str> {
    let containing = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let root = fields.next()?;
        let mount_point = fields.next()?.replace("\\040", " ");
        let kind = fields.skip_while(|field| *field != "-").nth(1)?;
        let kind = if root.contains("/kubernetes.io~empty-dir/") {
            EMPTY_DIR
        } else if root.contains("/io.containerd.grpc.v1.cri/containers/") {
            IMAGE_VOLUME
        } else if is_in_pod && mount_point == "/" {
            CONTAINER_ROOT
        } else {
            kind
        };
        path.starts_with(&mount_point).then_some((mount_point.len(), kind))
    });
    containing.max_by_key(|(length, _)| *length).map(|(_, kind)| kind)
}

/// Returns the space that an unprivileged process can still use on the disk of `path`, if the disk reports it.
#[cfg(unix)]
pub(crate) fn free_bytes(path: &Path) -> Option<u64> {
    let volume = rustix::fs::statvfs(path).ok().filter(|volume| volume.f_blocks > 0)?;
    Some(volume.f_bavail.saturating_mul(volume.f_frsize))
}

#[cfg(not(unix))]
pub(crate) fn free_bytes(_: &Path) -> Option<u64> {
    None
}

/// Returns the size of all files below `path`.
pub(crate) fn directory_bytes(path: &Path) -> u64 {
    let mut size = 0;
    let mut directories = vec![path.to_owned()];
    while let Some(directory) = directories.pop() {
        // Ignore errors, because files are created and deleted during the scan.
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => directories.push(entry.path()),
                Ok(metadata) => size += allocated_bytes(&metadata),
                Err(_) => {}
            }
        }
    }
    size
}

/// Returns the space that a file really uses. A new journal of fjall is a sparse file with a length of 64 MiB.
#[cfg(unix)]
pub(super) fn allocated_bytes(metadata: &fs::Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::blocks(metadata) * 512
}

#[cfg(not(unix))]
pub(super) fn allocated_bytes(metadata: &fs::Metadata) -> u64 {
    metadata.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_table_tells_a_volume_from_the_disks_of_a_pod() {
        let mounts = "\
            900 800 0:70 / / rw,relatime master:290 - overlay overlay rw,lowerdir=/snapshots/1/fs\n\
            901 900 8:1 /var/lib/kubelet/pods/5e/volumes/kubernetes.io~empty-dir/cache /cache rw - ext4 /dev/sda1 rw\n\
            902 901 8:16 / /cache/my\\040volume rw shared:1 master:2 - xfs /dev/sdb rw\n\
            903 900 0:71 / /memory rw - tmpfs tmpfs rw\n\
            904 900 8:1 /var/lib/containerd/io.containerd.grpc.v1.cri/containers/7a/volumes/c3 /data rw - ext4 /dev/sda1 rw\n";
        for (path, kind, is_volatile) in [
            ("/app/data", "overlay", true),
            ("/cache/store", "emptyDir", true),
            ("/cache/my volume/store", "xfs", false),
            ("/memory", "tmpfs", true),
            ("/data/store", IMAGE_VOLUME, true),
        ] {
            assert_eq!(file_system_type(mounts, path.as_ref(), false), Some(kind));
            assert_eq!(check_type(kind).severity == Severity::Warning, is_volatile, "{kind}");
        }
    }

    #[test]
    fn root_of_any_type_is_volatile_only_in_a_pod() {
        let mounts = "900 800 0:70 / / rw - zfs pool/7a rw\n901 900 8:16 / /data rw - xfs /dev/sdb rw\n";
        for (path, is_in_pod, is_volatile) in
            [("/app", true, true), ("/app", false, false), ("/data", true, false)]
        {
            let kind = file_system_type(mounts, path.as_ref(), is_in_pod).unwrap();
            assert_eq!(check_type(kind).severity == Severity::Warning, is_volatile, "{path} {is_in_pod}");
        }
    }

    #[test]
    fn overlay_warning_names_containers_and_devices() {
        let warning = check_type("overlay").to_string();
        assert!(warning.contains("the container is replaced"), "{warning}");
        assert!(warning.contains("a device with a read-only overlay restarts"), "{warning}");
    }
}
