//! What a failed Kafka test prints: its members' `cgrp` log, and the coordinator's description of its group.

use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::{Buf, BufMut};
use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer};
use tracing_subscriber::EnvFilter;

use crate::kafka::Topic;

const TIMEOUT: Duration = Duration::from_secs(5);
const CONSUMER_GROUP_DESCRIBE: i16 = 69;

/// Returns `RUST_LOG`, or else a filter that shows rebalances and the lines that [`log_group_events`] enables.
#[must_use]
pub fn log_filter() -> String {
    std::env::var("RUST_LOG").unwrap_or_else(|_| "warn,einmal_kafka=info,librdkafka=debug".to_owned())
}

/// Logs to the output that the test runner shows after a failure. The thread IDs distinguish the members.
pub(crate) fn capture_log() {
    let format = tracing_subscriber::fmt().with_test_writer().with_ansi(false).with_thread_ids(true);
    let _ = format.with_env_filter(EnvFilter::new(log_filter())).try_init();
}

/// Makes a member log its heartbeats, assignments and join states.
pub fn log_group_events(client: &mut ClientConfig) {
    client.set("debug", "cgrp").set_log_level(RDKafkaLogLevel::Debug);
}

impl Topic {
    /// Returns the state and the members of the topic's group, or the reason why they are unknown.
    #[must_use]
    pub fn describe_group(&self) -> String {
        let description = if self.consumer_protocol {
            self.describe_consumer_group()
        } else {
            self.describe_classic_group()
        };
        format!("group {}: {}", self.name, description.unwrap_or_else(|error| format!("unknown ({error:#})")))
    }

    fn describe_classic_group(&self) -> Result<String> {
        let client: BaseConsumer = self.client().create()?;
        let list = client.fetch_group_list(Some(&self.name), TIMEOUT)?;
        let group = list.groups().first().context("the broker does not list it")?;
        let members: Vec<_> = group.members().iter().map(|member| member.id()).collect();
        Ok(format!("{}, {}, members {members:?}", group.state(), group.protocol()))
    }

    /// Sends version 0 of `ConsumerGroupDescribe`, for which rdkafka has no API.
    fn describe_consumer_group(&self) -> Result<String> {
        let mut request = Vec::new();
        request.put_i16(CONSUMER_GROUP_DESCRIBE);
        // These are the version, the correlation ID, a null client ID, no tags, and an array of one group.
        request.extend([0, 0, 0, 0, 0, 7, 0xff, 0xff, 0, 2]);
        // The name's length is a varint of two bytes.
        let len = u8::try_from(self.name.len() + 1)?;
        request.extend([len | 0x80, len >> 7]);
        request.extend(self.name.as_bytes());
        // The request asks for no authorized operations, and has no tags.
        request.extend([0, 0]);
        let mut stream = TcpStream::connect(&self.brokers)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(&u32::try_from(request.len())?.to_be_bytes())?;
        stream.write_all(&request)?;
        let mut len = [0; 4];
        stream.read_exact(&mut len)?;
        let mut response = vec![0; usize::try_from(u32::from_be_bytes(len))?];
        stream.read_exact(&mut response)?;
        Response(&response).group()
    }
}

impl Drop for Topic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.describe_group());
        }
    }
}

/// The unread part of a response. Each structure ends with one byte for its empty list of tags.
struct Response<'a>(&'a [u8]);

impl Response<'_> {
    fn group(&mut self) -> Result<String> {
        // Skip the header, the throttle time, the number of groups and the error code.
        self.bytes(12)?;
        let [error, _name, state] = [self.text()?, self.text()?, self.text()?];
        let [epoch, target] = [self.0.try_get_i32()?, self.0.try_get_i32()?];
        let mut text = format!("{error}{state}, epoch {epoch}, assignment epoch {target}, {}", self.text()?);
        for _ in 0..self.length()? {
            let [id, _instance, _rack] = [self.text()?, self.text()?, self.text()?];
            let epoch = self.0.try_get_i32()?;
            let [_client, _host] = [self.text()?, self.text()?];
            // Skip the subscribed topics and the pattern.
            for _ in 0..=self.length()? {
                self.text()?;
            }
            let [assigned, target] = [self.partitions()?, self.partitions()?];
            write!(text, "\n  member {id}: epoch {epoch}, assigned {assigned:?}, target {target:?}")?;
            self.bytes(1)?;
        }
        Ok(text)
    }

    fn partitions(&mut self) -> Result<Vec<i32>> {
        let mut partitions = Vec::new();
        for _ in 0..self.length()? {
            // Skip the topic's ID and name.
            self.bytes(16)?;
            self.text()?;
            for _ in 0..self.length()? {
                partitions.push(self.0.try_get_i32()?);
            }
            self.bytes(1)?;
        }
        self.bytes(1)?;
        Ok(partitions)
    }

    fn text(&mut self) -> Result<String> {
        let length = self.length()?;
        Ok(String::from_utf8_lossy(self.bytes(length)?).into_owned())
    }

    /// Reads the length of a compact string or array. A null value counts as empty.
    fn length(&mut self) -> Result<usize> {
        let mut value = 0_usize;
        for shift in [0, 7, 14] {
            let byte = self.0.try_get_u8()?;
            value |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value.saturating_sub(1));
            }
        }
        bail!("a length is too large")
    }

    fn bytes(&mut self, count: usize) -> Result<&[u8]> {
        self.0.split_off(..count).context("the response is truncated")
    }
}
