//! The services of the system account: their subjects, and the options of their requests.
//!
//! The names are nats-server's (`events.go`). A request to any other subject gets "no responders".

use super::claims::TokenService;
use super::cluster::{COUNTS_INBOX, INBOX};
use super::options::{Field, Form, OptionType};
use super::purge;
use trunkline_console as console;
use trunkline_jetstream::admission::Request;
use trunkline_monitor::Page;
use trunkline_protocols::events::{MEASUREMENTS, server_hash};

/// A service of the system account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    /// The identity of the server.
    Id,
    Statistics,
    Page(Page),
    /// This server's part of a list in the console. Trunkline only.
    Console,
    Profile,
    Reload,
    Kick,
    Warn,
    /// Moves a client to another shard. Trunkline only.
    Move,
    /// Explains why a client may or may not publish or subscribe. Trunkline only.
    Explain,
    OfAccount(OfAccount),
    /// The statistics of all accounts.
    AllAccounts,
    /// The number of an account's subscriptions to a subject (`NSUBS`).
    SubscriptionCount,
    /// Like `SubscriptionCount`, but the request is plain text (`$SYS.DEBUG.SUBSCRIBERS`).
    Subscribers,
    UserInfo,
    /// Waits until the other servers have this server's subscriptions. Trunkline only.
    Flush,
    /// Silences an alert. Trunkline only.
    Silence,
    /// The history of an account's streams. Trunkline only.
    History,
    /// The JetStream API, which responds that the system account has no JetStream.
    NoJetstream,
    /// Manages account tokens, in operator mode.
    Tokens(TokenService),
    /// An event from another server, rather than a request.
    Peer(PeerEvent),
    /// An account token that another server offers.
    OfferedToken,
}

impl Service {
    /// The kind of request that a message to `subject` is, for deciding who may send it, or `None`
    /// if the message is not a request.
    pub(super) fn row(self, subject: &str) -> Option<Request> {
        use TokenService::{Delete, List, Lookup, Pack, Update, UpdateOf};
        Some(match self {
            Service::Statistics => Request::ServerStatistics,
            Service::Id | Service::Page(_) | Service::Profile => Request::ServerReport,
            Service::Console => Request::Console,
            Service::Reload => Request::Reload,
            Service::Kick | Service::Warn | Service::Move => Request::ClientCommand,
            Service::Explain => Request::Explain,
            Service::OfAccount(OfAccount::Page(Page::Connz) | OfAccount::Statistics) => {
                Request::OwnAccountReport
            }
            Service::OfAccount(_) | Service::AllAccounts => Request::AccountReport,
            Service::SubscriptionCount | Service::Subscribers => Request::CountSubscribers,
            Service::UserInfo => Request::UserInfo,
            Service::Flush => Request::Flush,
            Service::Silence => Request::Silence,
            Service::History => Request::History,
            Service::NoJetstream if purge::account_in(subject).is_some() => Request::PurgeAccount,
            // This only reports that the system account has no streams.
            Service::NoJetstream => Request::ServerReport,
            Service::Tokens(Update | UpdateOf | Delete) => Request::ChangeClaims,
            Service::Tokens(List | Lookup | Pack) => Request::ReadClaims,
            Service::Peer(_) | Service::OfferedToken => return None,
        })
    }
}

/// An event from another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerEvent {
    /// The server's statistics, or an account's client count.
    Update,
    /// The server is about to stop.
    Departure,
    TroubleNotes,
    SubscriptionCount,
    /// The server's part of a service latency measurement. The subscription only registers
    /// interest: the link that receives such a message passes it to `services`.
    Measurement,
}

/// A service that concerns the account named in the subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OfAccount {
    /// A monitoring page, with the account as its argument.
    Page(Page),
    Jetstream,
    Info,
    Statistics,
    Connections,
}

/// All services with their subjects, in subscription order.
pub(super) fn all(server_id: &str, with_api: bool) -> Vec<(String, Service)> {
    let mut all = vec![("$SYS.REQ.SERVER.PING".to_owned(), Service::Statistics)];
    for (name, service) in OF_SERVER {
        for target in [server_id, "PING"] {
            all.push((format!("$SYS.REQ.SERVER.{target}.{name}"), *service));
        }
    }
    for (name, service) in COMMANDS {
        all.push((format!("$SYS.REQ.SERVER.{server_id}.{name}"), *service));
    }
    for (name, service) in OF_ACCOUNT {
        let subject = format!("$SYS.REQ.ACCOUNT.*.{name}");
        all.push((subject, Service::OfAccount(*service)));
    }
    let others = OTHERS.iter();
    all.extend(others.map(|(subject, service)| ((*subject).to_owned(), *service)));
    if with_api {
        all.push(("$JS.API.>".to_owned(), Service::NoJetstream));
    }
    all
}

/// The subscriptions through which the server with this id and name receives events from other
/// servers.
pub(super) fn of_cluster(id: &str, name: &str) -> impl Iterator<Item = (String, Service)> {
    let hash = server_hash(name);
    let all = [
        ("$SYS.SERVER.*.STATSZ".to_owned(), PeerEvent::Update),
        ("$SYS.SERVER.ACCOUNT.*.CONNS".to_owned(), PeerEvent::Update),
        (format!("{COUNTS_INBOX}{id}"), PeerEvent::Update),
        ("$SYS.SERVER.*.SHUTDOWN".to_owned(), PeerEvent::Departure),
        ("$SYS.SERVER.*.LAMEDUCK".to_owned(), PeerEvent::Departure),
        (format!("{INBOX}{hash}.*"), PeerEvent::SubscriptionCount),
        (format!("{MEASUREMENTS}{hash}"), PeerEvent::Measurement),
        (
            super::trouble_notes::SUBJECT.to_owned(),
            PeerEvent::TroubleNotes,
        ),
    ];
    all.into_iter()
        .map(|(subject, event)| (subject, Service::Peer(event)))
}

/// Whether other servers would treat a message on this subject as a server event. A client could
/// otherwise use it as a reply subject to forge an event, such as a shutdown.
pub(super) fn is_peer_event(subject: &str) -> bool {
    subject.starts_with("$SYS.SERVER.")
        || subject.starts_with("$SYS.ACCOUNT.")
        || subject == super::trouble_notes::SUBJECT
}

const OF_SERVER: &[(&str, Service)] = &[
    ("IDZ", Service::Id),
    ("STATSZ", Service::Statistics),
    ("VARZ", Service::Page(Page::Varz)),
    ("SUBSZ", Service::Page(Page::Subsz)),
    ("CONNZ", Service::Page(Page::Connz)),
    ("ROUTEZ", Service::Page(Page::Routez)),
    ("GATEWAYZ", Service::Page(Page::Gatewayz)),
    ("LEAFZ", Service::Page(Page::Leafz)),
    ("ACCOUNTZ", Service::Page(Page::Accountz)),
    ("JSZ", Service::Page(Page::Jsz)),
    ("HEALTHZ", Service::Page(Page::Healthz)),
    ("PROFILEZ", Service::Profile),
    ("EXPVARZ", Service::Page(Page::Expvarz)),
    ("IPQUEUESZ", Service::Page(Page::Ipqueuesz)),
    ("RAFTZ", Service::Page(Page::Raftz)),
];

/// Commands, which are addressed to a single server.
const COMMANDS: &[(&str, Service)] = &[
    ("RELOAD", Service::Reload),
    ("KICK", Service::Kick),
    ("LDM", Service::Warn),
    ("MOVE", Service::Move),
    ("EXPLAIN", Service::Explain),
];

const OF_ACCOUNT: &[(&str, OfAccount)] = &[
    ("SUBSZ", OfAccount::Page(Page::Subsz)),
    ("CONNZ", OfAccount::Page(Page::Connz)),
    ("LEAFZ", OfAccount::Page(Page::Leafz)),
    ("JSZ", OfAccount::Jetstream),
    ("INFO", OfAccount::Info),
    ("STATZ", OfAccount::Statistics),
    ("CONNS", OfAccount::Connections),
];

const OTHERS: &[(&str, Service)] = &[
    ("$SYS.REQ.ACCOUNT.PING.STATZ", Service::AllAccounts),
    ("$SYS.REQ.ACCOUNT.NSUBS", Service::SubscriptionCount),
    ("$SYS.DEBUG.SUBSCRIBERS", Service::Subscribers),
    ("$SYS.REQ.USER.*.INFO", Service::UserInfo),
    (console::SUBJECT, Service::Console),
    ("$SYS.REQ.SILENCE.*", Service::Silence),
    ("$SYS.REQ.HISTORY.*", Service::History),
];

/// The options of a request for a monitoring page.
pub(super) fn form(page: Page) -> Form {
    match page {
        Page::Accountz => with(
            "AccountzEventOptions",
            &[("account", OptionType::Text, "acc")],
        ),
        Page::Connz => with("ConnzEventOptions", CONNECTIONS),
        Page::Expvarz => with("ExpvarzEventOptions", &[]),
        Page::Gatewayz => with("GatewayzEventOptions", GATEWAYS),
        Page::Healthz => with("HealthzEventOptions", HEALTH),
        Page::Ipqueuesz => with(
            "IpqueueszEventOptions",
            &[
                ("all", OptionType::Switch, "all"),
                ("filter", OptionType::Text, "queues"),
            ],
        ),
        Page::Jsz => with("JszEventOptions", JETSTREAM),
        Page::Leafz => with(
            "LeafzEventOptions",
            &[
                ("subscriptions", OptionType::Switch, "subs"),
                ("account", OptionType::Text, "acc"),
            ],
        ),
        Page::Raftz => with(
            "RaftzEventOptions",
            &[
                ("account", OptionType::Text, "acc"),
                ("group", OptionType::Text, "group"),
            ],
        ),
        Page::Routez => with("RoutezEventOptions", SUBSCRIPTIONS),
        Page::Subsz => with("SubszEventOptions", INDEX),
        Page::Varz => with("VarzEventOptions", &[]),
    }
}

const fn with(name: &'static str, fields: &'static [Field]) -> Form {
    Form { name, fields }
}

pub(super) const STATISTICS: Form = with("StatszEventOptions", &[]);
pub(super) const PROFILE: Form = with(
    "ProfilezEventOptions",
    &[
        ("name", OptionType::Text, "name"),
        ("debug", OptionType::Integer, "debug"),
        ("duration", OptionType::Span, "duration"),
    ],
);
pub(super) const CONSOLE: Form = with(
    "ConsoleOptions",
    &[
        ("asker", OptionType::Text, "asker"),
        ("query", OptionType::Text, "query"),
    ],
);
pub(super) const MOVE: Form = with(
    "MoveClientReq",
    &[
        ("cid", OptionType::Unsigned, "cid"),
        ("rid", OptionType::Unsigned, "rid"),
        ("shard", OptionType::Unsigned, "shard"),
    ],
);
pub(super) const EXPLAIN: Form = with(
    "ExplainClientReq",
    &[
        ("cid", OptionType::Unsigned, "cid"),
        ("publish", OptionType::Text, "publish"),
        ("subscribe", OptionType::Text, "subscribe"),
        ("queue", OptionType::Text, "queue"),
    ],
);
pub(super) const FILTER_ONLY: Form = with("EventFilterOptions", &[]);
pub(super) const ACCOUNT_INFO: Form = with("AccInfoEventOptions", &[]);
pub(super) const ACCOUNT_STATISTICS: Form = with(
    "AccountStatzEventOptions",
    &[
        ("accounts", OptionType::Texts, "acc"),
        ("include_unused", OptionType::Switch, "unused"),
    ],
);

/// Each field is the JSON key in a request, its type, and the page argument that it sets.
const SUBSCRIPTIONS: &[Field] = &[
    ("subscriptions", OptionType::Subscriptions("true"), "subs"),
    (
        "subscriptions_detail",
        OptionType::Subscriptions("detail"),
        "subs",
    ),
];

const CONNECTIONS: &[Field] = &[
    ("sort", OptionType::Sort, "sort"),
    ("auth", OptionType::Switch, "auth"),
    ("subscriptions", OptionType::Subscriptions("true"), "subs"),
    (
        "subscriptions_detail",
        OptionType::Subscriptions("detail"),
        "subs",
    ),
    ("offset", OptionType::Integer, "offset"),
    ("limit", OptionType::Integer, "limit"),
    ("cid", OptionType::Unsigned, "cid"),
    ("mqtt_client", OptionType::Text, "mqtt_client"),
    ("state", OptionType::State, "state"),
    ("user", OptionType::Text, "user"),
    ("acc", OptionType::Text, "acc"),
    ("filter_subject", OptionType::Text, "filter_subject"),
];

const GATEWAYS: &[Field] = &[
    ("name", OptionType::Text, "gw_name"),
    ("accounts", OptionType::Switch, "accs"),
    ("account_name", OptionType::Text, "acc_name"),
    ("subscriptions", OptionType::Subscriptions("true"), "subs"),
    (
        "subscriptions_detail",
        OptionType::Subscriptions("detail"),
        "subs",
    ),
];

const HEALTH: &[Field] = &[
    ("js-enabled", OptionType::Switch, "js-enabled"),
    ("js-enabled-only", OptionType::Switch, "js-enabled-only"),
    ("js-server-only", OptionType::Switch, "js-server-only"),
    ("js-meta-only", OptionType::Switch, "js-meta-only"),
    ("account", OptionType::Text, "account"),
    ("stream", OptionType::Text, "stream"),
    ("consumer", OptionType::Text, "consumer"),
    ("details", OptionType::Switch, "details"),
];

const INDEX: &[Field] = &[
    ("offset", OptionType::Integer, "offset"),
    ("limit", OptionType::Integer, "limit"),
    ("subscriptions", OptionType::Switch, "subs"),
    ("account", OptionType::Text, "acc"),
    ("test", OptionType::Text, "test"),
];

const JETSTREAM: &[Field] = &[
    ("account", OptionType::Text, "acc"),
    ("accounts", OptionType::Switch, "accounts"),
    ("streams", OptionType::Switch, "streams"),
    ("consumer", OptionType::Switch, "consumers"),
    ("direct_consumer", OptionType::Switch, "direct-consumers"),
    ("config", OptionType::Switch, "config"),
    ("leader_only", OptionType::Switch, "leader-only"),
    ("offset", OptionType::Integer, "offset"),
    ("limit", OptionType::Integer, "limit"),
    ("raft", OptionType::Switch, "raft"),
    (
        "stream_leader_only",
        OptionType::Switch,
        "stream-leader-only",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn every_subject_is_listed_once() {
        let all = all("NID", true);
        let subjects: HashSet<&str> = all.iter().map(|(subject, _)| subject.as_str()).collect();
        assert_eq!(subjects.len(), all.len());
        for subject in [
            "$SYS.REQ.SERVER.PING",
            "$SYS.REQ.SERVER.PING.VARZ",
            "$SYS.REQ.SERVER.NID.VARZ",
            "$SYS.REQ.SERVER.NID.KICK",
            "$SYS.REQ.SERVER.NID.MOVE",
            "$SYS.REQ.ACCOUNT.*.CONNS",
            "$SYS.REQ.USER.*.INFO",
        ] {
            assert!(subjects.contains(subject), "{subject}");
        }
        assert!(!subjects.contains("$SYS.REQ.SERVER.PING.KICK"));
    }
}
