//! Reads a stream in order, through a consumer that ends soon after its request.
//!
//! It pulls only when its last messages are taken, so a slow client makes nothing pile up. After a
//! gap or the loss of its consumer, it makes another one behind the last message.

use super::buckets::{answer, misunderstood};
use super::message::{Content, Word, has_status};
use super::response::Failure;
use super::session::{EVENTS, ReplyOptions, Session};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::timeout;
use trunkline_jetstream::consumer::{DeliveryNumbers, read_ack};
use trunkline_net::conversation::{Heard, ReceivedMessage};

/// The messages of one pull, and how long it waits for them.
const PULL_MESSAGES: u64 = 256;
const PULL_BYTES: usize = 1 << 20;
const PULL_EXPIRES: Duration = Duration::from_secs(5);
/// How long its consumer outlasts it, if it cannot delete that.
const CONSUMER_KEPT: Duration = Duration::from_secs(30);
/// The wait before a lost consumer is made again.
const BACK_OFF: Duration = Duration::from_millis(250);

/// Which messages of a stream are read.
pub(super) struct Reading {
    pub(super) stream: String,
    pub(super) filter: Option<Word>,
    /// The fields of a consumer's configuration that say where it begins, and what it delivers.
    pub(super) config: Value,
    pub(super) options: ReplyOptions,
}

pub(super) struct StreamReader {
    pub(super) session: Session,
    reading: Reading,
    inbox: Word,
    /// Counts its consumers and its pulls, for their names.
    serial: u64,
    consumer: Option<String>,
    /// Of the present consumer.
    delivered: u64,
    /// The subject of the open pull, and how many messages it may still bring.
    pull: Option<(String, u64)>,
    /// Messages of the stream behind the last one that was read.
    pub(super) left: u64,
}

impl StreamReader {
    pub(super) async fn open(
        mut session: Session,
        reading: Reading,
    ) -> Result<StreamReader, Failure> {
        let inbox = session.subscribe_inbox(&reading.options).await?;
        let mut reader = StreamReader {
            session,
            reading,
            inbox,
            serial: 0,
            consumer: None,
            delivered: 0,
            pull: None,
            left: 0,
        };
        reader.create_consumer().await?;
        Ok(reader)
    }

    /// The next message. `None` if there has been none for a while.
    pub(super) async fn next(
        &mut self,
    ) -> Result<Option<(DeliveryNumbers, ReceivedMessage)>, Failure> {
        loop {
            if self.consumer.is_none() {
                tokio::time::sleep(BACK_OFF).await;
                self.create_consumer().await?;
            }
            if self.pull.is_none() {
                self.begin_pull()?;
            }
            let Ok(heard) = timeout(2 * PULL_EXPIRES, self.session.hear()).await else {
                self.consumer = None;
                self.pull = None;
                return Ok(None);
            };
            let message = match heard? {
                Heard::Message(message) if message.subscription == EVENTS => message,
                _ => continue,
            };
            if let Some(numbers) = self.accept(&message) {
                return Ok(Some((numbers, message)));
            }
            let is_of_pull = |(subject, _): &mut (String, u64)| *subject == message.subject;
            if self.pull.take_if(is_of_pull).is_some() {
                if has_status(&message, "408") {
                    return Ok(None);
                }
                let is_filled = ["409 Message Size", "409 Batch Completed"];
                if !is_filled.iter().any(|status| has_status(&message, status)) {
                    self.consumer = None;
                }
            }
        }
    }

    /// Learns how many messages are left, from a new consumer.
    pub(super) async fn count_again(&mut self) -> Result<(), Failure> {
        self.pull = None;
        self.create_consumer().await
    }

    /// Whether its pull may bring further messages without another one.
    pub(super) fn has_more_at_hand(&self) -> bool {
        self.left > 0 && self.pull.is_some()
    }

    /// Deletes its consumer, if the user may. Otherwise that ends by itself.
    pub(super) async fn close(mut self) {
        let stream = &self.reading.stream;
        let subject = self
            .consumer
            .map(|name| format!("$JS.API.CONSUMER.DELETE.{stream}.{name}"));
        if let Some(Ok(subject)) = subject.as_deref().map(Word::literal) {
            let _ = self
                .session
                .request(&subject, &Content::default(), &self.reading.options)
                .await;
        }
    }

    /// The numbers of a message, if it is the next delivery of the present consumer.
    fn accept(&mut self, message: &ReceivedMessage) -> Option<DeliveryNumbers> {
        let (address, numbers) = read_ack(message.reply.as_bytes())?;
        if self.consumer.as_ref().map(String::as_bytes) != Some(address.consumer) {
            return None;
        }
        if numbers.consumer_sequence != self.delivered + 1 {
            self.consumer = None;
            self.pull = None;
            return None;
        }
        self.delivered = numbers.consumer_sequence;
        self.left = numbers.pending;
        self.begin_at(numbers.stream_sequence + 1);
        self.pull = self
            .pull
            .take()
            .filter(|(_, left)| *left > 1)
            .map(|(subject, left)| (subject, left - 1));
        Some(numbers)
    }

    /// The sequence at which it would begin again.
    pub(super) fn start(&self) -> Option<u64> {
        self.reading.config["opt_start_seq"].as_u64()
    }

    /// Where a further consumer begins.
    fn begin_at(&mut self, sequence: u64) {
        self.reading.config["deliver_policy"] = json!("by_start_sequence");
        self.reading.config["opt_start_seq"] = json!(sequence);
    }

    fn begin_pull(&mut self) -> Result<(), Failure> {
        let stream = &self.reading.stream;
        let name = self.consumer.as_deref().unwrap_or_default();
        let subject = Word::literal(&format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}"))?;
        // Any message fits, with its subjects.
        let bytes = PULL_BYTES + self.session.info.max_payload;
        let body =
            json!({"batch": PULL_MESSAGES, "max_bytes": bytes, "expires": nanos(PULL_EXPIRES)});
        self.serial += 1;
        let reply = format!("{}.{}", self.inbox.as_str(), self.serial);
        self.session.write(&subject, &reply, &Content::of(&body))?;
        self.pull = Some((reply, PULL_MESSAGES));
        Ok(())
    }

    async fn create_consumer(&mut self) -> Result<(), Failure> {
        self.serial += 1;
        let name = format!("http-{}-{}", self.session.name(), self.serial);
        let Reading {
            stream,
            filter,
            config,
            options,
        } = &self.reading;
        let mut subject = format!("$JS.API.CONSUMER.CREATE.{stream}.{name}");
        let mut config = config.clone();
        config["name"] = json!(name);
        config["ack_policy"] = json!("none");
        config["mem_storage"] = json!(true);
        config["num_replicas"] = json!(1);
        config["inactive_threshold"] = json!(nanos(CONSUMER_KEPT));
        if let Some(filter) = filter {
            // As in the client libraries, so that permissions can name the filter.
            subject = format!("{subject}.{}", filter.as_str());
            config["filter_subject"] = json!(filter.as_str());
        }
        let request = Content::of(&json!({"stream_name": stream, "config": config}));
        let reply = self
            .session
            .request(&Word::pattern(&subject)?, &request, options)
            .await?;
        let what = if stream.starts_with("KV_") {
            "bucket"
        } else {
            "stream"
        };
        let info = answer(reply, what)?;
        self.left = info["num_pending"].as_u64().ok_or_else(misunderstood)?;
        if self.reading.config["deliver_policy"] == "new" {
            self.begin_at(
                info["delivered"]["stream_seq"]
                    .as_u64()
                    .ok_or_else(misunderstood)?
                    + 1,
            );
        }
        self.consumer = Some(name);
        self.delivered = 0;
        Ok(())
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
