//! Decides what an idle shard does: spin, linger or sleep. *Between turns.*
//!
//! A sleep costs the shard two context switches, and costs the waking thread an inter-processor
//! interrupt. A spin occupies the core. The right choice depends on the traffic
//! (docs/decisions/0006):
//!
//! - **Spin** (busy-poll) if the next message nearly always arrives within the spin budget, as with
//!   a client that waits for each response. If messages arrive at random times, as from many
//!   independent clients, spinning would waste the core. The shard also does not spin while several
//!   request-response exchanges are active, because one wakeup then serves several of them. Waits
//!   for the disk are tracked separately, so a client that waits for each stream ack finds the
//!   shard awake.
//! - **Linger** if many messages arrive a few at a time and no client is waiting for a response.
//!   Lingering is a short sleep that single messages do not interrupt. Each turn then finds several
//!   messages, and no thread pays for waking the shard. The shard also lingers after a turn (one
//!   pass of its event loop) with few messages, unless they came from another shard that had
//!   already batched them. The lower the message rate, the shorter it lingers.
//! - **Sleep** otherwise, until an event arrives.

use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::ids::ConnectionId;
use trunkline_os::clock::Clock;
use trunkline_routing::lanes::InflowStats;

/// The number of arrivals that ends a linger early, because they are enough work for a turn.
pub(super) const LINGER_ARRIVALS: usize = 64;
/// A lingering shard's turns may use `1 / LINGER_SHARE` of a core. It lingers longer if they cost
/// more.
const LINGER_SHARE: u32 = 8;
/// The rate, in messages per second in and out, at which a shard lingers for the full `linger_us`.
/// Below it, the shard has time to spare, and lingers proportionally less.
const RATE_FULL: f64 = 750_000.0;
/// The minimum fraction of `linger_us`, however low the rate.
const LINGER_PART_MIN: f64 = 0.25;
/// The number of received bytes that count as one more message in the rate.
const MESSAGE_BYTES: u64 = 256;
/// Minimum number of messages, in and out, that a linger must be expected to batch: two publishes
/// and their deliveries. With fewer, it would only add delay.
const GATHERED_MIN: f64 = 4.0;
/// With more messages than this between two idle moments, or more received bytes than
/// `MAX_BATCHED_BYTES`, lingering gains little. Senders that fast would fill the sleeping shard's
/// incoming queues and socket buffers, and have to wait.
const GATHERED_MAX: u64 = 2048;
const GATHERED_BYTES_MAX: u64 = 256 * 1024;
/// How long a shard stops lingering after most lingers gathered nothing.
const HOLD_OFF: Duration = Duration::from_millis(50);
/// The shard lingers only if at most one in this many arrivals is part of a request-response
/// exchange.
const TALK_SHARE: u64 = 64;
/// The average number of messages per parcel (a batch from another shard) at which another shard is
/// considered to have batched them already.
const GATHERED_PARCEL: u64 = 4;
/// How often the shard decides whether to linger.
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// The approximate wakeup latency. It is a tenth of this on bare metal, and up to twice this in a
/// virtual machine.
const WAKING_TAKES: Duration = Duration::from_micros(30);
/// The factor by which a spin for the disk may exceed the usual budget. It covers an fsync on a
/// fast disk.
const DISK_SPIN_FACTOR: u32 = 6;
const ODDS_MAX: i8 = 16;
/// The score at which the shard spins.
const ODDS_GOOD: i8 = 8;
/// The score lost for a long idle period. A short period gains 1, so the score only holds if eight
/// in nine periods are short.
const LONG_PERIOD: i8 = 8;

/// How long a shard may spin and linger (`spin_us`, `linger_us`). Zero disables either.
#[derive(Clone, Copy, Debug)]
pub struct IdlePolicy {
    /// The maximum spin duration.
    pub spin: Duration,
    /// The longest delay that lingering may add to a message.
    pub linger: Duration,
}

/// One shard's statistics on its idle periods.
#[derive(Debug)]
pub(super) struct Idle {
    idle_policy: IdlePolicy,
    /// A score that rises with each idle period shorter than the spin budget, and falls faster with
    /// each longer one.
    odds: i8,
    /// The score for the first idle period after the shard has submitted file I/O.
    disk_odds: i8,
    awaits_disk: bool,
    lingers: bool,
    /// How long a linger lasts.
    period: Duration,
    /// Whether at most one request-response exchange was active recently.
    is_alone: bool,
    looked_at: Now,
    /// This thread's CPU time at the last decision.
    used: Duration,
    seen: Activity,
    /// The number of idle moments since the last decision. `empty_moments` counts those without a
    /// new message.
    moments: u64,
    empty_moments: u64,
    /// The message count at the last idle moment.
    messages: u64,
    holds_off_until: Now,
}

/// A shard's cumulative activity counters.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Activity {
    /// Messages received or delivered.
    pub(super) messages: u64,
    /// The number of receives that returned data. `bytes` is their total size.
    pub(super) arrivals: u64,
    pub(super) bytes: u64,
    /// The arrivals that followed a send on the same connection, so the client may have been
    /// waiting for that send.
    pub(super) talks: u64,
    /// The arrivals from a connection other than the previous two. In a request-response exchange,
    /// two connections alternate.
    strangers: u64,
    latest: [Option<ConnectionId>; 2],
    /// Messages received from other shards.
    pub(super) fed: InflowStats,
}

impl Activity {
    /// Records bytes received on a connection.
    #[inline]
    pub(super) fn heard(&mut self, id: ConnectionId, bytes: usize) {
        self.arrivals += 1;
        self.bytes += bytes as u64;
        let [last, other] = self.latest;
        if last != Some(id) && other != Some(id) {
            self.strangers += 1;
            self.latest = [Some(id), last];
        }
    }
}

impl Idle {
    pub(super) fn new(idle_policy: IdlePolicy) -> Idle {
        Idle {
            idle_policy,
            odds: ODDS_GOOD,
            disk_odds: 0,
            awaits_disk: false,
            lingers: false,
            period: idle_policy.linger,
            is_alone: true,
            looked_at: Now::ZERO,
            used: Duration::ZERO,
            seen: Activity::default(),
            moments: 0,
            empty_moments: 0,
            messages: 0,
            holds_off_until: Now::ZERO,
        }
    }

    /// Whether the shard currently lingers when idle.
    #[inline]
    pub(super) fn lingers(&self) -> bool {
        self.lingers
    }

    /// How long to linger in this idle moment, or `None` for not at all. `processor_time` reads
    /// this thread's CPU time.
    pub(super) fn linger(
        &mut self,
        now: Now,
        activity: Activity,
        processor_time: impl FnOnce() -> Duration,
    ) -> Option<Duration> {
        self.moments += 1;
        self.empty_moments += u64::from(activity.messages == self.messages);
        self.messages = activity.messages;
        let elapsed = now.since(self.looked_at);
        if elapsed >= LOOK_EVERY {
            self.look(now, elapsed, activity, processor_time);
        }
        self.lingers.then_some(self.period)
    }

    /// Decides whether to linger, and for how long, until the next decision.
    fn look(
        &mut self,
        now: Now,
        elapsed: Duration,
        activity: Activity,
        processor_time: impl FnOnce() -> Duration,
    ) {
        let seen = std::mem::replace(&mut self.seen, activity);
        let moments = std::mem::take(&mut self.moments);
        let empty_moments = std::mem::take(&mut self.empty_moments);
        self.looked_at = now;
        self.is_alone = activity.strangers == seen.strangers;

        let messages = activity.messages - seen.messages;
        let arrivals = activity.arrivals - seen.arrivals;
        let talks = activity.talks - seen.talks;
        let parcels = activity.fed.parcels - seen.fed.parcels;
        // All messages came from a single other shard.
        let is_fed_by_one = arrivals == 0 && activity.fed.changes == seen.fed.changes;
        if self.lingers && 2 * empty_moments > moments {
            // Messages arrive in bursts, and most lingers gathered nothing.
            self.holds_off_until = now.after(HOLD_OFF);
        }
        let bytes = activity.bytes - seen.bytes;
        let rate = (messages + bytes / MESSAGE_BYTES) as f64 / elapsed.as_secs_f64();
        let part = (rate / RATE_FULL).clamp(LINGER_PART_MIN, 1.0);
        let longest = self.idle_policy.linger.mul_f64(part);
        let gathered = messages as f64 * longest.div_duration_f64(elapsed);
        let lingered = self.lingers;
        self.lingers = gathered >= GATHERED_MIN
            && messages <= GATHERED_MAX * moments
            && bytes <= GATHERED_BYTES_MAX * moments
            && talks <= arrivals / TALK_SHARE
            && !(is_fed_by_one && messages >= GATHERED_PARCEL * parcels)
            && now >= self.holds_off_until;
        if self.lingers {
            let used = processor_time();
            if lingered {
                let moments = u32::try_from(moments).unwrap_or(u32::MAX);
                let turn = used.saturating_sub(self.used) / moments;
                self.period = LINGER_SHARE * turn;
            }
            self.period = self.period.min(longest);
            self.used = used;
        }
    }

    /// Records that the shard submitted file I/O, whose result will probably end the next idle
    /// period.
    pub(super) fn await_disk(&mut self) {
        self.awaits_disk = true;
    }

    fn spin_budget(&self) -> Duration {
        self.idle_policy.spin
            * if self.awaits_disk {
                DISK_SPIN_FACTOR
            } else {
                1
            }
    }

    /// The score that applies to the current idle period.
    fn odds(&mut self) -> &mut i8 {
        if self.awaits_disk {
            &mut self.disk_odds
        } else {
            &mut self.odds
        }
    }

    /// Spins until `has_work`, if that is likely to pay off. Returns whether work arrived, or
    /// `None` if it did not spin.
    pub(super) fn spin(&mut self, clock: Clock, has_work: impl FnMut() -> bool) -> Option<bool> {
        let is_promising = self.is_alone && *self.odds() >= ODDS_GOOD;
        if self.idle_policy.spin.is_zero() || !is_promising {
            return None;
        }
        let came = clock.spin(self.spin_budget(), has_work);
        self.note(came);
        // If no work arrived, the same idle period continues with a sleep.
        self.awaits_disk &= !came;
        Some(came)
    }

    /// Updates the score from a sleep's duration, which shows whether a spin would have sufficed.
    pub(super) fn slept(&mut self, asleep: Duration) {
        self.note(asleep < self.spin_budget() + WAKING_TAKES);
        self.awaits_disk = false;
    }

    fn note(&mut self, was_short: bool) {
        let odds = self.odds();
        *odds = if was_short {
            (*odds + 1).min(ODDS_MAX)
        } else {
            (*odds - LONG_PERIOD).max(0)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_base::ids::Slot;

    const BUDGET: Duration = Duration::from_micros(40);
    const POLICY: IdlePolicy = IdlePolicy {
        spin: BUDGET,
        linger: Duration::from_micros(200),
    };

    /// The number of spins in a hundred idle periods.
    fn spins(is_short: impl Fn(u32) -> bool) -> u32 {
        let mut idle = Idle::new(POLICY);
        let mut spins = 0;
        for round in 0..200 {
            spins += u32::from(round >= 100 && idle.odds >= ODDS_GOOD);
            idle.note(is_short(round));
        }
        spins
    }

    #[test]
    fn it_spins_if_idle_periods_are_regularly_short() {
        assert_eq!(spins(|_| true), 100);
    }

    #[test]
    fn it_spins_although_some_idle_periods_are_long() {
        assert!(spins(|round| round % 20 != 0) > 90);
    }

    #[test]
    fn it_does_not_spin_if_idle_periods_are_random() {
        assert_eq!(spins(|round| round % 3 != 0), 0);
        assert_eq!(spins(|_| false), 0);
    }

    #[test]
    fn it_spins_again_when_a_conversation_begins() {
        let mut idle = Idle::new(POLICY);
        for _ in 0..10 {
            idle.slept(BUDGET + WAKING_TAKES);
        }
        for _ in 0..ODDS_GOOD {
            assert!(idle.odds < ODDS_GOOD);
            idle.slept(BUDGET);
        }
        assert!(idle.odds >= ODDS_GOOD);
    }

    #[test]
    fn it_spins_for_the_next_publish_and_not_for_a_slow_disk() {
        let mut idle = Idle::new(POLICY);
        for _ in 0..20 {
            idle.await_disk();
            assert_eq!(idle.spin(Clock::start(), || true), None);
            idle.slept(10 * BUDGET);
            assert_eq!(idle.spin(Clock::start(), || true), Some(true));
        }
    }

    #[test]
    fn without_a_budget_it_never_spins() {
        let mut idle = Idle::new(IdlePolicy {
            spin: Duration::ZERO,
            ..POLICY
        });
        let spun = idle.spin(Clock::start(), || unreachable!("it must not look"));
        assert_eq!(spun, None);
    }

    /// The linger decision at time `at`, for a thread that has a core to itself.
    fn linger(idle: &mut Idle, at: Duration, activity: Activity) -> Option<Duration> {
        idle.linger(Now::ZERO.after(at), activity, || at)
    }

    /// Whether the shard lingers after this activity in one millisecond with `moments` idle
    /// moments.
    fn lingers_after(idle_policy: IdlePolicy, moments: u64, activity: Activity) -> bool {
        let mut idle = Idle::new(idle_policy);
        for _ in 1..moments {
            assert_eq!(linger(&mut idle, Duration::ZERO, Activity::default()), None);
        }
        linger(&mut idle, LOOK_EVERY, activity).is_some()
    }

    fn activity(messages: u64, arrivals: u64, talks: u64) -> Activity {
        Activity {
            messages,
            arrivals,
            talks,
            ..Activity::default()
        }
    }

    fn fed(messages: u64, parcels: u64, changes: u64) -> Activity {
        Activity {
            messages,
            fed: InflowStats { parcels, changes },
            ..Activity::default()
        }
    }

    #[test]
    fn it_lingers_in_streams_without_answers() {
        assert!(lingers_after(POLICY, 80, activity(80, 80, 0)));
        assert!(
            lingers_after(POLICY, 10, activity(640, 640, 10)),
            "now and then a PING"
        );
    }

    #[test]
    fn it_does_not_gather_what_one_other_shard_has_gathered() {
        assert!(!lingers_after(POLICY, 100, fed(400, 100, 0)));
        assert!(lingers_after(POLICY, 100, fed(399, 100, 0)), "one by one");
        assert!(lingers_after(POLICY, 100, fed(400, 100, 1)), "from two");
    }

    #[test]
    fn it_lingers_for_a_time_that_its_turns_and_its_rate_are_worth() {
        let period_of = |turn: Duration, each: u64| {
            let mut idle = Idle::new(POLICY);
            let mut period = None;
            // Ten turns in each millisecond.
            for moment in 1..=20 {
                let now = Now::ZERO.after(LOOK_EVERY / 10 * moment);
                let moment_number = u64::from(moment);
                let stream = activity(each * moment_number, moment_number, 0);
                period = idle.linger(now, stream, || turn * moment);
            }
            period
        };
        let micros =
            |turn, each| period_of(Duration::from_micros(turn), each).map(|it| it.as_micros());
        assert_eq!(micros(3, 100), Some(24));
        assert_eq!(micros(30, 200), Some(200));
        assert_eq!(micros(30, 40), Some(106), "about half of the full rate");
        assert_eq!(micros(30, 10), Some(50), "never less than a quarter");
    }

    #[test]
    fn it_spins_for_a_single_conversation() {
        let id = |slot| ConnectionId {
            slot: Slot(slot),
            reuse: 0,
        };
        let spins = |connections: u32| {
            let mut idle = Idle::new(POLICY);
            let mut activity = Activity::default();
            for look in 1..=2 {
                (0..12).for_each(|arrival| activity.heard(id(arrival % connections), 1));
                linger(&mut idle, LOOK_EVERY * look, activity);
            }
            idle.spin(Clock::start(), || true).is_some()
        };
        assert!(spins(1));
        assert!(spins(2), "a question and its answer");
        assert!(!spins(3));
    }

    #[test]
    fn it_does_not_linger_for_few_messages_or_in_conversations() {
        assert!(!lingers_after(POLICY, 79, activity(79, 79, 0)));
        assert!(!lingers_after(POLICY, 640, activity(640, 640, 11)));
        assert!(!lingers_after(POLICY, 50, activity(100, 50, 50)));
    }

    #[test]
    fn it_does_not_linger_where_enough_comes_anyway() {
        assert!(lingers_after(POLICY, 10, activity(20_480, 640, 0)));
        assert!(!lingers_after(POLICY, 10, activity(20_481, 640, 0)));
        let of_size = |size: u64| Activity {
            bytes: 160 * size,
            ..activity(160, 160, 0)
        };
        assert!(lingers_after(POLICY, 10, of_size(16 * 1024)));
        assert!(!lingers_after(POLICY, 10, of_size(16 * 1024 + 1)));
    }

    /// The milliseconds spent lingering out of a hundred, if bursts of `heap` messages arrive at
    /// this interval. When not lingering, the shard sleeps until the next burst.
    fn lingers_among_heaps(heap: u64, every: Duration) -> u128 {
        let mut idle = Idle::new(IdlePolicy {
            linger: Duration::from_micros(50),
            ..POLICY
        });
        let mut elapsed = Duration::ZERO;
        let mut lingered = Duration::ZERO;
        while elapsed < LOOK_EVERY * 100 {
            let heaps = u64::try_from(elapsed.as_nanos() / every.as_nanos()).unwrap();
            let said = linger(&mut idle, elapsed, activity(heap * heaps, heaps, 0));
            lingered += said.unwrap_or_default();
            elapsed += said.unwrap_or(every);
        }
        lingered.as_nanos() / LOOK_EVERY.as_nanos()
    }

    #[test]
    fn it_lingers_only_where_most_sleeps_gather_something() {
        let of_linger = |part: f64| Duration::from_micros(50).mul_f64(part);
        assert!(lingers_among_heaps(30, of_linger(0.3)) >= 98);
        assert!(lingers_among_heaps(2000, of_linger(1.0)) >= 98);
        assert_eq!(lingers_among_heaps(2200, of_linger(1.0)), 0, "too fast");
        let heaps = lingers_among_heaps(1000, of_linger(3.0));
        assert!((1..=4).contains(&heaps), "{heaps}: tried, and given up");
    }

    #[test]
    fn without_a_linger_time_it_never_lingers() {
        let idle_policy = IdlePolicy {
            linger: Duration::ZERO,
            ..POLICY
        };
        assert!(!lingers_after(idle_policy, 40, activity(400, 400, 0)));
    }

    #[test]
    fn it_stops_lingering_when_a_stream_ends() {
        let mut idle = Idle::new(POLICY);
        let stream = activity(120, 120, 0);
        assert!(linger(&mut idle, LOOK_EVERY, stream).is_some());
        assert!(linger(&mut idle, LOOK_EVERY * 2, stream).is_none());
    }
}
