//! A file that outgrows a sitting should be split.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use walkdir::{DirEntry, WalkDir};

const WARN_ABOVE: usize = 400;
const FAIL_ABOVE: usize = 600;

#[derive(Debug, PartialEq, Eq)]
enum Length {
    Fine,
    Long,
    TooLong,
}

pub(super) fn run(root: &Path) -> Result<()> {
    let files = rust_files(root)?;

    let mut too_long = 0_usize;
    for file in &files {
        let text = fs::read_to_string(file).with_context(|| file.display().to_string())?;
        let lines = text.lines().count();
        let shown = file.strip_prefix(root).unwrap_or(file).display();
        match judge(lines) {
            Length::Fine => {}
            Length::Long => eprintln!("warning: {shown} has {lines} lines, over {WARN_ABOVE}"),
            Length::TooLong => {
                eprintln!("error: {shown} has {lines} lines, over {FAIL_ABOVE}");
                too_long += 1;
            }
        }
    }
    if too_long > 0 {
        bail!("{too_long} of {} files are too long", files.len());
    }
    Ok(())
}

fn judge(lines: usize) -> Length {
    if lines > FAIL_ABOVE {
        Length::TooLong
    } else if lines > WARN_ABOVE {
        Length::Long
    } else {
        Length::Fine
    }
}

/// Walks the folders, and does not ask git: an exported tree is checked as well.
fn rust_files(root: &Path) -> Result<Vec<PathBuf>> {
    // Cargo marks its target folder, whatever its name; but not where a tool was installed into it first.
    let is_ours = |entry: &DirEntry| {
        let name = entry.file_name().to_string_lossy();
        !name.starts_with('.') && name != "target" && !entry.path().join("CACHEDIR.TAG").exists()
    };
    let entries = WalkDir::new(root).min_depth(1).sort_by_file_name().into_iter().filter_entry(is_ours);
    let mut files = entries.map(|entry| Ok(entry?.into_path())).collect::<Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "rs"));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn judges_at_the_bounds() {
        assert_eq!(judge(0), Length::Fine);
        assert_eq!(judge(400), Length::Fine);
        assert_eq!(judge(401), Length::Long);
        assert_eq!(judge(600), Length::Long);
        assert_eq!(judge(601), Length::TooLong);
    }

    #[test]
    fn finds_sources_and_leaves_built_files_alone() {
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
    fn a_file_that_is_too_long_fails() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("lib.rs");
        fs::write(&file, "\n".repeat(600)).unwrap();
        run(root.path()).unwrap();
        fs::write(&file, "\n".repeat(601)).unwrap();
        run(root.path()).unwrap_err();
    }
}
