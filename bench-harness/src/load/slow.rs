//! Slow subscribers, which get all messages of a load but read them at a limited rate.
//!
//! - They have a thread of their own, and are not part of the load's counts, latencies or verdict.
//!   A server may close them or drop their messages.
//! - They keep up during the warm-up. Otherwise the server might close them before the measurement.
//! - A close is queued behind the data in the socket buffers, which a slow subscriber may not reach
//!   for minutes. So after the measurement each reads the rest at full speed, and sends a flush to
//!   learn whether it is still connected.

use super::command::RunContext;
use super::connect::system_error;
use super::summary::traffic;
use super::{LoadError, SingleClient, random_tag};
use crate::record::{Fate, SlowSubscriber};
use crate::scenario::{ReadRate, Scenario, Slow, subjects};
use crate::wire::Wire;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The thread's sleep while no subscriber may read, or has anything to read.
const TICK: Duration = Duration::from_millis(1);
/// One read takes about this many seconds of the rate, so that the subscriber reads evenly.
const READ_S: f64 = 0.005;
const READ_BYTES_MIN: f64 = 256.0;
/// A subscriber makes up for at most this many seconds in which it did not read, such as while its
/// thread was preempted.
const CATCH_UP_S: f64 = 0.05;
/// After the measurement, the backlog counts as read once nothing has arrived for this long.
const QUIET: Duration = Duration::from_millis(50);

/// The handle to the thread. Dropping it ends the thread.
pub(super) struct SlowSubscribers {
    commands: Sender<Command>,
    thread: JoinHandle<Vec<SlowSubscriber>>,
}

enum Command {
    SlowDown,
    /// `sent` is the number of messages that each subscriber would have got at full speed.
    Finish {
        sent: u64,
    },
}

impl SlowSubscribers {
    /// Connects and subscribes. In a cluster they connect to the last server, which is one of those
    /// that the healthy subscribers use.
    pub(super) fn start<W: Wire>(
        context: &RunContext,
        slow: Slow,
    ) -> Result<SlowSubscribers, LoadError> {
        let scenario = &context.scenario;
        let server = context.target.peers.last().unwrap_or(&context.target);
        let patterns: Vec<String> = (0..subjects::classes(scenario))
            .flat_map(|class| context.names.patterns(class))
            .collect();
        let patterns = Arc::new(patterns);

        let mut readers = Vec::new();
        for number in 0..slow.subscribers {
            // MQTT uses the name as the client id, which must be unique on the server.
            let name = format!("slow-{}-{number}", random_tag());
            readers.push(Reader {
                client: SingleClient::<W>::connect(server, &name, Arc::clone(&patterns))?,
                received: 0,
                error: None,
                pace: None,
            });
        }

        let (commands, receiver) = mpsc::channel();
        let pace = Pace::new(slow.rate, scenario);
        let timeout = context.timeout;
        let thread = thread::Builder::new()
            .name("slow".to_owned())
            .spawn(move || run(readers, &receiver, pace, timeout))
            .map_err(system_error("start a thread"))?;
        Ok(SlowSubscribers { commands, thread })
    }

    pub(super) fn slow_down(&self) {
        // Sending fails only after a panic, which `finish` propagates.
        let _ = self.commands.send(Command::SlowDown);
    }

    /// Ends the subscribers. `sent` is the number of published messages, including the warm-up.
    pub(super) fn finish(self, sent: u64) -> Vec<SlowSubscriber> {
        let _ = self.commands.send(Command::Finish { sent });
        let results = self.thread.join();
        results.unwrap_or_else(|panic| resume_unwind(panic))
    }
}

fn run<W: Wire>(
    mut readers: Vec<Reader<W>>,
    commands: &Receiver<Command>,
    pace: Pace,
    timeout: Duration,
) -> Vec<SlowSubscriber> {
    let mut start = Instant::now();
    loop {
        let now_s = start.elapsed().as_secs_f64();
        let mut has_more = false;
        for reader in &mut readers {
            has_more |= reader.read_if_due(now_s);
        }

        let wait = if has_more { Duration::ZERO } else { TICK };
        match commands.recv_timeout(wait) {
            Ok(Command::SlowDown) => {
                start = Instant::now();
                for reader in &mut readers {
                    reader.pace = Some(pace);
                }
            }
            Ok(Command::Finish { sent }) => {
                return readers
                    .into_iter()
                    .map(|reader| reader.finish(now_s, sent, timeout))
                    .collect();
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Vec::new(),
        }
    }
}

struct Reader<W> {
    client: SingleClient<W>,
    /// All messages, including those before and after the measurement.
    received: u64,
    /// Why the connection ended.
    error: Option<LoadError>,
    /// `None` while the subscriber reads at full speed.
    pace: Option<Pace>,
}

impl<W: Wire> Reader<W> {
    /// Reads once if the rate allows it. Returns whether there is more to read.
    fn read_if_due(&mut self, now_s: f64) -> bool {
        let is_due = self.pace.as_mut().is_none_or(|pace| pace.is_due(now_s));
        if !is_due || self.error.is_some() {
            return false;
        }

        self.read(Duration::ZERO);
        self.client.is_readable()
    }

    /// Reads once, waiting at most `wait`. Returns whether the server has answered a flush.
    fn read(&mut self, wait: Duration) -> bool {
        let bytes_max = self.pace.map_or(usize::MAX, |pace| pace.read_bytes);
        let result = self.client.poll_up_to(bytes_max, wait, &mut |message| {
            self.received += 1;
            if let Some(pace) = &mut self.pace {
                pace.record(message.payload.len());
            }
        });

        match result {
            Ok(flushes) => flushes > 0,
            Err(error) => {
                self.error = Some(error);
                false
            }
        }
    }

    fn finish(mut self, measured_s: f64, sent: u64, timeout: Duration) -> SlowSubscriber {
        let read = match self.pace.take() {
            Some(pace) => traffic(pace.messages, pace.payload_bytes, measured_s),
            None => traffic(0, 0, 0.0),
        };

        let fate = self.read_backlog(timeout);
        let server_error = match self.error {
            Some(LoadError::ServerError { message, .. }) => Some(message),
            _ => None,
        };
        SlowSubscriber {
            read,
            missed: sent.saturating_sub(self.received),
            fate,
            server_error,
        }
    }

    /// Reads the backlog, and then checks the connection with a flush. An earlier write to a closed
    /// socket would reset the connection, and lose the server's error message.
    fn read_backlog(&mut self, timeout: Duration) -> Fate {
        let start = Instant::now();
        let mut last_message = start;
        let mut is_flushing = false;

        while self.error.is_none() {
            if start.elapsed() > timeout + QUIET {
                return Fate::Unknown;
            }
            if !is_flushing && last_message.elapsed() >= QUIET {
                self.client.flush();
                is_flushing = true;
            }

            let received_before = self.received;
            if self.read(TICK) {
                return Fate::Connected;
            }
            if self.received > received_before {
                last_message = Instant::now();
            }
        }
        Fate::Closed
    }
}

/// Limits a subscriber's rate, like an application that needs a fixed time per message or per byte.
/// Times are seconds since the start of the measurement.
#[derive(Debug, Clone, Copy)]
struct Pace {
    rate: ReadRate,
    read_bytes: usize,
    /// When the messages that were read so far have been handled.
    busy_until_s: f64,
    messages: u64,
    payload_bytes: u64,
}

impl Pace {
    fn new(rate: ReadRate, scenario: &Scenario) -> Pace {
        let bytes_per_s = match rate {
            ReadRate::BytesPerS(bytes) => bytes,
            ReadRate::MessagesPerS(messages) => messages * f64::from(scenario.size.min_bytes()),
        };
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "positive, and the client's buffer limits a read anyway"
        )]
        let read_bytes = (bytes_per_s * READ_S).max(READ_BYTES_MIN) as usize;

        Pace {
            rate,
            read_bytes,
            busy_until_s: 0.0,
            messages: 0,
            payload_bytes: 0,
        }
    }

    fn is_due(&mut self, now_s: f64) -> bool {
        self.busy_until_s = self.busy_until_s.max(now_s - CATCH_UP_S);
        self.busy_until_s <= now_s
    }

    fn record(&mut self, payload_bytes: usize) {
        self.messages += 1;
        self.payload_bytes += payload_bytes as u64;
        self.busy_until_s += match self.rate {
            ReadRate::BytesPerS(rate) => payload_bytes as f64 / rate,
            ReadRate::MessagesPerS(rate) => rate.recip(),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads messages of 100 bytes whenever the pace allows it, checking once per millisecond.
    fn read_during(pace: &mut Pace, milliseconds: std::ops::Range<u32>) {
        for millisecond in milliseconds {
            while pace.is_due(f64::from(millisecond) / 1000.0) {
                pace.record(100);
            }
        }
    }

    #[test]
    fn the_rate_counts_messages_or_payload_bytes() {
        for rate in [ReadRate::MessagesPerS(500.0), ReadRate::BytesPerS(50e3)] {
            let mut pace = Pace::new(rate, &Scenario::default());
            read_during(&mut pace, 0..2000);
            assert_eq!(pace.messages, 1000, "{rate:?}");
        }
    }

    #[test]
    fn an_idle_subscriber_saves_up_only_a_short_burst() {
        let mut pace = Pace::new(ReadRate::MessagesPerS(1000.0), &Scenario::default());
        read_during(&mut pace, 10_000..10_001);
        assert!((50..=51).contains(&pace.messages), "{pace:?}");
    }
}
