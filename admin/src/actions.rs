//! Changes. Each is first a question that names the store, and then a POST to the same path.

pub(crate) mod decide;
pub(crate) mod letters;
pub(crate) mod stop;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};

use crate::params::Params;
use crate::text::{count, short};
use crate::visit::Visit;

/// A confirmation page.
struct Question {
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
    is_harmful: bool,
}

impl Question {
    fn page(self, visit: &Visit) -> Response {
        let is_again = visit.form.get("digest").is_some();
        let body = html! {
            form.card.narrow method="post" action=(self.target) {
                @if is_again {
                    p.notice.warn role="alert" {
                        "Nothing was done: things have changed since you were asked. This is how they stand now."
                    }
                }
                h1 { (self.title) "?" }
                p.where { "In the store " strong { (short(&visit.site.name)) } }
                (self.effect)
                input type="hidden" name="digest" value=(self.digest);
                (self.fields)
                label {
                    span { "Reason " small { "for the audit log" } }
                    input name="why" value=[visit.form.get("why")] required maxlength="500" autocomplete="off";
                }
                p.buttons {
                    button #confirm .danger[self.is_harmful] .primary[!self.is_harmful] { (self.title) }
                    a.button href=(self.cancel) { "Cancel" }
                }
            }
        };
        let status = if is_again { StatusCode::CONFLICT } else { StatusCode::OK };
        (status, visit.page(&self.title, "", &body)).into_response()
    }
}

/// On to a page that says what was done, so that a reload does not do it again.
fn done(page: &str, params: Params, action: &str) -> Response {
    Redirect::to(&params.with("did", action).link(page)).into_response()
}

/// What [`done`] has to say. Anybody can write a link, so only known words and numbers are taken from it.
pub(crate) fn notice(query: &Params) -> Markup {
    let number = |name| query.number(name).ok().flatten().filter(|letters| *letters > 0);
    let letters = count(number("n").unwrap_or_default(), "letter");
    let words = match query.get("did").unwrap_or_default() {
        "redrive" => {
            let all = [
                number("n").map(|_| format!("The redrive of {letters} is stored. You may close this page.")),
                number("resent").map(|resent| format!("Sent again: {}.", count(resent, "letter"))),
                number("left").map(|left| format!("Left where they were: {}.", count(left, "letter"))),
            ];
            all.into_iter().flatten().collect::<Vec<_>>().join(" ")
        }
        "archive" => format!("Moved into the archive: {letters}."),
        "unarchive" => format!("Taken out of the archive: {letters}."),
        "delete" => format!("Deleted: {letters}."),
        "stop" => "The redrive is asked to stop.".to_owned(),
        "ended" => "The redrive had ended already.".to_owned(),
        action @ ("forget" | "force" | "fail" | "release") => format!("Done: {action}."),
        _ => String::new(),
    };
    html! { @if !words.is_empty() { p.notice.good #notice role="status" { (words) } } }
}
