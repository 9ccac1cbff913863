//! Explains why a user may or may not publish or subscribe: the deciding rule, where it is defined,
//! and who issued it.
//!
//! The verdict comes from the same code that sessions use. This module only finds the rule.

use super::identity::{Identity, PermissionSource, TokenUser, UserName};
use super::permissions::{Permissions, compile_set, implied_get_subject};
use serde::Serialize;
use std::fmt;
use trunkline_base::subject::{Pattern, PatternSet, intersection};
use trunkline_configuration::claims::authorization;
use trunkline_configuration::model::{Account, Auth};

/// A publish or a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    subject: String,
    /// `None` for a publish; empty for a subscription without a queue group.
    queue: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Explanation {
    pub allowed: bool,
    pub account: String,
    /// A sentence that describes the deciding rule.
    pub reason: String,
    /// Where the rule is defined: `file:line`, or a token's claim.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
    /// The public nkey that signed the token in which the rule is defined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// Exceptions to the verdict.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl Operation {
    /// The subject, if it is a publish.
    pub fn publish_subject(&self) -> Option<&str> {
        self.queue.is_none().then_some(&self.subject)
    }

    /// A copy of this operation, with another subject.
    #[must_use]
    pub fn with_subject(&self, subject: &[u8]) -> Operation {
        Operation {
            subject: String::from_utf8_lossy(subject).into_owned(),
            queue: self.queue.clone(),
        }
    }

    /// Creates an operation. An empty string means that the argument is absent.
    ///
    /// # Errors
    /// Unless `publish` is a valid subject or `subscribe` is a valid pattern.
    pub fn new(publish: &str, subscribe: &str, queue: &str) -> Result<Operation, String> {
        let (subject, queue) = match (publish, subscribe, queue) {
            (subject, "", "") if !subject.is_empty() => (subject, None),
            ("", pattern, queue) if !pattern.is_empty() => (pattern, Some(queue.to_owned())),
            _ => {
                let reason = "expected either publish, or subscribe with an optional queue";
                return Err(reason.to_owned());
            }
        };

        // Only a subscription may have wildcards.
        let pattern = Pattern::new(subject.as_bytes());
        let is_valid = pattern.is_some_and(|pattern| queue.is_some() || pattern.is_literal());
        if !is_valid || subject.contains(char::is_whitespace) {
            return Err(format!("{subject:?} is not a valid subject"));
        }

        let subject = subject.to_owned();
        Ok(Operation { subject, queue })
    }
}

/// Explains whether the user `identity`, who belongs to `account`, may perform `operation`. `auth`
/// has the configured users.
pub fn explain(
    identity: &Identity,
    account: &Account,
    auth: &Auth,
    operation: &Operation,
) -> Explanation {
    let mut explanation = Explanation {
        allowed: true,
        account: account.display_name().to_owned(),
        reason: "no rule restricts it".to_owned(),
        ..Explanation::default()
    };

    if let Some(permissions) = &identity.permissions
        && let Some(rule) = explanation.evaluate(permissions, operation)
    {
        explanation.locate_rule(&rule, identity, account, auth);
    }
    explanation
}

impl Explanation {
    /// Sets the verdict, reason and notes. Returns the key under which the configuration records
    /// the deciding rule's location, or `None` if no listed rule decides.
    fn evaluate(&mut self, permissions: &Permissions, operation: &Operation) -> Option<String> {
        let subject = operation.subject.as_bytes();
        let definition = permissions.definition();
        let queue = operation.queue.as_deref().unwrap_or_default().as_bytes();
        let is_publish = operation.queue.is_none();
        let (verb, rules) = if is_publish {
            self.allowed = permissions.may_publish(subject);
            ("publish", &definition.publish)
        } else {
            self.allowed = permissions.may_subscribe(subject, queue);
            ("subscribe", &definition.subscribe)
        };

        if self.allowed {
            self.add_withheld_notes(&rules.deny, subject, queue);
        } else if is_publish && definition.responses.is_some() {
            let note = "allow_responses lets the user answer requests that it has received";
            self.notes.push(note.to_owned());
        }

        // Find the deciding rule, in order of precedence. A deny entry overrides all others.
        if !self.allowed
            && let Some(entry) = first_match(&rules.deny, |set| set.matches(subject, queue))
        {
            self.reason = format!("{verb}.deny has {entry:?}");
            if entry == authorization::SUBJECT {
                let note = "the server adds this rule in the account of an auth callout";
                self.notes.push(note.to_owned());
            }
            return Some(format!("{verb}.deny {entry}"));
        }

        if let Some(reason) = unlisted_reason(permissions, operation) {
            self.reason = reason;
            return None;
        }

        let allow = rules.allow.as_ref()?;
        if self.allowed
            && let Some(entry) = first_match(allow, |set| set.covers(subject, queue))
        {
            self.reason = format!("{verb}.allow has {entry:?}");
            return Some(format!("{verb}.allow {entry}"));
        }
        self.reason = format!("no entry of {verb}.allow permits it: {allow:?}");
        Some(format!("{verb}.allow"))
    }

    /// Adds a note for each denied subject that the subscription overlaps. The subscription is
    /// allowed, but does not receive those messages.
    fn add_withheld_notes(&mut self, deny: &[String], pattern: &[u8], queue: &[u8]) {
        for entry in deny {
            let denied = entry.split(' ').next().unwrap_or_default().as_bytes();
            let applies = compile_set(std::slice::from_ref(entry)).covers(denied, queue);
            if applies && intersection(denied, pattern).is_some() {
                let note = format!("subscribe.deny withholds the messages to {entry:?}");
                self.notes.push(note);
            }
        }
    }

    /// Sets where `rule` is defined. `rule` is a key as returned by `evaluate`, such as
    /// `publish.allow foo`.
    pub fn locate_rule(&mut self, rule: &str, identity: &Identity, account: &Account, auth: &Auth) {
        let configured = match (&identity.name, auth) {
            (Some(UserName::Token(user)), _)
                if user.permission_source == PermissionSource::OidcRule =>
            {
                identity.permissions.as_deref().map(Permissions::definition)
            }
            (Some(UserName::Token(user)), _) => {
                if let Some((place, issuer)) = locate_in_token(user, account) {
                    self.place = Some(place);
                    self.issuer = Some(issuer.to_owned());
                    return;
                }
                account.default_permissions.as_ref()
            }
            // Use the current configuration: the session's permissions may come from an older
            // version of the file, with other line numbers.
            (Some(UserName::User(name) | UserName::Nkey(name)), Auth::Users(users)) => users
                .iter()
                .find(|user| user.has_name(name))
                .and_then(|user| user.permissions.as_ref()),
            _ => None,
        };

        // The permissions come from the configuration file, which recorded the location of each
        // rule.
        self.place =
            configured.and_then(|permissions| permissions.locations.0.as_ref()?.get(rule).cloned());
    }
}

/// The reason for the verdict, if the deciding rule is in no list: a grant for a subscription, or
/// the permission that `STREAM.FILL` implies for a publish.
fn unlisted_reason(permissions: &Permissions, operation: &Operation) -> Option<String> {
    let subject = operation.subject.as_bytes();
    if operation.publish_subject().is_none() {
        return Some(permissions.check_grants(subject)?.reason.to_owned());
    }

    let get_subject = implied_get_subject(subject)?;
    if permissions.grants().is_some() || permissions.may_publish(&get_subject) {
        return None;
    }
    let shown = String::from_utf8_lossy(&get_subject);
    Some(format!("it also needs permission to publish to {shown:?}"))
}

/// The claim that defines a user's permissions, and the key that signed it. Returns `None` if they
/// are the account's, and the account has no token.
fn locate_in_token<'a>(user: &'a TokenUser, account: &'a Account) -> Option<(String, &'a str)> {
    let key = user.issuer();
    let claim = match &user.permission_source {
        PermissionSource::Token if user.is_delegated => {
            return Some(("the token from the auth callout".to_owned(), key));
        }
        PermissionSource::Token | PermissionSource::OidcRule => {
            return Some(("the user's token".to_owned(), key));
        }
        PermissionSource::Role(role) => format!("signing key {key}, role {role:?}"),
        PermissionSource::Account => "default_permissions".to_owned(),
    };

    let operator = &account.token.as_ref()?.claims.base.issuer;
    Some((format!("the account's token: {claim}"), operator))
}

/// The first entry that satisfies `predicate` when compiled into a pattern set of its own.
fn first_match(entries: &[String], predicate: impl Fn(&PatternSet) -> bool) -> Option<&String> {
    entries
        .iter()
        .find(|entry| predicate(&compile_set(std::slice::from_ref(entry))))
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.allowed { "allowed" } else { "denied" };
        writeln!(f, "{verdict}: {}", self.reason)?;
        writeln!(f, "  account  {}", self.account.escape_debug())?;

        if let Some(place) = &self.place {
            writeln!(f, "  place    {place}")?;
        }
        if let Some(issuer) = &self.issuer {
            writeln!(f, "  issuer   {issuer}")?;
        }
        for note in &self.notes {
            writeln!(f, "  note     {note}")?;
        }
        Ok(())
    }
}
