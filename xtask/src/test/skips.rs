//! Tracks tests that return early because a requirement, such as a broker, is missing. Test runners count those tests
//! as passed.
//!
//! Such a test calls `einmal_services::skip`, which either fails the test or appends a `name: reason` line to a file.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use einmal_services::SkipAllowlist;

/// The skipped tests of one run.
pub(super) struct Skips {
    file: PathBuf,
    allowlist: SkipAllowlist,
    /// Whether a test that is not exempt fails instead of returning early.
    is_strict: bool,
}

impl Skips {
    /// Starts a run, and removes the lines of the previous run.
    pub(super) fn begin(root: &Path, allowlist: SkipAllowlist, is_strict: bool) -> Result<Self> {
        // The file is always under the workspace root, so that tests find it even if cargo builds elsewhere.
        let folder = root.join("target");
        let file = folder.join("skipped-tests.txt");
        fs::create_dir_all(&folder)
            .and_then(|()| fs::write(&file, ""))
            .with_context(|| file.display().to_string())?;
        Ok(Self { file, allowlist, is_strict })
    }

    pub(super) const fn allowlist(&self) -> &SkipAllowlist {
        &self.allowlist
    }

    /// Sets the variables that `einmal_services::skip` reads.
    pub(super) fn set_env<'c>(&self, tests: &'c mut Command) -> &'c mut Command {
        tests
            .env("EINMAL_SKIPPED_TESTS", &self.file)
            .env("EINMAL_ALLOW_SKIP", self.allowlist.names().join(","));
        tests.envs(self.is_strict.then_some(("EINMAL_REQUIRE_SERVICES", "1")))
    }

    /// Returns the recorded lines, sorted because tests run in any order.
    fn lines(&self) -> Result<BTreeSet<String>> {
        let text = match fs::read_to_string(&self.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read.with_context(|| self.file.display().to_string())?,
        };
        Ok(text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect())
    }

    pub(super) fn list(&self) -> Result<()> {
        let lines = self.lines()?;
        if !lines.is_empty() {
            eprintln!("\nskipped tests: {}", lines.len());
        }
        for line in lines {
            eprintln!("    {line}");
        }
        Ok(())
    }

    /// Returns the summary line of a run with skipped tests. Fails if a skipped test was required to run.
    pub(super) fn result(&self) -> Result<Option<String>> {
        let lines = self.lines()?;
        let forbidden = lines.iter().filter(|line| self.is_strict && !self.allowlist.line(line)).count();
        ensure!(forbidden == 0, "{forbidden} tests were skipped that must run here; they are listed above");
        let reasons: BTreeSet<_> = lines.iter().filter_map(|line| Some(line.rsplit_once(": ")?.1)).collect();
        let (count, reasons) = (lines.len(), Vec::from_iter(reasons).join(", "));
        Ok((count > 0)
            .then(|| format!("INCOMPLETE: {count} of the tests counted as passed did not run ({reasons})")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result_of(lines: &str, allowlist: &str, is_strict: bool) -> Result<Option<String>> {
        let folder = tempfile::tempdir().unwrap();
        let skips = Skips::begin(folder.path(), SkipAllowlist::parse(allowlist), is_strict).unwrap();
        fs::write(&skips.file, lines).unwrap();
        skips.result()
    }

    #[test]
    fn a_run_starts_without_the_skips_of_the_last() {
        let folder = tempfile::tempdir().unwrap();
        let begin = || Skips::begin(folder.path(), SkipAllowlist::default(), true).unwrap();
        fs::write(begin().file, "old: no broker\n").unwrap();
        assert_eq!(begin().result().unwrap(), None);
    }

    #[test]
    fn allowed_skips_end_the_run_as_incomplete() {
        let lines = "b: no redis\n\n  a: no kafka  \nb: no redis\n";
        let incomplete = "INCOMPLETE: 2 of the tests counted as passed did not run (no kafka, no redis)";
        assert_eq!(result_of(lines, "", false).unwrap().unwrap(), incomplete);
        assert_eq!(result_of(lines, "kafka,redis", true).unwrap().unwrap(), incomplete);
    }

    #[test]
    fn a_skip_that_is_not_exempt_fails_the_run() {
        let error = result_of("a: no kafka\nb: no redis\n", "kafka", true).unwrap_err();
        assert!(error.to_string().starts_with("1 tests were skipped"), "{error}");
    }

    /// Runs itself again in a child process, where it reports a missing requirement.
    #[test]
    fn test_with_a_missing_requirement_fails_unless_exempt() {
        const INNER: &str = "EINMAL_TEST_LACKS";
        if let Ok(missing) = std::env::var(INNER) {
            return einmal_services::skip("inner", missing, "");
        }
        let folder = tempfile::tempdir().unwrap();
        let skips = Skips::begin(folder.path(), SkipAllowlist::parse("loop-devices"), true).unwrap();
        let passes = |missing| {
            let mut test = Command::new(std::env::current_exe().unwrap());
            test.arg("test_with_a_missing_requirement")
                .env_remove("EINMAL_REQUIRE_SERVICES")
                .env(INNER, missing);
            skips.set_env(&mut test).output().unwrap().status.success()
        };
        assert!(!passes("faketime"));
        assert!(passes("loop-devices"));
        assert!(skips.result().unwrap().unwrap().ends_with("(no loop-devices)"));
    }
}
