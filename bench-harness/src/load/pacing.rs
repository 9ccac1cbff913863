//! Message pacing: the clock of a run, the send schedule for a rate, and a timer.
//!
//! - The schedule depends only on its start time and the rate. A slow server does not delay it, so
//!   the corrected latency is free of coordinated omission.
//! - Publishers take turns: message `m` is due at `start + m / rate`, and belongs to publisher `m`
//!   modulo their number.
//! - The epoll timeout has millisecond resolution, which would cause bursts. A timerfd has
//!   nanosecond resolution.

use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant, SystemTime};

/// A monotonic clock in nanoseconds. All threads of a run share one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    epoch: Instant,
    epoch_ns: u64,
}

impl Clock {
    /// Starts at 0.
    pub(crate) fn start() -> Clock {
        Clock {
            epoch: Instant::now(),
            epoch_ns: 0,
        }
    }

    /// Starts at the Unix time, so that two processes can compare their timestamps. Later steps of
    /// the system clock do not affect it.
    pub(super) fn start_at_unix_time() -> Clock {
        Clock {
            epoch_ns: unix_ns(SystemTime::now()),
            epoch: Instant::now(),
        }
    }

    #[inline]
    pub(crate) fn now_ns(&self) -> u64 {
        self.epoch_ns + duration_ns(self.epoch.elapsed())
    }
}

pub(super) fn unix_ns(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
    since_epoch.map_or(0, duration_ns)
}

#[inline]
pub(super) fn duration_ns(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The intended times of all publishers' messages in one phase.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Schedule {
    pub(super) start_ns: u64,
    pub(super) interval_ns: f64,
    pub(super) publishers: u32,
}

impl Schedule {
    pub(super) fn new(start_ns: u64, rate_per_s: f64, publishers: u32) -> Schedule {
        Schedule {
            start_ns,
            interval_ns: 1e9 / rate_per_s,
            publishers,
        }
    }

    /// Returns the scheduled time of a publisher's message. `ordinal` counts from 0.
    #[inline]
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "10^12 messages and a day in nanoseconds are exact to a nanosecond in a float"
    )]
    pub(super) fn intended_ns(&self, publisher: u32, ordinal: u64) -> u64 {
        let global_index = ordinal * u64::from(self.publishers) + u64::from(publisher);
        self.start_ns + (global_index as f64 * self.interval_ns) as u64
    }

    /// The number of a publisher's messages that are due before `time_ns`.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "as in `intended_ns`"
    )]
    pub(super) fn due_before(&self, publisher: u32, time_ns: u64) -> u64 {
        let elapsed_ns = time_ns.saturating_sub(self.start_ns);
        let total_due = (elapsed_ns as f64 / self.interval_ns).ceil() as u64;
        total_due
            .saturating_sub(publisher.into())
            .div_ceil(self.publishers.into())
    }
}

/// Iterates over the schedule of one thread's publishers in time order.
#[derive(Debug)]
pub(super) struct Pacer {
    schedule: Schedule,
    /// Publisher ids in ascending order, each with its index in the caller's list.
    publishers: Vec<(u32, usize)>,
    next_publisher: usize,
    /// The number of completed passes over `publishers`, which is also the ordinal of each one's
    /// next message.
    ordinal: u64,
}

impl Pacer {
    pub(super) fn new(schedule: Schedule, publishers: Vec<(u32, usize)>) -> Pacer {
        debug_assert!(publishers.is_sorted());
        Pacer {
            schedule,
            publishers,
            next_publisher: 0,
            ordinal: 0,
        }
    }

    /// When the next message is due. `None` without publishers.
    pub(super) fn next_ns(&self) -> Option<u64> {
        let (publisher, _) = self.publishers.get(self.next_publisher)?;
        Some(self.schedule.intended_ns(*publisher, self.ordinal))
    }

    /// Calls `on_due` with the index of the publisher, for every message that is due by now.
    pub(super) fn advance(&mut self, now_ns: u64, mut on_due: impl FnMut(usize)) {
        while self.next_ns().is_some_and(|next_ns| next_ns <= now_ns) {
            on_due(self.publishers[self.next_publisher].1);
            self.next_publisher += 1;
            if self.next_publisher == self.publishers.len() {
                self.next_publisher = 0;
                self.ordinal += 1;
            }
        }
    }
}

/// Wakes an epoll loop at a given time.
#[derive(Debug)]
pub(crate) struct Timer {
    fd: OwnedFd,
    armed_ns: Option<u64>,
}

impl Timer {
    pub(crate) fn new(registry: &Registry, token: Token) -> io::Result<Timer> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let fd = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        registry.register(&mut SourceFd(&fd.as_raw_fd()), token, Interest::READABLE)?;
        Ok(Timer { fd, armed_ns: None })
    }

    /// Wakes the loop at this time. Calling it again with the same time makes no system call.
    pub(crate) fn wake_at(&mut self, at_ns: u64, clock: &Clock) -> io::Result<()> {
        if self.armed_ns.replace(at_ns) == Some(at_ns) {
            return Ok(());
        }
        // Zero would disarm the timer.
        let wait = Duration::from_nanos(at_ns.saturating_sub(clock.now_ns()).max(1));
        let zero = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let value = Timespec {
            tv_sec: i64::try_from(wait.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: wait.subsec_nanos().into(),
        };
        let setting = Itimerspec {
            it_interval: zero,
            it_value: value,
        };
        // Arming the timer clears an earlier expiry, so the timerfd never has to be read.
        timerfd_settime(&self.fd, TimerfdTimerFlags::empty(), &setting)?;
        Ok(())
    }

    /// Must be called after the timer has woken the loop.
    pub(crate) fn on_expired(&mut self) {
        self.armed_ns = None;
    }
}

#[cfg(test)]
#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "small numbers of a test"
)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// All threads together send message `m` at `start + m / rate`, however publishers are
        /// assigned.
        #[test]
        fn threads_share_one_even_schedule(publishers in 1_u32..20, threads in 1_u32..5, rate in 1_000.0_f64..1e6) {
            let schedule = Schedule::new(500, rate, publishers);
            let until_ns = 500 + 50_000_000;
            let mut times = Vec::new();
            for thread in 0..threads {
                let own: Vec<_> = (thread..publishers).step_by(threads as usize).map(|p| (p, p as usize)).collect();
                let mut pacer = Pacer::new(schedule, own);
                let mut ordinals = vec![0; publishers as usize];
                // In two steps, as the loop of a thread would.
                for now_ns in [until_ns / 3, until_ns] {
                    pacer.advance(now_ns, |publisher| {
                        times.push(schedule.intended_ns(publisher as u32, ordinals[publisher]));
                        ordinals[publisher] += 1;
                    });
                }
            }
            times.sort_unstable();
            let expected: Vec<u64> = (0..)
                .map(|m| 500 + (f64::from(m) * 1e9 / rate) as u64)
                .take_while(|&time| time <= until_ns)
                .collect();
            prop_assert_eq!(times.len(), expected.len());
            for (found, intended) in times.iter().zip(&expected) {
                prop_assert!(found.abs_diff(*intended) <= 1);
            }
        }
    }

    #[test]
    fn the_messages_due_before_a_time_are_counted_for_each_publisher() {
        // Publisher 1 of 3 sends at 110, 140, 170 ns and so on.
        let schedule = Schedule::new(100, 1e8, 3);
        let on_due = [0, 110, 111, 140, 141].map(|time_ns| schedule.due_before(1, time_ns));
        assert_eq!(on_due, [0, 0, 1, 1, 2]);
    }

    #[test]
    fn a_thread_without_publishers_has_nothing_due() {
        let mut pacer = Pacer::new(Schedule::new(0, 10.0, 3), Vec::new());
        assert_eq!(pacer.next_ns(), None);
        pacer.advance(u64::MAX, |_| panic!("there is no publisher"));
    }
}
