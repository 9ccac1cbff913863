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

use crate::grants::{AckRoute, Attempt, Passes, is_plain_envelope};
use hashbrown::HashMap;
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::keyed::Keyed;
use trunkline_base::limits::{
    REMEMBERED_REPLIES_BYTES_MAX, REMEMBERED_REPLIES_MAX, REMEMBERED_REPLY_BYTES,
    REMEMBERED_SUBJECTS_BYTES_MAX, REMEMBERED_SUBJECTS_MAX,
};
use trunkline_base::subject::INBOX_PREFIX;
use trunkline_base::subject::user_inbox::UserInbox;
use trunkline_configuration::model::AllowResponses;
use trunkline_routing::auth::grants::{is_of_jetstream, private_inbox, user_inbox};
use trunkline_routing::auth::{Finding, Permissions, Topic};

/// A client's permissions, with a cache of its recently used subjects.
#[derive(Debug)]
pub(super) struct Granted {
    permissions: Arc<Permissions>,
    last: Vec<u8>,
    last_is_allowed: bool,
    remembered: HashMap<Box<[u8]>, bool, Keyed>,
    remembered_bytes: usize,
    responses: Option<Responses>,
    /// The cost of permission checks, in budget steps, that has not been charged yet.
    steps: usize,
    /// A subscription has overlapped a denied subject ([`Permissions::overlaps_hidden`]).
    pub(super) hides_shown: bool,
    pub(super) grants: Option<Box<GrantState>>,
}

/// The state of a client with grants for streams, which replaces the subject cache.
#[derive(Debug, Default)]
pub(super) struct GrantState {
    pub(super) passes: Passes,
    private_inbox: Box<[u8]>,
    pub(super) inbox: UserInbox,
    /// The first two tokens, with the trailing dot, of the last reply subject that was the client's
    /// own.
    own_inbox: Vec<u8>,
    /// How acks must be rewritten to stay within the account's own JetStream, as of the last
    /// authorized ack.
    pub(super) ack_route: AckRoute,
    /// The JetStream lookup results for the current message.
    pub(super) asked: Vec<(Topic, Finding)>,
    /// The current message has not been consumed from the client's input yet.
    pub(super) is_waiting: bool,
}

impl GrantState {
    #[inline]
    pub(super) fn expire(&mut self, now: Now) {
        self.passes.expire(now);
        self.begin_message();
    }

    /// Whether a reply subject is known to be the client's own.
    #[inline]
    pub(super) fn is_own_inbox(&self, reply: &[u8]) -> bool {
        !self.own_inbox.is_empty() && reply.starts_with(&self.own_inbox)
    }

    pub(super) fn note_own_inbox(&mut self, reply: &[u8]) {
        if let Some(dot) = memchr::memchr(b'.', &reply[INBOX_PREFIX.len()..]) {
            reply[..=INBOX_PREFIX.len() + dot].clone_into(&mut self.own_inbox);
        }
    }

    /// Discards the lookup results of the previous message.
    #[inline]
    pub(super) fn begin_message(&mut self) {
        if !self.is_waiting && !self.asked.is_empty() {
            self.asked = Vec::new();
        }
    }

    #[inline(always)]
    fn has_plain_envelope(&self, attempt: Attempt<'_>) -> bool {
        is_plain_envelope(attempt.reply, attempt.headers, &self.private_inbox)
    }
}

impl Granted {
    pub(super) fn new(permissions: Arc<Permissions>) -> Granted {
        let responses = permissions.responses();
        let grants = permissions.grants().map(|grants| {
            Box::new(GrantState {
                private_inbox: private_inbox(grants).into_bytes().into(),
                inbox: user_inbox(grants),
                ..GrantState::default()
            })
        });
        Granted {
            grants,
            permissions,
            last: Vec::new(),
            last_is_allowed: false,
            remembered: HashMap::default(),
            remembered_bytes: 0,
            responses: responses.map(|limits| Responses::new(limits, REMEMBERED_REPLIES_MAX)),
            steps: 0,
            hides_shown: false,
        }
    }

    pub(super) fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    pub(super) fn shared_permissions(&self) -> &Arc<Permissions> {
        &self.permissions
    }

    /// Returns `None` for a client without grants.
    pub(super) fn parts(&mut self) -> Option<(&Permissions, &mut GrantState)> {
        Some((&self.permissions, self.grants.as_mut()?))
    }

    /// Whether the client has grants, and they recently allowed such a message.
    #[inline(always)]
    pub(super) fn has_pass(&self, attempt: Attempt<'_>) -> bool {
        let Some(state) = self.grants.as_deref() else {
            return false;
        };
        state.passes.admit(attempt.subject) && state.has_plain_envelope(attempt)
    }

    /// Whether a client with grants could send this message as a response.
    pub(super) fn may_be_response(&self, attempt: Attempt<'_>) -> bool {
        self.may_respond()
            && !is_of_jetstream(attempt.subject)
            && (self.grants.as_deref()).is_some_and(|it| it.has_plain_envelope(attempt))
    }

    /// A quick check whether a message can be authorized without a JetStream lookup.
    #[inline]
    pub(super) fn is_routine(&self, attempt: Attempt<'_>) -> bool {
        self.has_pass(attempt) || attempt.subject.starts_with(b"_") && self.may_be_response(attempt)
    }

    /// Returns the budget steps that checks have used since the last call.
    #[inline]
    pub(super) fn take_steps(&mut self) -> usize {
        std::mem::take(&mut self.steps)
    }

    /// Whether any number of messages may be published to `subject`.
    #[inline]
    pub(super) fn may_always_publish(&mut self, subject: &[u8]) -> bool {
        if self.last == subject && !subject.is_empty() {
            return self.last_is_allowed;
        }
        self.look_up(subject)
    }

    /// Whether one message may be published to `subject`. A response uses up its permission.
    pub(super) fn admit_publish(&mut self, subject: &[u8], now: Now) -> bool {
        self.may_always_publish(subject) || self.admit_response(subject, now)
    }

    /// Whether a request that the client received allows one message to `subject`.
    pub(super) fn admit_response(&mut self, subject: &[u8], now: Now) -> bool {
        (self.responses.as_mut()).is_some_and(|responses| responses.admit_response(subject, now))
    }

    /// Whether the client could publish to a reply subject. It uses up no permission.
    pub(super) fn may_answer(&self, reply: &[u8]) -> bool {
        let has_it = |all: &Responses| all.young.contains_key(reply) || all.old.contains_key(reply);
        self.permissions.may_publish(reply) || self.responses.as_ref().is_some_and(has_it)
    }

    /// Whether the client has response permissions. If so, messages must be checked one by one.
    pub(super) fn may_respond(&self) -> bool {
        self.responses.is_some()
    }

    /// Records that a message with this reply subject was delivered to the client, which may
    /// therefore respond.
    pub(super) fn note_reply(&mut self, reply: &[u8], now: Now) {
        let is_for_grants = self.grants.is_some() && is_of_jetstream(reply);
        if !is_for_grants
            && !self.may_always_publish(reply)
            && let Some(responses) = &mut self.responses
        {
            responses.note(reply, now);
        }
    }

    #[inline(never)]
    fn look_up(&mut self, subject: &[u8]) -> bool {
        // A very long subject is not cached.
        if subject.len() > REMEMBERED_SUBJECTS_BYTES_MAX / 16 {
            return self.search(subject);
        }
        let is_allowed = match self.remembered.get(subject) {
            Some(is_allowed) => *is_allowed,
            None => self.learn(subject),
        };
        self.last.clear();
        self.last.extend_from_slice(subject);
        self.last_is_allowed = is_allowed;
        is_allowed
    }

    fn search(&mut self, subject: &[u8]) -> bool {
        self.steps += self.permissions.publish_check_cost() + subject.len() / price::SUBJECT_BYTES;
        self.permissions.may_publish(subject)
    }

    fn learn(&mut self, subject: &[u8]) -> bool {
        let bytes = self.remembered_bytes + subject.len();
        if self.remembered.len() >= REMEMBERED_SUBJECTS_MAX || bytes > REMEMBERED_SUBJECTS_BYTES_MAX
        {
            self.remembered.clear();
            self.remembered_bytes = 0;
        }
        let is_allowed = self.search(subject);
        self.remembered_bytes += subject.len();
        self.remembered.insert(subject.into(), is_allowed);
        is_allowed
    }
}

/// The reply subjects of delivered messages, in two generations. The young generation replaces the
/// old one when it is full, or older than the response expiry.
#[derive(Debug)]
struct Responses {
    limits: AllowResponses,
    generation_max: usize,
    young: HashMap<Box<[u8]>, Response, Keyed>,
    old: HashMap<Box<[u8]>, Response, Keyed>,
    young_since: Now,
    /// Bytes that were added to the younger generation, including removed ones.
    young_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct Response {
    asked_at: Now,
    given: u32,
}

impl Responses {
    fn new(limits: AllowResponses, replies_max: usize) -> Responses {
        Responses {
            limits,
            generation_max: (replies_max / 2).max(1),
            young: HashMap::default(),
            old: HashMap::default(),
            young_since: Now::ZERO,
            young_bytes: 0,
        }
    }

    fn note(&mut self, reply: &[u8], now: Now) {
        let is_aged = |limit| now.since(self.young_since) > limit;
        let bytes = reply.len() + REMEMBERED_REPLY_BYTES;
        let is_full = self.young.len() >= self.generation_max
            || self.young_bytes + bytes > REMEMBERED_REPLIES_BYTES_MAX / 2;
        if is_full || self.limits.expires.is_some_and(is_aged) {
            // Preallocate, since a growing table rehashes all its subjects.
            let next = HashMap::with_capacity_and_hasher(self.young.len(), Keyed::default());
            self.old = std::mem::replace(&mut self.young, next);
            self.young_since = now;
            self.young_bytes = 0;
        }
        self.young_bytes += bytes;
        let response = Response {
            asked_at: now,
            given: 0,
        };
        self.old.remove(reply);
        self.young.insert(reply.into(), response);
    }

    fn admit_response(&mut self, subject: &[u8], now: Now) -> bool {
        let AllowResponses { max, expires } = self.limits;
        for generation in [&mut self.young, &mut self.old] {
            let Some(response) = generation.get_mut(subject) else {
                continue;
            };
            response.given = response.given.saturating_add(1);
            let is_over = max.is_some_and(|max| response.given > max)
                || expires.is_some_and(|limit| now.since(response.asked_at) > limit);
            if is_over || max == Some(response.given) {
                generation.remove(subject);
            }
            return !is_over;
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
    use trunkline_routing::auth::{Claim, Directory, NonceKey, Verdict};

    const SECOND: Duration = Duration::from_secs(1);

    fn granted(allow: &[&str], responses: Option<AllowResponses>) -> Granted {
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
        let verdict = Directory::new(&options.access(), NonceKey::new([0; 32])).examine(&Claim {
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
        Granted::new(identity.permissions.expect("permissions"))
    }

    #[test]
    fn the_memory_of_subjects_gives_the_same_answers_and_is_bounded() {
        let mut granted = granted(&["a.*", "b"], None);
        for _ in 0..2 {
            for number in 0..REMEMBERED_SUBJECTS_MAX * 2 + 3 {
                let yes = format!("a.{number}");
                let no = format!("c.{number}");
                assert!(granted.may_always_publish(yes.as_bytes()));
                assert!(granted.may_always_publish(yes.as_bytes()));
                assert!(!granted.may_always_publish(no.as_bytes()));
                assert!(!granted.admit_publish(no.as_bytes(), Now::ZERO));
                assert!(granted.may_always_publish(b"b"));
                assert!(!granted.may_always_publish(b""));
                assert!(granted.remembered.len() <= REMEMBERED_SUBJECTS_MAX);
            }
        }
    }

    #[test]
    fn expensive_remembered_subjects_are_bounded_in_bytes() {
        let mut granted = granted(&["a.>"], None);
        for len in [10, 200, 1_000, 4_000, 60_000] {
            for number in 0..REMEMBERED_SUBJECTS_MAX * 2 {
                let end = "x".repeat(len);
                let yes = format!("a.{number}.{end}");
                let no = format!("b.{number}.{end}");
                for _ in 0..2 {
                    assert!(granted.may_always_publish(yes.as_bytes()));
                    assert!(!granted.may_always_publish(no.as_bytes()));
                }
                let kept: usize = granted.remembered.keys().map(|key| key.len()).sum();
                assert_eq!(kept, granted.remembered_bytes);
                let kept = kept + granted.last.capacity();
                assert!(kept <= REMEMBERED_SUBJECTS_BYTES_MAX * 9 / 8, "{kept}");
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
        let start = Now::ZERO.after(SECOND);
        assert!(!granted.admit_publish(b"r", start));
        granted.note_reply(b"r", start);
        granted.note_reply(b"a", start);
        assert!(granted.admit_publish(b"r", start.after(10 * SECOND)));
        assert!(granted.admit_publish(b"r", start));
        assert!(!granted.admit_publish(b"r", start));
        assert!(granted.admit_publish(b"a", start.after(100 * SECOND)));
        granted.note_reply(b"s", start);
        assert!(!granted.admit_publish(b"s", start.after(11 * SECOND)));
        assert!(!granted.admit_publish(b"s", start));
        // Another request with the same reply subject allows another response.
        granted.note_reply(b"t", start);
        assert!(granted.admit_publish(b"t", start));
        granted.note_reply(b"t", start.after(9 * SECOND));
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
        let mut responses = Responses::new(limits, 10);
        let reply = |number: u32| format!("r.{number}").into_bytes();
        for number in 0..100 {
            responses.note(&reply(number), Now::ZERO);
            assert!(responses.young.len() + responses.old.len() <= 10);
            for latest in number.saturating_sub(4)..=number {
                let late = Now::ZERO.after(1_000_000 * SECOND);
                assert!(responses.admit_response(&reply(latest), late), "{latest}");
            }
            if let Some(oldest) = number.checked_sub(10) {
                assert!(!responses.admit_response(&reply(oldest), Now::ZERO));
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
        let mut responses = Responses::new(limits, 2);
        responses.note(b"r", Now::ZERO);
        responses.note(b"r", Now::ZERO);
        assert!(responses.admit_response(b"r", Now::ZERO));
        assert!(!responses.admit_response(b"r", Now::ZERO));
    }

    #[test]
    fn expired_replies_are_forgotten() {
        let limits = AllowResponses {
            max: Some(1),
            expires: Some(SECOND),
        };
        let mut responses = Responses::new(limits, 1000);
        let mut now = Now::ZERO;
        for number in 0..100u32 {
            now = now.after(SECOND);
            responses.note(&number.to_be_bytes(), now);
            assert!(responses.young.len() + responses.old.len() <= 4);
        }
    }

    #[test]
    fn remembered_replies_are_bounded_in_bytes() {
        let limits = AllowResponses {
            max: None,
            expires: None,
        };
        let mut responses = Responses::new(limits, REMEMBERED_REPLIES_MAX);
        let reply = |number: usize| format!("{number}.{}", "r".repeat(4_000)).into_bytes();
        let each = reply(10_000).len() + REMEMBERED_REPLY_BYTES;
        let sure = REMEMBERED_REPLIES_BYTES_MAX / 2 / each;
        for number in 10_000..15_000 {
            responses.note(&reply(number), Now::ZERO);
            let kept = responses.young.len() + responses.old.len();
            assert!(kept * each <= REMEMBERED_REPLIES_BYTES_MAX, "{kept}");
        }
        for latest in 15_000 - sure..15_000 {
            assert!(
                responses.admit_response(&reply(latest), Now::ZERO),
                "{latest}"
            );
        }
        assert!(!responses.admit_response(&reply(10_000), Now::ZERO));
    }
}
