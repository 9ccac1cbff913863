//! Schedules outbound route connections: which address to dial next, and when. *Control path.*
//!
//! A target is an address at which a server is expected. Two servers are connected by several links
//! (route connections), one per *slot*: a position in the route pool, or a pinned account. A target
//! is dialled while its server is missing a link. Each dial creates one link, whose slot is chosen
//! once the server has identified itself.
//!
//! Invariants
//! - At most one dial per server is in flight, so wrong credentials cost one connection rather than
//!   one per slot.
//! - A configured target is retried forever. Other targets are eventually dropped, and their number
//!   is limited.

use super::link::RouteSlot;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::{Level, Record};
use trunkline_base::rng::Rng;
use trunkline_configuration::config::cluster::{Cluster, Login, RouteUrl};
use trunkline_protocols::protocol::route::greeting::GossipMode;

/// Maximum number of targets that are learnt from other servers rather than configured.
pub(super) const LEARNT_MAX: usize = 1024;
/// Maximum number of dials in flight.
const DIALS_MAX: usize = 16;
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Maximum backoff for a configured target, as in nats-server.
const CONFIGURED_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum backoff for a learnt target during [`EARLY_PERIOD`].
const EARLY_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How long after its first failure a learnt target is still retried quickly.
const EARLY_PERIOD: Duration = Duration::from_secs(60);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Minimum delay for any target after a rejection.
const REJECTED_DELAY_MIN: Duration = Duration::from_secs(5);
/// Minimum interval between two errors that are logged for a target.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a failing learnt target is retried, unless `connect_retries` sets a count.
pub(super) const LEARNT_RETRY_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a server that has never responded may be unreachable before that is logged as an error.
/// The servers of a cluster do not start at the same moment.
pub(super) const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// How long dials to a known server may fail before that is logged as an error. When two servers
/// dial each other at the same time, one of them closes the duplicate connection.
const CROSSED_DIAL_GRACE: Duration = Duration::from_secs(1);
/// How long to wait for a server that dialled in to open its remaining links, before dialling them
/// from here.
pub(super) const INBOUND_LINKS_GRACE: Duration = Duration::from_secs(2);

/// Identifies a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DialId(u64);

/// A connection to open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dial {
    pub id: DialId,
    pub url: RouteUrl,
    /// The address at which the server was last reached. If `None`, the host is resolved.
    pub address: Option<SocketAddr>,
}

/// Why a dial did not produce a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DialFailure {
    /// The address is this server's own.
    SelfConnect,
    /// A different server now has the address.
    WrongServer,
    /// The server already has all its links, or has itself opened the link for this slot.
    NotNeeded,
    /// One of the two servers rejected the other.
    Rejected(String),
    Failed(String),
}

/// How this server has learnt of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetOrigin {
    Configured,
    Gossip(GossipMode),
    /// The other server has dialled this server.
    Inbound,
}

/// Whether a server has none, some or all of its links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Connectivity {
    None,
    Partial,
    Full,
}

#[derive(Debug)]
pub(super) struct Target {
    pub(super) id: DialId,
    pub(super) url: RouteUrl,
    pub(super) origin: TargetOrigin,
    /// The ID of the expected server, or of the one that last responded.
    pub(super) server_id: Option<String>,
    pub(super) address: Option<SocketAddr>,
    pub(super) state: State,
    failures: Option<Failures>,
    /// The most recent failure.
    pub(super) last_failure: Option<DialFailure>,
    /// Whether the last dial reached this server itself.
    pub(super) is_self: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    Idle,
    Due(MonoTime),
    /// In flight, with the slot that the dial requested, once it has chosen one.
    Dialling(Option<RouteSlot>),
}

/// A run of consecutive failures.
#[derive(Clone, Copy, Debug)]
struct Failures {
    count: u32,
    since: MonoTime,
    logged_at: Option<MonoTime>,
    delay: Duration,
}

#[derive(Debug)]
pub(super) struct Dials {
    pub(super) targets: Vec<Target>,
    next_id: u64,
    rng: Rng,
}

impl Dials {
    pub(super) fn new(seed: u64) -> Dials {
        Dials {
            targets: Vec::new(),
            next_id: 0,
            rng: Rng::from_seed(seed),
        }
    }

    /// Adds a configured target unless it exists. A target that is backing off is dialled at once.
    pub(super) fn configure(&mut self, url: &RouteUrl, now: MonoTime) {
        let mut targets = self.targets.iter_mut();
        match targets.find(|target| target.is_configured() && target.url == *url) {
            Some(target) if matches!(target.state, State::Due(_)) => target.state = State::Due(now),
            Some(_) => {}
            None => self.add(url.clone(), TargetOrigin::Configured, None, State::Due(now)),
        }
    }

    /// Records a server's address. Gossip implies that the server is alive, so it is dialled at
    /// once.
    pub(super) fn learn(
        &mut self,
        server: &str,
        url: RouteUrl,
        origin: TargetOrigin,
        now: MonoTime,
    ) {
        let state = match origin {
            TargetOrigin::Inbound => State::Idle,
            TargetOrigin::Configured | TargetOrigin::Gossip(_) => State::Due(now),
        };

        let existing = self.targets.iter_mut().find(|target| {
            target.is_for(server) || target.is_configured() && has_same_address(&target.url, &url)
        });
        if let Some(target) = existing {
            if matches!((&target.state, &state), (State::Due(_), State::Due(_))) {
                target.state = state;
            }
        } else if self.learnt().count() < LEARNT_MAX {
            self.add(url, origin, Some(server.to_owned()), state);
        }
    }

    /// Replaces the login of the learnt targets. Those that are backing off are dialled at once.
    pub(super) fn set_login(&mut self, login: Option<&Login>, now: MonoTime) {
        for target in self
            .targets
            .iter_mut()
            .filter(|target| !target.is_configured())
        {
            target.url.login = login.cloned();
            if target.failures.is_some() && matches!(target.state, State::Due(_)) {
                target.state = State::Due(now);
            }
        }
    }

    fn add(
        &mut self,
        url: RouteUrl,
        origin: TargetOrigin,
        server_id: Option<String>,
        state: State,
    ) {
        self.next_id += 1;
        self.targets.push(Target {
            id: DialId(self.next_id),
            url,
            origin,
            server_id,
            address: None,
            state,
            failures: None,
            last_failure: None,
            is_self: false,
        });
    }

    pub(super) fn configured(&self) -> impl Iterator<Item = &Target> {
        self.targets.iter().filter(|target| target.is_configured())
    }

    fn learnt(&self) -> impl Iterator<Item = &Target> {
        self.targets.iter().filter(|target| !target.is_configured())
    }

    pub(super) fn get_mut(&mut self, id: DialId) -> Option<&mut Target> {
        self.targets.iter_mut().find(|target| target.id == id)
    }

    pub(super) fn is_configured(&self, server: &str) -> bool {
        self.configured().any(|target| target.is_for(server))
    }

    /// The dial in flight that has requested `slot` from `server`.
    pub(super) fn find_requesting(
        &mut self,
        server: &str,
        slot: &RouteSlot,
    ) -> Option<&mut Target> {
        self.targets.iter_mut().find(|target| {
            target.is_for(server)
                && matches!(&target.state, State::Dialling(Some(requested)) if requested == slot)
        })
    }

    /// Removes a server's learnt targets whose origin satisfies `should_remove`.
    pub(super) fn remove_learnt(
        &mut self,
        server: &str,
        should_remove: impl Fn(TargetOrigin) -> bool,
    ) {
        self.targets.retain(|target| {
            target.is_configured() || !target.is_for(server) || !should_remove(target.origin)
        });
    }

    /// Schedules a dial for each target whose server is missing a link, and cancels the others.
    pub(super) fn schedule(
        &mut self,
        connectivity_of: impl Fn(&str) -> Connectivity,
        now: MonoTime,
    ) {
        for target in &mut self.targets {
            let connectivity = target.server_id.as_deref().map(&connectivity_of);
            match (&target.state, connectivity) {
                (State::Due(_), Some(Connectivity::Full)) => {
                    target.state = State::Idle;
                    target.failures = None;
                }
                (State::Idle, Some(Connectivity::Partial))
                    if target.origin == TargetOrigin::Inbound =>
                {
                    target.state = State::Due(now.after(INBOUND_LINKS_GRACE));
                }
                (State::Idle, Some(Connectivity::Partial | Connectivity::None)) => {
                    let delay = random_between(&mut self.rng, Duration::ZERO, BACKOFF_MIN);
                    target.state = State::Due(now.after(delay));
                }
                _ => {}
            }

            if connectivity == Some(Connectivity::None) {
                target.address = None;
            }
        }
    }

    /// The due time and the index of the first target that is eligible to be dialled.
    fn first_eligible(&self) -> Option<(MonoTime, usize)> {
        let dialling: Vec<&Target> = self
            .targets
            .iter()
            .filter(|target| matches!(target.state, State::Dialling(_)))
            .collect();
        if dialling.len() >= DIALS_MAX {
            return None;
        }

        let is_busy = |server| dialling.iter().any(|other| other.is_for(server));
        let targets = self.targets.iter().enumerate();
        targets
            .filter_map(|(index, target)| match target.state {
                State::Due(at) if !target.server_id.as_deref().is_some_and(is_busy) => {
                    Some((at, index))
                }
                _ => None,
            })
            .min()
    }

    pub(super) fn next_deadline(&self) -> Option<MonoTime> {
        self.first_eligible().map(|(at, _)| at)
    }

    /// Starts the most overdue dial.
    pub(super) fn start_next(&mut self, now: MonoTime) -> Option<Dial> {
        let (_, index) = self.first_eligible().filter(|(at, _)| *at <= now)?;
        let target = &mut self.targets[index];
        target.state = State::Dialling(None);
        Some(Dial {
            id: target.id,
            url: target.url.clone(),
            address: target.address,
        })
    }

    /// Records a successful dial. The dial for the server's next link is due at once.
    pub(super) fn record_success(&mut self, id: DialId, address: SocketAddr, now: MonoTime) {
        if let Some(target) = self.get_mut(id) {
            target.address = Some(address);
            target.failures = None;
            target.state = State::Due(now);
        }
    }

    /// Records a failed dial and schedules the retry. Returns a log record.
    pub(super) fn record_failure(
        &mut self,
        id: DialId,
        failure: &DialFailure,
        options: &Cluster,
        now: MonoTime,
    ) -> Option<Record> {
        let index = self.targets.iter().position(|target| target.id == id)?;
        let target = &mut self.targets[index];
        let is_configured = target.is_configured();
        target.is_self = *failure == DialFailure::SelfConnect;

        // Only rejections and errors count as failures, and are logged.
        let reason = match failure {
            DialFailure::Rejected(reason) | DialFailure::Failed(reason) => reason,
            DialFailure::SelfConnect | DialFailure::WrongServer if !is_configured => {
                self.targets.remove(index);
                return None;
            }
            DialFailure::SelfConnect => {
                target.server_id = None;
                target.failures = None;
                // A host name may resolve to further addresses later.
                target.state = match target.url.host.parse::<IpAddr>() {
                    Ok(_) => State::Idle,
                    Err(_) => State::Due(now.after(BACKOFF_MAX)),
                };
                return None;
            }
            DialFailure::NotNeeded | DialFailure::WrongServer => {
                target.state = State::Idle;
                return None;
            }
        };
        target.last_failure = Some(failure.clone());
        let failures = target.failures.get_or_insert(Failures {
            count: 0,
            since: now,
            logged_at: None,
            delay: BACKOFF_MIN,
        });
        failures.count = failures.count.saturating_add(1);
        let failing_for = now.since(failures.since);

        // Schedule the retry.
        let backoff_max = backoff_max_for(target.origin, failing_for, options);
        // Decorrelated jitter, so that servers that failed together do not retry together.
        failures.delay =
            random_between(&mut self.rng, BACKOFF_MIN, failures.delay * 3).min(backoff_max);
        let is_rejected = matches!(failure, DialFailure::Rejected(_));
        let mut delay = failures.delay;
        if is_rejected {
            delay = delay.max(REJECTED_DELAY_MIN);
        }
        target.state = State::Due(now.after(delay));

        // Log an error at most once per interval.
        let grace = match target.server_id {
            Some(_) => CROSSED_DIAL_GRACE,
            None => STARTUP_GRACE,
        };
        let is_error = is_rejected || is_configured && failing_for >= grace;
        let logged_at = failures.logged_at;
        let mut level = Level::Debug;
        if is_error && logged_at.is_none_or(|at| now.since(at) >= LOG_INTERVAL) {
            failures.logged_at = Some(now);
            level = Level::Error;
        }
        let count = failures.count;
        let url = &target.url;
        let text = format!("Error trying to connect to route {url} (attempt {count}): {reason}");

        if !is_configured && should_give_up(count, failing_for, options) {
            self.targets.remove(index);
        }
        Some(Record::new(level, text))
    }
}

impl Target {
    pub(super) fn is_configured(&self) -> bool {
        self.origin == TargetOrigin::Configured
    }

    pub(super) fn is_for(&self, server: &str) -> bool {
        self.server_id.as_deref() == Some(server)
    }

    /// Whether the target has yet to lead to a fully linked server.
    pub(super) fn is_pending(&self) -> bool {
        self.state != State::Idle && !self.is_self
    }

    /// Whether the last dial failed.
    pub(super) fn is_failing(&self) -> bool {
        self.failures.is_some()
    }
}

/// The maximum backoff of a target whose dials have been failing for `failing_for`.
fn backoff_max_for(origin: TargetOrigin, failing_for: Duration, options: &Cluster) -> Duration {
    match origin {
        TargetOrigin::Configured if options.connect_backoff => BACKOFF_MAX,
        TargetOrigin::Configured => CONFIGURED_BACKOFF_MAX,
        TargetOrigin::Gossip(_) | TargetOrigin::Inbound if failing_for < EARLY_PERIOD => {
            EARLY_BACKOFF_MAX
        }
        TargetOrigin::Gossip(_) | TargetOrigin::Inbound => BACKOFF_MAX,
    }
}

/// Whether a learnt target is dropped after `failure_count` consecutive failures.
fn should_give_up(failure_count: u32, failing_for: Duration, options: &Cluster) -> bool {
    match options.connect_retries {
        0 => failing_for >= LEARNT_RETRY_TIMEOUT,
        retries => failure_count > retries,
    }
}

/// Whether two URLs have the same host and port.
pub(super) fn has_same_address(left: &RouteUrl, right: &RouteUrl) -> bool {
    left.host == right.host && left.port == right.port
}

/// A random duration between `min` and `max`, in whole milliseconds.
pub(super) fn random_between(rng: &mut Rng, min: Duration, max: Duration) -> Duration {
    let span = u32::try_from(max.saturating_sub(min).as_millis()).unwrap_or(u32::MAX);
    min + Duration::from_millis(u64::from(rng.below(span.max(1))))
}

pub(super) fn shuffle<T>(items: &mut [T], rng: &mut Rng) {
    for (index, count) in (0..items.len()).zip(1..) {
        items.swap(index, rng.below(count) as usize);
    }
}
