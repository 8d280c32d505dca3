//! The routing table. All paths are at the same level and all links are relative, so the UI works under any mount
//! path, and behind a proxy that rewrites the path.

use std::sync::Arc;

use axum::Router;
use axum::extract::OriginalUri;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::from_fn_with_state;
use axum::response::Redirect;
use axum::routing::{MethodRouter, any, get, post};
use einmal::operator::RetryAction;

use crate::actions::{dead_letters, decide, pause, queue_entry, retry_group, stop_redrive};
use crate::admin::Site;
use crate::components::run_once;
use crate::context::{PageResult, RequestContext};
use crate::{login, middleware, pages};

const STYLESHEET: &str =
    concat!(include_str!("../assets/style.css"), include_str!("../assets/dead_letters.css"));

pub(crate) fn router(site: Site) -> Router {
    let site = Arc::new(site);
    Router::new()
        .route("/overview", get(pages::overview::show))
        .route("/letters", get(pages::dead_letters::show))
        .route("/letter", get(pages::dead_letter::show))
        .route("/queues", get(pages::queues::show))
        .route("/queue", get(pages::queue::show))
        .route("/keys", get(pages::keys::show))
        .route("/search", get(pages::search::show))
        .route("/message", get(pages::message::show))
        .route("/audit", get(pages::audit::show))
        .route("/look", post(pages::content::reveal))
        .route("/record-keys", post(pages::dead_letters::reveal_record_keys))
        .route("/download", post(pages::content::download))
        // A GET shows the confirmation page, and only a POST performs the action.
        .route("/move", get(dead_letters::confirm).post(dead_letters::execute))
        .route("/decide", get(decide::confirm).merge(post_once(decide::execute)))
        .route("/pause", get(pause::confirm_pause).merge(post_once(pause::pause)))
        .route("/resume", get(pause::confirm_resume).merge(post_once(pause::resume)))
        .route("/cancel", get(queue_entry::confirm_cancel).merge(post_once(queue_entry::cancel)))
        .route("/run-now", get(queue_entry::confirm_run_now).merge(post_once(queue_entry::run_now)))
        .route(
            "/dead-letter",
            get(queue_entry::confirm_dead_letter).merge(post_once(queue_entry::dead_letter)),
        )
        .route("/retry-group", group_action(RetryAction::RetryNow))
        .route("/dead-letter-group", group_action(RetryAction::DeadLetter))
        .route("/stop", get(stop_redrive::confirm).merge(post_once(stop_redrive::execute)))
        .route_layer(from_fn_with_state(site.clone(), middleware::authenticate))
        // The routes below need no login.
        .route("/", get(to_overview))
        .route("/login", get(async || Redirect::to("overview")).post(login::log_in))
        .route("/logout", post(login::log_out))
        .route("/style.css", asset("text/css; charset=utf-8", STYLESHEET))
        .route("/live.js", asset("text/javascript; charset=utf-8", include_str!("../assets/live.js")))
        .route("/icon.svg", asset("image/svg+xml", include_str!("../assets/icon.svg")))
        // A fallback would miss the layer below, and can conflict with that of the application's router.
        .route("/{*path}", any(pages::not_found::unknown_path))
        .method_not_allowed_fallback(pages::not_found::wrong_method)
        .route_layer(from_fn_with_state(site.clone(), middleware::check_origin))
        .with_state(site)
}

fn group_action(action: RetryAction) -> MethodRouter<Arc<Site>> {
    get(move |context| retry_group::confirm(context, action))
        .merge(post_once(move |context| retry_group::execute(context, action)))
}

/// Routes the POST of an action, so that a double click performs it once.
fn post_once<F>(
    execute: impl FnOnce(RequestContext) -> F + Clone + Send + Sync + 'static,
) -> MethodRouter<Arc<Site>>
where
    F: Future<Output = PageResult> + Send + 'static,
{
    post(move |context: RequestContext| run_once(context, execute))
}

fn asset(kind: &'static str, content: &'static str) -> MethodRouter<Arc<Site>> {
    get(async move || ([(CONTENT_TYPE, kind)], content))
}

/// Redirects to the overview. A relative link from `/admin` must include `admin`, but one from `/admin/` must not.
async fn to_overview(OriginalUri(uri): OriginalUri) -> Redirect {
    match uri.path().rsplit('/').next().unwrap_or_default() {
        "" => Redirect::to("overview"),
        last => Redirect::to(&format!("./{last}/overview")),
    }
}
