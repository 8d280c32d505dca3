//! The progress page of a request that works through many dead letters. The request continues in the background, and
//! the page reloads with a `task` parameter until it can show the request's response.
//!
//! A confirmed action runs as such a task too. A double click makes the browser abandon its first request and send the
//! form again, so the action must outlive its request, and the second request must get its result.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use einmal::operator::Progress;
use maud::{Html, html};
use sha2::{Digest, Sha256};
use tokio::sync::watch;

use crate::access::Access;
use crate::context::{PageResult, RequestContext};
use crate::problem::Problem;
use crate::text::number;

/// How long a request waits for its response before it shows the progress instead.
const WAIT: Duration = Duration::from_secs(1);
/// With fewer dead letters, there are too few steps to show.
const MIN_TOTAL: u64 = 1000;
/// Limits the responses that are kept for closed tabs and repeated forms. A task that is forgotten still finishes.
const MAX_TASKS: usize = 64;
/// The form field whose random value tells a repeated form from a new one.
const FORM_ID: &str = "form_id";

/// The submitted forms, and the requests whose progress has been shown. The most recent is last.
#[derive(Default)]
pub(crate) struct Tasks(Mutex<VecDeque<Arc<Task>>>);

impl Tasks {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Arc<Task>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the task that the request repeats or reloads, or else starts one. An unknown form is accepted, because
    /// it may come from another replica, or from before a restart.
    fn find_or_spawn<F>(
        &self,
        context: &RequestContext,
        respond: impl FnOnce(RequestContext) -> F,
    ) -> Arc<Task>
    where
        F: Future<Output = PageResult> + Send + 'static,
    {
        let submission = submission_id(context);
        let wanted = submission.as_deref().or_else(|| context.query.get("task"));
        // The lock is held until a new task is listed, so that two concurrent requests start only one.
        let mut tasks = self.lock();
        if let Some(task) =
            tasks.iter().find(|task| wanted.is_some_and(|id| task.matches(id, &context.access)))
        {
            return Arc::clone(task);
        }
        let task = Task::spawn(context.clone(), submission, respond);
        if task.is_submission {
            push(&mut tasks, &task);
        }
        task
    }

    fn keep(&self, task: &Arc<Task>) {
        push(&mut self.lock(), task);
    }

    /// Waits for the task's response. It is safe to cancel.
    async fn response(&self, task: &Arc<Task>) -> PageResult {
        let result = task.response().await;
        // An action that failed is forgotten too, so that its form can be sent again.
        if !task.is_submission || result.is_err() {
            self.lock().retain(|other| !Arc::ptr_eq(other, task));
        }
        result
    }
}

fn push(tasks: &mut VecDeque<Arc<Task>>, task: &Arc<Task>) {
    tasks.retain(|other| !Arc::ptr_eq(other, task));
    if tasks.len() == MAX_TASKS {
        tasks.pop_front();
    }
    tasks.push_back(Arc::clone(task));
}

/// A response that can be sent more than once.
type BufferedResult = Result<Response<Bytes>, Problem>;

struct Task {
    id: String,
    access: Access,
    is_submission: bool,
    progress: watch::Receiver<Option<Progress>>,
    /// `None` while the task is running.
    result: watch::Receiver<Option<BufferedResult>>,
}

impl Task {
    fn spawn<F>(
        mut context: RequestContext,
        submission: Option<String>,
        respond: impl FnOnce(RequestContext) -> F,
    ) -> Arc<Self>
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
        let (result_sender, result) = watch::channel(None);
        let work = Box::pin(respond(context));
        tokio::spawn(async move {
            let buffered = buffer(work.await).await;
            result_sender.send_replace(Some(buffered));
        });
        let is_submission = submission.is_some();
        let id = submission.unwrap_or_else(random_id);
        Arc::new(Self { id, access, is_submission, progress, result })
    }

    /// A response is rendered for one user's permissions, so nobody else may fetch it.
    fn matches(&self, id: &str, access: &Access) -> bool {
        self.id == id && self.access == *access
    }

    async fn response(&self) -> PageResult {
        let mut receiver = self.result.clone();
        let finished = receiver.wait_for(Option::is_some).await.ok().and_then(|result| (*result).clone());
        let response = finished.unwrap_or_else(|| Err(interrupted()))?;
        Ok(response.map(Body::from))
    }
}

async fn buffer(result: PageResult) -> BufferedResult {
    let (head, body) = result?.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.map_err(|_| interrupted())?;
    Ok(Response::from_parts(head, bytes))
}

fn interrupted() -> Problem {
    Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "Interrupted", "The action did not finish.")
}

fn random_id() -> String {
    format!("{:x}", RandomState::new().hash_one(0_u8))
}

/// Renders the hidden field that lets [`Tasks`] recognize a form that is sent twice.
pub(crate) fn form_id_field() -> Html {
    html! { input type="hidden" name=(FORM_ID) value=(random_id()); }
}

/// Identifies a submitted form by all of its values, so that a corrected form does not count as a repeated one.
fn submission_id(context: &RequestContext) -> Option<String> {
    context.form.get(FORM_ID)?;
    let values = format!("{} {}", context.query.link(""), context.form.link(""));
    Some(BASE64.encode(Sha256::digest(values)))
}

/// Performs an action, or returns its first result if its form was sent before. A browser that disconnects does not
/// cancel it.
pub(crate) async fn run_once<F>(
    context: RequestContext,
    respond: impl FnOnce(RequestContext) -> F,
) -> PageResult
where
    F: Future<Output = PageResult> + Send + 'static,
{
    let tasks = &context.site.tasks;
    let task = tasks.find_or_spawn(&context, respond);
    tasks.response(&task).await
}

/// Like [`run_once`], but returns the progress of `respond` if it takes long. The progress page reloads with a GET of
/// the same path, whose handler must call this function too.
pub(crate) async fn with_progress<F>(
    context: RequestContext,
    respond: impl FnOnce(RequestContext) -> F,
) -> PageResult
where
    F: Future<Output = PageResult> + Send + 'static,
{
    let tasks = &context.site.tasks;
    let task = tasks.find_or_spawn(&context, respond);
    loop {
        if let Ok(response) = tokio::time::timeout(WAIT, tasks.response(&task)).await {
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
