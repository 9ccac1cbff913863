//! A group of connections outside the load threads. The caller drives their sends and reads. Each
//! connection is called a *device*, and is identified by its index.

use super::connect::{self, Spec, machine};
use super::connection::{Connection, Listener};
use super::counters::Counters;
use super::socket::source_of;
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
type Each<'a> = &'a mut dyn FnMut(usize, &Message<'_>);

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
        let spec = |(patterns, number): (Vec<String>, u32)| Spec {
            source: source_of(number, &target.address),
            mqtt: Some(Options {
                client_id: format!("{}-{number}", options.client_id),
                ..options.clone()
            }),
            ..Spec::single("device", Arc::new(patterns))
        };
        let specs: Vec<Spec> = devices.into_iter().zip(0..).map(spec).collect();
        Fleet::connect(target, &specs, stop)
    }

    /// Publishes to `subjects` from the first device with QoS 1 or 2, and waits for all acks. Each
    /// payload is the subject, padded with spaces.
    pub(crate) fn publish_all(
        &mut self,
        mut subjects: impl ExactSizeIterator<Item = String>,
    ) -> Result<(), Box<dyn Error>> {
        let mut sent = self.acknowledged;
        let all = sent + subjects.len() as u64;
        while self.acknowledged < all {
            let before = self.acknowledged;
            self.send(0, |wire, out| {
                for (count, subject) in (sent..before + WINDOW).zip(&mut subjects) {
                    let payload = payload(&subject);
                    let place = wire.publish(out, subject.as_bytes(), None, payload.as_bytes());
                    wire.number(&mut out[..place], count);
                    sent += 1;
                }
            })?;
            let begun = Instant::now();
            while self.acknowledged == before {
                if begun.elapsed() > PATIENCE {
                    return Err(format!("{} messages are not acknowledged", all - before).into());
                }
                self.turn(TICK, &mut |_, _| {})?;
            }
        }
        Ok(())
    }

    /// Sends `DISCONNECT` on all devices, and closes their connections.
    pub(crate) fn leave(mut self) -> Result<(), LoadError> {
        (0..self.connections.len())
            .try_for_each(|device| self.send(device, |_, out| Mqtt::disconnect(out)))
    }
}

impl<'a> Fleet<'a, Nats> {
    /// Connects a NATS client for each subject. Returns once the server has all subscriptions.
    pub(crate) fn of_clients(
        target: &Target,
        subjects: impl IntoIterator<Item = String>,
        stop: &'a AtomicBool,
    ) -> Result<Self, Box<dyn Error>> {
        let spec = |(subject, number): (String, u32)| Spec {
            source: source_of(number, &target.address),
            ..Spec::single("client", Arc::new(vec![subject]))
        };
        let specs: Vec<Spec> = subjects.into_iter().zip(0..).map(spec).collect();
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
        specs: &[Spec],
        stop: &'a AtomicBool,
    ) -> Result<Self, Box<dyn Error>> {
        let mut poll = Poll::new().map_err(machine("create an epoll instance"))?;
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

    /// Waits for exactly one message for each index in `0..count`. `number` maps a message's device
    /// and subject to its index, or to `None` if the message is unexpected. The messages must have
    /// been published by a `Fleet`.
    pub(crate) fn expect(
        &mut self,
        count: usize,
        number: impl Fn(usize, &str) -> Option<usize>,
    ) -> Result<(), Box<dyn Error>> {
        let mut has_come = vec![false; count];
        let mut missing = count;
        let mut wrong = None;
        let mut progress = Instant::now();
        while missing > 0 {
            let before = missing;
            self.turn(TICK, &mut |device, message| {
                let found = subject_of::<W>(message).and_then(|subject| number(device, subject));
                match found.and_then(|number| has_come.get_mut(number)) {
                    Some(has_come) if !*has_come => (*has_come, missing) = (true, missing - 1),
                    _ => wrong = Some(String::from_utf8_lossy(message.subject).into_owned()),
                }
            })?;
            if let Some(topic) = wrong {
                return Err(
                    format!("a message to {topic} is unexpected, repeated or damaged").into(),
                );
            }
            if missing < before {
                progress = Instant::now();
            } else if progress.elapsed() > PATIENCE {
                return Err(format!("{missing} of {count} messages have not arrived").into());
            }
        }
        Ok(())
    }

    /// Waits up to `wait` for readable connections, and drains them.
    pub(crate) fn turn(&mut self, wait: Duration, each: Each<'_>) -> Result<(), Box<dyn Error>> {
        if self.stop.load(Relaxed) {
            return Err(INTERRUPTED.into());
        }
        match self.poll.poll(&mut self.events, Some(wait)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            other => other.map_err(machine("wait for events"))?,
        }
        for event in &self.events {
            let device = event.token().0;
            let connection = &mut self.connections[device];
            connection.is_readable |= event.is_readable() || event.is_read_closed();
            connection.is_ending |= event.is_read_closed();
            let mut listener = Device {
                number: device,
                each,
                acknowledged: &mut self.acknowledged,
            };
            while connection.is_readable {
                let buffer = &mut self.buffer;
                let counters = &mut self.counters;
                connection.receive(buffer, &self.clock, counters, &mut listener)?;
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
    let is_whole = message.payload.len() == PAYLOAD_BYTES;
    (is_whole && W::native_subject(subject.into()) == message.subject).then_some(subject)
}

struct Device<'a> {
    number: usize,
    each: Each<'a>,
    acknowledged: &'a mut u64,
}

impl<W> Listener<W> for Device<'_> {
    fn message(
        &mut self,
        message: &Message<'_>,
        _now_ns: u64,
        _counters: &mut Counters,
        _wire: &W,
        _out: &mut Vec<u8>,
    ) {
        (self.each)(self.number, message);
    }

    fn acknowledged(&mut self, count: u64, _counters: &mut Counters) {
        *self.acknowledged += count;
    }
}

const INTERRUPTED: &str = "interrupted";
const BUFFER_BYTES: usize = 256 << 10;
const PAYLOAD_BYTES: usize = 128;
/// Maximum number of unacknowledged publishes in `publish_all`.
const WINDOW: u64 = 256;
const TICK: Duration = Duration::from_millis(50);
/// If nothing progresses for this long, the server is considered to have failed.
const PATIENCE: Duration = Duration::from_secs(60);
