//! `RequestContext`, the extractor that gives a handler the authenticated user and the request's parameters.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use einmal::operator::{Actor, Operator};
use einmal::{DedupKey, MessageId, Scope};
use maud::{Html, html};

use crate::access::{Access, Role};
use crate::admin::Site;
use crate::layout::Layout;
use crate::params::Params;
use crate::problem::Problem;
use crate::text::long_text;

pub(crate) type PageResult = Result<Response, Problem>;

#[derive(Clone)]
pub(crate) struct RequestContext {
    pub(crate) site: Arc<Site>,
    /// A clone of the site's operator, so that each request can report its own progress.
    pub(crate) operator: Operator,
    pub(crate) access: Access,
    pub(crate) query: Params,
    pub(crate) form: Params,
    /// The result of the action that redirected to this page, if any.
    pub(crate) notice: Params,
}

impl<S: Sync> FromRequestParts<S> for RequestContext {
    type Rejection = StatusCode;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        request.extensions.remove().ok_or(StatusCode::FORBIDDEN)
    }
}

impl RequestContext {
    pub(crate) const fn operator(&self) -> &Operator {
        &self.operator
    }

    pub(crate) fn can_operate(&self) -> bool {
        self.access.role == Role::Operate
    }

    /// Returns the actor for the audit log. Every change needs an actor, so the role is checked here.
    pub(crate) fn actor(&self) -> Result<Actor, Problem> {
        if !self.can_operate() {
            return Err(Problem::forbidden("You have read-only access."));
        }
        let why = self.form.get("why").map(str::trim);
        if why == Some("") {
            return Err(Problem::invalid("The reason has only spaces. Nothing was done."));
        }
        Ok(Actor::new(&self.access.who, why.unwrap_or_default()))
    }

    pub(crate) fn require_payload_access(&self) -> Result<(), Problem> {
        let refusal = || Problem::forbidden("You do not have permission to view payloads or header values.");
        self.access.payloads.then_some(()).ok_or_else(refusal)
    }

    pub(crate) fn scope(&self) -> Result<Option<Scope>, Problem> {
        let read = |scope| Scope::stored(scope).ok_or_else(|| Problem::invalid("The scope is invalid."));
        self.query.get("scope").map(read).transpose()
    }

    pub(crate) fn id(&self, field: &str) -> Result<Option<MessageId>, Problem> {
        self.query.get(field).map(MessageId::new).transpose().map_err(Problem::invalid)
    }

    pub(crate) fn key(&self) -> Result<DedupKey, Problem> {
        let both = self.scope()?.zip(self.id("id")?);
        both.map(|(scope, id)| DedupKey::new(scope, id))
            .ok_or_else(|| Problem::invalid("A scope and a message ID are required."))
    }

    /// Shows an input error above the `form` that caused it, so that the user's entries are not lost.
    pub(crate) fn form_with_error(&self, problem: Problem, tab: &str, form: &Html) -> PageResult {
        let Some(error) = problem.input_error() else { return Err(problem) };
        let title = "Invalid filter";
        let body = html! {
            h1 { (title) }
            p.notice.bad role="alert" { (long_text(error)) }
            (form)
        };
        Ok((StatusCode::BAD_REQUEST, self.page(title, tab, &body)).into_response())
    }

    /// Renders `body` as a full page. `tab` is the path of the navigation tab to highlight.
    pub(crate) fn page(&self, title: &str, tab: &str, body: &Html) -> Response {
        let body = html! { (crate::actions::notice(&self.notice)) (body) };
        Layout::authenticated(&self.site, &self.access).page(title, tab, &body)
    }
}
