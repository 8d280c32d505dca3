//! What everybody may do on a broker with rights. Our client has no call for it, and Kafka's own tool is not where its
//! broker is.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result, ensure};

/// What a right is to.
#[derive(Clone, Copy, Debug)]
pub enum Resource<'a> {
    /// A topic.
    Topic(&'a str),
    /// A consumer group.
    Group(&'a str),
}

const CREATE: i16 = 30;
const DELETE: i16 = 31;

const EVERYBODY: &str = "User:*";
const ANY_HOST: &str = "*";
const LITERAL: u8 = 3;
const DESCRIBE: u8 = 8;
const ALLOWED: u8 = 3;

impl Resource<'_> {
    /// Lets everybody see it, and nobody read it.
    ///
    /// # Errors
    /// When the broker refuses.
    pub fn show_only(self, broker: SocketAddr) -> Result<()> {
        self.send_request(broker, CREATE)
    }

    /// Takes that back: all may do everything.
    ///
    /// # Errors
    /// When the broker refuses.
    pub fn open(self, broker: SocketAddr) -> Result<()> {
        self.send_request(broker, DELETE)
    }

    /// Version 1 of both requests has the same fields: of what is made, or of what is found to be deleted.
    fn send_request(self, broker: SocketAddr, request: i16) -> Result<()> {
        let (kind, name) = match self {
            Self::Topic(name) => (2, name),
            Self::Group(name) => (3, name),
        };
        let mut body = Vec::new();
        body.extend(request.to_be_bytes());
        body.extend(1_i16.to_be_bytes());
        // The number of the request, no name of the client, and one right.
        body.extend([0, 0, 0, 7, 0xff, 0xff, 0, 0, 0, 1, kind]);
        text(&mut body, name)?;
        body.push(LITERAL);
        text(&mut body, EVERYBODY)?;
        text(&mut body, ANY_HOST)?;
        body.extend([DESCRIBE, ALLOWED]);
        let mut stream = TcpStream::connect(broker)?;
        stream.write_all(&u32::try_from(body.len())?.to_be_bytes())?;
        stream.write_all(&body)?;
        let mut len = [0; 4];
        stream.read_exact(&mut len).context("no answer")?;
        let mut response = vec![0; usize::try_from(u32::from_be_bytes(len))?];
        stream.read_exact(&mut response)?;
        // Behind the number of the request, a time and a count.
        let error = response.get(12..14);
        ensure!(error == Some(&[0, 0]), "the rights of {self:?} were not changed: {response:?}");
        Ok(())
    }
}

fn text(body: &mut Vec<u8>, text: &str) -> Result<()> {
    body.extend(u16::try_from(text.len())?.to_be_bytes());
    body.extend(text.as_bytes());
    Ok(())
}
