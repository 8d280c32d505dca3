//! The messages of the suite, and the handler that records their effects.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use einmal_app::{CancellationToken, Failure, Json, State};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::retries::until_count;

/// What is wrong with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Trouble {
    IsRejected,
    Fails,
    HasNoId,
    MeetsLockedRow,
    /// It has a type that the router skips, so its key must not wait.
    IsSkippedWithoutId,
}

impl Trouble {
    pub(super) const ALL: [Self; 5] =
        [Self::IsRejected, Self::Fails, Self::HasNoId, Self::MeetsLockedRow, Self::IsSkippedWithoutId];
}

#[derive(Deserialize)]
pub(super) struct Message {
    /// A key with a trouble has that trouble's name.
    pub(super) key: String,
    /// Its place among the messages of its key.
    place: usize,
    pub(super) trouble: Option<Trouble>,
}

impl Message {
    pub(super) const fn new(key: String, place: usize, trouble: Option<Trouble>) -> Self {
        Self { key, place, trouble }
    }

    pub(super) fn id(&self) -> String {
        format!("{}-{}", self.key, self.place)
    }

    pub(super) fn payload(&self) -> Value {
        let mut payload =
            json!({ "type": "entry", "key": self.key, "place": self.place, "trouble": self.trouble });
        match self.trouble {
            Some(Trouble::HasNoId) => {}
            Some(Trouble::IsSkippedWithoutId) => payload["type"] = "visit".into(),
            _ => payload["id"] = self.id().into(),
        }
        payload
    }

    pub(super) const fn is_dead_lettered(&self) -> bool {
        matches!(self.trouble, Some(Trouble::IsRejected | Trouble::HasNoId))
    }

    /// Returns whether it has no effect until the repair.
    pub(super) fn must_wait(&self) -> bool {
        self.place > 0 && !self.key.starts_with("Healthy") && !self.key.starts_with("IsSkipped")
    }
}

/// The places of the messages of each key.
type Places = BTreeMap<String, Vec<usize>>;

#[derive(Default)]
pub(super) struct Application {
    /// Handlers wait for this, so that a backlog builds up.
    is_open: CancellationToken,
    is_repaired: AtomicBool,
    booked: Mutex<Places>,
}

impl Application {
    pub(super) fn open(&self) {
        self.is_open.cancel();
    }

    pub(super) fn repair(&self) {
        self.is_repaired.store(true, Relaxed);
    }

    pub(super) async fn book(&self, message: Message) -> Result<(), Failure> {
        self.is_open.cancelled().await;
        match message.trouble.filter(|_| !self.is_repaired.load(Relaxed)) {
            Some(Trouble::IsRejected) => return Err(Failure::reject("no tax rate")),
            Some(Trouble::Fails) => return Err(Failure::retry("connection refused")),
            _ => {}
        }
        self.booked.lock().unwrap().entry(message.key).or_default().push(message.place);
        Ok(())
    }

    pub(super) async fn until_booked(&self, messages: &[&Message]) {
        let expected = places(messages);
        let count = async || {
            let booked = self.booked.lock().unwrap();
            expected.iter().map(|(key, places)| booked.get(key).map_or(0, Vec::len).min(places.len())).sum()
        };
        until_count("effects", expected.values().map(Vec::len).sum(), count).await;
    }

    /// Asserts that exactly these messages have taken effect, once and in the order of each key.
    pub(super) fn assert_booked(&self, messages: &[&Message]) {
        assert_eq!(*self.booked.lock().unwrap(), places(messages));
    }
}

fn places(messages: &[&Message]) -> Places {
    let mut places = Places::new();
    for message in messages.iter().filter(|message| message.trouble != Some(Trouble::IsSkippedWithoutId)) {
        places.entry(message.key.clone()).or_default().push(message.place);
    }
    places
}

pub(super) async fn book(
    Json(message): Json<Message>,
    State(application): State<Arc<Application>>,
) -> Result<(), Failure> {
    application.book(message).await
}
