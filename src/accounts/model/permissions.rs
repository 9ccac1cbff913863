//! Permissions: the subjects that a user may publish and subscribe to.
//!
//! *Control path.* Patterns are validated strings, which the `auth` module compiles.

use super::Grants;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    pub publish: SubjectRules,
    /// An entry may name a queue group: `subject queue`.
    pub subscribe: SubjectRules,
    pub responses: Option<AllowResponses>,
    /// If set, both allow lists are `Some`, and neither gives access to JetStream.
    pub grants: Option<Grants>,
    pub locations: RuleLocations,
}

impl Permissions {
    /// Attaches grants. A missing allow list then allows nothing.
    #[must_use]
    pub fn with_grants(mut self, grants: Grants) -> Permissions {
        self.publish.allow.get_or_insert_default();
        self.subscribe.allow.get_or_insert_default();
        self.grants = Some(grants);
        self
    }
}

/// The `file:line` location of each rule in the configuration. A key is the name of a list
/// (`publish.allow`), optionally followed by a space and one of its entries.
///
/// Any two `RuleLocations` compare equal, because moving a rule to another line does not change the
/// user's permissions.
#[derive(Clone, Debug, Default, Eq)]
pub struct RuleLocations(pub Option<Arc<BTreeMap<String, String>>>);

impl PartialEq for RuleLocations {
    fn eq(&self, _: &RuleLocations) -> bool {
        true
    }
}

/// Allowed and denied patterns. `deny` takes precedence over `allow`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubjectRules {
    /// `None` allows every subject; an empty list allows none.
    pub allow: Option<Vec<String>>,
    pub deny: Vec<String>,
}

/// Permission to publish to the reply subjects of received messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AllowResponses {
    /// Maximum number of responses per reply subject. `None` means no limit.
    pub max: Option<u32>,
    /// How long the permission lasts. `None` means forever.
    pub expires: Option<Duration>,
}
