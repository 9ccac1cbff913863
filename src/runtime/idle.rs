//! Decides what an idle shard does: spin, linger or sleep. *Between turns.*
//!
//! A sleep costs the shard two context switches, and costs the waking thread an inter-processor
//! interrupt. A spin occupies the core. The right choice depends on the traffic
//! (docs/decisions/0006):
//!
//! - **Spin** (busy-poll) if the next message nearly always arrives within the spin budget, as with
//!   a client that waits for each response. If messages arrive at random times, as from many
//!   independent clients, spinning would waste the core. The shard also does not spin while several
//!   request-response exchanges are active, because one wakeup then serves several of them. Nor
//!   does it spin for one-way traffic, for which no client waits. Waits for the disk are tracked
//!   separately, so a client that publishes again right after each stream ack finds the shard
//!   awake.
//! - **Linger** if many messages arrive a few at a time and no client is waiting for a response.
//!   Lingering is a short sleep that single messages do not interrupt. Each turn then finds several
//!   messages, and no thread pays for waking the shard. The shard also lingers after a turn (one
//!   pass of its event loop) with few messages, unless they came from another shard that had
//!   already batched them. By default, a linger costs less time than the wakeups that it saves, and
//!   grows only at rates at which CPU time is scarce.
//! - **Sleep** otherwise, until an event arrives.

use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ConnectionId;
use trunkline_os::clock::Clock;
use trunkline_routing::lanes::InflowStats;

/// The number of arrivals that ends a linger early, because they are enough work for a turn.
pub(super) const LINGER_ARRIVALS: usize = 64;
/// A lingering shard's turns may use `1 / LINGER_SHARE` of a core. It lingers longer if they cost
/// more.
const LINGER_SHARE: u32 = 8;
/// The default linger. It is shorter than the wakeup of a halted core, so it adds little latency.
const SHORT_LINGER: Duration = Duration::from_micros(14);
/// Between these rates, in messages per second in and out, the default linger grows to
/// `LONG_LINGER`. With short turns, the shard would fall behind there.
const BUSY_RATE: f64 = 1_800_000.0;
const SATURATED_RATE: f64 = 2_800_000.0;
const LONG_LINGER: Duration = Duration::from_micros(400);
/// How long a high rate counts. Saturating clients pause for milliseconds to read, and a short
/// linger in each pause would gather nothing, and so start the cooldown.
const RATE_MEMORY: Duration = Duration::from_millis(20);
/// The rate at which a shard lingers for the whole of an explicit `linger_us`. Below it, the shard
/// has time to spare, and lingers proportionally less.
const FULL_LINGER_RATE: f64 = 750_000.0;
/// The minimum fraction of `linger_us`, however low the rate.
const MIN_LINGER_FRACTION: f64 = 0.25;
/// How long after a request or a reply an explicit `linger_us` is limited to `SHORT_LINGER`. The
/// shard cannot see a request while it lingers, so it expects another.
const EXCHANGE_MEMORY: Duration = Duration::from_millis(100);
/// The number of received bytes that count as one more message in the rate.
const MESSAGE_BYTES: u64 = 256;
/// Minimum number of messages, in and out, that a linger must be expected to batch: one publish
/// and its delivery. With fewer, it would only add delay.
const MIN_BATCHED_MESSAGES: f64 = 2.0;
/// With more messages than this between two idle moments, or more received bytes than
/// `MAX_BATCHED_BYTES`, lingering gains little. Senders that fast would fill the sleeping shard's
/// incoming queues and socket buffers, and have to wait.
const MAX_BATCHED_MESSAGES: u64 = 2048;
const MAX_BATCHED_BYTES: u64 = 256 * 1024;
/// How long a shard stops lingering after most lingers gathered nothing.
const LINGER_COOLDOWN: Duration = Duration::from_millis(50);
/// The shard lingers only if at most one in this many arrivals is part of a request-response
/// exchange.
const EXCHANGE_SHARE: u64 = 64;
/// The average number of messages per parcel (a batch from another shard) at which another shard is
/// considered to have batched them already.
const BATCHED_PARCEL_MESSAGES: u64 = 4;
/// How often the shard decides whether to linger.
const DECISION_INTERVAL: Duration = Duration::from_millis(1);

/// The approximate wakeup latency. It is a tenth of this on bare metal, and up to twice this in a
/// virtual machine.
const WAKEUP_LATENCY: Duration = Duration::from_micros(30);
/// The factor by which a spin for the disk may exceed the usual budget. It covers an fsync on a
/// fast disk.
const DISK_SPIN_FACTOR: u32 = 6;
const MAX_SCORE: i8 = 16;
/// The score at which the shard spins.
const SPIN_SCORE: i8 = 8;
/// The score lost for a long idle period. A short period gains 1, so the score only holds if eight
/// in nine periods are short.
const LONG_IDLE_PENALTY: i8 = 8;

/// How long a shard may spin and linger (`spin_us`, `linger_us`). Zero disables either.
#[derive(Clone, Copy, Debug)]
pub struct IdlePolicy {
    /// The maximum spin duration.
    pub spin: Duration,
    /// The longest delay that lingering may add to a message. `None` lets the load decide.
    pub linger: Option<Duration>,
}

impl IdlePolicy {
    /// The longest linger at this rate of messages per second, in and out.
    fn max_linger(self, rate: f64, expects_exchange: bool) -> Duration {
        let Some(linger) = self.linger else {
            let scarcity = ((rate - BUSY_RATE) / (SATURATED_RATE - BUSY_RATE)).clamp(0.0, 1.0);
            return LONG_LINGER.mul_f64(scarcity).max(SHORT_LINGER);
        };

        if expects_exchange {
            return linger.min(SHORT_LINGER);
        }
        linger.mul_f64((rate / FULL_LINGER_RATE).clamp(MIN_LINGER_FRACTION, 1.0))
    }
}

/// One shard's statistics on its idle periods.
#[derive(Debug)]
pub(super) struct IdleState {
    idle_policy: IdlePolicy,
    /// A score that rises with each idle period shorter than the spin budget, and falls faster with
    /// each longer one.
    score: i8,
    /// The score for the first idle period after the shard has submitted file I/O.
    disk_score: i8,
    awaits_disk: bool,
    /// Whether the last idle period without file I/O was short. A client that waits for each ack
    /// publishes again at once.
    is_client_prompt: bool,
    lingers: bool,
    /// How long a linger lasts.
    linger_time: Duration,
    /// Whether at most one request-response exchange was active recently.
    is_single_exchange: bool,
    /// Whether the shard's clients have recently sent messages, and hardly any waited for one.
    is_one_way: bool,
    expects_exchange_until: MonoTime,
    /// The highest recent rate, which decays within about `RATE_MEMORY`.
    peak_rate: f64,
    decided_at: MonoTime,
    /// This thread's CPU time at the last decision.
    last_cpu_time: Duration,
    last_activity: Activity,
    /// The number of idle moments since the last decision. `empty_idle_count` counts those without
    /// a new message.
    idle_count: u64,
    empty_idle_count: u64,
    /// The message count at the last idle moment.
    last_message_count: u64,
    cooldown_until: MonoTime,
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
    pub(super) exchanges: u64,
    /// The arrivals from a connection other than the previous two. In a request-response exchange,
    /// two connections alternate.
    peer_switches: u64,
    recent_peers: [Option<ConnectionId>; 2],
    /// Messages received from other shards.
    pub(super) inflow: InflowStats,
}

impl Activity {
    /// Records bytes received on a connection.
    #[inline]
    pub(super) fn record_received(&mut self, id: ConnectionId, bytes: usize) {
        self.arrivals += 1;
        self.bytes += bytes as u64;
        let [last, other] = self.recent_peers;
        if last != Some(id) && other != Some(id) {
            self.peer_switches += 1;
            self.recent_peers = [Some(id), last];
        }
    }
}

impl IdleState {
    pub(super) fn new(idle_policy: IdlePolicy) -> IdleState {
        IdleState {
            idle_policy,
            score: SPIN_SCORE,
            disk_score: 0,
            awaits_disk: false,
            is_client_prompt: true,
            lingers: false,
            linger_time: idle_policy.linger.unwrap_or(SHORT_LINGER),
            is_single_exchange: true,
            is_one_way: false,
            expects_exchange_until: MonoTime::ZERO,
            peak_rate: 0.0,
            decided_at: MonoTime::ZERO,
            last_cpu_time: Duration::ZERO,
            last_activity: Activity::default(),
            idle_count: 0,
            empty_idle_count: 0,
            last_message_count: 0,
            cooldown_until: MonoTime::ZERO,
        }
    }

    /// Whether the shard currently lingers when idle.
    #[inline]
    pub(super) fn lingers(&self) -> bool {
        self.lingers
    }

    /// Whether the last message arrived right after the shard had become idle.
    pub(super) fn is_client_prompt(&self) -> bool {
        self.is_client_prompt
    }

    /// How long to linger in this idle moment, or `None` for not at all. `cpu_time` reads
    /// this thread's CPU time.
    pub(super) fn linger(
        &mut self,
        now: MonoTime,
        activity: Activity,
        cpu_time: impl FnOnce() -> Duration,
    ) -> Option<Duration> {
        self.idle_count += 1;
        self.empty_idle_count += u64::from(activity.messages == self.last_message_count);
        self.last_message_count = activity.messages;
        let elapsed = now.since(self.decided_at);
        if elapsed >= DECISION_INTERVAL {
            self.decide(now, elapsed, activity, cpu_time);
        }
        self.lingers.then_some(self.linger_time)
    }

    /// Decides whether to linger, and for how long, until the next decision.
    fn decide(
        &mut self,
        now: MonoTime,
        elapsed: Duration,
        activity: Activity,
        cpu_time: impl FnOnce() -> Duration,
    ) {
        let last_activity = std::mem::replace(&mut self.last_activity, activity);
        let idle_count = std::mem::take(&mut self.idle_count);
        let empty_idle_count = std::mem::take(&mut self.empty_idle_count);
        self.decided_at = now;
        self.is_single_exchange = activity.peer_switches == last_activity.peer_switches;

        let messages = activity.messages - last_activity.messages;
        let arrivals = activity.arrivals - last_activity.arrivals;
        let exchanges = activity.exchanges - last_activity.exchanges;
        let parcels = activity.inflow.parcels - last_activity.inflow.parcels;
        // All messages came from a single other shard.
        let has_single_source =
            arrivals == 0 && activity.inflow.sender_changes == last_activity.inflow.sender_changes;
        if self.lingers && 2 * empty_idle_count > idle_count {
            // Messages arrive in bursts, and most lingers gathered nothing.
            self.cooldown_until = now.after(LINGER_COOLDOWN);
        }

        let has_waiting_clients = exchanges > arrivals / EXCHANGE_SHARE;
        self.is_one_way = arrivals > 0 && !has_waiting_clients;
        if exchanges > 0 {
            self.expects_exchange_until = now.after(EXCHANGE_MEMORY);
        }

        let bytes = activity.bytes - last_activity.bytes;
        let mut rate = (messages + bytes / MESSAGE_BYTES) as f64 / elapsed.as_secs_f64();
        if self.idle_policy.linger.is_none() {
            rate = rate.max(self.peak_rate * (1.0 - elapsed.div_duration_f64(RATE_MEMORY)));
            self.peak_rate = rate;
        }
        let expects_exchange = now < self.expects_exchange_until;
        let max_linger = self.idle_policy.max_linger(rate, expects_exchange);
        let expected_batch = messages as f64 * max_linger.div_duration_f64(elapsed);
        let was_lingering = self.lingers;
        self.lingers = expected_batch >= MIN_BATCHED_MESSAGES
            && messages <= MAX_BATCHED_MESSAGES * idle_count
            && bytes <= MAX_BATCHED_BYTES * idle_count
            && !has_waiting_clients
            && !(has_single_source && messages >= BATCHED_PARCEL_MESSAGES * parcels)
            && now >= self.cooldown_until;

        if self.lingers {
            let cpu_now = cpu_time();
            if was_lingering {
                let idle_count = u32::try_from(idle_count).unwrap_or(u32::MAX);
                let cpu_per_turn = cpu_now.saturating_sub(self.last_cpu_time) / idle_count;
                self.linger_time = LINGER_SHARE * cpu_per_turn;
            }
            self.linger_time = self.linger_time.min(max_linger);
            self.last_cpu_time = cpu_now;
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
    fn current_score(&mut self) -> &mut i8 {
        if self.awaits_disk {
            &mut self.disk_score
        } else {
            &mut self.score
        }
    }

    /// Spins until `has_work`, if that is likely to pay off. Returns whether work arrived, or
    /// `None` if it did not spin.
    pub(super) fn spin(&mut self, clock: Clock, has_work: impl FnMut() -> bool) -> Option<bool> {
        let is_client_waiting = !self.is_one_way && (!self.awaits_disk || self.is_client_prompt);
        let is_promising = self.is_single_exchange && *self.current_score() >= SPIN_SCORE;
        if self.idle_policy.spin.is_zero() || !is_client_waiting || !is_promising {
            return None;
        }

        let has_work_arrived = clock.spin(self.spin_budget(), has_work);
        self.is_client_prompt |= has_work_arrived;
        self.update_score(has_work_arrived);
        // If no work arrived, the same idle period continues with a sleep.
        self.awaits_disk &= !has_work_arrived;
        Some(has_work_arrived)
    }

    /// Updates the score from a sleep's duration, which shows whether a spin would have sufficed.
    pub(super) fn record_sleep(&mut self, duration: Duration) {
        self.update_score(duration < self.spin_budget() + WAKEUP_LATENCY);
        if !self.awaits_disk {
            self.is_client_prompt = duration < self.idle_policy.spin * DISK_SPIN_FACTOR;
        }
        self.awaits_disk = false;
    }

    fn update_score(&mut self, was_short: bool) {
        let score = self.current_score();
        *score = if was_short {
            (*score + 1).min(MAX_SCORE)
        } else {
            (*score - LONG_IDLE_PENALTY).max(0)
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
        linger: Some(Duration::from_micros(200)),
    };

    /// The number of spins in a hundred idle periods.
    fn spins(is_short: impl Fn(u32) -> bool) -> u32 {
        let mut idle = IdleState::new(POLICY);
        let mut spins = 0;
        for round in 0..200 {
            spins += u32::from(round >= 100 && idle.score >= SPIN_SCORE);
            idle.update_score(is_short(round));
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
        let mut idle = IdleState::new(POLICY);
        for _ in 0..10 {
            idle.record_sleep(BUDGET + WAKEUP_LATENCY);
        }
        for _ in 0..SPIN_SCORE {
            assert!(idle.score < SPIN_SCORE);
            idle.record_sleep(BUDGET);
        }
        assert!(idle.score >= SPIN_SCORE);
    }

    #[test]
    fn it_spins_for_the_next_publish_and_not_for_a_slow_disk() {
        let mut idle = IdleState::new(POLICY);
        for _ in 0..20 {
            idle.await_disk();
            assert_eq!(idle.spin(Clock::start(), || true), None);
            idle.record_sleep(10 * BUDGET);
            assert_eq!(idle.spin(Clock::start(), || true), Some(true));
        }
    }

    #[test]
    fn without_a_budget_it_never_spins() {
        let mut idle = IdleState::new(IdlePolicy {
            spin: Duration::ZERO,
            ..POLICY
        });
        let spun = idle.spin(Clock::start(), || unreachable!("it must not look"));
        assert_eq!(spun, None);
    }

    /// The linger decision at time `at`, for a thread that has a core to itself.
    fn linger(idle: &mut IdleState, at: Duration, activity: Activity) -> Option<Duration> {
        idle.linger(MonoTime::ZERO.after(at), activity, || at)
    }

    /// Whether the shard lingers after this activity in one millisecond with `idle_count` idle
    /// moments.
    fn lingers_after(idle_policy: IdlePolicy, idle_count: u64, activity: Activity) -> bool {
        let mut idle = IdleState::new(idle_policy);
        for _ in 1..idle_count {
            assert_eq!(linger(&mut idle, Duration::ZERO, Activity::default()), None);
        }
        linger(&mut idle, DECISION_INTERVAL, activity).is_some()
    }

    fn activity(messages: u64, arrivals: u64, exchanges: u64) -> Activity {
        Activity {
            messages,
            arrivals,
            exchanges,
            ..Activity::default()
        }
    }

    fn inflow(messages: u64, parcels: u64, sender_changes: u64) -> Activity {
        Activity {
            messages,
            inflow: InflowStats {
                parcels,
                sender_changes,
            },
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
        assert!(!lingers_after(POLICY, 100, inflow(400, 100, 0)));
        assert!(
            lingers_after(POLICY, 100, inflow(399, 100, 0)),
            "one by one"
        );
        assert!(lingers_after(POLICY, 100, inflow(400, 100, 1)), "from two");
    }

    #[test]
    fn it_lingers_for_a_time_that_its_turns_and_its_rate_are_worth() {
        let period_of = |turn: Duration, each: u64| {
            let mut idle = IdleState::new(POLICY);
            let mut linger_time = None;
            // Ten turns in each millisecond.
            for moment in 1..=20 {
                let now = MonoTime::ZERO.after(DECISION_INTERVAL / 10 * moment);
                let moment_number = u64::from(moment);
                let stream = activity(each * moment_number, moment_number, 0);
                linger_time = idle.linger(now, stream, || turn * moment);
            }
            linger_time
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
            generation: 0,
        };
        let spins = |connections: u32| {
            let mut idle = IdleState::new(POLICY);
            let mut activity = Activity::default();
            for look in 1..=2 {
                (0..12).for_each(|arrival| activity.record_received(id(arrival % connections), 1));
                activity.exchanges += 12;
                linger(&mut idle, DECISION_INTERVAL * look, activity);
            }
            idle.spin(Clock::start(), || true).is_some()
        };
        assert!(spins(1));
        assert!(spins(2), "a question and its answer");
        assert!(!spins(3));
    }

    #[test]
    fn it_does_not_spin_for_one_way_traffic() {
        let mut idle = IdleState::new(POLICY);
        linger(&mut idle, DECISION_INTERVAL, activity(30, 15, 0));
        assert_eq!(idle.spin(Clock::start(), || true), None);
    }

    #[test]
    fn it_spins_for_the_disk_only_if_the_client_publishes_again_at_once() {
        let spins_after = |pause: Duration| {
            let mut idle = IdleState::new(POLICY);
            for _ in 0..MAX_SCORE {
                idle.await_disk();
                idle.record_sleep(2 * BUDGET);
                idle.record_sleep(pause);
            }
            idle.await_disk();
            idle.spin(Clock::start(), || true).is_some()
        };
        assert!(spins_after(2 * BUDGET));
        assert!(!spins_after(20 * BUDGET));
    }

    #[test]
    fn a_pause_of_saturating_clients_does_not_shorten_the_linger() {
        let mut idle = IdleState::new(IdlePolicy {
            linger: None,
            ..POLICY
        });
        let millis = Duration::from_millis;
        linger(&mut idle, Duration::ZERO, Activity::default());
        linger(&mut idle, millis(1), activity(4000, 100, 0));

        // At this rate, a short linger would gather too little.
        assert!(linger(&mut idle, millis(2), activity(4100, 110, 0)).is_some());
        assert_eq!(linger(&mut idle, millis(30), activity(6900, 390, 0)), None);
    }

    #[test]
    fn by_default_it_lingers_long_only_where_it_would_fall_behind() {
        let idle_policy = IdlePolicy {
            linger: None,
            ..POLICY
        };
        let micros = |rate| idle_policy.max_linger(rate, false).as_micros();
        assert_eq!([4e4, 1.6e6, 2.3e6, 1e7].map(micros), [14, 14, 200, 400]);
    }

    #[test]
    fn a_rare_request_shortens_an_explicit_linger() {
        let mut idle = IdleState::new(POLICY);
        let mut linger_at = |millis: u32| {
            let messages = 1000 * u64::from(millis);
            let feed = activity(messages, messages, 1);
            linger(&mut idle, DECISION_INTERVAL * millis, feed)
        };
        assert!((1..=100).all(|millis| linger_at(millis) == Some(SHORT_LINGER)));
        assert_eq!(linger_at(101), POLICY.linger);
    }

    #[test]
    fn it_does_not_linger_for_few_messages_or_in_conversations() {
        assert!(!lingers_after(POLICY, 39, activity(39, 39, 0)));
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
        let mut idle = IdleState::new(IdlePolicy {
            linger: Some(Duration::from_micros(50)),
            ..POLICY
        });
        let mut elapsed = Duration::ZERO;
        let mut was_lingering = Duration::ZERO;
        while elapsed < DECISION_INTERVAL * 100 {
            let heaps = u64::try_from(elapsed.as_nanos() / every.as_nanos()).unwrap();
            let said = linger(&mut idle, elapsed, activity(heap * heaps, heaps, 0));
            was_lingering += said.unwrap_or_default();
            elapsed += said.unwrap_or(every);
        }
        was_lingering.as_nanos() / DECISION_INTERVAL.as_nanos()
    }

    #[test]
    fn it_lingers_only_where_most_sleeps_gather_something() {
        let of_linger = |fraction: f64| Duration::from_micros(50).mul_f64(fraction);
        assert!(lingers_among_heaps(30, of_linger(0.3)) >= 98);
        assert!(lingers_among_heaps(2000, of_linger(1.0)) >= 98);
        assert_eq!(lingers_among_heaps(2200, of_linger(1.0)), 0, "too fast");
        let heaps = lingers_among_heaps(1000, of_linger(3.0));
        assert!((1..=4).contains(&heaps), "{heaps}: tried, and given up");
    }

    #[test]
    fn without_a_linger_time_it_never_lingers() {
        let idle_policy = IdlePolicy {
            linger: Some(Duration::ZERO),
            ..POLICY
        };
        assert!(!lingers_after(idle_policy, 40, activity(400, 400, 0)));
    }

    #[test]
    fn it_stops_lingering_when_a_stream_ends() {
        let mut idle = IdleState::new(POLICY);
        let stream = activity(120, 120, 0);
        assert!(linger(&mut idle, DECISION_INTERVAL, stream).is_some());
        assert!(linger(&mut idle, DECISION_INTERVAL * 2, stream).is_none());
    }
}
