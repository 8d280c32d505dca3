//! Verifies the checksums of fjall's tree roots and table trailers before fjall opens them.
//!
//! fjall uses these structures without checking their checksums first. On damaged data it may panic while holding
//! locks, or try to allocate as much memory as a damaged length says, and either aborts the process. The data blocks
//! need no check here, because fjall verifies them before use.

use std::fs::{self, File};
use std::io::{self, Cursor, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

/// The first bytes of a file's trailer. They are followed by the checksum, offset and length of the table of
/// contents.
const TRAILER_MAGIC: [u8; 6] = *b"SFA!\x01\0";

/// Checks the tree in `folder`: the version file that its root points to must be intact, and so must the trailers of
/// that version's tables. Other tables are ignored, because a crash can leave orphans, which fjall deletes.
pub(super) fn check_tree(folder: &Path) -> io::Result<()> {
    let read = |name: &str| fs::read(folder.join(name)).map_err(|error| with_file_name(name, &error));
    // The root holds the number of the version file (8 bytes), that file's checksum (16 bytes), and a zero byte.
    let root: [u8; 25] =
        read("current")?.try_into().map_err(|_| with_file_name("current", &damaged_error()))?;
    let mut rest = root.as_slice();
    let name = format!("v{}", u64::from_le_bytes(read_array(&mut rest)?));
    let checksum = u128::from_le_bytes(read_array(&mut rest)?);
    let version = read(&name)?;
    if rest != [0] || xxh3_128(&version) != checksum {
        return Err(with_file_name(&name, &damaged_error()));
    }
    for id in tables(&version)? {
        let name = format!("tables/{id}");
        File::open(folder.join(&name)).and_then(contents).map_err(|error| with_file_name(&name, &error))?;
    }
    Ok(())
}

/// Reads the file's table of contents, and verifies its checksum.
fn contents(mut file: impl Read + Seek) -> io::Result<Vec<u8>> {
    // The trailer has 38 bytes: the magic bytes (6), a checksum (16), an offset (8) and a length (8).
    file.seek(SeekFrom::End(-38))?;
    let end: [u8; 38] = read_array(&mut file)?;
    let mut end = end.as_slice();
    if read_array(&mut end)? != TRAILER_MAGIC {
        return Err(damaged_error());
    }
    let checksum = u128::from_le_bytes(read_array(&mut end)?);
    let offset = u64::from_le_bytes(read_array(&mut end)?);
    let len = u64::from_le_bytes(read_array(&mut end)?);
    file.seek(SeekFrom::Start(offset))?;
    let mut found = Vec::new();
    // Read at most to the end of the file, in case the length is damaged.
    file.take(len).read_to_end(&mut found)?;
    if xxh3_128(&found) == checksum { Ok(found) } else { Err(damaged_error()) }
}

/// Returns the IDs of the tables that a version file lists.
fn tables(version: &[u8]) -> io::Result<Vec<u64>> {
    let contents = contents(Cursor::new(version))?;
    let mut sections = contents.as_slice();
    // Skip the magic bytes and the number of sections.
    let _: [u8; 8] = read_array(&mut sections)?;
    let offset = loop {
        let offset = u64::from_le_bytes(read_array(&mut sections)?);
        let _section_len = read_array::<8>(&mut sections)?;
        let len = u16::from_le_bytes(read_array(&mut sections)?);
        let (name, rest) = sections.split_at_checked(len.into()).ok_or_else(damaged_error)?;
        if name == b"tables" {
            break offset;
        }
        sections = rest;
    };
    let mut version = Cursor::new(version);
    version.set_position(offset);
    let mut ids = Vec::new();
    let [levels] = read_array(&mut version)?;
    for _ in 0..levels {
        let [runs] = read_array(&mut version)?;
        for _ in 0..runs {
            for _ in 0..u32::from_le_bytes(read_array(&mut version)?) {
                ids.push(u64::from_le_bytes(read_array(&mut version)?));
                // Skip the sequence number and the table's checksum. Verifying the checksum would mean reading the
                // whole table.
                let _: [u8; 25] = read_array(&mut version)?;
            }
        }
    }
    Ok(ids)
}

fn read_array<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn damaged_error() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the file is damaged")
}

fn with_file_name(name: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{name}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::error::StoreErrorKind;
    use crate::store::embedded::tests::on_fjall::suite::{complete, open};
    use crate::store::fjall::{FjallConfig, FjallStore};

    /// Creates and closes a store, and returns the folders of its two trees: fjall's internal tree, then the store's.
    async fn trees(path: &Path) -> [PathBuf; 2] {
        let store = open(path).await;
        for id in 0..12 {
            complete(&store, id).await;
        }
        store.close().await.unwrap();
        ["db/keyspaces/0", "db/keyspaces/1"].map(|folder| path.join(folder))
    }

    fn version(folder: &Path) -> PathBuf {
        let root = fs::read(folder.join("current")).unwrap();
        folder.join(format!("v{}", u64::from_le_bytes(*root.first_chunk().unwrap())))
    }

    #[tokio::test]
    async fn every_flipped_bit_in_a_tree_root_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let [_, folder] = trees(dir.path()).await;
        check_tree(&folder).unwrap();
        for file in [folder.join("current"), version(&folder)] {
            let original = fs::read(&file).unwrap();
            for at in 0..original.len() {
                let mut bytes = original.clone();
                bytes[at] ^= 1 << (at % 8);
                fs::write(&file, &bytes).unwrap();
                assert!(check_tree(&folder).is_err(), "{} {at}", file.display());
            }
            fs::write(file, original).unwrap();
        }
        open(dir.path()).await.close().await.unwrap();
    }

    /// Some of these bytes are a length. Without the check, fjall would try to allocate 160 GiB and abort the
    /// process.
    #[tokio::test]
    async fn every_damaged_byte_in_a_table_trailer_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        for folder in trees(dir.path()).await {
            let tables = tables(&fs::read(version(&folder)).unwrap()).unwrap();
            assert!(!tables.is_empty());
            for id in tables {
                let file = folder.join(format!("tables/{id}"));
                let original = fs::read(&file).unwrap();
                let contents = original.windows(4).rposition(|bytes| bytes == b"TOC!").unwrap();
                for at in contents..original.len() {
                    let mut bytes = original.clone();
                    bytes[at] ^= 0xff;
                    fs::write(&file, &bytes).unwrap();
                    let config = FjallConfig::new(dir.path()).unwrap();
                    let error = FjallStore::open(config).await.unwrap_err();
                    assert_eq!(error.kind(), StoreErrorKind::Corrupt, "{at}: {error}");
                    assert!(error.to_string().contains(&format!("tables/{id}")), "{at}: {error}");
                }
                fs::write(file, original).unwrap();
            }
        }
        open(dir.path()).await.close().await.unwrap();
    }

    #[tokio::test]
    async fn orphaned_table_from_a_crash_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        for folder in trees(dir.path()).await {
            let left = folder.join("tables/1000000");
            fs::write(&left, [0xa5; 1000]).unwrap();
            open(dir.path()).await.close().await.unwrap();
            assert!(!left.exists());
        }
    }
}
