//! Splits the input into one line per event, with a length limit. Files may be UTF-8, or UTF-16 with a byte order mark.
//! They may have any line ending, and may contain a JSON array or pretty-printed objects.

use std::collections::VecDeque;
use std::io;

use encoding_rs::{Decoder, Encoding, UTF_8};
use tokio::io::{AsyncRead, AsyncReadExt};

/// The maximum line length in bytes. Longer lines are truncated.
pub(crate) const MAX_LINE: usize = 16 * 1024;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// A line without its terminator.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Line {
    /// The line's first [`MAX_LINE`] bytes.
    pub(crate) bytes: Vec<u8>,
    /// The original length.
    pub(crate) len: u64,
}

impl Line {
    /// Returns whether the line was longer than the limit.
    pub(crate) const fn is_truncated(&self) -> bool {
        self.len > self.bytes.len() as u64
    }

    /// Returns whether the line has only whitespace, or the Ctrl-Z with which DOS ends a file.
    pub(crate) fn is_blank(&self) -> bool {
        !self.is_truncated() && matches!(self.bytes.trim_ascii(), b"" | b"\x1a")
    }

    fn push(&mut self, byte: u8) {
        self.len += 1;
        if self.bytes.len() < MAX_LINE {
            self.bytes.push(byte);
        }
        // Concatenated files have a byte order mark in the middle.
        if self.bytes == BYTE_ORDER_MARK {
            *self = Self::default();
        }
    }
}

/// How the end of an event is detected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Framing {
    /// An event ends at LF, or at a CR that follows a complete JSON object. The device counts its lines, so a CR
    /// within line noise must not start a new line.
    Socket,
    /// An event ends at CR or LF.
    Lines,
    /// An event ends at its closing brace. This is for arrays and for objects that span several lines.
    Objects { depth: usize, in_string: bool, escaped: bool },
}

pub(crate) struct Lines<R> {
    reader: R,
    utf16: Option<Decoder>,
    /// Input that was read but not yet split. Invalid UTF-8 is left unchanged, so that dead letters have the original
    /// bytes.
    text: VecDeque<u8>,
    framing: Framing,
    /// Whether the previous line ended at a CR.
    after_cr: bool,
}

impl<R: AsyncRead + Unpin> Lines<R> {
    /// Creates a reader for a socket. It drops an incomplete last line, because the device sends that line again.
    pub(crate) const fn from_socket(reader: R) -> Self {
        Self { reader, utf16: None, text: VecDeque::new(), framing: Framing::Socket, after_cr: false }
    }

    /// Creates a reader for a file, and detects the encoding and the framing from the file's first bytes.
    pub(crate) async fn from_file(reader: R) -> io::Result<Self> {
        let mut file = Self::from_socket(reader);
        while file.text.len() < BYTE_ORDER_MARK.len() && file.read().await? {}
        let first_bytes: Vec<u8> = file.text.drain(..).collect();
        if matches!(first_bytes[..], [0x1f, 0x8b, 8, ..] | [b'P', b'K', 3, ..] | [0x28, 0xb5, 0x2f, ..]) {
            return Err(io::Error::other("the input is compressed (gzip, zip or zstd): unpack it first"));
        }
        if let Some((encoding, _)) = Encoding::for_bom(&first_bytes)
            && encoding != UTF_8
        {
            file.utf16 = Some(encoding.new_decoder());
        }
        file.decode(first_bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&first_bytes));
        while file.text.make_contiguous().trim_ascii().len() < 2
            && file.text.len() < MAX_LINE
            && file.read().await?
        {}
        let has_objects = match file.text.make_contiguous().trim_ascii_start() {
            [b'[', rest @ ..] => rest.trim_ascii_start().starts_with(b"{"),
            [b'{', rest @ ..] => {
                matches!(rest, [b'\r' | b'\n', ..]) && rest.trim_ascii_start().starts_with(b"\"")
            }
            _ => false,
        };
        file.framing = if has_objects {
            Framing::Objects { depth: 0, in_string: false, escaped: false }
        } else {
            Framing::Lines
        };
        Ok(file)
    }

    /// Returns the next line, or `None` at the end of the input.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Line>> {
        let mut line = Line::default();
        loop {
            while let Some(byte) = self.text.pop_front() {
                if self.consume_byte(&mut line, byte) {
                    return Ok(Some(line));
                }
            }
            if !self.read().await? {
                return Ok((line.len > 0 && self.framing != Framing::Socket).then_some(line));
            }
        }
    }

    /// Consumes one byte, and returns whether the line is complete.
    fn consume_byte(&mut self, line: &mut Line, byte: u8) -> bool {
        let after_cr = std::mem::take(&mut self.after_cr);
        let is_json = |line: &Line| serde_json::from_slice::<serde_json::Map<_, _>>(&line.bytes).is_ok();
        match (&mut self.framing, byte) {
            (Framing::Socket, b'\r' | b'\n') if after_cr => self.after_cr = byte == b'\r',
            (Framing::Socket, b'\r') if !line.is_truncated() && is_json(line) => {
                self.after_cr = true;
                return true;
            }
            (Framing::Socket, b'\n')
            | (Framing::Lines, b'\r' | b'\n')
            | (Framing::Objects { depth: 0, in_string: false, .. }, b'[' | b']' | b',' | b'\r' | b'\n') => {
                return true;
            }
            (Framing::Objects { .. }, b' ' | b'\t') if line.len == 0 => {}
            (Framing::Objects { depth, in_string, escaped }, _) => {
                line.push(byte);
                match byte {
                    _ if std::mem::take(escaped) => {}
                    b'\\' => *escaped = *in_string,
                    b'"' => *in_string = !*in_string,
                    // A missing quote corrupts only one event, not all later events.
                    b'\n' => *in_string = false,
                    b'{' if !*in_string => *depth += 1,
                    b'}' if !*in_string => {
                        *depth = depth.saturating_sub(1);
                        return *depth == 0;
                    }
                    _ => {}
                }
            }
            _ => line.push(byte),
        }
        false
    }

    /// Reads more input, and returns `false` at its end.
    async fn read(&mut self) -> io::Result<bool> {
        let mut bytes = Vec::with_capacity(8 * 1024);
        self.reader.read_buf(&mut bytes).await?;
        self.decode(&bytes);
        Ok(!bytes.is_empty())
    }

    fn decode(&mut self, bytes: &[u8]) {
        let Some(decoder) = &mut self.utf16 else { return self.text.extend(bytes) };
        let mut text = String::with_capacity(decoder.max_utf8_buffer_length(bytes.len()).unwrap_or_default());
        let _ = decoder.decode_to_string(bytes, &mut text, false);
        self.text.extend(text.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, DuplexStream};

    use super::*;

    /// Returns a stream that yields `text` one byte at a time.
    fn trickle(text: impl Into<Vec<u8>>) -> DuplexStream {
        let (reader, mut writer) = tokio::io::duplex(1);
        let text = text.into();
        tokio::spawn(async move { writer.write_all(&text).await });
        reader
    }

    async fn all(mut lines: Lines<impl AsyncRead + Unpin>) -> Vec<Line> {
        let mut all = Vec::new();
        while let Some(line) = lines.next().await.unwrap() {
            all.push(line);
        }
        all
    }

    #[tokio::test]
    async fn socket_lines_are_truncated_and_split_as_the_device_counts_them() {
        let lens = async |text: &[u8]| -> Vec<_> {
            all(Lines::from_socket(text)).await.iter().map(|line| (line.bytes.len(), line.len)).collect()
        };
        assert_eq!(
            lens(b"{}\r\n\n{}\r\r\nno\rise\n{}\r{}\r").await,
            [2, 0, 2, 6, 2, 2].map(|len| (len, len as u64))
        );
        assert_eq!(lens(b"one\nhalf a li").await, [(3, 3)], "an incomplete line is dropped");
        let long = [vec![b'x'; 3 * MAX_LINE], b"\nnext\n".to_vec()].concat();
        assert_eq!(lens(&long).await, [(MAX_LINE, 3 * MAX_LINE as u64), (4, 4)]);
    }

    #[tokio::test]
    async fn compressed_file_is_refused() {
        let refused = Lines::from_file(trickle(b"\x1f\x8b\x08\0\n")).await.err().unwrap();
        assert!(refused.to_string().contains("gzip"));
    }

    #[tokio::test]
    async fn file_yields_the_same_events_in_every_encoding_and_layout() {
        let events = [r#"{"id":"Küche 😀"}"#, r#"{"at":{"x":[1,2]},"id":"}\",\\"}"#];
        let [one, two] = events;
        let values = events.map(|event| serde_json::from_str::<serde_json::Value>(event).unwrap());
        for text in [
            format!("{one}\n{two}"),
            format!("\u{feff}{one}\r\n \t\r\n\u{feff}{two}\r\n\x1a"),
            format!("{one}\r{two}\r"),
            format!("[{one}, {two}]"),
            format!("\u{feff}\n{:#}\n", serde_json::json!(values)),
            format!("{:#}\n{:#}\n", values[0], values[1]),
        ] {
            let marked = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
            let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
            for saved in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                let lines = all(Lines::from_file(trickle(saved)).await.unwrap()).await;
                let read = lines
                    .iter()
                    .filter(|line| !line.is_blank())
                    .map(|line| serde_json::from_slice(&line.bytes));
                assert_eq!(read.collect::<Result<Vec<serde_json::Value>, _>>().unwrap(), values, "{text:?}");
            }
        }
    }
}
