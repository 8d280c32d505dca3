//! Programs of this machine.

use std::path::PathBuf;

/// The program of this name on the path.
#[must_use]
pub fn which(program: &str) -> Option<PathBuf> {
    // Debian has some daemons where the path of a user does not go.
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
