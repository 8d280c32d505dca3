//! [`Pem`]: the text of a certificate or a key, and the file from which it can be read again.

use std::path::{Path, PathBuf};
#[cfg(feature = "rustls")]
use std::{fs, io};

use super::environment::{Found, read_file};
use super::{address, unquoted};
use crate::error::InvalidSetting;

/// These paths name a file descriptor, which can later refer to another file.
const DESCRIPTORS: [&str; 3] = ["/dev/stdin", "/dev/fd", "/proc"];

/// Certificates or a private key in PEM format.
#[allow(missing_debug_implementations, reason = "the text can be a private key")]
#[derive(Clone, PartialEq, Eq)]
#[must_use]
pub struct Pem {
    text: String,
    /// `None` for text that the program has passed, and for a pipe.
    file: Option<PemFile>,
}

#[derive(Clone, PartialEq, Eq)]
struct PemFile {
    /// The parameter, variable or flag that names the file.
    setting: String,
    /// Symbolic links are not resolved, because Kubernetes renews a file by replacing a link.
    path: PathBuf,
}

impl Pem {
    /// Takes text that is never read again. In an environment variable, its line breaks are often a literal `\n`.
    pub fn from_text(text: &str) -> Self {
        let text = unquoted(text).replace("\\r\\n", "\n").replace("\\n", "\n");
        Self { text: text.lines().flat_map(|line| [line.trim(), "\n"]).collect(), file: None }
    }

    /// Takes `text`, which was read from the `path` that `setting` names.
    pub fn from_file(setting: &str, path: &Path, text: &str) -> Self {
        let path = std::path::absolute(path).ok();
        let path =
            path.filter(|path| path.is_file() && !DESCRIPTORS.iter().any(|start| path.starts_with(start)));
        Self { file: path.map(|path| PemFile { setting: setting.to_owned(), path }), ..Self::from_text(text) }
    }

    /// Reads the file that a parameter of an address names.
    ///
    /// # Errors
    /// Fails if the file cannot be read as text.
    pub fn from_parameter(parameter: &str, path: &str) -> Result<Self, InvalidSetting> {
        Ok(Self::from_file(parameter, path.as_ref(), &address::file(parameter, path)?))
    }

    /// Reads the file that an environment variable names.
    ///
    /// # Errors
    /// Fails if the file cannot be read as text.
    pub fn from_variable((name, path): Found<'_>) -> Result<Self, InvalidSetting> {
        Ok(Self::from_file(name, path.as_ref(), &read_file((name, path))?))
    }

    pub(super) const fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Returns the setting that names the file, unless there is none to read again.
    pub(super) fn setting(&self) -> Option<&str> {
        self.file.as_ref().map(|file| file.setting.as_str())
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }
}

#[cfg(feature = "rustls")]
impl Pem {
    /// Returns the file's present content, or the same text if there is no file.
    pub(super) fn read_again(&self) -> io::Result<Self> {
        let Some(file) = &self.file else { return Ok(self.clone()) };
        // Opening a pipe that has replaced the file could block for ever.
        if !fs::metadata(&file.path)?.is_file() {
            return Err(io::Error::other("it is no longer a regular file"));
        }
        Ok(Self { file: self.file.clone(), ..Self::from_text(&fs::read_to_string(&file.path)?) })
    }
}
