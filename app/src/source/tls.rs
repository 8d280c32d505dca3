//! Reads a broker's certificates from the files that environment variables name.

use einmal::connect::environment::{Environment, Names, missing, read_file};
use einmal::{InvalidSetting, Tls};

/// Returns `None` if none of the variables is set.
pub(super) fn read_tls(
    environment: &Environment,
    [authorities, certificate, key]: [Names; 3],
) -> Result<Option<Tls>, InvalidSetting> {
    let authorities = environment.get(authorities)?.map(read_file).transpose()?;
    let tls = authorities.map(|pem| Tls::default().trust_also(pem));
    match (environment.get(certificate)?, environment.get(key)?) {
        (Some(certificate), Some(key)) => {
            Ok(Some(tls.unwrap_or_default().identity(read_file(certificate)?, read_file(key)?)))
        }
        (Some((given, _)), None) => Err(missing(key, &format!("because {given} is set"))),
        (None, Some((given, _))) => Err(missing(certificate, &format!("because {given} is set"))),
        (None, None) => Ok(tls),
    }
}
