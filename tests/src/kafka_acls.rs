//! Creates and deletes Kafka ACLs. The requests are hand-written, because rdkafka has no API for them, and Kafka's
//! ACL tool is not among the downloaded JARs.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result, ensure};

/// The resource that an ACL applies to.
#[derive(Clone, Copy, Debug)]
pub enum Resource<'a> {
    /// A topic.
    Topic(&'a str),
    /// A consumer group.
    Group(&'a str),
}

// The API keys of the two requests.
const CREATE_ACLS: i16 = 30;
const DELETE_ACLS: i16 = 31;

const EVERYBODY: &str = "User:*";
const ANY_HOST: &str = "*";
const PATTERN_LITERAL: u8 = 3;
const OPERATION_DESCRIBE: u8 = 8;
const PERMISSION_ALLOW: u8 = 3;

impl Resource<'_> {
    /// Adds an ACL that lets everyone describe the resource. This implicitly denies all other operations.
    ///
    /// # Errors
    /// If the broker refuses.
    pub fn allow_only_describe(self, broker: SocketAddr) -> Result<()> {
        self.send_request(broker, CREATE_ACLS, EVERYBODY)
    }

    /// Adds an ACL for another user, which implicitly denies the tests' clients all operations.
    ///
    /// # Errors
    /// If the broker refuses.
    pub fn hide(self, broker: SocketAddr) -> Result<()> {
        self.send_request(broker, CREATE_ACLS, "User:other")
    }

    /// Deletes the ACL that [`allow_only_describe`](Self::allow_only_describe) added, which gives everyone full
    /// access again.
    ///
    /// # Errors
    /// If the broker refuses.
    pub fn remove_restriction(self, broker: SocketAddr) -> Result<()> {
        self.send_request(broker, DELETE_ACLS, EVERYBODY)
    }

    /// Sends `CreateAcls` or `DeleteAcls`. In version 1, the ACL to create and the filter for deletion have the same
    /// fields.
    fn send_request(self, broker: SocketAddr, request: i16, principal: &str) -> Result<()> {
        let (kind, name) = match self {
            Self::Topic(name) => (2, name),
            Self::Group(name) => (3, name),
        };
        let mut body = Vec::new();
        body.extend(request.to_be_bytes());
        // The API version.
        body.extend(1_i16.to_be_bytes());
        // These are the correlation ID, a null client ID, the number of ACLs, and the resource type.
        body.extend([0, 0, 0, 7, 0xff, 0xff, 0, 0, 0, 1, kind]);
        text(&mut body, name)?;
        body.push(PATTERN_LITERAL);
        text(&mut body, principal)?;
        text(&mut body, ANY_HOST)?;
        body.extend([OPERATION_DESCRIBE, PERMISSION_ALLOW]);
        let mut stream = TcpStream::connect(broker)?;
        stream.write_all(&u32::try_from(body.len())?.to_be_bytes())?;
        stream.write_all(&body)?;
        let mut len = [0; 4];
        stream.read_exact(&mut len).context("the broker did not respond")?;
        let mut response = vec![0; usize::try_from(u32::from_be_bytes(len))?];
        stream.read_exact(&mut response)?;
        // The error code follows the correlation ID, the throttle time and the number of results.
        let error = response.get(12..14);
        ensure!(error == Some(&[0, 0]), "could not change the ACLs of {self:?}: {response:?}");
        Ok(())
    }
}

/// Appends a string with a two-byte length prefix.
fn text(body: &mut Vec<u8>, text: &str) -> Result<()> {
    body.extend(u16::try_from(text.len())?.to_be_bytes());
    body.extend(text.as_bytes());
    Ok(())
}
