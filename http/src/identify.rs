//! Identifies the operation of a request by its idempotency key header and its scope.
//!
//! Users must set a scope or opt out with `unscoped()`. Without a scope, anyone who guesses a key could get another
//! caller's response.

use einmal::{DedupKey, Scope};
use http::request::Parts;

use crate::config::ScopeRule;
use crate::key;
use crate::options::NoScope;
use crate::problem::{self, Problem};
use crate::route::Route;

/// Returns the store key of a request, or the problem with its header or scope.
pub(crate) async fn identify(route: &Route, request: &Parts) -> Result<DedupKey, Problem> {
    let config = &route.config;
    let id = key::read(request.headers.get_all(&config.header), config.max_key, config.strict)
        .map_err(|invalid| problem::invalid_key(invalid, config.header.as_str()))?;
    Ok(DedupKey::new(scope(route, request).await?, id))
}

/// Returns the prefixed scope of a request.
pub(crate) async fn scope(route: &Route, request: &Parts) -> Result<Scope, Problem> {
    let config = &route.config;
    Ok(match &config.scope {
        ScopeRule::Resolver(resolve_scope) => match resolve_scope(request).await {
            Ok(scope) if scope.len() > config.max_scope => {
                return Err(problem::scope_too_long(scope.len(), config.max_scope));
            }
            Ok(scope) => Scope::with_prefix(&config.prefix, scope).map_err(problem::scope_invalid)?,
            Err(NoScope::Missing) => return Err(problem::scope_missing()),
            Err(NoScope::Unauthorized) => return Err(problem::unauthorized()),
        },
        ScopeRule::Unscoped | ScopeRule::Unset => route.shared_scope.clone(),
    })
}
