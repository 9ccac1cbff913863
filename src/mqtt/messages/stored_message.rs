//! A queued or retained message, as it is read from the log. *Hot path.*

use crate::call_context::SECOND;
use crate::sessions::Subscribed;
use crate::store_protocol::records::{Content, Delivery};
use crate::store_protocol::stream_schema::{QUEUED, RETAINED};
use trunkline_log::Stored;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::properties;
use trunkline_protocols::protocol::mqtt::properties::Value;

pub(crate) struct LoadedMessage<'a> {
    pub(crate) content: Content<'a>,
    pub(crate) envelope: Envelope<'a>,
    pub(crate) age_seconds: u32,
}

impl<'a> LoadedMessage<'a> {
    pub(crate) fn from_stored(stored: &Stored<'a>, wall: u64) -> Option<LoadedMessage<'a>> {
        let subject = stored.subject;
        let content = Content {
            subject: subject
                .strip_prefix(QUEUED)
                .or_else(|| subject.strip_prefix(RETAINED))?,
            headers: stored.headers(),
            payload: stored.payload(),
        };
        let age_seconds =
            u32::try_from(wall.saturating_sub(stored.time) / SECOND).unwrap_or(u32::MAX);
        Some(LoadedMessage {
            content,
            envelope: Envelope::read(content.headers),
            age_seconds,
        })
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.envelope
            .expiry
            .is_some_and(|seconds| seconds <= self.age_seconds)
    }

    /// Updates the expiry in `header_block` to the remaining time, for a store that restarts the
    /// countdown.
    pub(crate) fn with_time_left(&self, header_block: Vec<u8>) -> Vec<u8> {
        let Some(seconds) = self.envelope.expiry else {
            return header_block;
        };
        let seconds_left = seconds.saturating_sub(self.age_seconds).to_string();
        headers::with(&header_block, "Nmqtt-Expiry", seconds_left.as_bytes())
    }

    /// Builds one combined delivery for all of `subscriptions`. Returns `None` if there are none.
    /// `ids` is a buffer for their subscription identifiers.
    pub(crate) fn delivery(
        &self,
        subscriptions: impl Iterator<Item = Subscribed>,
        ids: &'a mut Vec<u8>,
    ) -> Option<Delivery<'a>> {
        let mut qos = None;
        let mut is_retained = false;
        for subscription in subscriptions {
            qos = qos.max(Some(subscription.options.qos()));
            is_retained |= subscription.options.keeps_retain() && self.envelope.is_retained;
            if subscription.identifier > 0 {
                let identifier = Value::Number(subscription.identifier);
                properties::put(properties::SUBSCRIPTION_ID, identifier, ids);
            }
        }

        Some(Delivery {
            qos: qos?.min(self.envelope.qos),
            is_retained,
            age_seconds: self.age_seconds,
            properties: ids,
            content: self.content,
            ..Delivery::default()
        })
    }
}
