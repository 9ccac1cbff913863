//! A NATS Streaming trial: one client publishes asynchronously to a channel, and then reads it all
//! with a durable subscription and acks.
//!
//! Each message must be acknowledged once, and arrive in order and unchanged. At the end, the
//! durable must resume after the last message, so a server cannot cheat by ignoring acks.

use super::devices::timed;
use super::{Metric, Trial, TrialContext, Values};
use crate::load::SingleClient;
use crate::report::quantity::pluralize;
use crate::wire::streaming::{
    Ack, Close, Connect, Connected, DISCOVER, Delivery, FROM_FIRST, Publish, PublishAck, Subscribe,
    Subscribed,
};
use prost::Message;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

const PUBLISH: Metric = Metric::new("publish_ns", "publishing, time per message");
const PUBLISH_CPU: Metric = Metric::new("publish_cpu_ns", "CPU for that");
const CONSUME: Metric = Metric::new("consume_ns", "consuming, time per message");
const CONSUME_CPU: Metric = Metric::new("consume_cpu_ns", "CPU for that");

const CLIENT: &str = "bench";
const CHANNEL: &str = "bench";
const PAYLOAD_BYTES: usize = 128;
/// The subjects on which the client listens.
const INBOX_PATTERN: &str = "_INBOX.bench.*";
const RESPONSES: &str = "_INBOX.bench.answers";
const HEARTBEATS: &str = "_INBOX.bench.heartbeats";
const ACKS: &str = "_INBOX.bench.acks";
const DELIVERIES: &str = "_INBOX.bench.deliveries";

/// Maximum number of publishes between two reads.
const MAX_BURST: u64 = 256;
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting, since a server accepts connections before it serves NATS Streaming.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

type TrialResult<T> = Result<T, Box<dyn Error>>;

#[derive(Debug)]
pub struct Streaming {
    pub count: u32,
    /// Maximum number of unacknowledged publishes, and of unacknowledged deliveries.
    pub window: u16,
}

impl Trial for Streaming {
    fn description(&self) -> String {
        let messages = pluralize(self.count as usize, "message");
        format!(
            "{messages} of {PAYLOAD_BYTES} bytes through NATS Streaming, with {} in flight.",
            self.window
        )
    }

    fn metrics(&self) -> &'static [Metric] {
        &[PUBLISH, PUBLISH_CPU, CONSUME, CONSUME_CPU]
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> TrialResult<Values> {
        let mut client = Client::connect(context, self.window)?;
        let count = f64::from(self.count);
        let last = u64::from(self.count) + 1;
        // The first message creates the channel.
        client.publish(1, 1)?;
        let ((), publish_ns, publish_cpu_ns) = timed(context, || client.publish(2, last))?;
        let ((), consume_ns, consume_cpu_ns) = timed(context, || client.consume(1, last))?;
        // Reopen the durable, and check that it resumes with the next message.
        client.publish(last + 1, last + 1)?;
        client.consume(last + 1, last + 1)?;
        Ok(vec![
            (PUBLISH, publish_ns / count),
            (PUBLISH_CPU, publish_cpu_ns / count),
            (CONSUME, consume_ns / (count + 1.0)),
            (CONSUME_CPU, consume_cpu_ns / (count + 1.0)),
        ])
    }
}

struct Client<'a> {
    nats: SingleClient,
    connect_response: Connected,
    window: u16,
    stop: &'a AtomicBool,
    /// When the last expected message arrived.
    last_received: Instant,
    /// Deliveries that arrived before the response to a request.
    early_deliveries: Vec<Delivery>,
}

impl<'a> Client<'a> {
    fn connect(context: &TrialContext<'a>, window: u16) -> TrialResult<Client<'a>> {
        let mut client = Client {
            nats: SingleClient::open(
                &context.cluster.target,
                CLIENT,
                vec![INBOX_PATTERN.to_owned()],
            )?,
            connect_response: Connected::default(),
            window,
            stop: context.stop,
            last_received: Instant::now(),
            early_deliveries: Vec::new(),
        };
        let request = Connect {
            client: CLIENT.into(),
            heartbeat_inbox: HEARTBEATS.into(),
            protocol: 1,
            connection: CLIENT.into(),
        };
        let start = Instant::now();
        while start.elapsed() < READY_TIMEOUT {
            if let Some(response) = client.try_request::<Connected>(DISCOVER, &request)? {
                check_accepted("the client", &response.error)?;
                client.connect_response = response;
                return Ok(client);
            }
            client.poll(RESPONSES, &mut |_| Ok(()))?;
        }
        Err("it does not serve NATS Streaming with the cluster id test-cluster".into())
    }

    /// Publishes the messages with sequences `first..=last`, and waits for their acks.
    fn publish(&mut self, first: u64, last: u64) -> TrialResult<()> {
        let subject = format!("{}.{CHANNEL}", self.connect_response.publish_prefix);
        let mut message = Publish {
            client: CLIENT.into(),
            channel: CHANNEL.into(),
            connection: CLIENT.into(),
            ..Publish::default()
        };
        let mut next = first;
        let mut acknowledged = first - 1;
        let mut bytes = Vec::new();
        while acknowledged < last {
            let end = (acknowledged + u64::from(self.window)).min(last);
            let burst = next..=end.min(next + MAX_BURST - 1);
            for sequence in burst {
                message.guid = guid(sequence);
                message.data = payload(sequence).into();
                bytes.clear();
                message.encode(&mut bytes)?;
                self.nats.publish(subject.as_bytes(), Some(ACKS), &bytes);
                next += 1;
            }
            let wait = if next <= end {
                Duration::ZERO
            } else {
                POLL_TIMEOUT
            };
            self.poll_with_timeout(wait, ACKS, &mut |bytes| {
                let ack = PublishAck::decode(bytes)?;
                check_accepted("a message", &ack.error)?;
                acknowledged += 1;
                if ack.guid == guid(acknowledged) {
                    Ok(())
                } else {
                    Err(format!("ack {acknowledged} is for {:?}", ack.guid).into())
                }
            })?;
        }
        Ok(())
    }

    /// Opens the durable, expects messages `first..=last`, and closes it. The server responds to
    /// the close only after processing the earlier acks.
    fn consume(&mut self, first: u64, last: u64) -> TrialResult<()> {
        let request = Subscribe {
            client: CLIENT.into(),
            channel: CHANNEL.into(),
            inbox: DELIVERIES.into(),
            window: self.window.into(),
            ack_wait_s: 600,
            durable: CLIENT.into(),
            start: FROM_FIRST,
        };
        let subject = self.connect_response.subscribe_subject.clone();
        let ack_inbox = self.request(&subject, &request)?.ack_inbox;
        let mut ack = Ack {
            channel: CHANNEL.into(),
            sequence: first - 1,
        };
        let mut arrived = std::mem::take(&mut self.early_deliveries);
        let mut bytes = Vec::new();
        loop {
            for delivery in arrived.drain(..) {
                ack.sequence += 1;
                check_delivery(&delivery, ack.sequence)?;
                bytes.clear();
                ack.encode(&mut bytes)?;
                self.nats.publish(ack_inbox.as_bytes(), None, &bytes);
            }
            if ack.sequence >= last {
                break;
            }
            self.poll(DELIVERIES, &mut |bytes| {
                arrived.push(Delivery::decode(bytes)?);
                Ok(())
            })?;
        }
        let request = Close {
            client: CLIENT.into(),
            channel: CHANNEL.into(),
            ack_inbox,
        };
        let subject = self.connect_response.close_subscription_subject.clone();
        self.request(&subject, &request).map(drop)
    }

    /// Sends a subscribe or close request, and checks the response.
    fn request(&mut self, subject: &str, request: &impl Message) -> TrialResult<Subscribed> {
        let response: Option<Subscribed> = self.try_request(subject, request)?;
        let response = response.ok_or_else(|| format!("{subject} has no responders"))?;
        check_accepted("the subscription", &response.error).map(|()| response)
    }

    /// Sends a request. Returns `None` if there are no responders.
    fn try_request<T: Message + Default>(
        &mut self,
        subject: &str,
        request: &impl Message,
    ) -> TrialResult<Option<T>> {
        let request = request.encode_to_vec();
        self.nats
            .publish(subject.as_bytes(), Some(RESPONSES), &request);
        let mut response = None;
        let mut early_deliveries = Vec::new();
        while response.is_none() {
            self.receive(POLL_TIMEOUT, &mut |message| {
                if message.subject == RESPONSES.as_bytes() {
                    let has_responder = !message.is_no_responders;
                    response = Some(
                        has_responder
                            .then(|| T::decode(message.payload))
                            .transpose()?,
                    );
                } else if message.subject == DELIVERIES.as_bytes() {
                    early_deliveries.push(Delivery::decode(message.payload)?);
                }
                Ok(())
            })?;
        }
        self.early_deliveries.append(&mut early_deliveries);
        Ok(response.flatten())
    }

    fn poll(
        &mut self,
        subject: &str,
        on_message: &mut dyn FnMut(&[u8]) -> TrialResult<()>,
    ) -> TrialResult<()> {
        self.poll_with_timeout(POLL_TIMEOUT, subject, on_message)
    }

    /// Sends pending output, and reads once. Only messages on `subject` are expected.
    fn poll_with_timeout(
        &mut self,
        wait: Duration,
        subject: &str,
        on_message: &mut dyn FnMut(&[u8]) -> TrialResult<()>,
    ) -> TrialResult<()> {
        self.receive(wait, &mut |message| {
            if message.subject == subject.as_bytes() {
                on_message(message.payload)
            } else {
                Err(format!("{} is unexpected", message.subject.escape_ascii()).into())
            }
        })
    }

    /// Reads once. Responds to heartbeats, and passes all other messages to `on_message`.
    fn receive(
        &mut self,
        wait: Duration,
        on_message: &mut dyn FnMut(&crate::wire::Message<'_>) -> TrialResult<()>,
    ) -> TrialResult<()> {
        let mut result = Ok(());
        let mut heartbeat = None;
        let mut has_received = false;
        self.nats.poll_messages(wait, &mut |message| {
            if message.subject == HEARTBEATS.as_bytes() {
                heartbeat = message.reply.map(<[u8]>::to_vec);
            } else if result.is_ok() {
                result = on_message(message);
                has_received = true;
            }
        })?;
        if let Some(reply) = heartbeat {
            self.nats.publish(&reply, None, b"");
        }
        if has_received {
            self.last_received = Instant::now();
        } else if self.last_received.elapsed() > PROGRESS_TIMEOUT {
            return Err(format!("it has sent nothing for {PROGRESS_TIMEOUT:?}").into());
        }
        if self.stop.load(Relaxed) {
            Err("interrupted".into())
        } else {
            result
        }
    }
}

fn check_accepted(label: &str, error: &str) -> TrialResult<()> {
    match error {
        "" => Ok(()),
        _ => Err(format!("it rejected {label}: {error}").into()),
    }
}

fn check_delivery(delivery: &Delivery, expected: u64) -> TrialResult<()> {
    match delivery.sequence {
        sequence if sequence != expected => {
            Err(format!("message {sequence} was delivered instead of {expected}").into())
        }
        _ if delivery.data != payload(expected) => {
            Err(format!("message {expected} has the wrong payload").into())
        }
        _ => Ok(()),
    }
}

/// Returns a GUID of the same length as those of client libraries.
fn guid(sequence: u64) -> String {
    format!("{sequence:022}")
}

fn payload(sequence: u64) -> [u8; PAYLOAD_BYTES] {
    let mut bytes = [b'x'; PAYLOAD_BYTES];
    bytes[..8].copy_from_slice(&sequence.to_le_bytes());
    bytes
}
