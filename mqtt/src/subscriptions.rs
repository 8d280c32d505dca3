//! Tracks which filters a worker still has to request, and which the broker has refused.
//!
//! One request is in flight at a time. RabbitMQ closes the connection after a refusal, so a refused filter is left out
//! when the worker reconnects, and is retried once the others work.

use std::time::Duration;

use einmal::Backoff;
use rumqttc::{
    ConnAck, Packet, QoS, RetainForwardRule, SubAck, Subscribe, SubscribeFilter, SubscribeReasonCode,
    Unsubscribe,
};

use crate::link::{Error, Link};
use crate::{MqttConfig, topic};

/// AWS IoT Core disconnects a client that exceeds this.
const MAX_FILTERS_PER_PACKET: usize = 8;
/// The delay grows only if retries cost the connection.
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(2), Duration::from_secs(60));

pub(crate) struct Subscriptions<'a> {
    config: &'a MqttConfig,
    unsent: Vec<&'a str>,
    in_flight: Vec<&'a str>,
    old_filters: &'a [String],
    /// The latest refusal is last, so that each filter has its turn at the front of a retry.
    refused: Vec<(&'a str, SubscribeReasonCode)>,
    unsupported: Option<String>,
    /// Whether the current connection has had a refusal, and a retry.
    has_refusal: bool,
    has_retried: bool,
    /// The number of retries that have cost their connection.
    fatal_retries: u32,
}

impl<'a> Subscriptions<'a> {
    pub(crate) fn new(config: &'a MqttConfig) -> Self {
        for filter in config.filters.iter().filter(|filter| topic::is_shared(filter)) {
            tracing::warn!(filter, "{}; {}", topic::SHARING_RISK, topic::SHARING_FIX);
        }
        Self {
            config,
            unsent: Vec::new(),
            in_flight: Vec::new(),
            old_filters: &[],
            refused: Vec::new(),
            unsupported: None,
            has_refusal: false,
            has_retried: false,
            fatal_retries: 0,
        }
    }

    /// A resumed session subscribes too, because the filters may have changed, or the broker may have lost them.
    pub(crate) fn connected(&mut self, response: &ConnAck) {
        let MqttConfig { filters, old_filters, .. } = self.config;
        self.unsupported = filters.iter().find_map(|filter| topic::unsupported(filter, response));
        let is_usable = |filter: &&str| {
            topic::unsupported(filter, response).is_none()
                && self.refused.iter().all(|(other, _)| other != filter)
        };
        self.unsent = filters.iter().map(String::as_str).filter(is_usable).collect();
        self.old_filters = old_filters;
    }

    /// Returns whether a refusal can explain the end of the connection.
    pub(crate) fn disconnected(&mut self) -> bool {
        if std::mem::take(&mut self.has_retried) && self.has_refusal {
            self.fatal_retries = self.fatal_retries.saturating_add(1);
        }
        std::mem::take(&mut self.has_refusal)
    }

    /// Requests the next filters, and returns `false` if none were left.
    pub(crate) fn request(&mut self, link: &mut Link) -> Result<bool, Error> {
        self.in_flight = self.unsent.drain(..self.unsent.len().min(MAX_FILTERS_PER_PACKET)).collect();
        if self.in_flight.is_empty() {
            // This comes last, so that no message is missed on a topic that an old and a new filter match.
            let packets = std::mem::take(&mut self.old_filters).chunks(MAX_FILTERS_PER_PACKET);
            for (pkid, filters) in (2..=u16::MAX).zip(packets) {
                link.send(&Packet::Unsubscribe(Unsubscribe {
                    pkid,
                    filters: filters.to_vec(),
                    properties: None,
                }))?;
            }
            return Ok(false);
        }
        let filters = self.in_flight.iter().map(|filter| SubscribeFilter {
            preserve_retain: true,
            retain_forward_rule: if self.config.receives_retained {
                RetainForwardRule::OnNewSubscribe
            } else {
                RetainForwardRule::Never
            },
            ..SubscribeFilter::new(*filter, QoS::AtLeastOnce)
        });
        link.send(&Packet::Subscribe(Subscribe { pkid: 1, filters: filters.collect(), properties: None }))?;
        Ok(true)
    }

    /// Records the response to the request in flight, and returns the granted filters.
    pub(crate) fn record(&mut self, response: SubAck) -> Vec<(&'a str, QoS)> {
        let mut granted = Vec::new();
        let mut follows_refusal = false;
        for (filter, code) in self.in_flight.drain(..).zip(response.return_codes) {
            match code {
                SubscribeReasonCode::Success(qos) => {
                    self.refused.retain(|(other, _)| *other != filter);
                    granted.push((filter, qos));
                }
                // RabbitMQ refuses the rest of the packet without checking it.
                _ if follows_refusal => self.unsent.push(filter),
                _ => {
                    self.refused.retain(|(other, _)| *other != filter);
                    self.refused.push((filter, code));
                    (self.has_refusal, follows_refusal) = (true, true);
                }
            }
        }
        if self.refused.is_empty() {
            (self.has_refusal, self.fatal_retries) = (false, 0);
        }
        granted
    }

    /// Returns the time until the next [`retry`](Self::retry), if one is needed.
    pub(crate) fn retry_delay(&self) -> Option<Duration> {
        (!self.refused.is_empty()).then(|| RETRY_BACKOFF.ceiling(self.fatal_retries.saturating_add(1)))
    }

    pub(crate) fn retry(&mut self) {
        self.unsent = self.refused.iter().map(|(filter, _)| *filter).collect();
        self.has_retried = true;
    }

    /// Returns why a filter receives nothing. The text stays the same during retries.
    pub(crate) fn problem(&self) -> Option<String> {
        if let Some(problem) = &self.unsupported {
            return Some(format!("{problem}: {}", topic::SHARING_FIX));
        }
        let (filter, code) = self.refused.iter().min_by_key(|(filter, _)| *filter)?;
        Some(format!(
            "the MQTT broker refused the subscription to {filter:?} ({code:?}): check the user's permissions"
        ))
    }
}
