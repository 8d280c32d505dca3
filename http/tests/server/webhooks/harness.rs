//! The harness for provider tests: a receiver that records its handler's events, and a loader for the webhooks in
//! `vectors/`.

use einmal::Timestamp;
use serde_json::Value;

use super::*;

pub(super) const HOUR: Duration = Duration::from_secs(3600);

/// A webhook request that a test can modify before sending it.
#[derive(Clone, Debug)]
pub(super) struct TestWebhook {
    method: &'static str,
    query: String,
    headers: Vec<(String, String)>,
    pub(super) body: String,
    /// The time of arrival, in Unix seconds.
    at: u64,
}

impl TestWebhook {
    pub(super) fn new(body: impl ToString) -> Self {
        Self { method: "POST", query: String::new(), headers: Vec::new(), body: body.to_string(), at: 1 }
    }

    /// Loads a vector published by the provider.
    pub(super) fn published(name: &str) -> Self {
        Self::read(include_str!("vectors/published.json"), name)
    }

    /// Loads a vector that was signed with the `openssl` command instead of by the provider.
    pub(super) fn self_made(name: &str) -> Self {
        Self::read(include_str!("vectors/self-made.json"), name)
    }

    fn read(file: &str, name: &str) -> Self {
        let vector = &serde_json::from_str::<Value>(file).unwrap()[name];
        let hook = Self { at: vector["at"].as_u64().unwrap(), ..Self::new(vector["body"].as_str().unwrap()) };
        let headers = vector["headers"].as_object().unwrap().iter();
        headers.fold(hook, |hook, (name, value)| hook.header(name, value.as_str().unwrap()))
    }

    pub(super) fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.retain(|(other, _)| other != name);
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    pub(super) fn with_method(self, method: &'static str) -> Self {
        Self { method, ..self }
    }

    pub(super) fn query(self, query: &str) -> Self {
        Self { query: format!("?{query}"), ..self }
    }

    /// Delays the webhook's arrival without changing its signature.
    pub(super) fn later(self, by: Duration) -> Self {
        Self { at: self.at + by.as_secs(), ..self }
    }

    /// Returns a copy with `from` replaced by `to` in the body and headers.
    pub(super) fn replacing(&self, from: &str, to: &str) -> Self {
        let mut other = Self { body: self.body.replace(from, to), ..self.clone() };
        other.headers.iter_mut().for_each(|(_, value)| *value = value.replace(from, to));
        assert!(
            other.body != self.body || other.headers != self.headers,
            "the webhook does not contain {from}"
        );
        other
    }
}

/// A running receiver that records the ID and payload of each handled event.
pub(super) struct RecordingReceiver {
    pub(super) clock: ManualClock,
    pub(super) store: TestStore,
    pub(super) dead_letters: MemoryDeadLetters,
    handled: Arc<Mutex<Vec<(String, Value)>>>,
    server: SocketAddr,
}

impl RecordingReceiver {
    pub(super) async fn new(provider: Result<Provider, einmal::InvalidSetting>) -> Self {
        let (clock, dead_letters, handled) =
            (ManualClock::new(), MemoryDeadLetters::default(), Arc::new(Mutex::default()));
        let (store, recorded): (_, Arc<Mutex<Vec<_>>>) = (store(&clock), Arc::clone(&handled));
        let handler = move |context: Context| {
            let id = context.key().id().as_str().to_owned();
            recorded
                .lock()
                .unwrap()
                .push((id, serde_json::from_slice(context.payload()).unwrap_or_default()));
            std::future::ready(Ok::<_, Failure>(HandlerReply::bytes("result")))
        };
        let builder = WebhookReceiver::builder(provider.unwrap(), "test").clock(clock.shared());
        let receiver = builder.dead_letters(dead_letters.clone()).build(store.clone(), handler).unwrap();
        let server = serve(Router::new().route_service("/hook", receiver)).await;
        Self { clock, store, dead_letters, handled, server }
    }

    pub(super) fn start(&self, hook: &TestWebhook) -> tokio::task::JoinHandle<Reply> {
        self.clock.set_wall(Timestamp::from_micros(hook.at * 1_000_000));
        let request = Request::builder().method(hook.method).uri(format!("/hook{}", hook.query));
        let request = hook.headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        send(self.server, request.header("host", "test").body(Full::new(hook.body.clone().into())).unwrap())
    }

    pub(super) async fn fetch(&self, hook: &TestWebhook) -> Reply {
        self.start(hook).await.unwrap()
    }

    pub(super) async fn status(&self, hook: &TestWebhook) -> u16 {
        self.fetch(hook).await.status.as_u16()
    }

    /// Sends `hook` twice, and asserts that both deliveries are acknowledged and that the handler runs for exactly
    /// `new` events.
    pub(super) async fn assert_accepted(&self, hook: &TestWebhook, new: usize) -> Reply {
        let before = self.ids().len();
        let (first, again) = (self.fetch(hook).await, self.fetch(hook).await);
        assert!(
            first.status.is_success() && (first.status, &first.body) == (again.status, &again.body),
            "{first:?}"
        );
        assert_eq!((self.ids().len() - before, self.dead_letters.published().len()), (new, 0), "{hook:?}");
        first
    }

    /// Asserts that `hook` gets a 401 that mentions `cause`, and causes no claim or dead letter.
    pub(super) async fn assert_refused(&self, hook: &TestWebhook, cause: &str) {
        let side_effects =
            || (self.store.faults().calls(Method::ClaimMany), self.dead_letters.published().len());
        let before = side_effects();
        let reply = self.fetch(hook).await;
        assert!(
            reply.status == 401 && String::from_utf8_lossy(&reply.body).contains(cause),
            "{reply:?} {hook:?}"
        );
        assert_eq!(side_effects(), before);
    }

    /// Sends a handshake while the store is down, asserts that it succeeds, and returns the response.
    pub(super) async fn handshake(&self, hook: &TestWebhook) -> Reply {
        let before = self.store.faults().calls(Method::ClaimMany);
        self.store.faults().down(true);
        let reply = self.fetch(hook).await;
        self.store.faults().down(false);
        assert!(reply.status.is_success(), "{reply:?}");
        assert_eq!(self.store.faults().calls(Method::ClaimMany), before);
        reply
    }

    pub(super) fn ids(&self) -> Vec<String> {
        self.handled.lock().unwrap().iter().map(|(id, _)| id.clone()).collect()
    }

    pub(super) fn payloads(&self) -> Vec<Value> {
        self.handled.lock().unwrap().iter().map(|(_, payload)| payload.clone()).collect()
    }

    /// Sends a `hook` that is dead-lettered, and returns which of `names` are headers of the dead letter.
    pub(super) async fn dead_letter_headers(
        &self,
        hook: &TestWebhook,
        names: &[&'static str],
    ) -> Vec<&'static str> {
        assert_eq!(self.status(hook).await, 200);
        let dead_letter = self.dead_letters.published().pop().unwrap();
        names.iter().copied().filter(|name| dead_letter.delivery.header(name).count() > 0).collect()
    }
}
