//! Schedules this server's outbound leaf node connections: which URL to dial next, and when.
//! *Control path.*
//!
//! After a failure, a dial tries several of the hub's URLs, and logs in at the first that accepts a
//! connection. A hub counts as unreachable also if a proxy responds with status 502, 503 or 504, or
//! if the connection closes before TLS and before the hub's `INFO`.
//!
//! Invariants
//! - A remote (an entry of `leafnodes.remotes`) has at most one dial in flight or one link
//!   (established connection).
//! - Dials of a remote start at least `reconnect` apart, plus jitter, so that leaf nodes that lost
//!   their hub together do not reconnect together.
//! - While servers respond but give no lasting link, the backoff grows with each round over the
//!   URLs. While no server is reachable, the backoff shrinks, because such dials cost no hub any
//!   work.

use super::dials::random_between;
use super::link::{AccountShare, LinkEvent, SizeLimit};
use super::link::{EdgeInfo, FIRST_HUB_NUMBER, Link, LinkCloseReason, LinkInfo};
use super::membership::{Effect, Handshake, URL_BYTES_MAX, URLS_MAX};
use super::retries::{DialStatus, Phase, Retries};
use super::{LinkKind, shuffle};
use crate::auth::ServerCredentials;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::ClientNumber;
use trunkline_base::log::Level;
use trunkline_base::rng::Rng;
use trunkline_configuration::config::leafnodes::{LeafRemote, LeafUrl, Leafnodes};
use trunkline_protocols::protocol::route::greeting::RouteInfo;

const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The maximum backoff as a multiple of the minimum, capped at [`BACKOFF_MAX`].
const BACKOFF_FACTOR_MAX: u32 = 30;
/// A dial that fails this quickly without connecting is taken to mean that no server is listening.
const FAST_FAILURE_THRESHOLD: Duration = Duration::from_millis(500);
/// Maximum number of URLs that one dial tries.
const CANDIDATES_MAX: usize = 16;
/// Rejections of a login that a hub will repeat until an operator intervenes, each with the time to
/// wait before retrying. An open link chooses its own delay ([`LinkEvent::Rejected`]).
const PERSISTENT_REJECTIONS: [(&str, Duration); 3] = [
    (Hubs::LOOP_DETECTED, Hubs::CONFIG_ERROR_DELAY),
    ("same cluster name", Hubs::CONFIG_ERROR_DELAY),
    ("minimum version", Duration::from_secs(5)),
];

/// A connection to open.
#[derive(Clone, Debug)]
pub struct HubDial {
    id: u64,
    /// The remote's index in the options.
    pub index: usize,
    pub remote: Arc<LeafRemote>,
    /// The login is sent to the first of these that accepts a connection.
    pub candidates: Vec<LeafUrl>,
    /// The chosen candidate, initially the first.
    pub url: LeafUrl,
    /// The number of candidates before the chosen one.
    skipped_candidates: usize,
    /// Whether the chosen candidate accepted the connection.
    pub has_connected: bool,
    started_at: MonoTime,
    /// The name of this server's cluster.
    pub cluster: String,
}

impl HubDial {
    /// Continues the dial with the candidate at `index`.
    pub fn choose(&mut self, index: usize) {
        self.url = self.candidates[index].clone();
        self.skipped_candidates = index;
    }
}

/// The dial state of all remotes in the `leafnodes` block.
#[derive(Debug)]
pub struct Hubs {
    /// In the order of the options.
    remotes: Vec<Remote>,
    backoff_min: Duration,
    cluster: String,
    is_lame_duck: bool,
    dials_started: u64,
    rng: Rng,
    effects: Vec<Effect>,
}

#[derive(Debug)]
struct Remote {
    options: Arc<LeafRemote>,
    /// The configured and discovered URLs. The first is dialled next.
    urls: Vec<LeafUrl>,
    /// The number of URLs tried in this round.
    tried_in_round: usize,
    /// The URLs whose hosts accepted a connection but gave no link. They are skipped until the
    /// others have been tried, because a dial uses the first candidate that accepts a connection,
    /// and a nearby failing host would always be first.
    failed_hosts: Vec<LeafUrl>,
    retries: Retries,
    /// The credentials that the hub presented for the last link.
    credentials: ServerCredentials,
}

impl Hubs {
    /// The words by which both ends recognize the error for a loop, as nats-server does.
    pub const LOOP_DETECTED: &str = "Loop detected";
    /// Redial delay after a configuration error, which will not be fixed within a second.
    pub const CONFIG_ERROR_DELAY: Duration = Duration::from_secs(30);

    /// There are no remotes until [`Hubs::configure`] is called. `seed` randomizes the backoff.
    pub fn new(cluster: String, seed: u64) -> Hubs {
        Hubs {
            remotes: Vec::new(),
            backoff_min: Duration::ZERO,
            cluster,
            is_lame_duck: false,
            dials_started: 0,
            rng: Rng::from_seed(seed),
            effects: Vec::new(),
        }
    }

    /// Applies the options, at startup and after a reload. A link stays open if its settings are
    /// unchanged.
    pub fn configure(&mut self, options: &Leafnodes, now: MonoTime) {
        self.backoff_min = options.reconnect;

        let mut previous = std::mem::take(&mut self.remotes);
        for configured in &options.remotes {
            let new = Arc::new(LeafRemote {
                isolates_interest: configured.isolates_interest || options.isolates_interest,
                ..configured.clone()
            });
            let existing = previous
                .iter()
                .position(|old| is_compatible(&old.options, &new));
            let mut remote = match existing {
                Some(index) => previous.swap_remove(index),
                None => Remote::new(Arc::clone(&new), &mut self.rng, now),
            };
            remote.options = new;
            remote.retries.retry_now(now);
            self.remotes.push(remote);
        }

        // Close the links of the remotes that were removed or changed.
        for link in previous.iter().filter_map(|old| old.retries.link()) {
            self.effects
                .push(Effect::close(link, LinkCloseReason::Removed));
        }
    }

    /// Updates the cluster name. Hubs identify this server by it, so a change closes and redials
    /// all links.
    pub fn set_cluster_name(&mut self, name: &str, now: MonoTime) {
        if self.cluster == name {
            return;
        }

        name.clone_into(&mut self.cluster);
        for remote in &mut self.remotes {
            if let Some(link) = remote.retries.link() {
                self.effects
                    .push(Effect::close(link, LinkCloseReason::Renamed));
            }
            if !remote.options.is_disabled {
                remote.retries = Retries::new(Phase::Due(now));
            }
        }
    }

    /// Closes the links whose certificates are revoked. `is_revoked` also receives the remote's
    /// index in the options.
    pub fn close_revoked(&mut self, is_revoked: impl Fn(usize, &ServerCredentials) -> bool) {
        for (index, remote) in self.remotes.iter().enumerate() {
            if let Some(link) = remote.retries.link()
                && is_revoked(index, &remote.credentials)
            {
                self.effects
                    .push(Effect::close(link, LinkCloseReason::Revoked));
            }
        }
    }

    /// Stops dialling. Existing links stay open.
    pub fn enter_lame_duck(&mut self) {
        self.is_lame_duck = true;
    }

    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// When the next dial is due ([`Hubs::next_dial`]).
    pub fn deadline(&self) -> Option<MonoTime> {
        if self.is_lame_duck {
            return None;
        }
        let remotes = self.remotes.iter();
        remotes.filter_map(|remote| remote.retries.due_at()).min()
    }

    /// Takes a dial that is due. The caller must follow up with [`Hubs::handle_dialled`],
    /// [`Hubs::handle_dial_failure`] or [`Hubs::handle_dial_unreachable`].
    pub fn next_dial(&mut self, now: MonoTime) -> Option<HubDial> {
        let at = self.deadline().filter(|at| *at <= now)?;
        let mut remotes = self.remotes.iter_mut().enumerate();
        let (index, remote) = remotes.find(|(_, remote)| remote.retries.due_at() == Some(at))?;

        self.dials_started += 1;
        remote.retries.phase = Phase::Dialling(self.dials_started);
        let candidates = remote.candidates();
        remote.rotate_urls(1);

        Some(HubDial {
            id: self.dials_started,
            index,
            remote: Arc::clone(&remote.options),
            url: candidates[0].clone(),
            candidates,
            skipped_candidates: 0,
            has_connected: false,
            started_at: now,
            cluster: self.cluster.clone(),
        })
    }

    /// Handles a successful handshake, in which the hub sent the `INFO` in `handshake`. Returns
    /// `None` if the dial is stale.
    pub fn handle_dialled(
        &mut self,
        dial: &HubDial,
        handshake: Handshake,
        now: MonoTime,
    ) -> Option<LinkInfo> {
        let remote = find_dialling(&mut self.remotes, dial)?;
        let link = Link::with_number(FIRST_HUB_NUMBER + dial.id);
        remote.retries.mark_up(link, now);
        remote.credentials = handshake.credentials.clone();

        remote.rotate_urls(dial.skipped_candidates);
        remote.tried_in_round = 0;
        remote.failed_hosts.clear();
        remote.discover(&handshake.info, &mut self.rng);

        let options = &remote.options;
        let info = &handshake.info;
        let kind = if options.is_hub {
            LinkKind::Spoke
        } else {
            LinkKind::Hub
        };
        let server_limit = match usize::try_from(info.max_payload) {
            Ok(payload_max @ 1..) => Some(SizeLimit::strict(payload_max)),
            _ => None,
        };
        let edge = EdgeInfo {
            remote_account: info.remote_account.clone(),
            domain: info.domain.clone(),
            has_jetstream: info.jetstream,
            size_limit: SizeLimit::from_trunkline(info.trunkline_max_payload).or(server_limit),
            is_isolated: options.isolates_interest,
            is_websocket: dial.url.is_websocket,
            deny_imports: options.deny_imports.clone(),
            deny_exports: options.deny_exports.clone(),
            ..EdgeInfo::new(kind, info.cluster.clone())
        };

        Some(LinkInfo {
            share: AccountShare::single_account(options.account.clone()),
            is_dialled: true,
            is_configured: true,
            import: info.import.clone(),
            export: info.export.clone(),
            ..handshake.into_edge(link, edge)
        })
    }

    /// Handles a failed dial that may have cost a server some work.
    pub fn handle_dial_failure(&mut self, dial: &HubDial, reason: &str, now: MonoTime) {
        let Some(remote) = find_dialling(&mut self.remotes, dial) else {
            return;
        };

        let persistent = PERSISTENT_REJECTIONS
            .iter()
            .find(|(text, _)| reason.contains(text));
        let wait = persistent.map_or(Duration::ZERO, |(_, wait)| *wait);
        let (level, reason) = remote.retries.mark_failed(reason, wait, now);
        remote.record_failure(dial);

        // Continue the round after the URL that has failed.
        remote.rotate_urls(dial.skipped_candidates);
        remote.tried_in_round += dial.skipped_candidates + 1;
        if remote.tried_in_round >= remote.urls.len() {
            remote.tried_in_round = 0;
        }

        remote.schedule_dial(self.backoff_min, &mut self.rng, now);
        self.effects
            .push(remote.failure_log(dial, level, &reason, now));
    }

    /// Handles a dial that reached no server.
    pub fn handle_dial_unreachable(&mut self, dial: &HubDial, reason: &str, now: MonoTime) {
        let Some(remote) = find_dialling(&mut self.remotes, dial) else {
            return;
        };

        let (level, reason) = remote.retries.mark_failed(reason, Duration::ZERO, now);
        let has_failed_hosts = !remote.failed_hosts.is_empty();
        remote.record_failure(dial);
        if dial.candidates.len() < remote.urls.len() {
            remote.rotate_urls(dial.candidates.len() - 1);
        }

        // An overloaded hub drops or stalls connections rather than refusing them at once, so in
        // that case a long backoff only shrinks gradually.
        let retries = &mut remote.retries;
        let waited = now.since(dial.started_at);
        if !has_failed_hosts {
            if !dial.has_connected && waited < FAST_FAILURE_THRESHOLD {
                retries.backoff = Duration::ZERO;
            } else {
                retries.backoff /= 2;
            }
        }

        // The time already spent waiting for a response counts towards the backoff.
        let upper_bound = retries.backoff.max(self.backoff_min.saturating_mul(2));
        let delay = random_between(&mut self.rng, self.backoff_min, upper_bound);
        retries.schedule(delay.saturating_sub(waited), now);
        self.effects
            .push(remote.failure_log(dial, level, &reason, now));
    }

    /// Handles an event that a shard reported for a link.
    pub fn handle_link_event(&mut self, number: ClientNumber, event: &LinkEvent, now: MonoTime) {
        let mut remotes = self.remotes.iter_mut();
        let Some(remote) = remotes.find(|remote| remote.retries.has_link(number)) else {
            return;
        };

        match event {
            LinkEvent::Info(info) => remote.discover(info, &mut self.rng),
            LinkEvent::Synced | LinkEvent::ReplicaLinkRequested(..) => {}
            LinkEvent::Rejected {
                reason,
                retry_after,
            } => remote.retries.mark_rejected(reason, *retry_after, now),
            LinkEvent::Ended { was_silent } => {
                remote.retries.mark_ended(*was_silent, now);
                remote.schedule_dial(self.backoff_min, &mut self.rng, now);
            }
        }
    }

    /// The dial status of each remote, in the order of the options.
    pub fn status(&self) -> Vec<DialStatus> {
        self.remotes.iter().map(Remote::status).collect()
    }
}

impl Remote {
    fn new(options: Arc<LeafRemote>, rng: &mut Rng, now: MonoTime) -> Remote {
        let mut urls = options.urls.clone();
        if !options.no_randomize {
            shuffle(&mut urls, rng);
        }
        let phase = if options.is_disabled {
            Phase::Idle
        } else {
            Phase::Due(now)
        };
        Remote {
            options,
            urls,
            tried_in_round: 0,
            failed_hosts: Vec::new(),
            retries: Retries::new(phase),
            credentials: ServerCredentials::default(),
        }
    }

    fn status(&self) -> DialStatus {
        let configured = &self.options.urls;
        let discovered = self.urls.iter().filter(|url| !configured.contains(url));
        let mut urls: Vec<String> = configured
            .iter()
            .chain(discovered)
            .map(LeafUrl::to_string)
            .collect();
        urls[configured.len()..].sort_cold();

        DialStatus {
            name: self.options.account.clone(),
            urls,
            is_configured: true,
            is_disabled: self.options.is_disabled,
            ..self.retries.status()
        }
    }

    /// Replaces the discovered URLs with those in an `INFO`, if it has any.
    fn discover(&mut self, info: &RouteInfo, rng: &mut Rng) {
        let (scheme, advertised) = if self.options.urls[0].is_websocket {
            ("ws", &info.ws_connect_urls)
        } else {
            ("nats-leaf", &info.leafnode_urls)
        };
        if advertised.is_empty() || self.options.ignores_discovered {
            return;
        }

        let mut advertised: Vec<LeafUrl> = advertised
            .iter()
            .filter(|url| url.len() <= URL_BYTES_MAX)
            .filter_map(|url| LeafUrl::parse(&format!("{scheme}://{url}")).ok())
            .take(URLS_MAX)
            .collect();
        shuffle(&mut advertised, rng);
        let configured = &self.options.urls;
        self.urls
            .retain(|url| configured.contains(url) || advertised.contains(url));

        // The last URL is the current link's. Keep it last, so that its server is tried last when
        // the link ends.
        let current = self.urls.pop();
        for url in advertised {
            let mut known = self.urls.iter().chain(&current);
            if !known.any(|other| has_same_host(other, &url)) {
                self.urls.push(url);
            }
        }
        self.urls.extend(current);
    }

    /// The URLs for the next dial. After a failure there are several, because most may be down.
    fn candidates(&self) -> Vec<LeafUrl> {
        let count = match self.retries.attempts {
            0 => 1,
            _ => CANDIDATES_MAX,
        };

        // If any configured URL uses TLS, all URLs do. The first configured login is the default
        // for URLs without one.
        let configured = &self.options.urls;
        let is_secure = configured.iter().any(|url| url.is_secure);
        let login = configured.iter().find_map(|url| url.login.as_ref());

        let has_untried = self.urls.iter().any(|url| !self.has_failed(url));
        self.urls
            .iter()
            .filter(|url| !has_untried || !self.has_failed(url))
            .take(count)
            .map(|url| LeafUrl {
                is_secure: url.is_secure || is_secure,
                login: url.login.as_ref().or(login).cloned(),
                ..url.clone()
            })
            .collect()
    }

    fn has_failed(&self, url: &LeafUrl) -> bool {
        let mut failed = self.failed_hosts.iter();
        failed.any(|other| has_same_host(other, url))
    }

    fn record_failure(&mut self, dial: &HubDial) {
        self.failed_hosts.push(dial.url.clone());
        if !dial.has_connected || self.urls.iter().all(|url| self.has_failed(url)) {
            self.failed_hosts.clear();
        }
    }

    /// Moves the next `count` URLs to the end of the list.
    fn rotate_urls(&mut self, count: usize) {
        self.urls.rotate_left(count);
    }

    /// Builds the log record for a failed dial.
    fn failure_log(&self, dial: &HubDial, level: Level, reason: &str, now: MonoTime) -> Effect {
        let url = &dial.url;
        let attempts = self.retries.attempts;
        let delay = self.retries.due_at().unwrap_or(now).since(now);
        let text = format!(
            "Error trying to connect as leafnode to remote server \"{url}\" (attempt {attempts}): \
             {reason}; next attempt in {:.1}s",
            delay.as_secs_f64()
        );
        Effect::log(level, text)
    }

    /// Schedules the next dial after a server responded. The backoff grows at the start of each
    /// round.
    fn schedule_dial(&mut self, min: Duration, rng: &mut Rng, now: MonoTime) {
        let retries = &mut self.retries;
        let max = min
            .saturating_mul(BACKOFF_FACTOR_MAX)
            .min(BACKOFF_MAX)
            .max(min);

        let delay = if self.tried_in_round == 0 {
            let upper_bound = retries.backoff.saturating_mul(3).max(min.saturating_mul(2));
            retries.backoff = random_between(rng, min, upper_bound.min(max));
            retries.backoff
        } else {
            random_between(rng, min, min.saturating_mul(2))
        };
        retries.schedule(delay, now);
    }
}

/// Whether a link established with `old` remains valid under `new`. Timeouts and TLS settings other
/// than the pinned certificates may differ.
fn is_compatible(old: &LeafRemote, new: &LeafRemote) -> bool {
    let pinned = |remote: &LeafRemote| remote.tls.as_ref().map(|tls| tls.pinned_certs.clone());
    let normalized = LeafRemote {
        tls: old.tls.clone(),
        dial_timeout: old.dial_timeout,
        first_info_timeout: old.first_info_timeout,
        ..new.clone()
    };
    normalized == *old && pinned(old) == pinned(new)
}

/// Whether two URLs have the same host and port.
fn has_same_host(left: &LeafUrl, right: &LeafUrl) -> bool {
    left.host == right.host && left.port == right.port
}

fn find_dialling<'a>(remotes: &'a mut [Remote], dial: &HubDial) -> Option<&'a mut Remote> {
    remotes
        .iter_mut()
        .find(|remote| remote.retries.phase == Phase::Dialling(dial.id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::links::tests::met;

    const SECOND: Duration = Duration::from_secs(1);
    const ENDED: LinkEvent = LinkEvent::Ended { was_silent: false };

    fn block(urls: &[&str], change: impl FnOnce(&mut LeafRemote)) -> Leafnodes {
        let mut remote = LeafRemote {
            urls: urls.iter().flat_map(|url| LeafUrl::parse(url)).collect(),
            no_randomize: true,
            ..LeafRemote::default()
        };
        change(&mut remote);
        Leafnodes {
            remotes: vec![remote],
            ..Leafnodes::default()
        }
    }

    fn hubs(urls: &[&str]) -> Hubs {
        let mut hubs = Hubs::new("shop".to_owned(), 7);
        hubs.configure(&block(urls, |_| {}), MonoTime::ZERO);
        hubs
    }

    /// Advances to the next dial's due time and takes it.
    fn next(hubs: &mut Hubs) -> (HubDial, MonoTime) {
        let at = hubs.deadline().expect("a planned dial");
        (hubs.next_dial(at).expect("a dial"), at)
    }

    fn link(hubs: &mut Hubs, info: RouteInfo) -> (ClientNumber, MonoTime) {
        let (dial, at) = next(hubs);
        let facts = hubs.handle_dialled(&dial, met(info), at).expect("a link");
        (facts.link.number, at)
    }

    #[test]
    fn pauses_grow_by_chance_within_their_limits() {
        let mut hubs = hubs(&["nats://a"]);
        let mut pauses = Vec::new();
        for _ in 0..200 {
            let (dial, at) = next(&mut hubs);
            hubs.handle_dial_failure(&dial, "Authorization Violation", at);
            pauses.push(hubs.deadline().unwrap().since(at));
        }
        assert!(pauses[0] <= 2 * SECOND && pauses.iter().any(|delay| *delay > 20 * SECOND));
        assert!(
            pauses
                .iter()
                .all(|entry| (SECOND..=BACKOFF_MAX).contains(entry))
        );
        let status = &hubs.status()[0];
        assert_eq!((status.attempts, status.link), (200, None));
        assert_eq!(
            status.last_error.as_deref(),
            Some("Authorization Violation")
        );
    }

    /// The intervals between the starts of dials that each time out after `waited`.
    fn outage(hubs: &mut Hubs, waited: Duration) -> Vec<Duration> {
        let gap = |_| {
            let (dial, at) = next(hubs);
            hubs.handle_dial_unreachable(&dial, "i/o timeout", at.after(waited));
            hubs.deadline().unwrap().since(at)
        };
        (0..100).map(gap).collect()
    }

    #[test]
    fn an_absent_hub_is_dialled_at_the_configured_interval() {
        for (seconds, waited) in [(1, Duration::ZERO), (1, SECOND), (60, SECOND)] {
            let mut hubs = hubs(&["nats://a"]);
            let reconnect = seconds * SECOND;
            let options = Leafnodes {
                reconnect,
                ..block(&["nats://a"], |_| {})
            };
            hubs.configure(&options, MonoTime::ZERO);
            let gaps = outage(&mut hubs, waited);
            assert!(
                gaps.iter()
                    .all(|gap| (reconnect..2 * reconnect).contains(gap))
            );
            assert!(gaps.iter().any(|gap| *gap != gaps[0]), "no jitter");
        }
    }

    #[test]
    fn a_rejecting_server_beside_an_absent_one_gets_long_pauses_until_it_is_gone() {
        let mut hubs = hubs(&["nats://absent", "nats://refusing"]);
        outage(&mut hubs, Duration::ZERO);
        let mut delay = Duration::ZERO;
        for _ in 0..200 {
            let (mut dial, at) = next(&mut hubs);
            let index = dial
                .candidates
                .iter()
                .position(|url| url.host == "refusing");
            if let Some(index) = index {
                dial.choose(index);
                dial.has_connected = true;
                hubs.handle_dial_failure(&dial, "maximum connections exceeded", at);
            } else {
                hubs.handle_dial_unreachable(&dial, "i/o timeout", at);
            }
            delay += hubs.deadline().unwrap().since(at) / 200;
        }
        assert!(delay > 5 * SECOND, "{delay:?} on average");
        let gaps = outage(&mut hubs, Duration::ZERO);
        assert!(gaps[1..].iter().all(|gap| *gap < 2 * SECOND));
    }

    #[test]
    fn a_near_server_that_rejects_does_not_keep_a_far_one_from_being_tried() {
        let mut hubs = hubs(&["nats://near", "nats://far"]);
        outage(&mut hubs, Duration::ZERO);
        let (mut dial, at) = next(&mut hubs);
        let near = dial.candidates.iter().position(|url| url.host == "near");
        dial.choose(near.expect("the dial tries both"));
        dial.has_connected = true;
        hubs.handle_dial_failure(&dial, "Authorization Violation", at);
        let candidates = next(&mut hubs).0.candidates;
        let hosts: Vec<_> = candidates.iter().map(|url| &url.host).collect();
        assert_eq!(hosts, ["far"]);
    }

    #[test]
    fn dials_get_round_to_more_urls_than_one_tries() {
        let urls: Vec<String> = (0..20).map(|number| format!("nats://h{number}")).collect();
        let mut hubs = hubs(&urls.iter().map(String::as_str).collect::<Vec<_>>());
        let tried = [(); 3].map(|()| {
            let (dial, at) = next(&mut hubs);
            hubs.handle_dial_unreachable(&dial, "no such host", at);
            format!("{} from {}", dial.candidates.len(), dial.url.host)
        });
        assert_eq!(tried, ["1 from h0", "16 from h1", "16 from h17"]);
    }

    #[test]
    fn discovered_servers_are_dialled_with_the_configured_login() {
        let mut hubs = hubs(&["tls://ann:secret@a"]);
        let info = RouteInfo {
            leafnode_urls: vec!["a:7422".to_owned(), "b:1".to_owned()],
            ..RouteInfo::default()
        };
        let (number, at) = link(&mut hubs, info);
        assert_eq!(hubs.status()[0].urls, ["a:7422", "b:1"]);
        assert_eq!(hubs.deadline(), None);
        hubs.handle_link_event(number, &ENDED, at);
        let (dial, at) = next(&mut hubs);
        assert!(dial.url.host == "b" && dial.url.is_secure && dial.url.login.is_some());
        hubs.handle_dial_failure(&dial, "i/o timeout", at);
        assert_eq!(next(&mut hubs).0.url.host, "a");
    }

    #[test]
    fn a_lasting_rejection_delays_the_next_dial() {
        let mut hubs = hubs(&["nats://a"]);
        let (dial, at) = next(&mut hubs);
        hubs.handle_dial_failure(&dial, "remote leafnode has same cluster name", at);
        assert_eq!(hubs.deadline(), Some(at.after(30 * SECOND)));
        let (number, at) = link(&mut hubs, RouteInfo::default());
        let reason = "a loop".to_owned();
        let retry_after = 40 * SECOND;
        hubs.handle_link_event(
            number,
            &LinkEvent::Rejected {
                reason,
                retry_after,
            },
            at,
        );
        hubs.handle_link_event(number, &ENDED, at);
        assert_eq!(hubs.deadline(), Some(at.after(retry_after)));
        assert_eq!(hubs.status()[0].last_error.as_deref(), Some("a loop"));
    }

    #[test]
    fn a_reload_closes_a_link_only_for_other_settings() {
        let mut hubs = hubs(&["nats://a"]);
        let (_, at) = link(&mut hubs, RouteInfo::default());
        hubs.configure(&block(&["nats://a"], |entry| entry.dial_timeout *= 2), at);
        assert!(hubs.take_effects().is_empty() && hubs.deadline().is_none());
        hubs.configure(&block(&["nats://a"], |entry| entry.is_hub = true), at);
        assert_eq!(hubs.take_effects().len(), 1);
        let (dial, at) = next(&mut hubs);
        hubs.configure(&block(&["nats://a"], |entry| entry.is_disabled = true), at);
        assert!(
            hubs.handle_dialled(&dial, met(RouteInfo::default()), at)
                .is_none()
        );
        assert_eq!(hubs.deadline(), None);
    }

    #[test]
    fn each_new_reason_for_a_failure_is_logged() {
        let mut hubs = hubs(&["nats://a"]);
        let logged = ["timeout", "timeout", "untrusted", "timeout"].map(|reason| {
            let (dial, _) = next(&mut hubs);
            hubs.handle_dial_failure(&dial, reason, MonoTime::ZERO);
            matches!(&hubs.take_effects()[..], [Effect::Log(it)] if it.level == Level::Error)
        });
        assert_eq!(logged, [true, false, true, false]);
    }

    #[test]
    fn a_lame_duck_dials_no_more() {
        let mut hubs = hubs(&["nats://a"]);
        hubs.enter_lame_duck();
        assert!(hubs.next_dial(MonoTime::ZERO).is_none());
    }
}
