//! The progress page that is shown while the dead letters are indexed for the first time.

use std::time::Duration;

use axum::response::IntoResponse;
use maud::html;

use crate::context::{PageResult, RequestContext};
use crate::text::number;

/// How long a request waits for the index before it shows the progress instead.
const INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the page that `render` produces, or a progress page that reloads itself if `render` is waiting for the
/// index. The reload is a GET, so `render` must not change anything.
pub(crate) async fn with_index_progress<F>(
    context: RequestContext,
    render: impl FnOnce(RequestContext) -> F,
) -> PageResult
where
    F: Future<Output = PageResult> + Send + 'static,
{
    let mut page = Box::pin(render(context.clone()));
    let progress = loop {
        if let Ok(page) = tokio::time::timeout(INDEX_TIMEOUT, &mut page).await {
            return page;
        }
        if let Some(progress) = context.operator().indexing() {
            break progress;
        }
    };
    // Indexing continues between reloads. Otherwise a store call that outlasts the timeout would never finish.
    tokio::spawn(page);
    let title = "Indexing dead letters";
    let body = html! {
        section.card.narrow #indexing {
            h1 { (title) }
            progress max=(progress.total) value=(progress.done) aria-label=(title) {}
            p role="status" { (number(progress.done)) " of " (number(progress.total)) " are indexed." }
            p.quiet { "Your page opens automatically when the index is ready. Workers keep running." }
        }
    };
    Ok(([("refresh", "1")], context.page(title, "letters", &body)).into_response())
}
