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
use crate::session::client_event::{
    CONNECT, ClientEvent, DISCONNECT, DisconnectDetails, TrafficStats,
};
use crate::session::close::CloseReason;
use crate::session::role::{CloseInfo, Context};
use crate::session::slow_consumer::SlowConsumer;
use trunkline_base::ids::AccountId;
use trunkline_protocols::events::client_info::Detail;
use trunkline_protocols::events::{EventHeader, EventServer, LeafConnected, rfc3339};
use trunkline_routing::account::ConnectionChange;
use trunkline_routing::router::Traffic;

/// The subject of the event for a rejected login. It is published in the client's account, for that
/// account's operator.
const REJECTED_IN_ACCOUNT: &str = "$SYS.ACCOUNT.CLIENT.AUTH.ERR";

/// Why a client disconnected.
#[derive(Clone, Copy)]
struct DisconnectCause<'a> {
    reason: &'a dyn std::fmt::Display,
    slow_consumer: Option<&'a SlowConsumer>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AccountChange {
    Joined,
    Left,
}

/// Reports that the client was admitted.
pub(super) fn report_connected(user: &ConnectedUser, context: &mut Context<'_>) {
    let account = context.settings.accounts.name(user.account());
    let subject = format!("$SYS.ACCOUNT.{account}.CONNECT");
    publish_in_system_account(user, &subject, None, context);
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
    if let Some(system) = settings.system
        && context.router.has_interest(system, subject)
    {
        let time = rfc3339(status.wall.at(context.now));
        let server = EventServer::new(&settings.info, status.events.next_number(), &time);
        let event = serde_json::to_vec(&LeafConnected { server, account }).unwrap_or_default();
        context
            .services
            .publish_server_message(context.router, system, subject, b"", &event);
    }
}

/// Reports that the client disconnected, whether or not it was ever admitted.
pub(super) fn report_disconnected(
    user: &ConnectedUser,
    close_info: CloseInfo<'_>,
    context: &mut Context<'_>,
) {
    let account = context.settings.accounts.name(user.account());
    let subject = format!("$SYS.ACCOUNT.{account}.DISCONNECT");
    publish_in_system_account(user, &subject, Some(close_info), context);
}

/// Reports that the client was rejected.
pub(super) fn report_rejected(
    user: &ConnectedUser,
    reason: CloseReason,
    context: &mut Context<'_>,
) {
    let server = &context.settings.info.server_id;
    let subject = format!("$SYS.SERVER.{server}.CLIENT.AUTH.ERR");
    publish_in_system_account(user, &subject, Some(reason.into()), context);
}

/// Reports in `account` that the client was rejected for wrong credentials.
pub(super) fn report_rejected_in_account(
    user: &ConnectedUser,
    account: AccountId,
    reason: &str,
    context: &mut Context<'_>,
) {
    if context.settings.system.is_some() {
        let cause = DisconnectCause {
            reason: &reason,
            slow_consumer: None,
        };
        publish(user, account, REJECTED_IN_ACCOUNT, Some(cause), context);
    }
}

/// Reports that a client joined or left an account. nats-server reports no counts for `$G`.
pub(super) fn report_account_change(
    user: &ConnectedUser,
    change: AccountChange,
    context: &mut Context<'_>,
) {
    let account = user.account();
    if account == AccountId::GLOBAL {
        return;
    }

    let has_subscribers = has_count_subscriber(account, context);
    context.requests.account_changes.push(ConnectionChange {
        account,
        has_joined: change == AccountChange::Joined,
        is_leaf: user.member.is_leaf,
        has_subscribers,
    });
}

/// Whether the system account has a subscriber for the connection count of `account`.
fn has_count_subscriber(account: AccountId, context: &mut Context<'_>) -> bool {
    let Some(system) = context.settings.system else {
        return false;
    };

    let name = context.settings.accounts.name(account);
    let subjects = [
        format!("$SYS.ACCOUNT.{name}.SERVER.CONNS"),
        format!("$SYS.SERVER.ACCOUNT.{name}.CONNS"),
    ];
    subjects
        .iter()
        .any(|subject| context.router.has_interest(system, subject.as_bytes()))
}

fn publish_in_system_account(
    user: &ConnectedUser,
    subject: &str,
    ending: Option<CloseInfo<'_>>,
    context: &mut Context<'_>,
) {
    if let Some(system) = context.settings.system {
        let cause = ending.as_ref().map(|ending| DisconnectCause {
            reason: &ending.reason,
            slow_consumer: ending.slow_consumer,
        });
        publish(user, system, subject, cause, context);
    }
}

fn publish(
    user: &ConnectedUser,
    account: AccountId,
    subject: &str,
    ending: Option<DisconnectCause<'_>>,
    context: &mut Context<'_>,
) {
    if context.router.has_interest(account, subject.as_bytes()) {
        let event = encode_event(user, ending, context);
        let subject = subject.as_bytes();
        context
            .services
            .publish_server_message(context.router, account, subject, b"", &event);
    }
}

fn encode_event(
    user: &ConnectedUser,
    ending: Option<DisconnectCause<'_>>,
    context: &mut Context<'_>,
) -> Vec<u8> {
    let settings = context.settings;
    let status = context.status;
    let time = rfc3339(status.wall.at(context.now));

    let mut info = user.info(Detail::Full, settings, status);
    info.server.clear();
    info.cluster.clear();
    info.alternates.clear();
    let account = settings.accounts.get(user.account());
    let name_tag = account.map_or("$G", |account| account.display_name());
    info.name_tag = name_tag.to_owned();
    if ending.is_some() {
        info.stop.clone_from(&time);
    } else {
        info.round_trip_nanos = 0;
    }

    let reason = ending.map(|cause| cause.reason.to_string());
    let slow_consumer = match ending {
        Some(cause) if !settings.options.strict_compatibility => {
            cause.slow_consumer.map(SlowConsumer::report)
        }
        _ => None,
    };

    let delivered = context.router.outboxes.traffic(user.endpoint.id.slot);
    let id = context.services.event_id();
    let client_event = ClientEvent {
        heading: EventHeader {
            kind: if ending.is_some() {
                DISCONNECT
            } else {
                CONNECT
            },
            id: &id,
            timestamp: &time,
        },
        server: EventServer::new(&settings.info, status.events.next_number(), &time),
        client: &info,
        details: reason.as_deref().map(|reason| DisconnectDetails {
            sent: traffic_stats(user.member.published),
            received: traffic_stats(delivered),
            reason,
            slow_consumer: slow_consumer.as_ref(),
        }),
    };
    client_event.to_json()
}

fn traffic_stats(traffic: Traffic) -> TrafficStats {
    TrafficStats {
        messages: traffic.messages,
        bytes: traffic.bytes,
    }
}
