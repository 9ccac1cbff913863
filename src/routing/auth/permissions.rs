//! A user's compiled permissions.

use super::grants::{
    GrantVerdict, USER_INFO, authorize_subscription, find_write_pattern, is_jetstream_subject,
};
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::subject::{INBOX_PREFIX, Pattern, PatternSet, intersection};
use trunkline_configuration::model::{self, AllowResponses, Grants, SubjectRules};

/// The subjects that a user may publish and subscribe to. `deny` takes precedence over `allow`.
#[derive(Debug)]
pub struct Permissions {
    publish: Rules,
    subscribe: Rules,
    /// Whether `subscribe.deny` names a subject that a stream may store.
    hides_stored_subjects: bool,
    definition: model::Permissions,
}

#[derive(Debug)]
struct Rules {
    /// `None` allows every subject.
    allow: Option<PatternSet>,
    deny: Arc<PatternSet>,
}

/// If `subject` is a `STREAM.FILL` request, returns the corresponding `STREAM.MSG.GET` subject,
/// which the user must also be allowed to publish to. `STREAM.FILL` returns message hashes, and
/// permissions written for nats-server do not anticipate it. Only the suffix is matched, because
/// with domains and imports the API can have any prefix.
#[inline]
pub(super) fn implied_get_subject(subject: &[u8]) -> Option<Vec<u8>> {
    let (request, stream) = subject.split_at(memchr::memrchr(b'.', subject)?);
    let prefix = request.strip_suffix(b".STREAM.FILL")?;
    Some([prefix, b".STREAM.MSG.GET", stream].concat())
}

/// The entries of `subscribe.deny` that apply to stored messages. An entry with a queue group
/// restricts only how the user subscribes. Inboxes and `$SYS` are commonly denied, and would
/// otherwise overlap every stream whose subjects are unknown.
fn hidden_patterns(permissions: &model::Permissions) -> impl Iterator<Item = &str> {
    let entries = permissions.subscribe.deny.iter().map(String::as_str);
    entries.filter(|entry| {
        !entry.contains(' ') && !entry.starts_with("$SYS.") && !entry.starts_with("_INBOX")
    })
}

impl Permissions {
    /// # Panics
    /// If a subject is invalid. The configuration loader has already validated them.
    pub fn new(permissions: &model::Permissions) -> Permissions {
        Permissions::from_model(permissions.clone())
    }

    /// Compiles permissions, taking ownership of the model to avoid copying thousands of subjects.
    pub(super) fn from_model(permissions: model::Permissions) -> Permissions {
        let hides_stored_subjects = hidden_patterns(&permissions).next().is_some();
        Permissions {
            publish: Rules::new(&permissions.publish),
            subscribe: Rules::new(&permissions.subscribe),
            hides_stored_subjects,
            definition: permissions,
        }
    }

    /// Whether the user may publish to `subject`. Does not consider `allow_responses`, which is
    /// checked separately.
    pub fn may_publish(&self, subject: &[u8]) -> bool {
        let is_listed =
            || (self.publish.allow.as_ref()).is_none_or(|allowed| allowed.matches(subject, b""));
        let is_allowed = match self.grants() {
            Some(_) => subject == USER_INFO || !is_jetstream_subject(subject) && is_listed(),
            None => is_listed(),
        };
        is_allowed
            && !self.denies_publish(subject)
            && implied_get_subject(subject).is_none_or(|get| self.may_publish(&get))
    }

    /// Whether `publish.deny` matches the subject. No grant overrides that.
    pub fn denies_publish(&self, subject: &[u8]) -> bool {
        self.publish.deny.matches(subject, b"")
    }

    /// Whether `publish` restricts the user at all.
    pub fn restricts_publishing(&self) -> bool {
        self.publish.allow.is_some() || !self.publish.deny.is_empty()
    }

    /// Whether `publish` allows every subject of a pattern. Does not consider grants.
    pub fn may_publish_all(&self, pattern: &[u8]) -> bool {
        let allowed = self.publish.allow.as_ref();
        allowed.is_none_or(|allowed| allowed.covers(pattern, b""))
            && !self.denies_any_publish(pattern)
    }

    /// Whether `publish.deny` matches some subject of a pattern.
    pub fn denies_any_publish(&self, pattern: &[u8]) -> bool {
        let mut denied = self.definition.publish.deny.iter();
        denied.any(|entry| intersection(entry.as_bytes(), pattern).is_some())
    }

    /// Whether the user may publish to `subject`, or has a write grant (a right on a stream or
    /// bucket) that matches it.
    pub fn may_write(&self, subject: &[u8]) -> bool {
        let is_granted = |grants| find_write_pattern(grants, subject).is_some();
        self.may_publish(subject)
            || self.grants().is_some_and(is_granted) && !self.denies_publish(subject)
    }

    #[inline]
    pub fn grants(&self) -> Option<&Grants> {
        self.definition.grants.as_ref()
    }

    /// Whether grants allow a subscription, and why. Returns `None` if `subscribe.allow` decides.
    pub(super) fn check_grants(&self, pattern: &[u8]) -> Option<GrantVerdict> {
        let subscribe = &self.definition.subscribe;
        let allowed = subscribe.allow.as_deref().unwrap_or_default();
        authorize_subscription(self.grants()?, allowed, pattern)
    }

    /// Whether the user may subscribe to `pattern`, in the queue group `queue` unless that is
    /// empty.
    ///
    /// A pattern must not be wider than an allowed one. It may be wider than a denied one, in which
    /// case messages with denied subjects are filtered out ([`Permissions::denied_subjects`]).
    ///
    /// nats-server treats a subscription's `>` as an ordinary token, so it lets a client that is
    /// allowed `foo.*` subscribe to `foo.>`. Trunkline does not.
    pub fn may_subscribe(&self, pattern: &[u8], queue: &[u8]) -> bool {
        let Rules { allow, deny } = &self.subscribe;
        let is_allowed = match self.check_grants(pattern) {
            Some(verdict) => verdict.is_allowed,
            None => allow.as_ref().is_none_or(|set| set.covers(pattern, queue)),
        };
        is_allowed && !deny.matches(pattern, queue)
    }

    /// Whether an MQTT device may subscribe. Its filters outlive the connection, and are not
    /// rewritten with the user's name. A device with grants can therefore only use inboxes that
    /// already contain the user's name.
    pub fn mqtt_may_subscribe(&self, pattern: &[u8], queue: &[u8]) -> bool {
        self.may_subscribe(pattern, queue)
            && !(self.grants().is_some() && pattern.starts_with(INBOX_PREFIX))
    }

    /// Denied subjects. No subscription gets their messages.
    pub fn denied_subjects(&self) -> Option<&Arc<PatternSet>> {
        Some(&self.subscribe.deny).filter(|deny| !deny.is_empty())
    }

    /// Whether [`Permissions::hidden_overlap`] can return anything.
    #[inline]
    pub fn hides_stored_subjects(&self) -> bool {
        self.hides_stored_subjects
    }

    /// The entry of `subscribe.deny` that hides some stored subject of a pattern.
    pub fn hidden_overlap(&self, pattern: &[u8]) -> Option<&str> {
        self.hidden_subjects()
            .find(|entry| intersection(entry.as_bytes(), pattern).is_some())
    }

    /// The entries of `subscribe.deny` that apply to stored messages.
    pub fn hidden_subjects(&self) -> impl Iterator<Item = &str> {
        hidden_patterns(&self.definition)
    }

    /// The maximum cost of comparing a pattern with both `deny` lists, in budget steps.
    pub fn overlap_check_cost(&self) -> usize {
        (self.definition.subscribe.deny.len() + self.definition.publish.deny.len()) * cost::NODE
    }

    /// The total size of the compiled pattern sets.
    pub fn size(&self) -> usize {
        let sets = self.publish.sets().chain(self.subscribe.sets());
        sets.map(PatternSet::size).sum()
    }

    /// The maximum cost of [`Permissions::may_publish`], in budget steps.
    pub fn publish_check_cost(&self) -> usize {
        self.publish.sets().map(PatternSet::cost).sum()
    }

    /// The maximum cost of [`Permissions::may_subscribe`], in budget steps.
    pub fn subscribe_check_cost(&self) -> usize {
        self.subscribe.sets().map(PatternSet::cost).sum()
    }

    /// The definition from which these permissions were compiled.
    pub fn definition(&self) -> &model::Permissions {
        &self.definition
    }

    /// The rule for responses to subjects that the user may not publish to otherwise.
    pub fn responses(&self) -> Option<AllowResponses> {
        self.definition.responses
    }
}

impl Rules {
    fn sets(&self) -> impl Iterator<Item = &PatternSet> {
        self.allow.iter().chain([&*self.deny])
    }

    fn new(rules: &SubjectRules) -> Rules {
        Rules {
            allow: rules.allow.as_deref().map(compile_set),
            deny: Arc::new(compile_set(&rules.deny)),
        }
    }
}

/// Compiles permission entries. Each is a pattern, optionally followed by a queue group.
pub(super) fn compile_set(entries: &[String]) -> PatternSet {
    let mut set = PatternSet::with_capacity(entries.len());
    for entry in entries {
        let mut words = entry.split_ascii_whitespace().map(str::as_bytes);
        let pattern = words.next().and_then(Pattern::new);
        let pattern = pattern.expect("the configuration has checked its subjects");
        set.insert(pattern, words.next().unwrap_or_default());
    }
    set
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(allow: Option<&[&str]>, deny: &[&str]) -> SubjectRules {
        let owned = |entries: &[&str]| entries.iter().map(|entry| (*entry).to_owned()).collect();
        SubjectRules {
            allow: allow.map(owned),
            deny: owned(deny),
        }
    }

    fn publishing(allow: Option<&[&str]>, deny: &[&str]) -> Permissions {
        Permissions::new(&model::Permissions {
            publish: rules(allow, deny),
            ..model::Permissions::default()
        })
    }

    fn subscribing(allow: Option<&[&str]>, deny: &[&str]) -> Permissions {
        Permissions::new(&model::Permissions {
            subscribe: rules(allow, deny),
            ..model::Permissions::default()
        })
    }

    #[test]
    fn what_is_denied_wins() {
        let some = publishing(Some(&["foo.>", "bar"]), &["foo.*.secret", "bar"]);
        assert!(some.may_publish(b"foo.a") && some.may_publish(b"foo.a.b"));
        for rejected in ["foo.a.secret", "bar", "baz", "foo", "foo..a", ""] {
            assert!(!some.may_publish(rejected.as_bytes()), "{rejected}");
        }
        let all_but = publishing(None, &["foo.>"]);
        assert!(all_but.may_publish(b"bar") && !all_but.may_publish(b"foo.a"));
        // No subscription can match this subject.
        assert!(all_but.may_publish(b"foo..a"));
        let nothing = publishing(Some(&[]), &[]);
        assert!(!nothing.may_publish(b"foo"));
        assert!(nothing.may_subscribe(b">", b"q") && nothing.denied_subjects().is_none());
    }

    #[test]
    fn a_subscription_must_be_allowed_whole() {
        let some = subscribing(Some(&["foo.*", "bar v1"]), &["foo.secret", "foo.* v2"]);
        for (pattern, queue, may) in [
            ("foo.a", "", true),
            ("foo.a", "v1", true),
            ("foo.*", "", true),
            ("foo.*", "v2", false),
            ("foo.a", "v2", false),
            ("foo.secret", "", false),
            ("foo.secret", "v1", false),
            ("foo.>", "", false),
            ("bar", "", false),
            ("bar", "v1", true),
            (">", "", false),
        ] {
            let found = some.may_subscribe(pattern.as_bytes(), queue.as_bytes());
            assert_eq!(found, may, "{pattern} {queue}");
        }
        let denied_subjects = some.denied_subjects().expect("something is denied");
        assert!(
            denied_subjects.matches(b"foo.secret", b"") && denied_subjects.matches(b"foo.a", b"v2")
        );
        assert!(!denied_subjects.matches(b"foo.a", b""));
        let all_but = subscribing(None, &["foo.*"]);
        for (pattern, may) in [(">", true), ("*", true), ("foo.>", false), ("*.a", true)] {
            assert_eq!(
                all_but.may_subscribe(pattern.as_bytes(), b""),
                may,
                "{pattern}"
            );
        }
    }
}
