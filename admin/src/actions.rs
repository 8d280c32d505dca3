//! Actions that change the store. Each has two steps: a GET shows a confirmation page that names the store, and a
//! POST to the same path performs the action.

pub(crate) mod dead_letters;
pub(crate) mod decide;
pub(crate) mod pause;
pub(crate) mod queue_entry;
pub(crate) mod retry_group;
pub(crate) mod stop_redrive;

use axum::Extension;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Html, html};

use crate::components::form_id_field;
use crate::context::RequestContext;
use crate::notice::Notice;
use crate::params::Params;
use crate::text::{count, short_text};

/// A confirmation page.
struct Confirmation {
    /// The page title, which is also the label of the confirm button.
    title: String,
    /// A description of what the action will do.
    effect: Html,
    /// Form fields in addition to the reason.
    fields: Html,
    /// The URL that the form posts to. The action's parameters are in this URL, because form fields would normalize
    /// line endings.
    target: String,
    /// A digest of the state that the page shows. The action runs only if the state still matches.
    digest: String,
    /// The link of the cancel button.
    cancel: String,
    is_destructive: bool,
}

impl Confirmation {
    fn page(self, context: &RequestContext) -> Response {
        // A submitted form reaches this page only if its digest no longer matches.
        let is_outdated = context.form.get("digest").is_some();
        let body = html! {
            form.card.narrow method="post" action=(self.target) {
                @if is_outdated {
                    p.notice.warn role="alert" {
                        "Nothing was done, because the state changed after this page was loaded. Review it and confirm again."
                    }
                }
                h1 { (self.title) "?" }
                p.where { "In the store " strong { (short_text(&context.site.name)) } }
                (self.effect)
                input type="hidden" name="digest" value=(self.digest);
                (form_id_field())
                (self.fields)
                label {
                    span { "Reason " small { "for the audit log" } }
                    input name="why" value=[context.form.get("why")] required pattern=r".*\S.*"
                        maxlength="500" autocomplete="off";
                }
                p.buttons {
                    button #confirm .danger[self.is_destructive] .primary[!self.is_destructive] { (self.title) }
                    a.button href=(self.cancel) { "Go back" }
                }
            }
        };
        let status = if is_outdated { StatusCode::CONFLICT } else { StatusCode::OK };
        (status, context.page(&self.title, "", &body)).into_response()
    }
}

/// Redirects to a page that reports the result, so that a reload does not repeat the action.
fn redirect_with_notice(page: &str, params: Params, action: &str) -> Response {
    redirect_with_counts(&params.link(page), action, Params::default())
}

/// Like [`redirect_with_notice`], for a notice that includes numbers.
fn redirect_with_counts(link: &str, action: &str, counts: Params) -> Response {
    (Extension(Notice::new(link, counts.with("did", action))), Redirect::to(link)).into_response()
}

/// Renders the notice for a redirect from [`redirect_with_notice`]. A server on another port of this host can set its
/// cookie too, so only known actions and numbers are read from it.
pub(crate) fn notice(values: &Params) -> Html {
    let number = |name| values.number(name).ok().flatten().filter(|dead_letters| *dead_letters > 0);
    let dead_letters = count(number("n").unwrap_or_default(), "dead letter");
    let text = match values.get("did").unwrap_or_default() {
        "redrive" => {
            let all = [
                // The notice is not refreshed, so it says nothing about the redrive's state.
                number("n").map(|_| format!("You requested a redrive of {dead_letters}.")),
                number("resent").map(|resent| format!("Sent again: {}.", count(resent, "dead letter"))),
                number("left").map(|left| format!("Not redriven: {}.", count(left, "dead letter"))),
            ];
            all.into_iter().flatten().collect::<Vec<_>>().join(" ")
        }
        "archive" => {
            let skipped = number("left").map(|left| {
                format!(" Skipped, because a redrive is running them or they were gone: {left}.")
            });
            format!("Archived: {dead_letters}.{}", skipped.unwrap_or_default())
        }
        "unarchive" => format!("Restored from the archive: {dead_letters}."),
        "delete" => format!("Deleted: {dead_letters}."),
        "cancel-requested" => "The running job was asked to stop. It may still finish.".to_owned(),
        "cancel-in-flight" => {
            "The message is now a dead letter. A delivery in flight may still arrive.".to_owned()
        }
        "stop" => "The redrive is stopping.".to_owned(),
        "ended" => "The redrive had already ended.".to_owned(),
        "forget" => "The message is forgotten. Its next delivery runs as a new message.".to_owned(),
        "force" => "The message runs again when it is next delivered or redriven.".to_owned(),
        "force-stored" => "The message's attempts are reset.".to_owned(),
        "rerun" => {
            "The store has no record of this message, so its next delivery runs anyway. The request was \
                    stored, so its transactional step writes again."
                .to_owned()
        }
        "fail" => "The message is marked as failed. Its next delivery becomes a dead letter.".to_owned(),
        "release" => "The next delivery of the message runs without waiting.".to_owned(),
        "pause" => "Your request to pause was saved. The current state is shown below.".to_owned(),
        "resume" => "Your request to resume was saved. The current state is shown below.".to_owned(),
        "cancel" => "The message is cancelled.".to_owned(),
        "run-now" => "The message is due now.".to_owned(),
        "dead-letter" => "A worker will dead-letter the message without running it.".to_owned(),
        action @ ("retry-group" | "dead-letter-group") => {
            let state = if action == "retry-group" { "Due now" } else { "To be dead-lettered by a worker" };
            let skipped = number("left")
                .map(|left| format!(" Skipped, because they were running or had ended: {left}."));
            format!(
                "{state}: {}.{}",
                count(number("n").unwrap_or_default(), "message"),
                skipped.unwrap_or_default()
            )
        }
        _ => String::new(),
    };
    html! { @if !text.is_empty() { p.notice.good #notice role="status" { (text) } } }
}
