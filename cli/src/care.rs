//! The whole of a store: looking through it, taking it out and in, beginning anew.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, IsTerminal, Read};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use einmal::Incomplete;
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};

use crate::output::{remark, say};
use crate::whole::Whole;

const STREAM: &str = "-";

pub(crate) fn verify<E: Engine>(directory: &Path) -> Result<ExitCode> {
    let verified = EmbeddedStore::<E>::verify(&EmbeddedConfig::new(directory)?)?;
    say!("records         {}", verified.records);
    say!("scopes          {}", verified.scopes);
    say!("user's entries  {}", verified.user_entries);
    say!("interrupted     {}", verified.notes);
    if let Some(bytes) = verified.bytes_on_disk {
        say!("bytes on disk   {bytes}");
    }
    if verified.found == 0 {
        say!("nothing is wrong");
        return Ok(ExitCode::SUCCESS);
    }
    for finding in &verified.findings {
        say!("wrong: {finding}");
    }
    say!("wrong in all: {}", verified.found);
    Ok(ExitCode::from(1))
}

pub(crate) fn export<E: Engine>(directory: &Path, to: &Path) -> Result<ExitCode> {
    let config = EmbeddedConfig::<E>::new(directory)?;
    let exported = if to.as_os_str() == STREAM {
        if io::stdout().is_terminal() {
            bail!("an export is not for reading: give a file with --to, or send the output into one");
        }
        EmbeddedStore::export(&config, BufWriter::new(io::stdout().lock()))?
    } else {
        let file = Whole::begin(to)?;
        let exported = EmbeddedStore::export(&config, BufWriter::new(&file.file))?;
        file.end()?;
        exported
    };
    remark!("exported {} records and {} entries of the user's", exported.records, exported.user_entries);
    if exported.mended > 0 {
        remark!("damaged bytes that were mended in the store: {}; have its disk checked", exported.mended);
    }
    Ok(missing(&exported.missing))
}

pub(crate) fn import<E: Engine>(directory: &Path, from: &Path, accept: bool) -> Result<ExitCode> {
    let config = EmbeddedConfig::<E>::new(directory)?;
    let incomplete = if accept { Incomplete::Accept } else { Incomplete::Refuse };
    let source: Box<dyn Read> = if from.as_os_str() == STREAM {
        Box::new(io::stdin().lock())
    } else {
        Box::new(File::open(from).with_context(|| format!("{} can't be read", from.display()))?)
    };
    let imported = EmbeddedStore::import(&config, BufReader::new(source), incomplete)?;
    remark!("imported {} records and {} entries of the user's", imported.records, imported.user_entries);
    Ok(missing(&imported.missing))
}

fn missing(missing: &[String]) -> ExitCode {
    for what in missing {
        remark!("missing: {what}");
    }
    if missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) }
}

pub(crate) fn reset<E: Engine>(directory: &Path) -> Result<ExitCode> {
    let reset = EmbeddedStore::<E>::reset(&EmbeddedConfig::new(directory)?)?;
    say!("the old files are in {}", reset.old.display());
    Ok(ExitCode::SUCCESS)
}
