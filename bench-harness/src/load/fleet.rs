//! A group of connections outside the load threads. The caller drives their sends and reads. Each
//! connection is called a *device*, and is identified by its index.

use super::connect::{self, ConnectionSpec, system_error};
use super::connection::{Connection, MessageHandler};
use super::counters::Counters;
use super::socket::source_address;
use super::{Clock, LoadError, Target};
use crate::wire::mqtt::{Mqtt, Options};
use crate::wire::nats::Nats;
use crate::wire::{Message, Wire};
use mio::{Events, Poll};
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A callback that receives each message, with the index of its device.
type MessageCallback<'a> = &'a mut dyn FnMut(usize, &Message<'_>);

/// Like [`MessageCallback`], with the device's driver and the buffer for its response.
type RespondingCallback<'a, W> = &'a mut dyn FnMut(usize, &Message<'_>, &W, &mut Vec<u8>);

/// A NATS client to connect.
#[derive(Debug, Default)]
pub(crate) struct FleetMember {
    pub(crate) patterns: Vec<String>,
    pub(crate) group: Option<String>,
    /// The index of its server in [`Target::servers`].
    pub(crate) server: usize,
}

pub(crate) struct Fleet<'a, W = Mqtt> {
    poll: Poll,
    events: Events,
    connections: Vec<Connection<W>>,
    clock: Clock,
    counters: Counters,
    buffer: Vec<u8>,
    /// Total number of acknowledged publishes, across all devices.
    acknowledged: u64,
    stop: &'a AtomicBool,
}

impl<'a> Fleet<'a> {
    /// Connects one device per list of patterns, and returns once the server has all subscriptions.
    /// Each client id is the one in `options` plus the device's index.
    pub(crate) fn open(
        target: &Target,
        options: &Options,
        devices: impl IntoIterator<Item = Vec<String>>,
        stop: &'a AtomicBool,
    ) -> Result<Fleet<'a>, Box<dyn Error>> {
        let spec = |(patterns, number): (Vec<String>, u32)| ConnectionSpec {
            source: source_address(number, &target.address),
            mqtt: Some(Options {
                client_id: format!("{}-{number}", options.client_id),
                ..options.clone()
            }),
            ..ConnectionSpec::auxiliary("device", Arc::new(patterns))
        };
        let specs: Vec<ConnectionSpec> = devices.into_iter().zip(0..).map(spec).collect();
        Fleet::connect(target, &specs, stop)
    }

    /// Publishes to `subjects` from the first device with QoS 1 or 2, and waits for all acks. Each
    /// payload is the subject, padded with spaces.
    pub(crate) fn publish_all(
        &mut self,
        mut subjects: impl ExactSizeIterator<Item = String>,
    ) -> Result<(), Box<dyn Error>> {
        let mut sent = self.acknowledged;
        let total = sent + subjects.len() as u64;
        while self.acknowledged < total {
            let before = self.acknowledged;
            self.send(0, |wire, out| {
                for (message_number, subject) in (sent..before + WINDOW).zip(&mut subjects) {
                    let payload = payload(&subject);
                    let payload_offset =
                        wire.publish(out, subject.as_bytes(), None, payload.as_bytes());
                    wire.set_packet_id(&mut out[..payload_offset], message_number);
                    sent += 1;
                }
            })?;
            let start = Instant::now();
            while self.acknowledged == before {
                if start.elapsed() > PROGRESS_TIMEOUT {
                    return Err(format!("{} messages are not acknowledged", total - before).into());
                }
                self.poll_messages(POLL_TIMEOUT, &mut |_, _| {})?;
            }
        }
        Ok(())
    }

    /// Sends `DISCONNECT` on all devices, and closes their connections.
    pub(crate) fn disconnect_all(mut self) -> Result<(), LoadError> {
        (0..self.connections.len())
            .try_for_each(|device| self.send(device, |_, out| Mqtt::disconnect(out)))
    }
}

impl<'a> Fleet<'a, Nats> {
    /// Connects a NATS client for each subject. Returns once the server has all subscriptions.
    pub(crate) fn open_nats(
        target: &Target,
        subjects: impl IntoIterator<Item = String>,
        stop: &'a AtomicBool,
    ) -> Result<Self, Box<dyn Error>> {
        let spec = |(subject, number): (String, u32)| ConnectionSpec {
            source: source_address(number, &target.address),
            ..ConnectionSpec::auxiliary("client", Arc::new(vec![subject]))
        };
        let specs: Vec<ConnectionSpec> = subjects.into_iter().zip(0..).map(spec).collect();
        Fleet::connect(target, &specs, stop)
    }

    /// Connects a NATS client for each member. Returns once their servers have all subscriptions.
    pub(crate) fn open_members<'m>(
        target: &Target,
        members: impl Iterator<Item = &'m FleetMember>,
        stop: &'a AtomicBool,
    ) -> Result<Self, Box<dyn Error>> {
        let specs: Vec<ConnectionSpec> = members
            .map(|member| ConnectionSpec {
                group: member.group.clone(),
                server: member.server,
                ..ConnectionSpec::auxiliary("client", Arc::new(member.patterns.clone()))
            })
            .collect();
        Fleet::connect(target, &specs, stop)
    }

    /// Publishes to `subjects` from the first client. Each payload is the subject, padded with
    /// spaces.
    pub(crate) fn publish_each(
        &mut self,
        subjects: impl IntoIterator<Item = String>,
    ) -> Result<(), LoadError> {
        self.send(0, |wire, out| {
            for subject in subjects {
                wire.publish(out, subject.as_bytes(), None, payload(&subject).as_bytes());
            }
        })
    }
}

impl<'a, W: Wire> Fleet<'a, W> {
    fn connect(
        target: &Target,
        specs: &[ConnectionSpec],
        stop: &'a AtomicBool,
    ) -> Result<Self, Box<dyn Error>> {
        let mut poll = Poll::new().map_err(system_error("create an epoll instance"))?;
        let opened = connect::open_all(&mut poll, target, specs, stop)?;
        Ok(Fleet {
            poll,
            events: Events::with_capacity(1024),
            connections: opened.ok_or(INTERRUPTED)?.connections,
            clock: Clock::start(),
            counters: Counters::new(false),
            buffer: vec![0; BUFFER_BYTES],
            acknowledged: 0,
            stop,
        })
    }

    /// Sends what `write` appends. If the socket is full, a later
    /// [`poll_messages`](Self::poll_messages) sends the rest.
    pub(crate) fn send(
        &mut self,
        device: usize,
        write: impl FnOnce(&mut W, &mut Vec<u8>),
    ) -> Result<(), LoadError> {
        let connection = &mut self.connections[device];
        write(&mut connection.wire, &mut connection.out.bytes);
        connection.send().map(drop)
    }

    /// Waits for exactly one message for each index in `0..count`. `index_of` maps a message's
    /// device and subject to its index, or to `None` if the message is unexpected. The messages
    /// must have been published by a `Fleet`.
    pub(crate) fn expect_messages(
        &mut self,
        count: usize,
        index_of: impl Fn(usize, &str) -> Option<usize>,
    ) -> Result<(), Box<dyn Error>> {
        let mut received = vec![false; count];
        let mut missing = count;
        let mut unexpected = None;
        let mut last_progress = Instant::now();
        while missing > 0 {
            let before = missing;
            self.poll_messages(POLL_TIMEOUT, &mut |device, message| {
                let found = subject_of::<W>(message).and_then(|subject| index_of(device, subject));
                match found.and_then(|index_of| received.get_mut(index_of)) {
                    Some(received) if !*received => (*received, missing) = (true, missing - 1),
                    _ => unexpected = Some(String::from_utf8_lossy(message.subject).into_owned()),
                }
            })?;
            if let Some(topic) = unexpected {
                return Err(
                    format!("a message to {topic} is unexpected, repeated or damaged").into(),
                );
            }
            if missing < before {
                last_progress = Instant::now();
            } else if last_progress.elapsed() > PROGRESS_TIMEOUT {
                return Err(format!("{missing} of {count} messages have not arrived").into());
            }
        }
        Ok(())
    }

    /// Waits up to `wait` for readable connections, and drains them.
    pub(crate) fn poll_messages(
        &mut self,
        wait: Duration,
        on_message: MessageCallback<'_>,
    ) -> Result<(), Box<dyn Error>> {
        self.poll_and_respond(wait, &mut |device, message, _, _| {
            on_message(device, message);
        })
    }

    /// Like [`poll_messages`](Self::poll_messages), and sends what the callback appends.
    pub(crate) fn poll_and_respond(
        &mut self,
        wait: Duration,
        on_message: RespondingCallback<'_, W>,
    ) -> Result<(), Box<dyn Error>> {
        if self.stop.load(Relaxed) {
            return Err(INTERRUPTED.into());
        }
        match self.poll.poll(&mut self.events, Some(wait)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            other => other.map_err(system_error("wait for events"))?,
        }
        for event in &self.events {
            let device = event.token().0;
            let connection = &mut self.connections[device];
            connection.is_readable |= event.is_readable() || event.is_read_closed();
            connection.is_read_closed |= event.is_read_closed();
            let mut handler = DeviceHandler {
                device,
                on_message,
                acknowledged: &mut self.acknowledged,
            };
            while connection.is_readable {
                let buffer = &mut self.buffer;
                let counters = &mut self.counters;
                connection.receive(buffer, &self.clock, counters, &mut handler)?;
            }
            connection.send()?;
        }
        Ok(())
    }
}

fn payload(subject: &str) -> String {
    format!("{subject:PAYLOAD_BYTES$}")
}

/// Returns the subject stored in the payload, if it matches the message's subject.
fn subject_of<'a, W: Wire>(message: &Message<'a>) -> Option<&'a str> {
    let subject = str::from_utf8(message.payload).ok()?.trim_end();
    let has_full_length = message.payload.len() == PAYLOAD_BYTES;
    (has_full_length && W::native_subject(subject.into()) == message.subject).then_some(subject)
}

struct DeviceHandler<'a, W> {
    device: usize,
    on_message: RespondingCallback<'a, W>,
    acknowledged: &'a mut u64,
}

impl<W> MessageHandler<W> for DeviceHandler<'_, W> {
    fn on_message(
        &mut self,
        message: &Message<'_>,
        _now_ns: u64,
        _counters: &mut Counters,
        wire: &W,
        out: &mut Vec<u8>,
    ) {
        (self.on_message)(self.device, message, wire, out);
    }

    fn on_acknowledged(&mut self, count: u64, _counters: &mut Counters) {
        *self.acknowledged += count;
    }
}

const INTERRUPTED: &str = "interrupted";
const BUFFER_BYTES: usize = 256 << 10;
const PAYLOAD_BYTES: usize = 128;
/// Maximum number of unacknowledged publishes in `publish_all`.
const WINDOW: u64 = 256;
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
/// If nothing progresses for this long, the server is considered to have failed.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
