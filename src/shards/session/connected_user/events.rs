//! System account events: a client connected, disconnected or was rejected, or an account's
//! connection count changed.
//!
//! Invariants
//! - No event is built unless it has a subscriber. During a connection storm, each event costs one
//!   cached lookup.
//! - The client's shard publishes the events, so each client's events are in order.
//! - Events contain no secrets.
//! - A slow consumer's event describes its backlog, unlike nats-server's.

use super::ConnectedUser;
use crate::session::client_event::{Amount, CONNECT, ClientEvent, DISCONNECT, DisconnectDetails};
use crate::session::close::CloseReason;
use crate::session::role::{Context, Ending};
use crate::session::slow_consumer::SlowConsumer;
use trunkline_base::ids::AccountId;
use trunkline_protocols::events::client_info::Detail;
use trunkline_protocols::events::{EventServer, Heading, LeafConnected, rfc3339};
use trunkline_routing::account::Change;
use trunkline_routing::router::Traffic;

/// The subject of the event for a rejected login. It is published in the client's account, for that
/// account's operator.
const REFUSED_IN_ACCOUNT: &str = "$SYS.ACCOUNT.CLIENT.AUTH.ERR";

/// Why a client disconnected, and the backlog of a slow consumer.
type Why<'a> = (&'a dyn std::fmt::Display, Option<&'a SlowConsumer>);

/// Reports that the client was admitted.
pub(super) fn report_connected(user: &ConnectedUser, context: &mut Context<'_>) {
    let account = context.settings.accounts.name(user.account());
    let subject = format!("$SYS.ACCOUNT.{account}.CONNECT");
    report(user, &subject, None, context);
    if user.member.is_leaf && context.settings.options.gateway.is_some() {
        report_leaf(account, context);
    }
}

/// Notifies other clusters that an account has a leaf node, which makes nats-server load the
/// account.
fn report_leaf(account: &str, context: &mut Context<'_>) {
    let settings = context.settings;
    let status = context.status;
    let subject = LeafConnected::subject(account);
    let subject = subject.as_bytes();
    let system = settings.system;
    if let Some(system) = system.filter(|system| context.router.is_wanted(*system, subject)) {
        let time = rfc3339(status.wall.at(context.now));
        let server = EventServer::new(&settings.info, status.events.next_number(), &time);
        let event = serde_json::to_vec(&LeafConnected { server, account }).unwrap_or_default();
        context
            .services
            .say(context.router, system, subject, b"", &event);
    }
}

/// Reports that the client disconnected, whether or not it was ever admitted.
pub(super) fn report_disconnected(
    user: &ConnectedUser,
    ending: Ending<'_>,
    context: &mut Context<'_>,
) {
    let account = context.settings.accounts.name(user.account());
    let subject = format!("$SYS.ACCOUNT.{account}.DISCONNECT");
    report(user, &subject, Some(ending), context);
}

/// Reports that the client was rejected.
pub(super) fn report_refused(user: &ConnectedUser, reason: CloseReason, context: &mut Context<'_>) {
    let server = &context.settings.info.server_id;
    let subject = format!("$SYS.SERVER.{server}.CLIENT.AUTH.ERR");
    report(user, &subject, Some(reason.into()), context);
}

/// Reports in `account` that the client was rejected for wrong credentials.
pub(super) fn report_refused_in_account(
    user: &ConnectedUser,
    account: AccountId,
    why: &str,
    context: &mut Context<'_>,
) {
    if context.settings.system.is_some() {
        publish(
            user,
            account,
            REFUSED_IN_ACCOUNT,
            Some((&why, None)),
            context,
        );
    }
}

/// Reports that a client joined or left an account. nats-server reports no counts for `$G`.
pub(super) fn report_account_change(
    user: &ConnectedUser,
    has_joined: bool,
    context: &mut Context<'_>,
) {
    let account = user.account();
    if account == AccountId::GLOBAL {
        return;
    }
    let is_wanted = is_count_wanted(account, context);
    context.requests.account_changes.push(Change {
        account,
        has_joined,
        is_leaf: user.member.is_leaf,
        is_wanted,
    });
}

/// Whether the system account has a subscriber for the connection count of `account`.
fn is_count_wanted(account: AccountId, context: &mut Context<'_>) -> bool {
    let Some(system) = context.settings.system else {
        return false;
    };
    let name = context.settings.accounts.name(account);
    let subjects = [
        format!("$SYS.ACCOUNT.{name}.SERVER.CONNS"),
        format!("$SYS.SERVER.ACCOUNT.{name}.CONNS"),
    ];
    let mut subjects = subjects.iter();
    subjects.any(|subject| context.router.is_wanted(system, subject.as_bytes()))
}

fn report(
    user: &ConnectedUser,
    subject: &str,
    ending: Option<Ending<'_>>,
    context: &mut Context<'_>,
) {
    if let Some(system) = context.settings.system {
        let ending = ending
            .as_ref()
            .map(|ending| -> Why<'_> { (&ending.reason, ending.slow) });
        publish(user, system, subject, ending, context);
    }
}

fn publish(
    user: &ConnectedUser,
    account: AccountId,
    subject: &str,
    ending: Option<Why<'_>>,
    context: &mut Context<'_>,
) {
    if context.router.is_wanted(account, subject.as_bytes()) {
        let event = event(user, ending, context);
        let subject = subject.as_bytes();
        context
            .services
            .say(context.router, account, subject, b"", &event);
    }
}

fn event(user: &ConnectedUser, ending: Option<Why<'_>>, context: &mut Context<'_>) -> Vec<u8> {
    let settings = context.settings;
    let status = context.status;
    let time = rfc3339(status.wall.at(context.now));
    let mut info = user.info(Detail::Full, settings, status);
    info.server.clear();
    info.cluster.clear();
    info.alternates.clear();
    let account = settings.accounts.get(user.account());
    let name_tag = account.map_or("$G", |account| account.tag());
    info.name_tag = name_tag.to_owned();
    if ending.is_some() {
        info.stop.clone_from(&time);
    } else {
        info.round_trip_nanos = 0;
    }
    let reason = ending.map(|(reason, _)| reason.to_string());
    let slow = ending.and_then(|(_, slow)| slow);
    let slow = slow.filter(|_| !settings.options.strict_compatibility);
    let slow = slow.map(SlowConsumer::report);
    let sent = context.router.outboxes.traffic(user.endpoint.id.slot);
    let id = context.services.event_id();
    let event = ClientEvent {
        heading: Heading {
            kind: match ending {
                None => CONNECT,
                Some(_) => DISCONNECT,
            },
            id: &id,
            timestamp: &time,
        },
        server: EventServer::new(&settings.info, status.events.next_number(), &time),
        client: &info,
        details: reason.as_deref().map(|reason| DisconnectDetails {
            sent: amount(user.member.published),
            received: amount(sent),
            reason,
            slow_consumer: slow.as_ref(),
        }),
    };
    event.to_json()
}

fn amount(traffic: Traffic) -> Amount {
    Amount {
        messages: traffic.messages,
        bytes: traffic.bytes,
    }
}
