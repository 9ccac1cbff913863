//! The pacing of a push consumer. Such a consumer sends to one subject, only while that subject has
//! a subscriber, and no faster than the client allows. *Hot path.*

use super::config::ConsumerConfig;
use super::delivery::ReplySubject;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// A push consumer's view of its subscriber.
#[derive(Debug)]
pub(super) struct Receiver {
    pub(super) subject: ReplySubject,
    /// Whether the subject has a subscriber, in the deliver group if there is one.
    pub(super) is_listening: bool,
    /// The heartbeat interval. Zero disables heartbeats.
    heartbeat_interval: Duration,
    pub(super) next_heartbeat: MonoTime,
    pub(super) window: Option<FlowWindow>,
    rate: Option<RateLimiter>,
}

/// The flow control window, which limits the bytes in flight to the client.
///
/// When half of the window is used, the client is sent a flow control request. It responds once it
/// has processed everything before that request.
#[derive(Debug)]
pub(super) struct FlowWindow {
    bytes_max: u64,
    /// The bytes sent and not yet covered by a response.
    in_flight_bytes: u64,
    request: Option<FlowControlRequest>,
    next_number: u32,
    /// Whether the receiver is a mirror or source, which gets a heartbeat every second.
    is_feed: bool,
}

#[derive(Debug)]
struct FlowControlRequest {
    number: u32,
    /// The bytes that the response will cover.
    covered_bytes: u64,
    /// Whether a feed (a mirror or source) has left the request unanswered for a whole heartbeat
    /// interval. A larger window would then only fill up the link.
    is_overdue: bool,
}

/// A rate limit in bytes per second. After an idle period, the data for a period of length `burst`
/// may be sent at once.
#[derive(Debug)]
struct RateLimiter {
    bytes_per_second: u64,
    burst: Duration,
    /// The time at which everything sent so far would have been sent at a steady rate.
    steady_time: MonoTime,
}

/// The window starts small and doubles with each response, as in nats-server.
const INITIAL_WINDOW_BYTES: u64 = 2 << 20;
const WINDOW_BYTES_MAX: u64 = 32 << 20;

impl Receiver {
    /// `burst` is the size of the largest message, in bytes. The rate limit lets that much be sent
    /// at once.
    pub(super) fn new(config: &ConsumerConfig, burst: u64, now: MonoTime) -> Receiver {
        let heartbeat_interval = config.idle_heartbeat.duration();
        Receiver {
            subject: config.deliver_subject.as_bytes().into(),
            is_listening: false,
            heartbeat_interval,
            next_heartbeat: period_end(now, heartbeat_interval),
            window: config.flow_control.then_some(FlowWindow {
                bytes_max: INITIAL_WINDOW_BYTES,
                in_flight_bytes: 0,
                request: None,
                next_number: 0,
                is_feed: !config.serves_clients(),
            }),
            rate: RateLimiter::new(config.rate_limit, burst, now),
        }
    }

    pub(super) fn set_rate(&mut self, bits_per_second: u64, burst_bytes: u64, now: MonoTime) {
        self.rate = RateLimiter::new(bits_per_second, burst_bytes, now);
    }

    /// Whether the receiver can accept a message now.
    pub(super) fn has_capacity(&self) -> bool {
        self.is_listening && self.window.as_ref().is_none_or(FlowWindow::is_open)
    }

    /// Returns the size at which a batch must end, because a flow control request is due or the
    /// window is full. Returns `None` with a rate limit, under which messages are sent one by one.
    pub(super) fn max_batch_bytes(&self) -> Option<u64> {
        match (&self.rate, &self.window) {
            (Some(_), _) => None,
            (None, Some(window)) => Some(window.max_batch_bytes()),
            (None, None) => Some(u64::MAX),
        }
    }

    /// Returns when a message of this size may be sent.
    pub(super) fn ready_at(&self, size: u64, now: MonoTime) -> MonoTime {
        self.rate
            .as_ref()
            .map_or(now, |rate| rate.ready_at(size, now))
    }

    /// Records that `size` bytes were sent. Returns the number of a new flow control request, if
    /// one is due.
    pub(super) fn record_sent(&mut self, size: u64, now: MonoTime) -> Option<u32> {
        self.next_heartbeat = period_end(now, self.heartbeat_interval);
        if let Some(rate) = &mut self.rate {
            rate.record_sent(size, now);
        }
        self.window.as_mut()?.record_sent(size)
    }

    /// Records that a heartbeat was sent.
    pub(super) fn record_heartbeat(&mut self, now: MonoTime) {
        self.next_heartbeat = period_end(now, self.heartbeat_interval);
        if let Some(window) = &mut self.window
            && let Some(request) = &mut window.request
        {
            request.is_overdue = window.is_feed;
        }
    }
}

impl FlowWindow {
    fn is_open(&self) -> bool {
        self.in_flight_bytes <= self.bytes_max
    }

    fn max_batch_bytes(&self) -> u64 {
        let threshold = match self.request {
            None => self.bytes_max / 2,
            Some(_) => self.bytes_max,
        };
        // The threshold must be exceeded, not just reached.
        threshold.saturating_sub(self.in_flight_bytes) + 1
    }

    fn record_sent(&mut self, size: u64) -> Option<u32> {
        self.in_flight_bytes += size;
        let is_request_due = self.request.is_none() && self.in_flight_bytes > self.bytes_max / 2;
        is_request_due.then(|| self.start_request())
    }

    /// Starts a flow control request that covers everything sent so far, and returns its number.
    pub(super) fn start_request(&mut self) -> u32 {
        let number = self.next_number;
        self.next_number = number.wrapping_add(1);
        self.request = Some(FlowControlRequest {
            number,
            covered_bytes: self.in_flight_bytes,
            is_overdue: false,
        });
        number
    }

    /// Returns the number of the outstanding flow control request.
    pub(super) fn outstanding_request(&self) -> Option<u32> {
        self.request.as_ref().map(|request| request.number)
    }

    /// Handles a flow control response. Returns whether it matches the outstanding request.
    pub(super) fn handle_response(&mut self, number: u32) -> bool {
        let Some(request) = self.request.take_if(|request| request.number == number) else {
            return false;
        };

        self.in_flight_bytes -= request.covered_bytes;
        if !request.is_overdue {
            self.bytes_max = (self.bytes_max * 2).min(WINDOW_BYTES_MAX);
        }
        true
    }
}

impl RateLimiter {
    fn new(bits_per_second: u64, burst: u64, now: MonoTime) -> Option<RateLimiter> {
        let bytes_per_second = (bits_per_second / 8).max(1);
        (bits_per_second > 0).then(|| RateLimiter {
            bytes_per_second,
            burst: transfer_time(burst, bytes_per_second),
            steady_time: now,
        })
    }

    fn ready_at(&self, size: u64, now: MonoTime) -> MonoTime {
        // A message that is larger than the burst would never fit, so cap its cost at the burst.
        let send_time = transfer_time(size, self.bytes_per_second).min(self.burst);
        let backlog_time = self.steady_time.since(now) + send_time;
        now.after(backlog_time.saturating_sub(self.burst))
    }

    fn record_sent(&mut self, size: u64, now: MonoTime) {
        let send_time = transfer_time(size, self.bytes_per_second);
        self.steady_time = self.steady_time.max(now).after(send_time);
    }
}

/// Returns how long sending `bytes` takes at this rate.
fn transfer_time(bytes: u64, bytes_per_second: u64) -> Duration {
    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(bytes_per_second);
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// Returns the end of a period. A period of zero never ends.
fn period_end(now: MonoTime, period: Duration) -> MonoTime {
    if period.is_zero() {
        MonoTime::NEVER
    } else {
        now.after(period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::Nanos;

    fn at(millis: u64) -> MonoTime {
        MonoTime::from_duration(Duration::from_millis(millis))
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
        assert_eq!(receiver.record_sent(INITIAL_WINDOW_BYTES / 2, at(0)), None);
        assert_eq!(receiver.record_sent(1, at(0)), Some(0));
        assert_eq!(
            receiver.record_sent(INITIAL_WINDOW_BYTES / 2 - 1, at(0)),
            None
        );
        assert!(receiver.has_capacity());
        assert_eq!(receiver.record_sent(1, at(0)), None);
        assert!(!receiver.has_capacity());
        let window = receiver.window.as_mut().expect("it has flow control");
        assert!(!window.handle_response(1));
        assert!(window.handle_response(0) && !window.handle_response(0));
        assert_eq!(
            (window.bytes_max, window.in_flight_bytes),
            (2 * INITIAL_WINDOW_BYTES, INITIAL_WINDOW_BYTES / 2)
        );
        for _ in 0..10 {
            let number = window.start_request();
            assert!(window.handle_response(number));
        }
        assert_eq!(
            (window.bytes_max, window.in_flight_bytes),
            (WINDOW_BYTES_MAX, 0)
        );
    }

    #[test]
    fn a_rate_limit_spreads_what_exceeds_the_burst() {
        let mut receiver = receiver(|config| config.rate_limit = 8 * 1000);
        assert_eq!(receiver.ready_at(1000, at(0)), at(0));
        receiver.record_sent(1000, at(0));
        assert_eq!(receiver.ready_at(100, at(0)), at(100));
        assert_eq!(receiver.ready_at(100, at(50)), at(100));
        receiver.record_sent(100, at(100));
        assert_eq!(receiver.ready_at(100, at(100)), at(200));
        assert_eq!(receiver.ready_at(1000, at(5000)), at(5000));
    }

    #[test]
    fn heartbeats_follow_the_last_message() {
        let mut receiver = receiver(|config| config.idle_heartbeat = Nanos::from_millis(100));
        assert_eq!(receiver.next_heartbeat, at(100));
        receiver.record_sent(1, at(50));
        assert_eq!(receiver.next_heartbeat, at(150));
        receiver.record_heartbeat(at(150));
        assert_eq!(receiver.next_heartbeat, at(250));
    }
}
