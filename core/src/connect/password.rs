//! A password that can change while the program runs.

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::trimmed;
use crate::error::{ErrorChain, InvalidSetting};

/// A password, or where the current one is. A text converts into one, without the white space around it.
///
/// `Debug` does not show it.
#[derive(Clone)]
pub struct Password(PasswordSource);

type PasswordFn = Box<dyn Fn() -> BoxFuture<'static, Result<String, NoPassword>> + Send + Sync>;

#[derive(Clone)]
enum PasswordSource {
    Text(String),
    File(PathBuf),
    /// The settings that hold it were unwind-safe before they could.
    Function(Arc<AssertUnwindSafe<PasswordFn>>),
}

/// The password can't be had now. It is asked for again.
#[derive(Clone, Debug, thiserror::Error)]
#[error("there is no password now: {0}")]
pub struct NoPassword(String);

impl Password {
    /// What this file holds at each login, without the white space around it: for a mounted secret.
    #[must_use]
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self(PasswordSource::File(path.into()))
    }

    /// What `function` answers at each login, without a line break at its end: for a vault, or a cloud's tokens. Its
    /// errors go into logs: an `anyhow::Error`, `io::Error` or `Box<dyn Error + Send + Sync>` with its causes. Map an error
    /// of another type to an [`ErrorChain`] to have its causes logged too.
    #[must_use]
    pub fn from_fn<F, Fut, E>(function: F) -> Self
    where
        F: Fn() -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<String, E>> + Send + 'static,
        E: fmt::Display,
    {
        let function: PasswordFn = Box::new(move || {
            let future = function();
            async {
                let result = future.await;
                let known = known_error::<Fut>(&result).map(ErrorChain::new);
                let chain = |error| known.unwrap_or_else(|| ErrorChain::from_display(&error));
                result.map_err(|error| NoPassword(chain(error).to_string()))
            }
            .boxed()
        });
        Self(PasswordSource::Function(Arc::new(AssertUnwindSafe(function))))
    }

    /// The current one.
    ///
    /// # Errors
    /// When its file can't be read or is empty, or its function fails.
    pub async fn get(&self) -> Result<String, NoPassword> {
        match &self.0 {
            PasswordSource::Text(text) => Ok(text.clone()),
            PasswordSource::File(path) => read(path),
            PasswordSource::Function(function) => Ok((function.0)().await?.trim_end_matches(['\r', '\n']).to_owned()),
        }
    }

    /// For an adapter, when it is built.
    ///
    /// # Errors
    /// When it is empty, or its file can't be read.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        let problem = match &self.0 {
            PasswordSource::Text(text) => text.is_empty().then(|| "must not be empty".to_owned()),
            PasswordSource::File(path) => read(path).err().map(|NoPassword(reason)| format!("can't be had: {reason}")),
            PasswordSource::Function(_) => None,
        };
        problem.map_or(Ok(()), |problem| Err(InvalidSetting::new("password", problem)))
    }
}

/// `from_fn` only requires `Display` of an error, so `source()` is available only for types that are known here.
fn known_error<Fut: Future + 'static>(result: &Fut::Output) -> Option<&(dyn Error + 'static)> {
    let result: &dyn Any = result;
    if let Some(Err(boxed)) = result.downcast_ref::<Result<String, Box<dyn Error + Send + Sync>>>() {
        return Some(&**boxed);
    }
    if let Some(Err(boxed)) = result.downcast_ref::<Result<String, Box<dyn Error>>>() {
        return Some(&**boxed);
    }
    Some(result.downcast_ref::<std::io::Result<String>>()?.as_ref().err()?)
}

fn read(path: &Path) -> Result<String, NoPassword> {
    let problem = |reason: String| NoPassword(format!("the file {} {reason}", path.display()));
    let text = std::fs::read_to_string(path).map_err(|error| problem(format!("can't be read: {error}")))?;
    Some(trimmed(&text).to_owned()).filter(|text| !text.is_empty()).ok_or_else(|| problem("is empty".into()))
}

impl<T: AsRef<str>> From<T> for Password {
    fn from(text: T) -> Self {
        Self(PasswordSource::Text(trimmed(text.as_ref()).to_owned()))
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn password_file_is_reread_and_trimmed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret");
        let password = Password::file(&path);
        assert!(password.check().unwrap_err().to_string().contains("secret can't be read"));
        for (saved, expected) in [("one\n", "one"), ("\u{feff}t w o\r\n", "t w o"), (" \"3\" ", "\"3\"")] {
            std::fs::write(&path, saved).unwrap();
            assert_eq!(password.get().await.unwrap(), expected);
            assert_eq!(Password::from(saved).get().await.unwrap(), expected);
        }
        std::fs::write(&path, "\n").unwrap();
        assert!(password.get().await.unwrap_err().to_string().ends_with("is empty"));
        assert_eq!(format!("{:?}", Password::from("hush")), "Password");
    }
}
