//! Explains why a user with grants may or may not publish to a subject. *Control path.*
//!
//! An explanation has access to neither the request body nor stream metadata. It names the grant
//! that the subject needs, and notes what else will be checked.

use super::imports::mapped_subjects;
use super::requests::rights_for;
use super::{Attempt, Judge, Stop, without_domain};
use trunkline_base::subject::covers;
use trunkline_configuration::config::Options;
use trunkline_configuration::model::{AssetGrant, AssetKind, Right};
use trunkline_jetstream::api::{Call, Kind};
use trunkline_routing::account::{Account, Accounts};
use trunkline_routing::auth::grants::{is_whole, stream_of_put};
use trunkline_routing::auth::{self, AckPrefix, Explanation, Identity, Operation, Topic};

/// Explains an operation of a user in `account`, whether or not the user has grants. Permissions
/// apply to the subject after the account's mappings.
pub fn explain(
    identity: &Identity,
    account: &Account,
    accounts: &Accounts,
    options: &Options,
    operation: &Operation,
) -> Explanation {
    let of =
        |operation: &Operation| explain_mapped(identity, account, accounts, options, operation);
    let subject = operation.published().unwrap_or_default().as_bytes();
    let mapped = mapped_subjects(account, subject)
        .into_iter()
        .map(|subject| {
            let mut one = of(&operation.on(&subject));
            let subject = String::from_utf8_lossy(&subject);
            one.notes
                .push(format!("a mapping changes the subject to {subject:?}"));
            one
        });
    // `false` sorts first, so a denial of any mapped subject wins.
    mapped
        .min_by_key(|it| it.allowed)
        .unwrap_or_else(|| of(operation))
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
    let (Some(permissions), Some(subject)) = (permissions, operation.published()) else {
        return explanation;
    };
    let sent = subject.as_bytes();
    let judge = Judge::new(permissions, account, accounts, options);
    let Some(judge) = judge.filter(|_| !permissions.denies_publish(sent)) else {
        return explanation;
    };
    let plain = without_domain(sent, account);
    let subject = plain.as_deref().unwrap_or(sent);
    if permissions.denies_publish(subject) {
        return auth::explain(identity, account.model(), users, &operation.on(subject));
    }
    let call = Call::of(subject);
    let verdict = match call.filter(|call| depends_on_body(call.kind)) {
        Some(call) => {
            let rights = rights_for(&call);
            let has_one = !judge.scope(call.stream, rights).is_empty();
            judge
                .plain_subject(sent)
                .and_then(|_| judge.require(has_one, rights, call.stream))
        }
        None => judge
            .judge(Attempt {
                subject: sent,
                ..Attempt::default()
            })
            .map(drop),
    };
    let grant = grant_for(&judge, subject, call.as_ref());
    // `place` is the location in the configuration of the rule that decided.
    let is_listed = explanation.allowed && explanation.place.is_some();
    match &verdict {
        Ok(()) if is_listed => return explanation,
        Err(Stop::Refuse(error)) => {
            let reason = error
                .description
                .trim_start_matches("permissions violation: ");
            explanation.allowed = false;
            explanation.reason = reason.to_owned();
        }
        Ok(()) | Err(Stop::Ask(_)) => {
            explanation.allowed = true;
            explanation.reason = match grant {
                Some(grant) => format!("{} grants {}", grant.rule, grant.right.name()),
                None if explanation.reason.starts_with("publish.allow has") => explanation.reason,
                None => "every user with grants may ask this".to_owned(),
            };
            let only = grant.filter(|it| !is_whole(it)).map(|it| &it.only);
            (explanation.notes).extend(only.map(|only| format!("the grant is only for {only:?}")));
            (explanation.notes).extend(condition(&verdict, call.as_ref()).map(str::to_owned));
        }
    }
    explanation.place = None;
    if let Some(grant) = grant {
        explanation.locate(&grant.rule, identity, account.model(), users);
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
    judge: &Judge<'a>,
    subject: &[u8],
    call: Option<&Call<'_>>,
) -> Option<&'a AssetGrant> {
    let entries = || judge.grants.entries.iter();
    let on = |stream: &str, rights: &[Right]| {
        let with = |right: &Right| entries().find(|it| it.right == *right && it.is_for(stream));
        rights.iter().find_map(with)
    };
    if let Some(call) = call {
        return on(call.stream, rights_for(call));
    } else if let Some((_, stream, _)) = AckPrefix::of(subject) {
        return on(stream, &[Right::Consume, Right::Read]);
    } else if let Some(stream) = stream_of_put(subject) {
        return on(&stream, &[Right::Write]);
    }
    let writes = || entries().filter(|it| it.kind == AssetKind::Stream && it.right == Right::Write);
    let names_it = writes().find(|it| it.only.iter().any(|it| covers(it.as_bytes(), subject)));
    let is_other = judge.permissions.may_publish(subject) || subject.starts_with(b"$JS.");
    names_it
        .or_else(|| writes().find(|it| is_whole(it)))
        .filter(|_| !is_other)
}

fn condition(verdict: &Result<(), Stop>, call: Option<&Call<'_>>) -> Option<&'static str> {
    match verdict {
        Err(Stop::Ask(Topic::StreamOf(_))) => {
            Some("this applies if a stream that the user may write to has this subject")
        }
        Err(Stop::Ask(Topic::Stream(_))) => {
            Some("this applies if the stream has no other subjects")
        }
        Err(Stop::Ask(Topic::Consumer(..))) => Some(
            "this applies if the grant covers the consumer's filters, and no other user owns \
                  it",
        ),
        Err(Stop::Ask(Topic::List(..))) => Some("the list has only what the user may use"),
        _ => (call.filter(|call| depends_on_body(call.kind)))
            .map(|_| "the body of the request is checked too, and a rejection gives the reason"),
    }
}
