//! The pacing of a push consumer. Such a consumer sends to one subject, only while that subject has
//! a subscriber, and no faster than the client allows. *Hot path.*

use super::config::ConsumerConfig;
use super::delivery::ReplySubject;
use std::time::Duration;
use trunkline_base::clock::Now;

/// A push consumer's view of its subscriber.
#[derive(Debug)]
pub(super) struct Receiver {
    pub(super) subject: ReplySubject,
    /// Whether the subject has a subscriber, in the deliver group if there is one.
    pub(super) is_listening: bool,
    /// The heartbeat interval. Zero disables heartbeats.
    heartbeat: Duration,
    pub(super) next_heartbeat: Now,
    pub(super) window: Option<Window>,
    rate: Option<Rate>,
}

/// The flow control window, which limits the bytes in flight to the client.
///
/// When half of the window is used, the client is sent a flow control request. It responds once it
/// has processed everything before that request.
#[derive(Debug)]
pub(super) struct Window {
    bytes_max: u64,
    /// The bytes sent and not yet covered by a response.
    sent: u64,
    question: Option<FlowControlRequest>,
    next_number: u32,
    /// Whether the receiver is a mirror or source, which gets a heartbeat every second.
    is_of_feed: bool,
}

#[derive(Debug)]
struct FlowControlRequest {
    number: u32,
    /// The bytes that the response will cover.
    covers: u64,
    /// Whether a feed (a mirror or source) has left the request unanswered for a whole heartbeat
    /// interval. A larger window would then only fill up the link.
    is_overdue: bool,
}

/// A rate limit in bytes per second. After an idle period, the data for a period of length `burst`
/// may be sent at once.
#[derive(Debug)]
struct Rate {
    bytes_per_second: u64,
    burst: Duration,
    /// The time at which everything sent so far would have been sent at a steady rate.
    even: Now,
}

/// The window starts small and doubles with each response, as in nats-server.
const WINDOW_BYTES_FIRST: u64 = 2 << 20;
const WINDOW_BYTES_MAX: u64 = 32 << 20;

impl Receiver {
    /// `burst` is the size of the largest message, in bytes. The rate limit lets that much be sent
    /// at once.
    pub(super) fn new(config: &ConsumerConfig, burst: u64, now: Now) -> Receiver {
        let heartbeat = config.idle_heartbeat.duration();
        Receiver {
            subject: config.deliver_subject.as_bytes().into(),
            is_listening: false,
            heartbeat,
            next_heartbeat: after(now, heartbeat),
            window: config.flow_control.then_some(Window {
                bytes_max: WINDOW_BYTES_FIRST,
                sent: 0,
                question: None,
                next_number: 0,
                is_of_feed: !config.is_worker(),
            }),
            rate: Rate::new(config.rate_limit, burst, now),
        }
    }

    pub(super) fn set_rate(&mut self, bits_per_second: u64, burst: u64, now: Now) {
        self.rate = Rate::new(bits_per_second, burst, now);
    }

    /// Whether the receiver can accept a message now.
    pub(super) fn has_room(&self) -> bool {
        self.is_listening && self.window.as_ref().is_none_or(Window::is_open)
    }

    /// Returns the size at which a batch must end, because a flow control request is due or the
    /// window is full. Returns `None` with a rate limit, under which messages are sent one by one.
    pub(super) fn bytes_of_batch(&self) -> Option<u64> {
        let bytes = self
            .window
            .as_ref()
            .map_or(u64::MAX, Window::bytes_of_batch);
        self.rate.is_none().then_some(bytes)
    }

    /// Returns when a message of this size may be sent.
    pub(super) fn ready_at(&self, size: u64, now: Now) -> Now {
        self.rate
            .as_ref()
            .map_or(now, |rate| rate.ready_at(size, now))
    }

    /// Records that `size` bytes were sent. Returns the number of a new flow control request, if
    /// one is due.
    pub(super) fn sent(&mut self, size: u64, now: Now) -> Option<u32> {
        self.next_heartbeat = after(now, self.heartbeat);
        if let Some(rate) = &mut self.rate {
            rate.sent(size, now);
        }
        self.window.as_mut()?.sent(size)
    }

    /// Records that a heartbeat was sent.
    pub(super) fn beat(&mut self, now: Now) {
        self.next_heartbeat = after(now, self.heartbeat);
        if let Some(window) = &mut self.window
            && let Some(question) = &mut window.question
        {
            question.is_overdue = window.is_of_feed;
        }
    }
}

impl Window {
    fn is_open(&self) -> bool {
        self.sent <= self.bytes_max
    }

    fn bytes_of_batch(&self) -> u64 {
        let mark = match self.question {
            None => self.bytes_max / 2,
            Some(_) => self.bytes_max,
        };
        // The threshold must be exceeded, not just reached.
        mark.saturating_sub(self.sent) + 1
    }

    fn sent(&mut self, size: u64) -> Option<u32> {
        self.sent += size;
        (self.question.is_none() && self.sent > self.bytes_max / 2).then(|| self.ask())
    }

    /// Starts a flow control request that covers everything sent so far, and returns its number.
    pub(super) fn ask(&mut self) -> u32 {
        let number = self.next_number;
        self.next_number = number.wrapping_add(1);
        self.question = Some(FlowControlRequest {
            number,
            covers: self.sent,
            is_overdue: false,
        });
        number
    }

    /// Returns the number of the outstanding flow control request.
    pub(super) fn outstanding_request(&self) -> Option<u32> {
        self.question.as_ref().map(|question| question.number)
    }

    /// Handles a flow control response. Returns whether it matches the outstanding request.
    pub(super) fn answered(&mut self, number: u32) -> bool {
        let is_it = |question: &mut FlowControlRequest| question.number == number;
        let Some(question) = self.question.take_if(is_it) else {
            return false;
        };
        self.sent -= question.covers;
        if !question.is_overdue {
            self.bytes_max = (self.bytes_max * 2).min(WINDOW_BYTES_MAX);
        }
        true
    }
}

impl Rate {
    fn new(bits_per_second: u64, burst: u64, now: Now) -> Option<Rate> {
        let bytes_per_second = bits_per_second / 8;
        (bits_per_second > 0).then(|| Rate {
            bytes_per_second: bytes_per_second.max(1),
            burst: time_for(burst, bytes_per_second.max(1)),
            even: now,
        })
    }

    fn ready_at(&self, size: u64, now: Now) -> Now {
        // A message that is larger than the burst would never fit, so cap its cost at the burst.
        let own = time_for(size, self.bytes_per_second).min(self.burst);
        let behind = self.even.since(now) + own;
        now.after(behind.saturating_sub(self.burst))
    }

    fn sent(&mut self, size: u64, now: Now) {
        self.even = self
            .even
            .max(now)
            .after(time_for(size, self.bytes_per_second));
    }
}

/// Returns how long sending `bytes` takes at this rate.
fn time_for(bytes: u64, bytes_per_second: u64) -> Duration {
    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(bytes_per_second);
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// Returns the end of a period. A period of zero never ends.
fn after(now: Now, period: Duration) -> Now {
    if period.is_zero() {
        Now::NEVER
    } else {
        now.after(period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::Nanos;

    fn at(millis: u64) -> Now {
        Now::from_duration(Duration::from_millis(millis))
    }

    fn receiver(change: impl FnOnce(&mut ConsumerConfig)) -> Receiver {
        let mut config = ConsumerConfig {
            deliver_subject: "to".to_owned(),
            ..ConsumerConfig::default()
        };
        change(&mut config);
        let mut receiver = Receiver::new(&config, 1000, at(0));
        receiver.is_listening = true;
        receiver
    }

    #[test]
    fn a_full_window_waits_for_its_answer() {
        let mut receiver = receiver(|config| config.flow_control = true);
        assert_eq!(receiver.sent(WINDOW_BYTES_FIRST / 2, at(0)), None);
        assert_eq!(receiver.sent(1, at(0)), Some(0));
        assert_eq!(receiver.sent(WINDOW_BYTES_FIRST / 2 - 1, at(0)), None);
        assert!(receiver.has_room());
        assert_eq!(receiver.sent(1, at(0)), None);
        assert!(!receiver.has_room());
        let window = receiver.window.as_mut().expect("it has flow control");
        assert!(!window.answered(1));
        assert!(window.answered(0) && !window.answered(0));
        assert_eq!(
            (window.bytes_max, window.sent),
            (2 * WINDOW_BYTES_FIRST, WINDOW_BYTES_FIRST / 2)
        );
        for _ in 0..10 {
            let number = window.ask();
            assert!(window.answered(number));
        }
        assert_eq!((window.bytes_max, window.sent), (WINDOW_BYTES_MAX, 0));
    }

    #[test]
    fn a_rate_limit_spreads_what_exceeds_the_burst() {
        let mut receiver = receiver(|config| config.rate_limit = 8 * 1000);
        assert_eq!(receiver.ready_at(1000, at(0)), at(0));
        receiver.sent(1000, at(0));
        assert_eq!(receiver.ready_at(100, at(0)), at(100));
        assert_eq!(receiver.ready_at(100, at(50)), at(100));
        receiver.sent(100, at(100));
        assert_eq!(receiver.ready_at(100, at(100)), at(200));
        assert_eq!(receiver.ready_at(1000, at(5000)), at(5000));
    }

    #[test]
    fn heartbeats_follow_the_last_message() {
        let mut receiver = receiver(|config| config.idle_heartbeat = Nanos::from_millis(100));
        assert_eq!(receiver.next_heartbeat, at(100));
        receiver.sent(1, at(50));
        assert_eq!(receiver.next_heartbeat, at(150));
        receiver.beat(at(150));
        assert_eq!(receiver.next_heartbeat, at(250));
    }
}
