//! The listing in the guide to errors that makes an HTTP call.

use std::time::Duration;

use einmal_app::{Failure, check_status};
use reqwest::redirect::Policy;

pub(crate) fn client() -> reqwest::Result<reqwest::Client> {
    // After a redirect, a connection error would not prove that the call had no effect.
    reqwest::Client::builder().timeout(Duration::from_secs(10)).redirect(Policy::none()).build()
}

pub(crate) async fn call(request: reqwest::RequestBuilder) -> Result<(), Failure> {
    match request.send().await.map_err(reqwest::Error::without_url) {
        Ok(response) => check_status(response.status(), response.headers()),
        // Nothing was sent, so a step is not left in doubt.
        Err(error) if error.is_connect() => Err(Failure::unavailable(error)),
        Err(error) => Err(Failure::retry(error)),
    }
}
