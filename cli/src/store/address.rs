//! Reads the store's address from `--store`, `--store-file` or `EINMAL_STORE`, and detects its backend. Errors never
//! include the address, because any part of it can be a password.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result, bail};
use einmal::connect::unquoted;

use crate::args::GlobalArgs;

/// The maximum number of bytes that are read from `--store-file`. No address is that long.
const MAX_FILE_SIZE: u64 = 64 * 1024;

pub(super) enum Address {
    Directory(PathBuf),
    #[cfg(feature = "postgres")]
    Postgres(String),
    #[cfg(feature = "redis")]
    Redis(String),
}

/// Returns whether `text` looks like an address with credentials, and so must not be printed.
pub(crate) fn may_contain_password(text: &str) -> bool {
    let text = text.to_lowercase();
    text.contains("://")
        || text.split_once(':').is_some_and(|(_, rest)| rest.contains('@'))
        || text.contains('=') && (text.contains("password") || text.contains("pwd"))
}

impl Address {
    /// Returns the address, which is read only once. A pipe can't be read twice, and a command that reopens the store
    /// must get the store that the user confirmed.
    pub(super) fn resolve(global: &GlobalArgs) -> Result<&'static Self> {
        static RESOLVED: OnceLock<Address> = OnceLock::new();
        if let Some(resolved) = RESOLVED.get() {
            return Ok(resolved);
        }
        let address = Self::read(&raw_address(global)?)?;
        Ok(RESOLVED.get_or_init(|| address))
    }

    /// Detects the backend from the form of the address.
    fn read(raw_address: &OsStr) -> Result<Self> {
        let Some(text) = raw_address.to_str().filter(|_| !Path::new(raw_address).is_dir()).map(unquoted)
        else {
            return Ok(Self::Directory(raw_address.into()));
        };
        let is_path = text.starts_with(['/', '.']) && !may_contain_password(text) || Path::new(text).is_dir();
        let has_port =
            text.rsplit_once(':').is_some_and(|(_, rest)| rest.starts_with(|c: char| c.is_ascii_digit()));
        match text.split_once("://").map(|(scheme, _)| scheme.to_lowercase()) {
            _ if text.is_empty() => bail!("the store's address is empty"),
            Some(scheme) if scheme.contains("postgres") => Self::postgres(text),
            Some(scheme) if scheme.contains("redis") || scheme.contains("valkey") => Self::redis(text),
            Some(scheme) if !scheme.contains('=') => {
                bail!(
                    "the store's address must begin with postgres://, redis:// or rediss://, or be a directory"
                )
            }
            _ if is_path => Ok(Self::Directory(text.into())),
            _ if text.split_once('=').is_some_and(|(name, _)| !name.contains([':', '@'])) => {
                Self::postgres(text)
            }
            _ if has_port || may_contain_password(text) => Self::redis(text),
            _ => Ok(Self::Directory(text.into())),
        }
    }

    fn postgres(_text: &str) -> Result<Self> {
        #[cfg(feature = "postgres")]
        return Ok(Self::Postgres(_text.to_owned()));
        #[cfg(not(feature = "postgres"))]
        bail!("this program was built without the feature `postgres`")
    }

    fn redis(_text: &str) -> Result<Self> {
        #[cfg(feature = "redis")]
        return Ok(Self::Redis(_text.to_owned()));
        #[cfg(not(feature = "redis"))]
        bail!("this program was built without the feature `redis`")
    }
}

/// Returns the directory of the store that a flag or the environment names, for a command that can't use a server.
pub(crate) fn embedded_directory(global: &GlobalArgs) -> Result<&'static Path> {
    match Address::resolve(global)? {
        Address::Directory(directory) => Ok(directory.as_path()),
        #[cfg(feature = "postgres")]
        Address::Postgres(_) => {
            bail!("this command works only on sled and fjall stores, and not on PostgreSQL")
        }
        #[cfg(feature = "redis")]
        Address::Redis(_) => bail!("this command works only on sled and fjall stores, and not on Redis"),
    }
}

/// Returns whether a flag or the environment names a store.
pub(crate) fn is_given(global: &GlobalArgs) -> bool {
    global.store_file.is_some() || raw_address(global).is_ok()
}

/// Returns the unparsed address from `--store`, `--store-file` or `EINMAL_STORE`.
fn raw_address(global: &GlobalArgs) -> Result<OsString> {
    match (&global.store, &global.store_file) {
        (Some(_), Some(_)) => bail!("pass either --store or --store-file, not both"),
        (Some(store), None) => Ok(store.clone()),
        (None, Some(path)) if !path.exists() && may_contain_password(&path.to_string_lossy()) => {
            bail!("--store-file takes a file name; pass an address with --store")
        }
        (None, Some(path)) => {
            let mut bytes = Vec::new();
            let read = File::open(path).and_then(|file| file.take(MAX_FILE_SIZE).read_to_end(&mut bytes));
            let line = read.map_err(Into::into).and_then(|_| address_in_file(&bytes));
            Ok(line.with_context(|| format!("failed to read {}", path.display()))?.into())
        }
        (None, None) => std::env::var_os("EINMAL_STORE")
            .filter(|store| !store.is_empty())
            .context("no store was given: pass --store or --store-file, or set EINMAL_STORE"),
    }
}

/// Extracts the address from a file's contents. Accepts UTF-8, UTF-16 with a byte order mark, comments, quotes, and a
/// shell assignment to `EINMAL_STORE`.
fn address_in_file(bytes: &[u8]) -> Result<String> {
    // A byte order mark overrides this encoding.
    let (text, _, is_broken) = encoding_rs::UTF_8.decode(bytes);
    // UTF-16 without the mark has null bytes. Its address would be taken for a directory, whose name errors show.
    if is_broken || text.contains('\0') {
        bail!("the file must be UTF-8, or UTF-16 with a byte order mark");
    }
    let lines = text.split(['\r', '\n']).map(unquoted);
    let mut lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    match (lines.next(), lines.next()) {
        (Some(line), None) => {
            let assigned = line.strip_prefix("export ").unwrap_or(line).strip_prefix("EINMAL_STORE=");
            Ok(assigned.map_or(line, unquoted).to_owned())
        }
        (None, _) => bail!("the file contains no address"),
        _ => bail!("the file must contain only one line, with the store's address"),
    }
}

#[cfg(all(test, feature = "postgres", feature = "redis"))]
mod tests {
    use super::*;

    #[test]
    fn store_kind_is_detected_from_address() {
        let kind = |text: &str| match Address::read(text.as_ref()) {
            Ok(Address::Directory(_)) => "directory",
            Ok(Address::Postgres(_)) => "postgres",
            Ok(Address::Redis(_)) => "redis",
            Err(_) => "none",
        };
        for (expected, texts) in [
            (
                "postgres",
                &[
                    "'postgres://db'",
                    "jdbc:postgresql://db",
                    "POSTGRESQL+asyncpg://db",
                    "host=db password=a://b",
                ][..],
            ),
            (
                "redis",
                &["valkeys://db", "redis+sentinel://a,b/main", "db:6379/2", ":pw@db", "db:6379,password=x"],
            ),
            ("directory", &["payments.sled", "/data/a=b", "./at:12", r"C:\data"]),
            ("none", &["mysql://db", " "]),
        ] {
            texts.iter().for_each(|text| assert_eq!(kind(text), expected, "{text}"));
        }
    }

    #[test]
    fn address_file_tolerates_encodings_quotes_and_comments() {
        for text in
            ["a b", "\u{feff}a b\r\n", "\n \"a b\" \n\n", "# prod\ra b\r", "export EINMAL_STORE='a b'\n"]
        {
            let marked = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
            let wide = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect();
            for bytes in [text.as_bytes().to_vec(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                assert_eq!(address_in_file(&bytes).unwrap(), "a b", "{bytes:?}");
            }
        }
        [&b"\n"[..], b"a\nb", b"a\xe4", b"a\0b\0", b"\0a\0b"]
            .iter()
            .for_each(|bytes| assert!(address_in_file(bytes).is_err()));
    }
}
