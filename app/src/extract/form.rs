//! The extractor for URL-encoded forms.

use einmal::__private::adapt::UNREADABLE;
use einmal::__private::read_form;
use einmal::{Context, Failure};
use serde::de::DeserializeOwned;

use super::FromContext;

/// The payload, deserialized from a form (`application/x-www-form-urlencoded`), such as a Twilio webhook.
///
/// A payload that is not a UTF-8 form of type `T` is dead-lettered immediately. The reason names the problem and the
/// field, but none of the content. An empty value is an empty string, and not `None`. To read a field that occurs
/// several times, use `Form<Vec<(String, String)>>`.
///
/// ```
/// use einmal_app::{Form, handler};
///
/// #[derive(serde::Deserialize)]
/// #[serde(rename_all = "PascalCase")]
/// struct Receipt {
///     message_sid: String,
///     message_status: String,
/// }
///
/// async fn record(Form(receipt): Form<Receipt>) {
///     println!("{} is {}", receipt.message_sid, receipt.message_status);
/// }
///
/// let record = handler(record);
/// # einmal_app::testing::Harness::new(record);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Form<T>(pub T);

impl<S, T: DeserializeOwned + Send + 'static> FromContext<S> for Form<T> {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        read(context).map(Self)
    }
}

#[cfg(feature = "http")]
impl<S, T: DeserializeOwned + Send + 'static> FromContext<S> for axum::Form<T> {
    fn from_context(context: &Context, _: &S) -> Result<Self, Failure> {
        read(context).map(Self)
    }
}

fn read<T: DeserializeOwned>(context: &Context) -> Result<T, Failure> {
    let payload = context.delivery().data().map(AsRef::<[u8]>::as_ref);
    read_form(payload).map_err(|problem| Failure::reject(format!("{UNREADABLE}: {problem}")))
}
