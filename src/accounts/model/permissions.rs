//! Permissions: the subjects that a user may publish and subscribe to.
//!
//! *Control path.* Patterns are checked texts. `auth` compiles them.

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
    /// With grants, both lists of allowed subjects are there, and neither leads into JetStream.
    pub grants: Option<Grants>,
    pub places: Places,
}

impl Permissions {
    /// With these grants. A list of allowed subjects that is left out then allows nothing.
    #[must_use]
    pub fn with_grants(mut self, grants: Grants) -> Permissions {
        self.publish.allow.get_or_insert_default();
        self.subscribe.allow.get_or_insert_default();
        self.grants = Some(grants);
        self
    }
}

/// Where rules stand in a configuration file, as `file:line`. A key is a list (`publish.allow`), or
/// a list and one of its entries with a space between them.
///
/// All values are equal: a rule that moves to another line changes nothing for its user.
#[derive(Clone, Debug, Default, Eq)]
pub struct Places(pub Option<Arc<BTreeMap<String, String>>>);

impl PartialEq for Places {
    fn eq(&self, _: &Places) -> bool {
        true
    }
}

/// Patterns that are allowed and denied. A denied subject stays denied if `allow` has it too.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubjectRules {
    /// `None` allows every subject; an empty list allows none.
    pub allow: Option<Vec<String>>,
    pub deny: Vec<String>,
}

/// Permission to publish to the reply subjects of received messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AllowResponses {
    /// Responses to each reply subject. `None` means no limit.
    pub max: Option<u32>,
    /// How long the permission lasts. `None` means without end.
    pub expires: Option<Duration>,
}
