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

/// Returns the store key of a request, or the problem with its header or scope. `caller` is the result of
/// [`authenticate`], if that was called already.
pub(crate) async fn identify(
    route: &Route,
    request: &Parts,
    caller: Option<Caller>,
) -> Result<DedupKey, Problem> {
    let config = &route.config;
    let id = key::read(request.headers.get_all(&config.header), config.max_key, config.strict)
        .map_err(|invalid| problem::invalid_key(invalid, config.header.as_str()))?;
    let caller = match caller {
        Some(caller) => caller,
        None => authenticate(route, request).await?,
    };
    Ok(DedupKey::new(caller.into_scope(route)?, id))
}

/// Calls the scope function, and returns the caller that it has accepted.
pub(crate) async fn authenticate(route: &Route, request: &Parts) -> Result<Caller, Problem> {
    let ScopeRule::Resolver(resolve_scope) = &route.config.scope else { return Ok(Caller(None)) };
    match resolve_scope(request).await {
        Ok(name) => Ok(Caller(Some(name))),
        Err(NoScope::Missing) => Err(problem::scope_missing()),
        Err(NoScope::Unauthorized) => Err(problem::unauthorized()),
    }
}

/// The name of a request's caller, or `None` on an unscoped layer. Only a request with a key needs a valid name.
pub(crate) struct Caller(Option<String>);

impl Caller {
    /// Returns the caller's prefixed scope.
    pub(crate) fn into_scope(self, route: &Route) -> Result<Scope, Problem> {
        let config = &route.config;
        let Some(name) = self.0 else { return Ok(route.shared_scope.clone()) };
        if name.len() > config.max_scope {
            return Err(problem::scope_too_long(name.len(), config.max_scope));
        }
        Scope::with_prefix(&config.prefix, name).map_err(problem::scope_invalid)
    }
}
