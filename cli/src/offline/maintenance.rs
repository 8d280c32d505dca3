//! `verify`, `export`, `import`, `convert` and `reset`: offline maintenance of a whole embedded store.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, IsTerminal, Read, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use einmal::Incomplete;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine, Exported};

use super::atomic_file::AtomicFile;
use crate::output::{errln, outln};
use crate::text::count;

/// The file name that means standard input or standard output.
const STANDARD_STREAM: &str = "-";

pub(super) fn verify<E: Engine>(directory: &Path) -> Result<ExitCode> {
    let verified = EmbeddedStore::<E>::verify(&EmbeddedConfig::new(directory)?)?;
    if let Some(format) = verified.format {
        outln!("format          {format}");
    }
    outln!("records         {}", verified.records);
    outln!("scopes          {}", verified.scopes);
    outln!("user entries    {}", verified.user_entries);
    outln!("interrupted     {}", verified.notes);
    if let Some(bytes) = verified.bytes_on_disk {
        outln!("bytes on disk   {bytes}");
    }
    if verified.found == 0 {
        outln!("no problems found");
        return Ok(ExitCode::SUCCESS);
    }
    for finding in &verified.findings {
        outln!("problem: {finding}");
    }
    outln!("problems found: {}", verified.found);
    Ok(ExitCode::from(1))
}

pub(super) fn export<E: Engine>(directory: &Path, to: &Path) -> Result<ExitCode> {
    let config = EmbeddedConfig::<E>::new(directory)?;
    let exported = if to.as_os_str() == STANDARD_STREAM {
        if io::stdout().is_terminal() {
            bail!(
                "an export is binary and can't be written to a terminal: pass --to, or redirect the output"
            );
        }
        write_export(&config, BufWriter::new(io::stdout().lock()))?
    } else {
        let file = AtomicFile::create(to)?;
        let exported = write_export(&config, BufWriter::new(&file.file))?;
        file.commit()?;
        exported
    };
    errln!(
        "exported {} and {}, plus any queued messages and dead letters",
        count(exported.records, "record", "records"),
        count(exported.user_entries, "user entry", "user entries")
    );
    if exported.mended > 0 {
        errln!("damaged bytes that were repaired in the store: {}; check the disk", exported.mended);
    }
    Ok(report_missing(&exported.missing))
}

/// Exports the store through the worker that has it open, or directly if there is none.
fn write_export<E: Engine>(config: &EmbeddedConfig<E>, mut to: impl Write) -> Result<Exported> {
    #[cfg(unix)]
    match einmal::store::embedded::SocketStore::backup_to_writer(config.path(), &mut to) {
        Ok(Some(exported)) => return Ok(exported),
        Ok(None) => {}
        // The socket that this user may not use can be left over from a crash. Nothing has been written yet.
        Err(error) if is_permission_denied(&error) => {
            return EmbeddedStore::export(config, to).context(error);
        }
        Err(error) => return Err(error.into()),
    }
    Ok(EmbeddedStore::export(config, &mut to)?)
}

#[cfg(unix)]
fn is_permission_denied(error: &einmal::StoreError) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<io::Error>());
    error.kind() == einmal::StoreErrorKind::Misuse
        && cause.is_some_and(|cause| cause.kind() == io::ErrorKind::PermissionDenied)
}

pub(super) fn import<E: Engine>(directory: &Path, from: &Path, accept_incomplete: bool) -> Result<ExitCode> {
    let config = EmbeddedConfig::<E>::new(directory)?;
    let incomplete = if accept_incomplete { Incomplete::Accept } else { Incomplete::Refuse };
    let source: Box<dyn Read> = if from.as_os_str() == STANDARD_STREAM {
        Box::new(io::stdin().lock())
    } else {
        Box::new(File::open(from).with_context(|| format!("failed to read {}", from.display()))?)
    };
    let imported = EmbeddedStore::import(&config, BufReader::new(source), incomplete)?;
    errln!(
        "imported {} and {}, plus any queued messages and dead letters",
        count(imported.records, "record", "records"),
        count(imported.user_entries, "user entry", "user entries")
    );
    Ok(report_missing(&imported.missing))
}

/// Prints the parts that an export lacks, and returns exit code 1 if there are any.
fn report_missing(missing: &[String]) -> ExitCode {
    for description in missing {
        errln!("missing: {description}");
    }
    if missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) }
}

pub(super) fn convert<E: Engine>(directory: &Path) -> Result<ExitCode> {
    match EmbeddedStore::<E>::convert(&EmbeddedConfig::new(directory)?)? {
        Some(copied) => {
            outln!("converted {} to the compact format", count(copied.records, "record", "records"))
        }
        None => outln!("the store already has the compact format"),
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn reset<E: Engine>(directory: &Path) -> Result<ExitCode> {
    let reset = EmbeddedStore::<E>::reset(&EmbeddedConfig::new(directory)?)?;
    outln!("the old files are in {}", reset.old.display());
    Ok(ExitCode::SUCCESS)
}
