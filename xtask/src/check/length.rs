//! Checks that no Rust source file is longer than 600 lines.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use walkdir::{DirEntry, WalkDir};

const MAX_LINES: usize = 600;

pub(super) fn run(root: &Path) -> Result<()> {
    let files = rust_files(root)?;

    let mut too_long = 0_usize;
    for file in &files {
        let text = fs::read_to_string(file).with_context(|| file.display().to_string())?;
        let lines = text.lines().count();
        let shown = file.strip_prefix(root).unwrap_or(file).display();
        if lines > MAX_LINES {
            eprintln!("error: {shown} has {lines} lines, but the limit is {MAX_LINES}");
            too_long += 1;
        }
    }
    if too_long > 0 {
        bail!("{too_long} of {} files are too long", files.len());
    }
    Ok(())
}

/// Returns all Rust sources below `root`. It walks the directories instead of asking git, so that the check also
/// works in an exported tree.
fn rust_files(root: &Path) -> Result<Vec<PathBuf>> {
    // Cargo marks its target directory with `CACHEDIR.TAG`, whatever its name is. The tag is missing if a tool was
    // installed there before the first build, so the default name is excluded too.
    let is_source = |entry: &DirEntry| {
        let name = entry.file_name().to_string_lossy();
        !name.starts_with('.') && name != "target" && !entry.path().join("CACHEDIR.TAG").exists()
    };
    let entries = WalkDir::new(root).min_depth(1).sort_by_file_name().into_iter().filter_entry(is_source);
    let mut files = entries.map(|entry| Ok(entry?.into_path())).collect::<Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "rs"));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_output_and_hidden_directories_are_skipped() {
        let root = tempfile::tempdir().unwrap();
        for name in ["core/src/lib.rs", "out/made.rs", "target/made.rs", ".hidden/a.rs", "core/notes.md"] {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "\n").unwrap();
        }
        fs::write(root.path().join("out/CACHEDIR.TAG"), "").unwrap();

        let found = rust_files(root.path()).unwrap();
        assert_eq!(found, [root.path().join("core/src/lib.rs")]);
    }

    #[test]
    fn file_over_600_lines_fails() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("lib.rs");
        fs::write(&file, "\n".repeat(600)).unwrap();
        run(root.path()).unwrap();
        fs::write(&file, "\n".repeat(601)).unwrap();
        run(root.path()).unwrap_err();
    }
}
