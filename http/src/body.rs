//! An HTTP body that can be partly or fully buffered, and a function that buffers a body up to a limit.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use einmal::{Clock, Mode};
use http::HeaderMap;
use http_body::{Frame, SizeHint};

/// The body type of the requests that the layer passes to a handler, and of the responses that it returns.
///
/// It yields any buffered bytes first, followed by the unread remainder of the original body.
pub struct Body<B> {
    /// The buffered bytes.
    read: Option<Bytes>,
    /// The unread remainder of the original body.
    rest: Option<Pin<Box<B>>>,
    /// Boxed because trailers are rare and a `HeaderMap` is large.
    trailers: Option<Box<HeaderMap>>,
}

impl<B> Body<B> {
    /// Wraps a body without reading any of it.
    pub(crate) fn unread(body: B) -> Self {
        Self { read: None, rest: Some(Box::pin(body)), trailers: None }
    }

    /// Creates a fully buffered body.
    pub(crate) fn whole(bytes: Bytes) -> Self {
        Self { read: Some(bytes).filter(|bytes| !bytes.is_empty()), rest: None, trailers: None }
    }

    /// Copies a fully buffered body.
    pub(crate) fn clone_buffered(&self) -> Self {
        Self { read: self.read.clone(), rest: None, trailers: self.trailers.clone() }
    }

    /// Returns the buffered bytes.
    pub(crate) const fn buffered(&self) -> Option<&Bytes> {
        self.read.as_ref()
    }

    pub(crate) fn with_trailers(mut self, trailers: Option<Box<HeaderMap>>) -> Self {
        self.trailers = trailers;
        self
    }
}

/// Shows only the length, because a body can hold sensitive data.
impl<B> fmt::Debug for Body<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let read = self.read.as_ref().map_or(0, Bytes::len);
        f.debug_struct("Body").field("read", &read).field("whole", &self.rest.is_none()).finish()
    }
}

impl<B: http_body::Body<Data = Bytes>> http_body::Body for Body<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if let Some(read) = self.read.take() {
            return Poll::Ready(Some(Ok(Frame::data(read))));
        }
        if let Some(rest) = &mut self.rest {
            if let Some(frame) = ready!(rest.as_mut().poll_frame(context)) {
                return Poll::Ready(Some(frame));
            }
            self.rest = None;
        }
        Poll::Ready(self.trailers.take().map(|trailers| Ok(Frame::trailers(*trailers))))
    }

    fn is_end_stream(&self) -> bool {
        let rest_ended = self.rest.as_ref().is_none_or(|rest| rest.is_end_stream());
        self.read.is_none() && rest_ended && self.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let read = self.read.as_ref().map_or(0, |read| read.len() as u64);
        let mut hint = self.rest.as_ref().map_or_else(|| SizeHint::with_exact(0), |rest| rest.size_hint());
        // Set the upper bound first, because `set_lower` panics if it exceeds the upper bound.
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper.saturating_add(read));
        }
        hint.set_lower(hint.lower().saturating_add(read));
        hint
    }
}

/// How long a request's body may make no progress. A sender that stalls would otherwise hold its buffer for ever.
const MAX_STALL: Duration = Duration::from_secs(60);

/// How long [`read`] waits for a body.
#[derive(Clone, Copy)]
pub(crate) enum Timeout {
    Never,
    /// A limit for the whole body.
    Total(Duration),
    /// A limit that restarts with each frame, so that a slow upload succeeds.
    Idle(Duration),
}

impl Timeout {
    /// Returns the timeout of a request's body. Only `Enforce` refuses a request for being slow.
    pub(crate) const fn for_request(mode: Mode) -> Self {
        match mode {
            Mode::Enforce => Self::Idle(MAX_STALL),
            Mode::Observe | Mode::Off => Self::Never,
        }
    }
}

/// The result of buffering a body.
pub(crate) enum ReadResult<B> {
    Whole {
        bytes: Bytes,
        trailers: Option<Box<HeaderMap>>,
    },
    /// The body exceeded the size limit. The returned body still yields all of its data.
    TooLong(Body<B>),
    /// The timeout has passed. The returned body still yields all of its data.
    TimedOut(Body<B>),
    /// The body returned an error before its end.
    Broken,
}

/// Reads `body` until it ends, exceeds `max` bytes, or `timeout` passes.
pub(crate) async fn read<B: http_body::Body<Data = Bytes>>(
    body: B,
    max: usize,
    clock: &dyn Clock,
    timeout: Timeout,
) -> ReadResult<B> {
    let limit = u64::try_from(max).unwrap_or(u64::MAX);
    if body.size_hint().lower() > limit {
        return ReadResult::TooLong(Body::unread(body));
    }
    let mut body = Box::pin(body);
    let mut chunks = Chunks::default();
    let mut trailers = None;
    // The timer is created lazily, because most bodies are ready immediately.
    let mut timer = None;
    loop {
        let expired = async {
            let (Timeout::Total(time) | Timeout::Idle(time)) = timeout else {
                return std::future::pending().await;
            };
            timer.get_or_insert_with(|| clock.sleep(time)).await;
        };
        let next = std::future::poll_fn(|context| body.as_mut().poll_frame(context));
        let frame = tokio::select! {
            biased;
            frame = next => frame,
            () = expired => return ReadResult::TimedOut(partial(chunks, body, trailers)),
        };
        if matches!(timeout, Timeout::Idle(_)) {
            timer = None;
        }
        let frame = match frame {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => return ReadResult::Broken,
            None => return ReadResult::Whole { bytes: chunks.join(), trailers },
        };
        match frame.into_data() {
            Ok(data) => chunks.push(data),
            Err(frame) => trailers = frame.into_trailers().ok().map(Box::new),
        }
        if chunks.len() > max {
            return ReadResult::TooLong(partial(chunks, body, trailers));
        }
    }
}

/// Returns a body that yields `chunks` and then `rest`.
fn partial<B>(chunks: Chunks, rest: Pin<Box<B>>, trailers: Option<Box<HeaderMap>>) -> Body<B> {
    let read = Some(chunks.join()).filter(|bytes| !bytes.is_empty());
    Body { read, rest: Some(rest), trailers }
}

/// The data read so far.
///
/// A single chunk, which is the common case, is not copied. Further chunks are concatenated as they arrive. If they
/// were kept separately, one-byte chunks would use about fifty times the memory that the limit allows.
#[derive(Default)]
struct Chunks {
    single: Bytes,
    joined: BytesMut,
}

impl Chunks {
    fn push(&mut self, chunk: Bytes) {
        if self.len() == 0 {
            self.single = chunk;
        } else if !chunk.is_empty() {
            self.joined.extend_from_slice(&std::mem::take(&mut self.single));
            self.joined.extend_from_slice(&chunk);
        }
    }

    fn len(&self) -> usize {
        self.single.len() + self.joined.len()
    }

    fn join(self) -> Bytes {
        if self.joined.is_empty() { self.single } else { self.joined.freeze() }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;

    use futures_util::{FutureExt, stream};
    use http_body_util::StreamBody;

    use super::*;

    /// A chunk's backing buffer. The `Arc` counts how many buffers are still alive.
    struct Buffer(&'static [u8], #[allow(dead_code, reason = "counted")] Arc<()>);

    impl AsRef<[u8]> for Buffer {
        fn as_ref(&self) -> &[u8] {
            self.0
        }
    }

    #[test]
    fn chunks_are_freed_while_the_body_is_read() {
        let alive = Arc::new(());
        let held = Arc::clone(&alive);
        let chunks = stream::iter((0..1000).map(move |_| {
            assert!(Arc::strong_count(&held) < 5, "chunks that were already read have not been freed");
            let chunk = Bytes::from_owner(Buffer(b"x", Arc::clone(&held)));
            Ok::<_, Infallible>(Frame::data(chunk))
        }));
        let read = read(StreamBody::new(chunks), 1000, &einmal::SystemClock, Timeout::Never).now_or_never();
        let Some(ReadResult::Whole { bytes, .. }) = read else { panic!("expected a complete body") };
        assert_eq!((bytes.len(), Arc::strong_count(&alive)), (1000, 1));
    }

    #[test]
    fn single_chunk_body_is_not_copied() {
        let chunk = Bytes::from(vec![7; 100]);
        let pointer = chunk.as_ptr();
        let frames = [Bytes::new(), chunk, Bytes::new()];
        let frames = stream::iter(frames.map(|data| Ok::<_, Infallible>(Frame::data(data))));
        let read = read(StreamBody::new(frames), 100, &einmal::SystemClock, Timeout::Never).now_or_never();
        let Some(ReadResult::Whole { bytes, .. }) = read else { panic!("expected a complete body") };
        assert_eq!((bytes.as_ptr(), bytes.len()), (pointer, 100));
    }
}
