//! Explains why a user with grants may or may not publish to a subject. *Control path.*
//!
//! An explanation has access to neither the request body nor stream metadata. It names the grant
//! that the subject needs, and notes what else will be checked.

use super::imports::mapped_subjects;
use super::requests::rights_for;
use super::{Authorizer, NotAllowed, PublishAttempt, without_domain};
use trunkline_base::subject::covers;
use trunkline_configuration::config::Options;
use trunkline_configuration::model::{AssetGrant, AssetKind, Right};
use trunkline_jetstream::api::{Call, Kind};
use trunkline_routing::account::{Account, Accounts};
use trunkline_routing::auth::grants::{is_unrestricted, put_target_stream};
use trunkline_routing::auth::{self, AckPrefix, Explanation, Identity, LookupTarget, Operation};

/// Explains an operation of a user in `account`, whether or not the user has grants. Permissions
/// apply to the subject after the account's mappings.
pub fn explain(
    identity: &Identity,
    account: &Account,
    accounts: &Accounts,
    options: &Options,
    operation: &Operation,
) -> Explanation {
    let explain_one =
        |operation: &Operation| explain_mapped(identity, account, accounts, options, operation);
    let subject = operation.publish_subject().unwrap_or_default().as_bytes();
    let mapped = mapped_subjects(account, subject)
        .into_iter()
        .map(|subject| {
            let mut explanation = explain_one(&operation.with_subject(&subject));
            let subject = String::from_utf8_lossy(&subject);
            explanation
                .notes
                .push(format!("a mapping changes the subject to {subject:?}"));
            explanation
        });
    // `false` sorts first, so a denial of any mapped subject wins.
    mapped
        .min_by_key(|explanation| explanation.allowed)
        .unwrap_or_else(|| explain_one(operation))
}

fn explain_mapped(
    identity: &Identity,
    account: &Account,
    accounts: &Accounts,
    options: &Options,
    operation: &Operation,
) -> Explanation {
    let users = &options.auth;
    let mut explanation = auth::explain(identity, account.model(), users, operation);
    let permissions = identity.permissions.as_deref();
    let (Some(permissions), Some(subject)) = (permissions, operation.publish_subject()) else {
        return explanation;
    };

    // The plain explanation stands for a subject in `publish.deny`, and without grants.
    let sent_subject = subject.as_bytes();
    if permissions.denies_publish(sent_subject) {
        return explanation;
    }
    let Some(authorizer) = Authorizer::new(permissions, account, accounts, options) else {
        return explanation;
    };
    let subject_without_domain = without_domain(sent_subject, account);
    let subject = subject_without_domain.as_deref().unwrap_or(sent_subject);
    if permissions.denies_publish(subject) {
        let operation = operation.with_subject(subject);
        return auth::explain(identity, account.model(), users, &operation);
    }

    // Without a body, only the right on the stream can be checked for some requests.
    let call = Call::parse(subject);
    let verdict = match call.filter(|call| depends_on_body(call.kind)) {
        Some(call) => {
            let rights = rights_for(&call);
            let has_right = !authorizer.scope(call.stream, rights).is_empty();
            authorizer
                .normalize_subject(sent_subject)
                .and_then(|_| authorizer.require(has_right, rights, call.stream))
        }
        None => authorizer
            .authorize(PublishAttempt {
                subject: sent_subject,
                ..PublishAttempt::default()
            })
            .map(drop),
    };

    let grant = grant_for(&authorizer, subject, call.as_ref());
    // `place` is the location in the configuration of the rule that decided.
    let is_allowed_by_publish_rule = explanation.allowed && explanation.place.is_some();
    match &verdict {
        Ok(()) if is_allowed_by_publish_rule => return explanation,
        Err(NotAllowed::Reject(error)) => {
            let reason = error
                .description
                .trim_start_matches("permissions violation: ");
            explanation.allowed = false;
            explanation.reason = reason.to_owned();
        }
        Ok(()) | Err(NotAllowed::NeedsLookup(_)) => {
            explanation.allowed = true;
            explanation.reason = match grant {
                Some(grant) => format!("{} grants {}", grant.rule, grant.right.name()),
                None if explanation.reason.starts_with("publish.allow has") => explanation.reason,
                None => "every user with grants may ask this".to_owned(),
            };
            if let Some(grant) = grant
                && !is_unrestricted(grant)
            {
                let note = format!("the grant is only for {:?}", grant.patterns);
                explanation.notes.push(note);
            }
            if let Some(note) = condition_note(&verdict, call.as_ref()) {
                explanation.notes.push(note.to_owned());
            }
        }
    }

    explanation.place = None;
    if let Some(grant) = grant {
        explanation.locate_rule(&grant.rule, identity, account.model(), users);
    }
    explanation
}

fn depends_on_body(kind: Kind) -> bool {
    use Kind::{Backup, StreamCreate, StreamPurge, StreamUpdate};
    use Kind::{ConsumerCreate, DirectGet, DurableCreate, MessageGet};
    matches!(
        kind,
        ConsumerCreate
            | DurableCreate
            | DirectGet
            | MessageGet
            | StreamPurge
            | StreamCreate
            | StreamUpdate
            | Backup
    )
}

/// The first grant that applies to a subject.
fn grant_for<'a>(
    authorizer: &Authorizer<'a>,
    subject: &[u8],
    call: Option<&Call<'_>>,
) -> Option<&'a AssetGrant> {
    let entries = || authorizer.grants.entries.iter();
    let find_grant = |stream: &str, rights: &[Right]| {
        rights.iter().find_map(|right| {
            entries().find(|grant| grant.right == *right && grant.applies_to(stream))
        })
    };

    if let Some(call) = call {
        return find_grant(call.stream, rights_for(call));
    } else if let Some((_, stream, _)) = AckPrefix::parse(subject) {
        return find_grant(stream, &[Right::Consume, Right::Read]);
    } else if let Some(stream) = put_target_stream(subject) {
        return find_grant(&stream, &[Right::Write]);
    }
    if authorizer.permissions.may_publish(subject) || subject.starts_with(b"$JS.") {
        return None;
    }

    // Prefer a write grant that names the subject to one for a whole stream.
    let write_grants =
        || entries().filter(|grant| grant.kind == AssetKind::Stream && grant.right == Right::Write);
    let covers_subject = |pattern: &String| covers(pattern.as_bytes(), subject);
    write_grants()
        .find(|grant| grant.patterns.iter().any(covers_subject))
        .or_else(|| write_grants().find(|grant| is_unrestricted(grant)))
}

fn condition_note(
    verdict: &Result<(), NotAllowed>,
    call: Option<&Call<'_>>,
) -> Option<&'static str> {
    match verdict {
        Err(NotAllowed::NeedsLookup(LookupTarget::StreamForSubject(_))) => {
            Some("this applies if a stream that the user may write to has this subject")
        }
        Err(NotAllowed::NeedsLookup(LookupTarget::Stream(_))) => {
            Some("this applies if the stream has no other subjects")
        }
        Err(NotAllowed::NeedsLookup(LookupTarget::Consumer(..))) => Some(
            "this applies if the grant covers the consumer's filters, and no other user owns \
                  it",
        ),
        Err(NotAllowed::NeedsLookup(LookupTarget::List(..))) => {
            Some("the list has only what the user may use")
        }
        _ => (call.filter(|call| depends_on_body(call.kind)))
            .map(|_| "the body of the request is checked too, and a rejection gives the reason"),
    }
}
