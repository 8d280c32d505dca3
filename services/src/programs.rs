//! Finds installed programs.

use std::path::PathBuf;

/// Returns the location of `program`, searching `PATH` and the `sbin` directories.
#[must_use]
pub fn which(program: &str) -> Option<PathBuf> {
    // Debian installs some daemons in directories that are not on a normal user's `PATH`.
    which::which(program).or_else(|_| which::which_in(program, Some("/usr/sbin:/sbin"), "/")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_on_the_path() {
        assert!(which("sh").is_some());
        assert!(which("no-such-program-here").is_none());
    }
}
