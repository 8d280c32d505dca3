//! Reads a broker's certificates from the files that environment variables name.

use einmal::__private::environment::{Environment, Names, missing};
use einmal::__private::{Pem, trust_also_pem, with_identity_pem};
use einmal::{InvalidSetting, Tls};

/// Returns `None` if none of the variables is set.
pub(super) fn read_tls(
    environment: &Environment,
    [authorities, certificate, key]: [Names; 3],
) -> Result<Option<Tls>, InvalidSetting> {
    let authorities = environment.get(authorities)?.map(Pem::from_variable).transpose()?;
    let tls = authorities.map(|pem| trust_also_pem(Tls::default(), pem));
    match (environment.get(certificate)?, environment.get(key)?) {
        (Some(certificate), Some(key)) => {
            let certificate = Pem::from_variable(certificate)?;
            let key = Pem::from_variable(key)?;
            Ok(Some(with_identity_pem(tls.unwrap_or_default(), certificate, key)))
        }
        (Some((given, _)), None) => Err(missing(key, &format!("because {given} is set"))),
        (None, Some((given, _))) => Err(missing(certificate, &format!("because {given} is set"))),
        (None, None) => Ok(tls),
    }
}
