//! Changes. Each is first a question that names the store, and then a POST to the same path.

pub(crate) mod decide;
pub(crate) mod dead_letters;
pub(crate) mod stop_redrive;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};

use crate::params::Params;
use crate::text::{count, short};
use crate::context::RequestContext;

/// A confirmation page.
struct Confirmation {
    /// Also the words of its button.
    title: String,
    /// What will happen.
    effect: Markup,
    /// Fields beside the reason.
    fields: Markup,
    /// Where the answer goes. What it is about is in this link, since a form would change line ends.
    target: String,
    /// Of what was shown.
    digest: String,
    cancel: String,
    is_destructive: bool,
}

impl Confirmation {
    fn page(self, context: &RequestContext) -> Response {
        let is_outdated = context.form.get("digest").is_some();
        let body = html! {
            form.card.narrow method="post" action=(self.target) {
                @if is_outdated {
                    p.notice.warn role="alert" {
                        "Nothing was done: things have changed since you were asked. This is how they stand now."
                    }
                }
                h1 { (self.title) "?" }
                p.where { "In the store " strong { (short(&context.site.name)) } }
                (self.effect)
                input type="hidden" name="digest" value=(self.digest);
                (self.fields)
                label {
                    span { "Reason " small { "for the audit log" } }
                    input name="why" value=[context.form.get("why")] required maxlength="500" autocomplete="off";
                }
                p.buttons {
                    button #confirm .danger[self.is_destructive] .primary[!self.is_destructive] { (self.title) }
                    a.button href=(self.cancel) { "Cancel" }
                }
            }
        };
        let status = if is_outdated { StatusCode::CONFLICT } else { StatusCode::OK };
        (status, context.page(&self.title, "", &body)).into_response()
    }
}

/// On to a page that says what was done, so that a reload does not do it again.
fn done(page: &str, params: Params, action: &str) -> Response {
    Redirect::to(&params.with("did", action).link(page)).into_response()
}

/// What [`done`] has to say. Anybody can write a link, so only known words and numbers are taken from it.
pub(crate) fn notice(query: &Params) -> Markup {
    let number = |name| query.number(name).ok().flatten().filter(|dead_letters| *dead_letters > 0);
    let dead_letters = count(number("n").unwrap_or_default(), "letter");
    let text = match query.get("did").unwrap_or_default() {
        "redrive" => {
            let all = [
                number("n").map(|_| format!("The redrive of {dead_letters} is stored. You may close this page.")),
                number("resent").map(|resent| format!("Sent again: {}.", count(resent, "letter"))),
                number("left").map(|left| format!("Left where they were: {}.", count(left, "letter"))),
            ];
            all.into_iter().flatten().collect::<Vec<_>>().join(" ")
        }
        "archive" => format!("Moved into the archive: {dead_letters}."),
        "unarchive" => format!("Taken out of the archive: {dead_letters}."),
        "delete" => format!("Deleted: {dead_letters}."),
        "stop" => "The redrive is asked to stop.".to_owned(),
        "ended" => "The redrive had ended already.".to_owned(),
        action @ ("forget" | "force" | "fail" | "release") => format!("Done: {action}."),
        _ => String::new(),
    };
    html! { @if !text.is_empty() { p.notice.good #notice role="status" { (text) } } }
}
