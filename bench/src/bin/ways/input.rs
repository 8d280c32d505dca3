//! The three inputs, and their messages.

use anyhow::Result;
use bytes::Bytes;
use einmal_bench::tracker::message_id_for;

const HOT_KEYS: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Input {
    /// New messages of 200 bytes, each with its own key.
    Small,
    /// New messages of 100 kB, each with its own key.
    Large,
    /// Messages of 200 bytes on five keys that must keep their order, with 30 % duplicates.
    HotKeys,
}

/// The account is the ordering key, and the note pads the JSON to its size.
#[derive(serde::Deserialize, serde::Serialize)]
pub(crate) struct Payment {
    pub(crate) id: String,
    pub(crate) number: u32,
    pub(crate) account: u32,
    note: String,
}

impl Payment {
    pub(crate) fn parse(payload: &[u8]) -> Result<Self> {
        Ok(serde_json::from_slice(payload)?)
    }
}

pub(crate) struct Message {
    pub(crate) payment: Payment,
    pub(crate) payload: Bytes,
}

impl Input {
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Small => "200 bytes",
            Self::Large => "100 kB",
            Self::HotKeys => "Hot keys",
        }
    }

    /// Returns at least `count` messages, in the order in which they are sent.
    pub(crate) fn messages(self, count: u32) -> Result<Vec<Message>> {
        let size: usize = if self == Self::Large { 100_000 } else { 200 };
        // Random letters keep PostgreSQL from compressing the payload.
        let letters = String::from_iter((0..size).map(|_| char::from(b'a' + rand::random::<u8>() % 26)));
        let message = |position: u32| {
            let number = if self == Self::HotKeys { original(position) } else { position };
            let (id, account) = (message_id_for(number.into()), self.account(number));
            let mut payment = Payment { id, number, account, note: String::new() };
            let padding = size - serde_json::to_vec(&payment)?.len();
            payment.note = letters.split_at(padding).0.to_owned();
            anyhow::Ok(Message { payload: serde_json::to_vec(&payment)?.into(), payment })
        };
        (0..count.next_multiple_of(10)).map(message).collect()
    }

    /// The hot keys rotate, so that they get equal shares of the duplicates.
    pub(crate) const fn account(self, number: u32) -> u32 {
        match self {
            Self::HotKeys => (number + number / 10) % HOT_KEYS,
            Self::Small | Self::Large => number,
        }
    }
}

/// Maps the position of a duplicate to that of its original, and any other position to itself.
///
/// After the first ten messages, each ten start with two close duplicates and a late one. They end with a new message
/// for every key, so the last effect comes after the last duplicate.
const fn original(position: u32) -> u32 {
    match (position / 10, position % 10) {
        (1.., 0 | 1) => position - 5,
        (tens @ 1.., 2) => tens / 2 * 10 + 7,
        _ => position,
    }
}
