//! Sends requests to the `Idempotency-Key` layer and to each webhook provider, without a socket.
//!
//! The input is a byte that selects the receiver, an [`Edit`], and a request in [text form](einmal_fuzz::message). Its
//! headers `method` and `query` set those parts. The request is sent as it is, and again after the edit.

#![no_main]

mod layer;
mod providers;
mod webhooks;

use bytes::Bytes;
use einmal_fuzz::{block_on, message, seeds};
use http::{HeaderName, HeaderValue, Method, Request};

use crate::providers::PRESETS;

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| {
    let Some((&[selector, high, low, removed, inserted], rest)) = input.split_first_chunk() else { return };
    let Some((inserted, text)) = rest.split_at_checked(usize::from(inserted % 16)) else { return };
    let edit = Edit { at: u16::from_be_bytes([high, low]).into(), removed: (removed % 16).into(), inserted };
    match PRESETS.get(usize::from(selector) % (PRESETS.len() + layer::SELECTORS)) {
        Some(preset) => block_on(webhooks::check(preset, text, &edit)),
        None => block_on(layer::check(text, &edit)),
    }
});

/// Replaces a few bytes of a request's text.
struct Edit<'a> {
    at: usize,
    removed: usize,
    inserted: &'a [u8],
}

impl Edit<'_> {
    fn apply(&self, text: &[u8]) -> Vec<u8> {
        let (before, after) = text.split_at(self.at % (text.len() + 1));
        [before, self.inserted, after.get(self.removed..).unwrap_or_default()].concat()
    }
}

/// Leaves out the parts that a server would not pass on.
fn request(text: &[u8]) -> Request<Bytes> {
    let (lines, body) = message::parse(text);
    let mut request = Request::post("/hook").body(Bytes::copy_from_slice(body.unwrap_or_default())).unwrap();
    for (name, value) in lines {
        let value = value.unwrap_or_default();
        if name == "method" {
            *request.method_mut() = Method::from_bytes(value).unwrap_or(Method::POST);
        } else if name == "query" {
            *request.uri_mut() = [b"/hook?", value].concat().try_into().unwrap_or_default();
        } else if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value)) {
            request.headers_mut().append(name, value);
        }
    }
    request
}

fn write_seeds() {
    let webhooks = PRESETS.iter().map(webhooks::seeds);
    let all = (0..).zip(webhooks.chain([layer::seeds()])).flat_map(|(selector, texts)| {
        texts.into_iter().map(move |text| [&[selector, 0, 90, 1, 1, b'0'], text.as_bytes()].concat())
    });
    seeds::write("http", all);
}
