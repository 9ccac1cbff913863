//! Reads a stream in order, through an ephemeral consumer that lasts about as long as the request.
//!
//! The reader pulls only after the previous batch has been consumed, so a slow client causes no
//! backlog. After a gap or the loss of its consumer, it creates a new consumer that starts after
//! the last message read.

use super::buckets::{invalid_jetstream_reply, parse_response};
use super::message::{Content, ProtocolWord, has_status};
use super::response::Failure;
use super::session::{EVENTS_SID, ReplyOptions, Session};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::timeout;
use trunkline_jetstream::consumer::{DeliveryMetadata, parse_ack};
use trunkline_net::conversation::{ClientEvent, ReceivedMessage};

/// The batch size, byte limit and expiry of one pull request.
const PULL_MESSAGES_MAX: u64 = 256;
const PULL_BYTES: usize = 1 << 20;
const PULL_EXPIRES: Duration = Duration::from_secs(5);
/// The consumer's inactive threshold: how long it survives if the reader cannot delete it.
const CONSUMER_INACTIVE_THRESHOLD: Duration = Duration::from_secs(30);
/// The delay before a lost consumer is recreated.
const RECREATE_DELAY: Duration = Duration::from_millis(250);

/// Specifies which messages of a stream to read.
pub(super) struct ReadSpec {
    pub(super) stream: String,
    pub(super) filter: Option<ProtocolWord>,
    /// The consumer configuration fields that set the start position and what is delivered.
    pub(super) config: Value,
    pub(super) options: ReplyOptions,
}

pub(super) struct StreamReader {
    pub(super) session: Session,
    spec: ReadSpec,
    inbox: ProtocolWord,
    /// A counter that makes consumer names and pull reply subjects unique.
    serial: u64,
    consumer: Option<String>,
    /// The last consumer sequence received from the current consumer.
    delivered: u64,
    pull: Option<Pull>,
    /// The number of messages pending after the last one read.
    pub(super) pending: u64,
}

/// An outstanding pull request.
struct Pull {
    reply: String,
    /// The number of messages that it can still deliver.
    remaining: u64,
}

impl StreamReader {
    pub(super) async fn open(
        mut session: Session,
        spec: ReadSpec,
    ) -> Result<StreamReader, Failure> {
        let inbox = session.subscribe_inbox(&spec.options).await?;
        let mut reader = StreamReader {
            session,
            spec,
            inbox,
            serial: 0,
            consumer: None,
            delivered: 0,
            pull: None,
            pending: 0,
        };
        reader.create_consumer().await?;
        Ok(reader)
    }

    /// The next message, or `None` if none arrived before the pull expired.
    pub(super) async fn next(
        &mut self,
    ) -> Result<Option<(DeliveryMetadata, ReceivedMessage)>, Failure> {
        loop {
            if self.consumer.is_none() {
                tokio::time::sleep(RECREATE_DELAY).await;
                self.create_consumer().await?;
            }
            if self.pull.is_none() {
                self.start_pull()?;
            }

            // If not even the pull's expiry status arrives, assume that the consumer is lost.
            let Ok(event) = timeout(2 * PULL_EXPIRES, self.session.recv()).await else {
                self.consumer = None;
                self.pull = None;
                return Ok(None);
            };
            let message = match event? {
                ClientEvent::Message(message) if message.subscription == EVENTS_SID => message,
                _ => continue,
            };

            if let Some(metadata) = self.accept(&message) {
                return Ok(Some((metadata, message)));
            }

            // A message on the pull's reply subject is the status that ends the pull.
            if self
                .pull
                .take_if(|pull| pull.reply == message.subject)
                .is_none()
            {
                continue;
            }
            if has_status(&message, "408") {
                return Ok(None);
            }

            // Like 408, these statuses only end the pull. After any other, the consumer is
            // recreated.
            let is_pull_full = has_status(&message, "409 Message Size")
                || has_status(&message, "409 Batch Completed");
            if !is_pull_full {
                self.consumer = None;
            }
        }
    }

    /// Refreshes `pending` by creating a new consumer.
    pub(super) async fn refresh_pending(&mut self) -> Result<(), Failure> {
        self.pull = None;
        self.create_consumer().await
    }

    /// Whether the outstanding pull can still deliver pending messages.
    pub(super) fn expects_more_deliveries(&self) -> bool {
        self.pending > 0 && self.pull.is_some()
    }

    /// Deletes the consumer, if the user has permission. Otherwise it expires on its own.
    pub(super) async fn close(mut self) {
        let Some(name) = &self.consumer else {
            return;
        };
        let subject = format!("$JS.API.CONSUMER.DELETE.{}.{name}", self.spec.stream);
        if let Ok(subject) = ProtocolWord::literal(&subject) {
            let options = &self.spec.options;
            let content = Content::default();
            let _ = self.session.request(&subject, &content, options).await;
        }
    }

    /// Records a message and returns its sequence numbers, if it is the current consumer's next
    /// delivery.
    fn accept(&mut self, message: &ReceivedMessage) -> Option<DeliveryMetadata> {
        let (address, metadata) = parse_ack(message.reply.as_bytes())?;
        if self.consumer.as_ref().map(String::as_bytes) != Some(address.consumer) {
            return None;
        }
        // A delivery was lost, so the consumer must be recreated.
        if metadata.consumer_sequence != self.delivered + 1 {
            self.consumer = None;
            self.pull = None;
            return None;
        }

        self.delivered = metadata.consumer_sequence;
        self.pending = metadata.pending;
        self.set_start_sequence(metadata.stream_sequence + 1);
        match &mut self.pull {
            Some(pull) if pull.remaining > 1 => pull.remaining -= 1,
            _ => self.pull = None,
        }
        Some(metadata)
    }

    /// The stream sequence at which a new consumer would start.
    pub(super) fn start_sequence(&self) -> Option<u64> {
        self.spec.config["opt_start_seq"].as_u64()
    }

    /// Sets the stream sequence at which the next consumer starts.
    fn set_start_sequence(&mut self, sequence: u64) {
        self.spec.config["deliver_policy"] = json!("by_start_sequence");
        self.spec.config["opt_start_seq"] = json!(sequence);
    }

    fn start_pull(&mut self) -> Result<(), Failure> {
        let stream = &self.spec.stream;
        let name = self.consumer.as_deref().unwrap_or_default();
        let subject = ProtocolWord::literal(&format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}"))?;
        // Leave room for the largest possible message, including its subjects.
        let bytes = PULL_BYTES + self.session.info.max_payload;
        let body =
            json!({"batch": PULL_MESSAGES_MAX, "max_bytes": bytes, "expires": nanos(PULL_EXPIRES)});

        self.serial += 1;
        let reply = format!("{}.{}", self.inbox.as_str(), self.serial);
        self.session
            .queue_publish(&subject, &reply, &Content::from_json(&body))?;
        self.pull = Some(Pull {
            reply,
            remaining: PULL_MESSAGES_MAX,
        });
        Ok(())
    }

    async fn create_consumer(&mut self) -> Result<(), Failure> {
        self.serial += 1;
        let name = format!("http-{}-{}", self.session.name(), self.serial);
        let ReadSpec {
            stream,
            filter,
            config,
            options,
        } = &self.spec;

        let mut subject = format!("$JS.API.CONSUMER.CREATE.{stream}.{name}");
        let mut config = config.clone();
        config["name"] = json!(name);
        config["ack_policy"] = json!("none");
        config["mem_storage"] = json!(true);
        config["num_replicas"] = json!(1);
        config["inactive_threshold"] = json!(nanos(CONSUMER_INACTIVE_THRESHOLD));
        if let Some(filter) = filter {
            // Append the filter to the subject, as the client libraries do, so that permissions can
            // match on it.
            subject = format!("{subject}.{}", filter.as_str());
            config["filter_subject"] = json!(filter.as_str());
        }

        let request = Content::from_json(&json!({"stream_name": stream, "config": config}));
        let subject = ProtocolWord::pattern(&subject)?;
        let reply = self.session.request(&subject, &request, options).await?;
        let resource = if stream.starts_with("KV_") {
            "bucket"
        } else {
            "stream"
        };

        let info = parse_response(reply, resource)?;
        self.pending = info["num_pending"]
            .as_u64()
            .ok_or_else(invalid_jetstream_reply)?;
        if self.spec.config["deliver_policy"] == "new" {
            // Fix the start, so that a recreated consumer misses nothing.
            let last = info["delivered"]["stream_seq"].as_u64();
            self.set_start_sequence(last.ok_or_else(invalid_jetstream_reply)? + 1);
        }

        self.consumer = Some(name);
        self.delivered = 0;
        Ok(())
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
