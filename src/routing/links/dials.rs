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
use trunkline_base::clock::Now;
use trunkline_base::log::{Level, Record};
use trunkline_base::rng::Rng;
use trunkline_configuration::config::cluster::{Cluster, Login, RouteUrl};
use trunkline_protocols::protocol::route::greeting::GossipMode;

/// Maximum number of targets that are learnt from other servers rather than configured.
pub(super) const LEARNT_MAX: usize = 1024;
/// Maximum number of dials in flight.
const DIALS_MAX: usize = 16;
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Maximum backoff for a configured target, as in nats-server.
const PAUSE_CONFIGURED: Duration = Duration::from_secs(1);
/// Maximum backoff for learnt targets during their first minute of failures. It is also the minimum
/// delay for any target after a rejection.
const PAUSE_EARLY: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(30);
const MINUTE: Duration = Duration::from_secs(60);
/// How long a failing learnt target is retried, unless `connect_retries` sets a count.
pub(super) const LEARNT_FOR: Duration = Duration::from_secs(600);
/// How long a server that has never responded may be unreachable before that is logged as an error.
/// The servers of a cluster do not start at the same moment.
pub(super) const START_WITHIN: Duration = Duration::from_secs(10);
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
    Itself,
    /// A different server now has the address.
    Stranger,
    /// The server already has all its links, or has itself opened the link for this slot.
    NotNeeded,
    /// One of the two servers rejected the other.
    Refused(String),
    Broken(String),
}

/// How this server has learnt of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Configured,
    Gossip(GossipMode),
    /// The other server has dialled this server.
    Accepted,
}

/// Whether a server has none, some or all of its links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    None,
    Some,
    All,
}

#[derive(Debug)]
pub(super) struct Target {
    pub(super) id: DialId,
    pub(super) url: RouteUrl,
    pub(super) origin: Origin,
    /// The ID of the expected server, or of the one that last responded.
    pub(super) server: Option<String>,
    pub(super) address: Option<SocketAddr>,
    pub(super) state: State,
    failures: Option<Failures>,
    /// The most recent failure.
    pub(super) last_failure: Option<DialFailure>,
    /// Whether the last dial reached this server itself.
    pub(super) leads_here: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    Idle,
    Due(Now),
    /// In flight, with the slot that the dial requested, once it has chosen one.
    Dialling(Option<RouteSlot>),
}

/// A run of consecutive failures.
#[derive(Clone, Copy, Debug)]
struct Failures {
    count: u32,
    since: Now,
    logged_at: Option<Now>,
    pause: Duration,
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
    pub(super) fn configure(&mut self, url: &RouteUrl, now: Now) {
        let is_it = |one: &&mut Target| one.origin == Origin::Configured && one.url == *url;
        match self.targets.iter_mut().find(is_it) {
            Some(target) if matches!(target.state, State::Due(_)) => target.state = State::Due(now),
            Some(_) => {}
            None => self.add(url.clone(), Origin::Configured, None, State::Due(now)),
        }
    }

    /// Records a server's address. Gossip implies that the server is alive, so it is dialled at
    /// once.
    pub(super) fn learn(&mut self, server: &str, url: RouteUrl, origin: Origin, now: Now) {
        let state = match origin {
            Origin::Accepted => State::Idle,
            Origin::Configured | Origin::Gossip(_) => State::Due(now),
        };
        let is_it = |one: &&mut Target| {
            let has_address = (&one.url.host, one.url.port) == (&url.host, url.port);
            one.is_for(server) || one.origin == Origin::Configured && has_address
        };
        if let Some(target) = self.targets.iter_mut().find(is_it) {
            if matches!((&target.state, &state), (State::Due(_), State::Due(_))) {
                target.state = state;
            }
        } else if self.learnt().count() < LEARNT_MAX {
            self.add(url, origin, Some(server.to_owned()), state);
        }
    }

    /// Replaces the login of the learnt targets. Those that are backing off are dialled at once.
    pub(super) fn log_in_with(&mut self, login: Option<&Login>, now: Now) {
        let all = self.targets.iter_mut();
        for target in all.filter(|target| target.origin != Origin::Configured) {
            target.url.login = login.cloned();
            if target.failures.is_some() && matches!(target.state, State::Due(_)) {
                target.state = State::Due(now);
            }
        }
    }

    fn add(&mut self, url: RouteUrl, origin: Origin, server: Option<String>, state: State) {
        self.next_id += 1;
        self.targets.push(Target {
            id: DialId(self.next_id),
            url,
            origin,
            server,
            address: None,
            state,
            failures: None,
            last_failure: None,
            leads_here: false,
        });
    }

    fn learnt(&self) -> impl Iterator<Item = &Target> {
        let all = self.targets.iter();
        all.filter(|target| target.origin != Origin::Configured)
    }

    pub(super) fn get(&mut self, id: DialId) -> Option<&mut Target> {
        self.targets.iter_mut().find(|target| target.id == id)
    }

    pub(super) fn is_configured(&self, server: &str) -> bool {
        let mut all = self.targets.iter();
        all.any(|target| target.origin == Origin::Configured && target.is_for(server))
    }

    /// The dial in flight that has requested `slot` from `server`.
    pub(super) fn asking_for(&mut self, server: &str, slot: &RouteSlot) -> Option<&mut Target> {
        let asks = |one: &Target| matches!(&one.state, State::Dialling(Some(own)) if own == slot);
        let mut all = self.targets.iter_mut();
        all.find(|target| target.is_for(server) && asks(target))
    }

    /// Removes a server's learnt targets whose origin satisfies `is_over`.
    pub(super) fn forget(&mut self, server: &str, is_over: impl Fn(Origin) -> bool) {
        self.targets.retain(|target| {
            target.origin == Origin::Configured || !target.is_for(server) || !is_over(target.origin)
        });
    }

    /// Schedules a dial for each target whose server is missing a link, and cancels the others.
    pub(super) fn plan(&mut self, presence_of: impl Fn(&str) -> Presence, now: Now) {
        for target in &mut self.targets {
            let presence = target.server.as_deref().map(&presence_of);
            match (&target.state, presence) {
                (State::Due(_), Some(Presence::All)) => {
                    target.state = State::Idle;
                    target.failures = None;
                }
                (State::Idle, Some(Presence::Some)) if target.origin == Origin::Accepted => {
                    target.state = State::Due(now.after(INBOUND_LINKS_GRACE));
                }
                (State::Idle, Some(Presence::Some | Presence::None)) => {
                    let pause = between(&mut self.rng, Duration::ZERO, PAUSE_MIN);
                    target.state = State::Due(now.after(pause));
                }
                _ => {}
            }
            if presence == Some(Presence::None) {
                target.address = None;
            }
        }
    }

    /// The targets that are eligible to be dialled, with their due times.
    fn waiting(&self) -> impl Iterator<Item = (Now, usize)> {
        let is_dialling = |target: &&Target| matches!(target.state, State::Dialling(_));
        let dialling: Vec<&Target> = self.targets.iter().filter(is_dialling).collect();
        let all = self.targets.iter().enumerate();
        all.filter_map(move |(index, target)| {
            let State::Due(at) = target.state else {
                return None;
            };
            let is_busy = |server| dialling.iter().any(|other| other.is_for(server));
            let may = dialling.len() < DIALS_MAX && !target.server.as_deref().is_some_and(is_busy);
            may.then_some((at, index))
        })
    }

    pub(super) fn next_at(&self) -> Option<Now> {
        self.waiting().min().map(|(at, _)| at)
    }

    /// Starts the most overdue dial.
    pub(super) fn begin_next(&mut self, now: Now) -> Option<Dial> {
        let (_, index) = self.waiting().min().filter(|(at, _)| *at <= now)?;
        let target = &mut self.targets[index];
        target.state = State::Dialling(None);
        Some(Dial {
            id: target.id,
            url: target.url.clone(),
            address: target.address,
        })
    }

    /// Records a successful dial. The dial for the server's next link is due at once.
    pub(super) fn succeeded(&mut self, id: DialId, address: SocketAddr, now: Now) {
        if let Some(target) = self.get(id) {
            target.address = Some(address);
            target.failures = None;
            target.state = State::Due(now);
        }
    }

    /// Records a failed dial and schedules the retry. Returns a log record.
    pub(super) fn failed(
        &mut self,
        id: DialId,
        failure: &DialFailure,
        options: &Cluster,
        now: Now,
    ) -> Option<Record> {
        let index = self.targets.iter().position(|target| target.id == id)?;
        let target = &mut self.targets[index];
        let is_configured = target.origin == Origin::Configured;
        target.leads_here = *failure == DialFailure::Itself;
        let why = match failure {
            DialFailure::Refused(why) | DialFailure::Broken(why) => why,
            DialFailure::Itself | DialFailure::Stranger if !is_configured => {
                self.targets.remove(index);
                return None;
            }
            DialFailure::Itself => {
                // A host name may resolve to further addresses later.
                let is_name = target.url.host.parse::<IpAddr>().is_err();
                let again = is_name.then(|| State::Due(now.after(PAUSE_MAX)));
                target.server = None;
                target.failures = None;
                target.state = again.unwrap_or(State::Idle);
                return None;
            }
            DialFailure::NotNeeded | DialFailure::Stranger => {
                target.state = State::Idle;
                return None;
            }
        };
        target.last_failure = Some(failure.clone());
        let failures = target.failures.get_or_insert(Failures {
            count: 0,
            since: now,
            logged_at: None,
            pause: PAUSE_MIN,
        });
        failures.count = failures.count.saturating_add(1);
        let failing_for = now.since(failures.since);
        let pause_max = match is_configured {
            true if !options.connect_backoff => PAUSE_CONFIGURED,
            false if failing_for < MINUTE => PAUSE_EARLY,
            _ => PAUSE_MAX,
        };
        // Decorrelated jitter, so that servers that failed together do not retry together.
        failures.pause = between(&mut self.rng, PAUSE_MIN, failures.pause * 3).min(pause_max);
        let is_refused = matches!(failure, DialFailure::Refused(_));
        let pause = failures.pause.max(PAUSE_EARLY * u32::from(is_refused));
        target.state = State::Due(now.after(pause));
        let is_news = failures.logged_at.is_none_or(|at| now.since(at) >= MINUTE);
        let may_be_starting = target.server.is_none() && failing_for < START_WITHIN;
        let level = if is_news && (is_refused || is_configured && !may_be_starting) {
            Level::Error
        } else {
            Level::Debug
        };
        if level == Level::Error {
            failures.logged_at = Some(now);
        }
        let count = failures.count;
        let url = &target.url;
        let text = format!("Error trying to connect to route {url} (attempt {count}): {why}");
        let is_over = match options.connect_retries {
            0 => failing_for >= LEARNT_FOR,
            retries => count > retries,
        };
        if is_over && !is_configured {
            self.targets.remove(index);
        }
        Some(Record::new(level, text))
    }
}

impl Target {
    pub(super) fn is_for(&self, server: &str) -> bool {
        self.server.as_deref() == Some(server)
    }

    /// Whether the target has yet to lead to a fully linked server.
    pub(super) fn is_awaited(&self) -> bool {
        self.state != State::Idle && !self.leads_here
    }

    /// Whether the last dial failed.
    pub(super) fn is_failing(&self) -> bool {
        self.failures.is_some()
    }
}

/// A random duration between `min` and `max`, in whole milliseconds.
pub(super) fn between(rng: &mut Rng, min: Duration, max: Duration) -> Duration {
    let span = u32::try_from(max.saturating_sub(min).as_millis()).unwrap_or(u32::MAX);
    min + Duration::from_millis(u64::from(rng.below(span.max(1))))
}

pub(super) fn shuffle<T>(items: &mut [T], rng: &mut Rng) {
    for (place, count) in (0..items.len()).zip(1..) {
        items.swap(place, rng.below(count) as usize);
    }
}
