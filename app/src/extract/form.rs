//! The extractor for URL-encoded forms.

use einmal::__private::adapt::UNREADABLE;
use einmal::__private::{read_encoded_form, read_form};
use einmal::{Context, Failure};
use encoding_rs::Encoding;
use serde::de::DeserializeOwned;

use super::FromContext;

/// The payload, deserialized from a form (`application/x-www-form-urlencoded`), such as a Twilio webhook.
///
/// A payload that is not a UTF-8 form of type `T` is dead-lettered immediately. The reason names the problem and the
/// field, but none of the content. For another encoding, use [`Form::decode`]. To read a field that occurs several
/// times, use `Form<Vec<(String, String)>>`.
///
/// In a message, an empty value is `None` for an optional number, boolean or other type that can't be empty, and
/// `Some("")` for an `Option<String>`.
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

impl<T: DeserializeOwned> Form<T> {
    /// Reads a form in the character encoding with this [label](https://encoding.spec.whatwg.org/#names-and-labels).
    /// The message's ID, fingerprint and ordering key don't depend on it. If the consumer has a format, pass the
    /// delivery's [`data`](einmal::Delivery::data) instead of the payload.
    ///
    /// ```
    /// use einmal_app::{Context, Failure, Form};
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Notice {
    ///     first_name: String,
    /// }
    ///
    /// async fn record(context: Context) -> Result<(), Failure> {
    ///     let Form(notice) = Form::<Notice>::decode(context.payload(), "windows-1252")?;
    ///     println!("{} has paid", notice.first_name);
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns a rejection if the payload is not a form of type `T` in that encoding, or if the label is unknown.
    #[doc(alias("charset", "encoding"))]
    pub fn decode(payload: &[u8], encoding: &str) -> Result<Self, Failure> {
        // In the other encodings, such as UTF-16, the separators of a form can't be found.
        let known = Encoding::for_label(encoding.as_bytes()).filter(|known| known.is_ascii_compatible());
        let Some(encoding) = known else {
            // The label is not shown, because it may come from the message.
            return Err(Failure::reject(
                "`Form::decode` needs the name of a known, ASCII-compatible encoding, such as `windows-1252`",
            ));
        };
        let decode = |bytes: &[u8]| {
            encoding.decode_without_bom_handling_and_without_replacement(bytes).map(String::from)
        };
        read_encoded_form(payload, decode).map(Self).map_err(|problem| unreadable(&problem))
    }
}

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
    read_form(payload).map_err(|problem| unreadable(&problem))
}

fn unreadable(problem: &str) -> Failure {
    Failure::reject(format!("{UNREADABLE}: {problem}"))
}
