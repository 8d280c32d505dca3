//! The progress page of a request that works through many dead letters. The request continues in the background, and
//! the page reloads with a `task` parameter until it can show the request's response.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use einmal::operator::Progress;
use maud::html;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::access::Access;
use crate::context::{PageResult, RequestContext};
use crate::problem::Problem;
use crate::text::number;

/// How long a request waits for its response before it shows the progress instead.
const WAIT: Duration = Duration::from_secs(1);
/// With fewer dead letters, there are too few steps to show.
const MIN_TOTAL: u64 = 1000;
/// Limits the responses that are kept for closed tabs. A task that is forgotten still finishes.
const MAX_TASKS: usize = 64;

/// The requests whose progress has been shown, most recently shown last.
#[derive(Default)]
pub(crate) struct Tasks(Mutex<VecDeque<Arc<Task>>>);

impl Tasks {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Arc<Task>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A response is rendered for one user's permissions, so nobody else may fetch it.
    fn find(&self, id: &str, access: &Access) -> Option<Arc<Task>> {
        self.lock().iter().find(|task| task.id == id && task.access == *access).cloned()
    }

    fn keep(&self, task: &Arc<Task>) {
        let mut tasks = self.lock();
        tasks.retain(|other| other.id != task.id);
        if tasks.len() == MAX_TASKS {
            tasks.pop_front();
        }
        tasks.push_back(Arc::clone(task));
    }
}

struct Task {
    id: String,
    access: Access,
    progress: watch::Receiver<Option<Progress>>,
    /// `None` once the response has been taken.
    work: tokio::sync::Mutex<Option<JoinHandle<PageResult>>>,
}

impl Task {
    fn spawn<F>(mut context: RequestContext, respond: impl FnOnce(RequestContext) -> F) -> Arc<Self>
    where
        F: Future<Output = PageResult> + Send + 'static,
    {
        let (sender, progress) = watch::channel(None);
        let access = context.access.clone();
        context.query = context.query.with("task", "");
        context.operator = context.operator.with_progress(move |step| {
            if step.total >= MIN_TOTAL {
                sender.send_replace(Some(step));
            }
        });
        let id = format!("{:x}", RandomState::new().hash_one(&access.who));
        Arc::new(Self { id, access, progress, work: Some(tokio::spawn(respond(context))).into() })
    }

    /// Waits for the response. It is safe to cancel.
    async fn response(&self) -> PageResult {
        let mut work = self.work.lock().await;
        let result =
            work.as_mut().ok_or_else(|| Problem::missing("The result was shown in another tab."))?.await;
        *work = None;
        result.map_err(|_| {
            Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "Interrupted", "The action did not finish.")
        })?
    }
}

/// Returns the response of `respond`, or its progress if it takes long. A browser that disconnects does not cancel it.
/// The progress page reloads with a GET of the same path, whose handler must call this function too.
pub(crate) async fn with_progress<F>(
    context: RequestContext,
    respond: impl FnOnce(RequestContext) -> F,
) -> PageResult
where
    F: Future<Output = PageResult> + Send + 'static,
{
    let tasks = &context.site.tasks;
    let running = context.query.get("task").and_then(|id| tasks.find(id, &context.access));
    let task = running.unwrap_or_else(|| Task::spawn(context.clone(), respond));
    loop {
        if let Ok(response) = tokio::time::timeout(WAIT, task.response()).await {
            tasks.lock().retain(|other| other.id != task.id);
            return response;
        }
        // The task may be waiting for an index that another request is building.
        let progress = task.progress.borrow().or_else(|| context.operator().indexing());
        if let Some(progress) = progress {
            tasks.keep(&task);
            return Ok(page(&context, &task.id, progress));
        }
    }
}

fn page(context: &RequestContext, id: &str, progress: Progress) -> Response {
    let title = progress.task.to_string();
    let body = html! {
        section.card.narrow #progress {
            h1 { (title) }
            progress max=(progress.total) value=(progress.done) aria-label=(title) {}
            p role="status" { (number(progress.done)) " of " (number(progress.total)) " are done." }
            p.quiet { "The result opens automatically. The work continues if you leave this page." }
        }
    };
    let refresh = format!("1; url={}", context.query.clone().with("task", id).link(""));
    (StatusCode::ACCEPTED, [("refresh", refresh)], context.page(&title, "letters", &body)).into_response()
}
