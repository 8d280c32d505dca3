//! Reads passwords and certificates for a store or broker, and names the flags that a connection error refers to.
//!
//! No flag takes a secret itself, because every user of the machine could read it in the process list. Errors show no
//! path, because it can be a secret that was passed by mistake.

#![cfg_attr(
    not(all(feature = "postgres", feature = "redis", feature = "rabbitmq")),
    allow(dead_code, reason = "the help lists all flags in every build")
)]

use std::env::VarError;
use std::path::Path;

use anyhow::{Context, Result, bail};
use einmal::__private::{Pem, trust_also_pem, trust_only_pem, with_identity_pem};
use einmal::{Password, Tls};

/// The files that the flags of one connection name.
#[derive(Default)]
pub(crate) struct Credentials<'a> {
    /// The start of the flags' names, such as `--store-`.
    pub(crate) flags: &'static str,
    /// The start of the environment variables' names, such as `EINMAL_STORE`.
    pub(crate) variables: &'static str,
    pub(crate) password: Option<&'a Path>,
    pub(crate) ca: Option<&'a Path>,
    pub(crate) extra_ca: Option<&'a Path>,
    pub(crate) cert: Option<&'a Path>,
    pub(crate) key: Option<&'a Path>,
}

impl Credentials<'_> {
    pub(crate) fn password(&self) -> Result<Option<Password>> {
        let text = match self.password {
            Some(_) => self.read("password", self.password)?,
            None => from_environment(&format!("{}_PASSWORD", self.variables))?,
        };
        // A file is read again at each login, so that `serve` follows a rotation. A pipe can be read only once.
        let file = self.password.filter(|path| path.is_file());
        Ok(file.map(Password::file).or(text.map(Password::from)))
    }

    pub(crate) fn tls(&self) -> Result<Tls> {
        let Self { flags, variables, .. } = self;
        let tls = match (self.pem("ca", self.ca)?, self.pem("extra-ca", self.extra_ca)?) {
            (Some(_), Some(_)) => bail!("pass either {flags}ca-file or {flags}extra-ca-file, not both"),
            (Some(roots), None) => trust_only_pem(Tls::default(), roots),
            (None, Some(roots)) => trust_also_pem(Tls::default(), roots),
            (None, None) => Tls::default(),
        };
        let certificate = self.pem("cert", self.cert)?;
        let key = match self.key {
            Some(_) => self.pem("key", self.key)?,
            None => from_environment(&format!("{variables}_TLS_KEY"))?.as_deref().map(Pem::from_text),
        };
        match (certificate, key) {
            (Some(certificate), Some(key)) => Ok(with_identity_pem(tls, certificate, key)),
            (None, None) => Ok(tls),
            _ => bail!(
                "a client certificate needs {flags}cert-file, and {flags}key-file or {variables}_TLS_KEY"
            ),
        }
    }

    /// Describes `error` as `failure`, with the flags for the settings that it mentions. The libraries' errors name
    /// their builders' methods. `more` has further pairs of a lowercase phrase and its flag.
    pub(crate) fn explain(
        &self,
        error: impl Into<anyhow::Error>,
        failure: &str,
        more: &[(&str, &str)],
    ) -> anyhow::Error {
        let Self { flags, variables, .. } = self;
        let error = error.into();
        let message = format!("{error:#}").to_lowercase();
        let shared = [
            (
                &["password", "login", "sasl auth"][..],
                format!("{flags}user, {flags}password-file or {variables}_PASSWORD"),
            ),
            (&["certificate", "tls has"], format!("{flags}ca-file, {flags}cert-file, {flags}key-file")),
        ];
        let shared =
            shared.iter().filter(|(phrases, _)| phrases.iter().any(|phrase| message.contains(phrase)));
        let mut relevant: Vec<_> = shared.map(|(_, flags)| flags.as_str()).collect();
        relevant.extend(more.iter().filter(|(phrase, _)| message.contains(phrase)).map(|(_, flag)| *flag));
        relevant.dedup();
        if relevant.is_empty() {
            return error.context(failure.to_owned());
        }
        error.context(format!("{failure} (see {})", relevant.join("; ")))
    }

    /// Reads a certificate or a key. The file is read again for each connection, so that `serve` follows a renewal.
    fn pem(&self, flag: &str, path: Option<&Path>) -> Result<Option<Pem>> {
        let setting = format!("{}{flag}-file", self.flags);
        Ok(path.zip(self.read(flag, path)?).map(|(path, text)| Pem::from_file(&setting, path, &text)))
    }

    pub(crate) fn read(&self, flag: &str, path: Option<&Path>) -> Result<Option<String>> {
        let text = path.map(std::fs::read_to_string).transpose();
        text.with_context(|| format!("{}{flag}-file must name a readable text file", self.flags))
    }
}

/// Reads a variable. An empty one counts as not set, because templates leave such variables behind.
pub(crate) fn from_environment(name: &str) -> Result<Option<String>> {
    match std::env::var(name) {
        // The error's own message would include the value.
        Err(VarError::NotUnicode(_)) => bail!("{name} is not valid UTF-8"),
        value => Ok(value.ok().filter(|value| !value.trim().is_empty())),
    }
}
