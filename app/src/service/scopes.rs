//! Detects workers of one service that share a scope, and therefore take each other's messages from the store.

use std::any::TypeId;

use einmal::{InvalidSetting, Scope};

/// A worker and its scope.
pub(crate) struct ScopeUser {
    name: String,
    scope: String,
    /// A consumer's scope before `Consumer::configure`.
    declared: Option<String>,
    handler: TypeId,
}

impl ScopeUser {
    pub(crate) fn consumer(name: &str, declared: String, set: Option<&Scope>, handler: TypeId) -> Self {
        let scope = set.map_or(declared.as_str(), Scope::as_str).to_owned();
        Self { name: name.to_owned(), scope, declared: Some(declared), handler }
    }

    #[cfg(feature = "webhook")]
    pub(super) fn webhook(path: &str, queue: &str, handler: TypeId) -> Self {
        Self { name: format!("the webhook {path}"), scope: queue.to_owned(), declared: None, handler }
    }
}

#[derive(Default)]
pub(crate) struct Scopes(Vec<ScopeUser>);

impl Scopes {
    /// Refuses two consumers that declare the same scope. Other sharing is only logged if the handler is the same,
    /// as when a webhook has an old and a new path. Otherwise it is refused.
    pub(crate) fn add(&mut self, user: ScopeUser) -> Result<(), InvalidSetting> {
        let ScopeUser { name, scope, declared, handler } = &user;
        for other in self.0.iter().filter(|other| other.scope == *scope) {
            if declared.is_some() && other.declared == *declared {
                let problem = format!(
                    "{scope:?} is used by two consumers, so a redriven dead letter could reach the wrong handler: give \
                     each its own `scope`, or use one consumer with a router"
                );
                return Err(InvalidSetting::new("scope", problem));
            }
            let (messages, setting) = if declared.is_some() {
                ("redriven dead letters", "`scope`")
            } else {
                ("events", "endpoint name")
            };
            let reason = format!(
                "{} and {name} share the scope {scope:?}, so either handler can get the {messages} of both: give \
                 each its own {setting}",
                other.name
            );
            if other.handler != *handler {
                return Err(InvalidSetting::new("scope", format!("must be unique, but {reason}")));
            }
            tracing::warn!("{reason}");
        }
        self.0.push(user);
        Ok(())
    }
}
