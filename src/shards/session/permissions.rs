//! A per-subject cache of what a client may publish. *Hot path*, but only for clients with
//! permissions.
//!
//! Invariants
//! - Consecutive messages with the same subject need one check. A recently checked subject costs
//!   one lookup in a small table.
//! - Checking a response permission consumes it (`PermissionCache::admit_publish`), one message at
//!   a time.
//! - Both caches are bounded. When full, the subject cache is cleared, and the reply cache drops
//!   its older generation. An evicted subject is checked again, and a response to an evicted
//!   request is rejected.

use crate::grants::{
    AckRoute, PassCache, PublishAttempt, has_publish_rules, has_rollup_or_schedule,
    is_plain_envelope, names_destination, put_in_domain,
};
use hashbrown::HashMap;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::limits::{
    PERMISSION_CACHE_BYTES_MAX, PERMISSION_CACHE_SUBJECTS_MAX, TRACKED_REPLIES_BYTES_MAX,
    TRACKED_REPLIES_MAX, TRACKED_REPLY_BYTES,
};
use trunkline_base::subject::INBOX_PREFIX;
use trunkline_base::subject::user_inbox::UserInbox;
use trunkline_configuration::model::AllowResponses;
use trunkline_routing::auth::grants::{
    INBOX_TOKEN, is_jetstream_subject, private_inbox, user_inbox,
};
use trunkline_routing::auth::{GrantLookupResult, LookupTarget, Permissions};
use trunkline_routing::services::is_command;

/// A client's permissions, with a cache of its recently used subjects.
#[derive(Debug)]
pub(super) struct PermissionCache {
    permissions: Arc<Permissions>,
    last_subject: Vec<u8>,
    last_is_allowed: bool,
    cache: HashMap<Box<[u8]>, bool, KeyedHasher>,
    cache_bytes: usize,
    responses: Option<ResponsePermissions>,
    /// The cost of permission checks, in budget steps, that has not been charged yet.
    uncharged_steps: usize,
    /// Caches [`has_publish_rules`].
    has_publish_rules: bool,
    /// The start of reply subjects that are known to be allowed, with its final dot.
    pub(super) reply_stem: Vec<u8>,
    /// The starts of the imported subjects that lead to JetStream, if reads must be checked.
    pub(super) jetstream_aliases: Vec<Box<[u8]>>,
    /// Requests that are known to read no denied subject.
    pub(super) read_passes: PassCache,
    pub(super) lookups: Lookups,
    pub(super) grants: Option<Box<GrantState>>,
}

/// The JetStream lookups for the client's current message.
#[derive(Debug, Default)]
pub(super) struct Lookups {
    pub(super) results: Vec<(LookupTarget, GrantLookupResult)>,
    /// The message has not been consumed from the client's input yet.
    pub(super) is_waiting: bool,
}

impl Lookups {
    /// Discards the results of the previous message.
    #[inline]
    pub(super) fn start_message(&mut self) {
        if !self.is_waiting && !self.results.is_empty() {
            self.results = Vec::new();
        }
    }
}

/// The state of a client with grants for streams, which replaces the subject cache.
#[derive(Debug, Default)]
pub(super) struct GrantState {
    pub(super) passes: PassCache,
    private_inbox: Box<[u8]>,
    pub(super) inbox: UserInbox,
    /// The first two tokens, with the trailing dot, of the last reply subject that was the client's
    /// own.
    own_inbox: Vec<u8>,
    /// How acks must be rewritten to stay within the account's own JetStream, as of the last
    /// authorized ack.
    pub(super) ack_route: AckRoute,
    /// The connection was open before its user got grants, so it may have created consumers that
    /// have no owner.
    pub(super) had_no_grants: bool,
}

impl GrantState {
    /// Whether a reply subject is known to be the client's own.
    #[inline]
    pub(super) fn is_own_inbox(&self, reply: &[u8]) -> bool {
        !self.own_inbox.is_empty() && reply.starts_with(&self.own_inbox)
    }

    pub(super) fn record_own_inbox(&mut self, reply: &[u8]) {
        if let Some(dot) = memchr::memchr(b'.', &reply[INBOX_PREFIX.len()..]) {
            reply[..=INBOX_PREFIX.len() + dot].clone_into(&mut self.own_inbox);
        }
    }

    #[inline(always)]
    fn has_plain_envelope(&self, attempt: PublishAttempt<'_>) -> bool {
        is_plain_envelope(attempt.reply, attempt.headers, &self.private_inbox)
    }
}

impl PermissionCache {
    pub(super) fn new(permissions: Arc<Permissions>) -> PermissionCache {
        let responses = permissions.responses();
        let grants = permissions.grants().map(|grants| {
            Box::new(GrantState {
                private_inbox: private_inbox(grants).into_bytes().into(),
                inbox: user_inbox(grants),
                ..GrantState::default()
            })
        });

        PermissionCache {
            has_publish_rules: has_publish_rules(&permissions),
            reply_stem: Vec::new(),
            jetstream_aliases: Vec::new(),
            read_passes: PassCache::default(),
            lookups: Lookups::default(),
            grants,
            permissions,
            last_subject: Vec::new(),
            last_is_allowed: false,
            cache: HashMap::default(),
            cache_bytes: 0,
            responses: responses
                .map(|limits| ResponsePermissions::new(limits, TRACKED_REPLIES_MAX)),
            uncharged_steps: 0,
        }
    }

    pub(super) fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    pub(super) fn shared_permissions(&self) -> &Arc<Permissions> {
        &self.permissions
    }

    /// Expires stale passes.
    #[inline]
    pub(super) fn expire(&mut self, now: MonoTime) {
        if let Some(state) = &mut self.grants {
            state.passes.expire(now);
        }
        self.read_passes.expire(now);
        self.lookups.start_message();
    }

    pub(super) fn forget_passes(&mut self) {
        if let Some(state) = &mut self.grants {
            state.passes = PassCache::default();
        }
        self.read_passes = PassCache::default();
        self.reply_stem.clear();
    }

    /// Whether a message may do more than its subject shows, in a way that the client's `publish`
    /// or `subscribe` rules may forbid.
    #[inline(always)]
    pub(super) fn may_have_effects(&self, attempt: PublishAttempt<'_>) -> bool {
        let has_header_effects = self.has_publish_rules
            && !attempt.headers.is_empty()
            && has_rollup_or_schedule(attempt.headers);
        let has_prefix = |prefix: &[u8]| attempt.subject.starts_with(prefix);
        let is_for_jetstream =
            has_prefix(b"$JS.") || self.jetstream_aliases.iter().any(|alias| has_prefix(alias));
        has_header_effects || is_for_jetstream && self.is_inspected_request(attempt.subject)
    }

    #[inline(never)]
    fn is_inspected_request(&self, subject: &[u8]) -> bool {
        if subject.starts_with(b"$JS.ACK.") {
            return false;
        }
        if let Some(key) = put_in_domain(subject) {
            return self.has_publish_rules && self.permissions.denies_any_publish(key);
        }
        self.permissions.hides_stored_subjects() && !self.read_passes.allows(subject)
            || self.has_publish_rules && names_destination(subject)
    }

    /// Whether the `publish` rules may forbid a reply subject.
    #[inline(always)]
    pub(super) fn may_forbid_reply(&self, reply: &[u8]) -> bool {
        self.has_publish_rules
            && !reply.is_empty()
            && !reply.starts_with(INBOX_TOKEN)
            && (self.reply_stem.is_empty() || !reply.starts_with(&self.reply_stem))
    }

    /// Whether the client has grants, and they recently allowed such a message.
    #[inline(always)]
    pub(super) fn has_pass(&self, attempt: PublishAttempt<'_>) -> bool {
        let Some(state) = self.grants.as_deref() else {
            return false;
        };
        state.passes.allows(attempt.subject) && state.has_plain_envelope(attempt)
    }

    /// Whether a client with grants could send this message as a response.
    pub(super) fn may_be_response(&self, attempt: PublishAttempt<'_>) -> bool {
        self.may_respond()
            && !is_jetstream_subject(attempt.subject)
            && (self.grants.as_deref()).is_some_and(|state| state.has_plain_envelope(attempt))
    }

    /// A quick check whether a message can be authorized without a JetStream lookup.
    #[inline]
    pub(super) fn needs_no_lookup(&self, attempt: PublishAttempt<'_>) -> bool {
        self.has_pass(attempt) || attempt.subject.starts_with(b"_") && self.may_be_response(attempt)
    }

    /// Returns the budget steps that checks have used since the last call.
    #[inline]
    pub(super) fn take_steps(&mut self) -> usize {
        std::mem::take(&mut self.uncharged_steps)
    }

    /// Whether any number of messages may be published to `subject`.
    #[inline]
    pub(super) fn may_always_publish(&mut self, subject: &[u8]) -> bool {
        if self.last_subject == subject && !subject.is_empty() {
            return self.last_is_allowed;
        }
        self.look_up(subject)
    }

    /// Whether one message may be published to `subject`. A response uses up its permission.
    pub(super) fn admit_publish(&mut self, subject: &[u8], now: MonoTime) -> bool {
        self.may_always_publish(subject) || self.admit_response(subject, now)
    }

    /// Whether a request that the client received allows one message to `subject`.
    pub(super) fn admit_response(&mut self, subject: &[u8], now: MonoTime) -> bool {
        (self.responses.as_mut()).is_some_and(|responses| responses.admit_response(subject, now))
    }

    /// Whether the client could publish to a reply subject. It uses up no permission.
    pub(super) fn may_reply_to(&self, reply: &[u8]) -> bool {
        self.permissions.may_publish(reply) || self.has_received_request(reply)
    }

    /// Whether the client may respond to a request with this reply subject.
    pub(super) fn has_received_request(&self, reply: &[u8]) -> bool {
        self.responses.as_ref().is_some_and(|responses| {
            responses.young.contains_key(reply) || responses.old.contains_key(reply)
        })
    }

    /// Whether the client has response permissions. If so, messages must be checked one by one.
    pub(super) fn may_respond(&self) -> bool {
        self.responses.is_some()
    }

    /// Records that a message with this reply subject was delivered to the client, which may
    /// therefore respond.
    pub(super) fn record_reply(&mut self, reply: &[u8], now: MonoTime) {
        let is_governed_by_grants = self.grants.is_some() && is_jetstream_subject(reply);
        if !is_governed_by_grants
            && !is_command(reply)
            && !self.may_always_publish(reply)
            && let Some(responses) = &mut self.responses
        {
            responses.record(reply, now);
        }
    }

    #[inline(never)]
    fn look_up(&mut self, subject: &[u8]) -> bool {
        // A very long subject is not cached.
        if subject.len() > PERMISSION_CACHE_BYTES_MAX / 16 {
            return self.check_uncached(subject);
        }

        let is_allowed = match self.cache.get(subject) {
            Some(is_allowed) => *is_allowed,
            None => self.check_and_cache(subject),
        };
        self.last_subject.clear();
        self.last_subject.extend_from_slice(subject);
        self.last_is_allowed = is_allowed;
        is_allowed
    }

    fn check_uncached(&mut self, subject: &[u8]) -> bool {
        self.uncharged_steps +=
            self.permissions.publish_check_cost() + subject.len() / cost::SUBJECT_BYTES;
        self.permissions.may_publish(subject)
    }

    fn check_and_cache(&mut self, subject: &[u8]) -> bool {
        let bytes = self.cache_bytes + subject.len();
        if self.cache.len() >= PERMISSION_CACHE_SUBJECTS_MAX || bytes > PERMISSION_CACHE_BYTES_MAX {
            self.cache.clear();
            self.cache_bytes = 0;
        }

        let is_allowed = self.check_uncached(subject);
        self.cache_bytes += subject.len();
        self.cache.insert(subject.into(), is_allowed);
        is_allowed
    }
}

/// The reply subjects of delivered messages, in two generations. The young generation replaces the
/// old one when it is full, or older than the response expiry.
#[derive(Debug)]
struct ResponsePermissions {
    limits: AllowResponses,
    max_generation_len: usize,
    young: HashMap<Box<[u8]>, ResponsePermission, KeyedHasher>,
    old: HashMap<Box<[u8]>, ResponsePermission, KeyedHasher>,
    young_since: MonoTime,
    /// Bytes that were added to the younger generation, including removed ones.
    young_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct ResponsePermission {
    requested_at: MonoTime,
    used_count: u32,
}

impl ResponsePermissions {
    fn new(limits: AllowResponses, max_replies: usize) -> ResponsePermissions {
        ResponsePermissions {
            limits,
            max_generation_len: (max_replies / 2).max(1),
            young: HashMap::default(),
            old: HashMap::default(),
            young_since: MonoTime::ZERO,
            young_bytes: 0,
        }
    }

    fn record(&mut self, reply: &[u8], now: MonoTime) {
        let age = now.since(self.young_since);
        let is_expired = self.limits.expires.is_some_and(|limit| age > limit);
        let bytes = reply.len() + TRACKED_REPLY_BYTES;
        let is_full = self.young.len() >= self.max_generation_len
            || self.young_bytes + bytes > TRACKED_REPLIES_BYTES_MAX / 2;
        if is_full || is_expired {
            // Preallocate, since a growing table rehashes all its subjects.
            let next = HashMap::with_capacity_and_hasher(self.young.len(), KeyedHasher::default());
            self.old = std::mem::replace(&mut self.young, next);
            self.young_since = now;
            self.young_bytes = 0;
        }

        self.young_bytes += bytes;
        let response = ResponsePermission {
            requested_at: now,
            used_count: 0,
        };
        self.old.remove(reply);
        self.young.insert(reply.into(), response);
    }

    fn admit_response(&mut self, subject: &[u8], now: MonoTime) -> bool {
        let AllowResponses { max, expires } = self.limits;
        for generation in [&mut self.young, &mut self.old] {
            let Some(response) = generation.get_mut(subject) else {
                continue;
            };

            response.used_count = response.used_count.saturating_add(1);
            let is_exhausted = max.is_some_and(|max| response.used_count > max)
                || expires.is_some_and(|limit| now.since(response.requested_at) > limit);
            if is_exhausted || max == Some(response.used_count) {
                generation.remove(subject);
            }
            return !is_exhausted;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use trunkline_configuration::config::Options;
    use trunkline_configuration::model::{
        Auth, ConnectionType, Credentials, Permissions as Configured, Secret, SubjectRules, User,
    };
    use trunkline_protocols::protocol::connect::ConnectOptions;
    use trunkline_routing::auth::{Directory, LoginAttempt, NonceKey, Verdict};

    const SECOND: Duration = Duration::from_secs(1);

    fn granted(allow: &[&str], responses: Option<AllowResponses>) -> PermissionCache {
        let permissions = Configured {
            publish: SubjectRules {
                allow: Some(allow.iter().map(|entry| (*entry).to_owned()).collect()),
                deny: Vec::new(),
            },
            responses,
            ..Configured::default()
        };
        let user = User {
            credentials: Credentials::Password {
                name: "ann".to_owned(),
                password: Secret::default(),
            },
            account: trunkline_base::ids::AccountId::GLOBAL,
            permissions: Some(permissions),
            connection_types: None,
            proxy_required: false,
        };
        let options = Options {
            auth: Auth::Users(vec![user]),
            ..Options::default()
        };
        let connect = ConnectOptions {
            user: "ann".into(),
            ..ConnectOptions::default()
        };
        let verdict =
            Directory::new(&options.access(), NonceKey::new([0; 32])).authenticate(&LoginAttempt {
                connect: &connect,
                nonce: None,
                connection_type: ConnectionType::Standard,
                certificate: None,
                peer: None,
                address: None,
                now: std::time::Duration::ZERO,
            });
        let Verdict::Granted(identity) = verdict else {
            panic!("she gets in");
        };
        PermissionCache::new(identity.permissions.expect("permissions"))
    }

    #[test]
    fn the_memory_of_subjects_gives_the_same_answers_and_is_bounded() {
        let mut granted = granted(&["a.*", "b"], None);
        for _ in 0..2 {
            for number in 0..PERMISSION_CACHE_SUBJECTS_MAX * 2 + 3 {
                let yes = format!("a.{number}");
                let no = format!("c.{number}");
                assert!(granted.may_always_publish(yes.as_bytes()));
                assert!(granted.may_always_publish(yes.as_bytes()));
                assert!(!granted.may_always_publish(no.as_bytes()));
                assert!(!granted.admit_publish(no.as_bytes(), MonoTime::ZERO));
                assert!(granted.may_always_publish(b"b"));
                assert!(!granted.may_always_publish(b""));
                assert!(granted.cache.len() <= PERMISSION_CACHE_SUBJECTS_MAX);
            }
        }
    }

    #[test]
    fn expensive_remembered_subjects_are_bounded_in_bytes() {
        let mut granted = granted(&["a.>"], None);
        for len in [10, 200, 1_000, 4_000, 60_000] {
            for number in 0..PERMISSION_CACHE_SUBJECTS_MAX * 2 {
                let end = "x".repeat(len);
                let yes = format!("a.{number}.{end}");
                let no = format!("b.{number}.{end}");
                for _ in 0..2 {
                    assert!(granted.may_always_publish(yes.as_bytes()));
                    assert!(!granted.may_always_publish(no.as_bytes()));
                }
                let kept: usize = granted.cache.keys().map(|key| key.len()).sum();
                assert_eq!(kept, granted.cache_bytes);
                let kept = kept + granted.last_subject.capacity();
                assert!(kept <= PERMISSION_CACHE_BYTES_MAX * 9 / 8, "{kept}");
            }
        }
    }

    #[test]
    fn responses_have_limits_in_number_and_time() {
        let limits = AllowResponses {
            max: Some(2),
            expires: Some(10 * SECOND),
        };
        let mut granted = granted(&["a"], Some(limits));
        let start = MonoTime::ZERO.after(SECOND);
        assert!(!granted.admit_publish(b"r", start));
        granted.record_reply(b"r", start);
        granted.record_reply(b"a", start);
        assert!(granted.admit_publish(b"r", start.after(10 * SECOND)));
        assert!(granted.admit_publish(b"r", start));
        assert!(!granted.admit_publish(b"r", start));
        assert!(granted.admit_publish(b"a", start.after(100 * SECOND)));
        granted.record_reply(b"s", start);
        assert!(!granted.admit_publish(b"s", start.after(11 * SECOND)));
        assert!(!granted.admit_publish(b"s", start));
        // Another request with the same reply subject allows another response.
        granted.record_reply(b"t", start);
        assert!(granted.admit_publish(b"t", start));
        granted.record_reply(b"t", start.after(9 * SECOND));
        assert!(granted.admit_publish(b"t", start.after(19 * SECOND)));
        assert!(granted.admit_publish(b"t", start.after(19 * SECOND)));
        assert!(!granted.admit_publish(b"t", start.after(19 * SECOND)));
    }

    #[test]
    fn unlimited_responses_stay_allowed_until_too_many_replies_are_remembered() {
        let limits = AllowResponses {
            max: None,
            expires: None,
        };
        let mut responses = ResponsePermissions::new(limits, 10);
        let reply = |number: u32| format!("r.{number}").into_bytes();
        for number in 0..100 {
            responses.record(&reply(number), MonoTime::ZERO);
            assert!(responses.young.len() + responses.old.len() <= 10);
            for latest in number.saturating_sub(4)..=number {
                let late = MonoTime::ZERO.after(1_000_000 * SECOND);
                assert!(responses.admit_response(&reply(latest), late), "{latest}");
            }
            if let Some(oldest) = number.checked_sub(10) {
                assert!(!responses.admit_response(&reply(oldest), MonoTime::ZERO));
            }
        }
    }

    #[test]
    fn a_repeated_reply_subject_allows_one_response() {
        let limits = AllowResponses {
            max: Some(1),
            expires: None,
        };
        // The second time, the first entry is in the older generation.
        let mut responses = ResponsePermissions::new(limits, 2);
        responses.record(b"r", MonoTime::ZERO);
        responses.record(b"r", MonoTime::ZERO);
        assert!(responses.admit_response(b"r", MonoTime::ZERO));
        assert!(!responses.admit_response(b"r", MonoTime::ZERO));
    }

    #[test]
    fn expired_replies_are_forgotten() {
        let limits = AllowResponses {
            max: Some(1),
            expires: Some(SECOND),
        };
        let mut responses = ResponsePermissions::new(limits, 1000);
        let mut now = MonoTime::ZERO;
        for number in 0..100u32 {
            now = now.after(SECOND);
            responses.record(&number.to_be_bytes(), now);
            assert!(responses.young.len() + responses.old.len() <= 4);
        }
    }

    #[test]
    fn remembered_replies_are_bounded_in_bytes() {
        let limits = AllowResponses {
            max: None,
            expires: None,
        };
        let mut responses = ResponsePermissions::new(limits, TRACKED_REPLIES_MAX);
        let reply = |number: usize| format!("{number}.{}", "r".repeat(4_000)).into_bytes();
        let each = reply(10_000).len() + TRACKED_REPLY_BYTES;
        let sure = TRACKED_REPLIES_BYTES_MAX / 2 / each;
        for number in 10_000..15_000 {
            responses.record(&reply(number), MonoTime::ZERO);
            let kept = responses.young.len() + responses.old.len();
            assert!(kept * each <= TRACKED_REPLIES_BYTES_MAX, "{kept}");
        }
        for latest in 15_000 - sure..15_000 {
            assert!(
                responses.admit_response(&reply(latest), MonoTime::ZERO),
                "{latest}"
            );
        }
        assert!(!responses.admit_response(&reply(10_000), MonoTime::ZERO));
    }
}
