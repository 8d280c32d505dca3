//! Bodies that were read, wholly or in part, before they are handed on.

use std::fmt;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use http_body::{Frame, SizeHint};

/// The body of the requests that a handler gets from the layer, and of the responses that the layer gives: bytes
/// that are there already, then what is left of the body that they came from.
pub struct Body<B> {
    read: Option<Bytes>,
    rest: Option<Pin<Box<B>>>,
    /// Rare, and large.
    trailers: Option<Box<HeaderMap>>,
}

impl<B> Body<B> {
    /// One that nothing was read of.
    pub(crate) fn untouched(body: B) -> Self {
        Self { read: None, rest: Some(Box::pin(body)), trailers: None }
    }

    pub(crate) fn whole(bytes: Bytes) -> Self {
        Self { read: Some(bytes).filter(|bytes| !bytes.is_empty()), rest: None, trailers: None }
    }

    /// The same once more, of a body that was read whole.
    pub(crate) fn again(&self) -> Self {
        Self { read: self.read.clone(), rest: None, trailers: self.trailers.clone() }
    }

    /// The bytes that are there already.
    pub(crate) const fn ready(&self) -> Option<&Bytes> {
        self.read.as_ref()
    }

    pub(crate) fn with_trailers(mut self, trailers: Option<Box<HeaderMap>>) -> Self {
        self.trailers = trailers;
        self
    }
}

/// Only lengths: a body is nobody's business.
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
        // The upper bound first: the lower may not pass it.
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper.saturating_add(read));
        }
        hint.set_lower(hint.lower().saturating_add(read));
        hint
    }
}

/// What reading a body came to.
pub(crate) enum ReadResult<B> {
    Whole {
        bytes: Bytes,
        trailers: Option<Box<HeaderMap>>,
    },
    /// It is longer than allowed, or takes too long; nothing of it is lost.
    TooLong(Body<B>),
    /// It ended before its end.
    Broken,
}

/// Reads `body` to its end, or until it has more than `max` bytes, or until `deadline` ends.
pub(crate) async fn read<B: http_body::Body<Data = Bytes>>(
    body: B,
    max: usize,
    deadline: impl Future<Output = ()>,
) -> ReadResult<B> {
    let limit = u64::try_from(max).unwrap_or(u64::MAX);
    if body.size_hint().lower() > limit {
        return ReadResult::TooLong(Body::untouched(body));
    }
    let mut body = Box::pin(body);
    let (mut chunks, mut trailers) = (Chunks::default(), None);
    let mut deadline = pin!(deadline);
    loop {
        let next = std::future::poll_fn(|context| body.as_mut().poll_frame(context));
        let frame = tokio::select! {
            biased;
            frame = next => frame,
            () = &mut deadline => return partial(chunks, body, trailers),
        };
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
            return partial(chunks, body, trailers);
        }
    }
}

fn partial<B>(chunks: Chunks, rest: Pin<Box<B>>, trailers: Option<Box<HeaderMap>>) -> ReadResult<B> {
    let read = Some(chunks.join()).filter(|bytes| !bytes.is_empty());
    ReadResult::TooLong(Body { read, rest: Some(rest), trailers })
}

/// What was read so far. One piece, which is the rule, is not copied. More are put together as they come: kept as they
/// are, pieces of one byte would take fifty times as much memory as their sender is allowed.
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

    /// What a piece keeps in memory for as long as it is there.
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
            assert!(Arc::strong_count(&held) < 5, "the pieces that were read are still there");
            let chunk = Bytes::from_owner(Buffer(b"x", Arc::clone(&held)));
            Ok::<_, Infallible>(Frame::data(chunk))
        }));
        let read = read(StreamBody::new(chunks), 1000, std::future::pending()).now_or_never();
        let Some(ReadResult::Whole { bytes, .. }) = read else { panic!("it is whole") };
        assert_eq!((bytes.len(), Arc::strong_count(&alive)), (1000, 1));
    }

    #[test]
    fn single_chunk_body_is_not_copied() {
        let chunk = Bytes::from(vec![7; 100]);
        let (pointer, frames) = (chunk.as_ptr(), [Bytes::new(), chunk, Bytes::new()]);
        let frames = stream::iter(frames.map(|data| Ok::<_, Infallible>(Frame::data(data))));
        let read = read(StreamBody::new(frames), 100, std::future::pending()).now_or_never();
        let Some(ReadResult::Whole { bytes, .. }) = read else { panic!("it is whole") };
        assert_eq!((bytes.as_ptr(), bytes.len()), (pointer, 100));
    }
}
