//! The services of the system account: their subjects, and the options of their requests.
//!
//! The names are nats-server's (`events.go`). A request to any other subject gets "no responders".

use super::claims::TokenService;
use super::cluster::{COUNTS_INBOX, SERVER_INBOX};
use super::options::{Field, OptionType, RequestSchema};
use super::purge;
use trunkline_console as console;
use trunkline_jetstream::admission::Request;
use trunkline_monitor::Page;
use trunkline_protocols::events::{LATENCY_PREFIX, server_hash};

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
    LameDuck,
    /// Moves a client to another shard. Trunkline only.
    Move,
    /// Explains why a client may or may not publish or subscribe. Trunkline only.
    Explain,
    Account(AccountService),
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
    /// One of the console's lists, for the whole cluster. Trunkline only.
    List,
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
    pub(super) fn admission_request(self, subject: &str) -> Option<Request> {
        use TokenService::{Delete, List, Lookup, Pack, Update, UpdateAccount};
        Some(match self {
            Service::Statistics => Request::ServerStatistics,
            Service::Id | Service::Page(_) | Service::Profile => Request::ServerReport,
            Service::Console => Request::Console,
            Service::Reload => Request::Reload,
            Service::Kick | Service::LameDuck | Service::Move => Request::ClientCommand,
            Service::Explain => Request::Explain,
            Service::Account(AccountService::Page(Page::Connz) | AccountService::Statistics) => {
                Request::OwnAccountReport
            }
            Service::Account(_) | Service::AllAccounts => Request::AccountReport,
            Service::SubscriptionCount | Service::Subscribers => Request::CountSubscribers,
            Service::UserInfo => Request::UserInfo,
            Service::Flush => Request::Flush,
            Service::Silence => Request::Silence,
            Service::History => Request::History,
            Service::List => Request::List,
            Service::NoJetstream if purge::account_from_subject(subject).is_some() => {
                Request::PurgeAccount
            }
            // This only reports that the system account has no streams.
            Service::NoJetstream => Request::ServerReport,
            Service::Tokens(Update | UpdateAccount | Delete) => Request::ChangeClaims,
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
    AlertNotes,
    SubscriptionCount,
    /// The server's part of a service latency measurement. The subscription only registers
    /// interest: the link that receives such a message passes it to `services`.
    Measurement,
}

/// A service that concerns the account named in the subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccountService {
    /// A monitoring page, with the account as its argument.
    Page(Page),
    Jetstream,
    Info,
    Statistics,
    Connections,
}

/// All services with their subjects, in subscription order.
pub(super) fn all(server_id: &str, with_jetstream_api: bool) -> Vec<(String, Service)> {
    let mut services = vec![("$SYS.REQ.SERVER.PING".to_owned(), Service::Statistics)];
    for (name, service) in SERVER_SERVICES {
        for target in [server_id, "PING"] {
            services.push((format!("$SYS.REQ.SERVER.{target}.{name}"), *service));
        }
    }
    for (name, service) in COMMANDS {
        services.push((format!("$SYS.REQ.SERVER.{server_id}.{name}"), *service));
    }
    for (name, service) in ACCOUNT_SERVICES {
        let subject = format!("$SYS.REQ.ACCOUNT.*.{name}");
        services.push((subject, Service::Account(*service)));
    }
    for (subject, service) in OTHER_SERVICES {
        services.push(((*subject).to_owned(), *service));
    }
    if with_jetstream_api {
        services.push(("$JS.API.>".to_owned(), Service::NoJetstream));
    }
    services
}

/// The subscriptions through which the server with this id and name receives events from other
/// servers.
pub(super) fn cluster_subscriptions(
    id: &str,
    name: &str,
) -> impl Iterator<Item = (String, Service)> {
    let hash = server_hash(name);
    let events = [
        ("$SYS.SERVER.*.STATSZ".to_owned(), PeerEvent::Update),
        ("$SYS.SERVER.ACCOUNT.*.CONNS".to_owned(), PeerEvent::Update),
        (format!("{COUNTS_INBOX}{id}"), PeerEvent::Update),
        ("$SYS.SERVER.*.SHUTDOWN".to_owned(), PeerEvent::Departure),
        ("$SYS.SERVER.*.LAMEDUCK".to_owned(), PeerEvent::Departure),
        (
            format!("{SERVER_INBOX}{hash}.*"),
            PeerEvent::SubscriptionCount,
        ),
        (format!("{LATENCY_PREFIX}{hash}"), PeerEvent::Measurement),
        (
            super::alert_notes::SUBJECT.to_owned(),
            PeerEvent::AlertNotes,
        ),
    ];
    events
        .into_iter()
        .map(|(subject, event)| (subject, Service::Peer(event)))
}

/// Whether other servers would treat a message on this subject as a server event. A client could
/// otherwise use it as a reply subject to forge an event, such as a shutdown.
pub(super) fn is_peer_event(subject: &str) -> bool {
    subject.starts_with("$SYS.SERVER.")
        || subject.starts_with("$SYS.ACCOUNT.")
        || subject == super::alert_notes::SUBJECT
}

const SERVER_SERVICES: &[(&str, Service)] = &[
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
    ("LDM", Service::LameDuck),
    ("MOVE", Service::Move),
    ("EXPLAIN", Service::Explain),
];

const ACCOUNT_SERVICES: &[(&str, AccountService)] = &[
    ("SUBSZ", AccountService::Page(Page::Subsz)),
    ("CONNZ", AccountService::Page(Page::Connz)),
    ("LEAFZ", AccountService::Page(Page::Leafz)),
    ("JSZ", AccountService::Jetstream),
    ("INFO", AccountService::Info),
    ("STATZ", AccountService::Statistics),
    ("CONNS", AccountService::Connections),
];

const OTHER_SERVICES: &[(&str, Service)] = &[
    ("$SYS.REQ.ACCOUNT.PING.STATZ", Service::AllAccounts),
    ("$SYS.REQ.ACCOUNT.NSUBS", Service::SubscriptionCount),
    ("$SYS.DEBUG.SUBSCRIBERS", Service::Subscribers),
    ("$SYS.REQ.USER.*.INFO", Service::UserInfo),
    (console::SUBJECT, Service::Console),
    ("$SYS.REQ.SILENCE.*", Service::Silence),
    ("$SYS.REQ.HISTORY.*", Service::History),
    ("$SYS.REQ.LIST.*", Service::List),
];

/// The options of a request for a monitoring page.
pub(super) fn page_schema(page: Page) -> RequestSchema {
    match page {
        Page::Accountz => schema(
            "AccountzEventOptions",
            &[("account", OptionType::Text, "acc")],
        ),
        Page::Connz => schema("ConnzEventOptions", CONNECTIONS),
        Page::Expvarz => schema("ExpvarzEventOptions", &[]),
        Page::Gatewayz => schema("GatewayzEventOptions", GATEWAYS),
        Page::Healthz => schema("HealthzEventOptions", HEALTH),
        Page::Ipqueuesz => schema(
            "IpqueueszEventOptions",
            &[
                ("all", OptionType::Bool, "all"),
                ("filter", OptionType::Text, "queues"),
            ],
        ),
        Page::Jsz => schema("JszEventOptions", JETSTREAM),
        Page::Leafz => schema(
            "LeafzEventOptions",
            &[
                ("subscriptions", OptionType::Bool, "subs"),
                ("account", OptionType::Text, "acc"),
            ],
        ),
        Page::Raftz => schema(
            "RaftzEventOptions",
            &[
                ("account", OptionType::Text, "acc"),
                ("group", OptionType::Text, "group"),
            ],
        ),
        Page::Routez => schema("RoutezEventOptions", SUBSCRIPTIONS),
        Page::Subsz => schema("SubszEventOptions", SUBSZ_FIELDS),
        Page::Varz => schema("VarzEventOptions", &[]),
    }
}

const fn schema(name: &'static str, fields: &'static [Field]) -> RequestSchema {
    RequestSchema { name, fields }
}

pub(super) const STATISTICS: RequestSchema = schema("StatszEventOptions", &[]);
pub(super) const PROFILE: RequestSchema = schema(
    "ProfilezEventOptions",
    &[
        ("name", OptionType::Text, "name"),
        ("debug", OptionType::Integer, "debug"),
        ("duration", OptionType::Duration, "duration"),
    ],
);
pub(super) const CONSOLE: RequestSchema = schema(
    "ConsoleOptions",
    &[
        ("asker", OptionType::Text, "asker"),
        ("query", OptionType::Text, "query"),
    ],
);
pub(super) const MOVE: RequestSchema = schema(
    "MoveClientReq",
    &[
        ("cid", OptionType::Unsigned, "cid"),
        ("rid", OptionType::Unsigned, "rid"),
        ("shard", OptionType::Unsigned, "shard"),
    ],
);
pub(super) const EXPLAIN: RequestSchema = schema(
    "ExplainClientReq",
    &[
        ("cid", OptionType::Unsigned, "cid"),
        ("publish", OptionType::Text, "publish"),
        ("subscribe", OptionType::Text, "subscribe"),
        ("queue", OptionType::Text, "queue"),
    ],
);
pub(super) const FILTER_ONLY: RequestSchema = schema("EventFilterOptions", &[]);
pub(super) const ACCOUNT_INFO: RequestSchema = schema("AccInfoEventOptions", &[]);
pub(super) const ACCOUNT_STATISTICS: RequestSchema = schema(
    "AccountStatzEventOptions",
    &[
        ("accounts", OptionType::TextList, "acc"),
        ("include_unused", OptionType::Bool, "unused"),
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
    ("auth", OptionType::Bool, "auth"),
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
    ("accounts", OptionType::Bool, "accs"),
    ("account_name", OptionType::Text, "acc_name"),
    ("subscriptions", OptionType::Subscriptions("true"), "subs"),
    (
        "subscriptions_detail",
        OptionType::Subscriptions("detail"),
        "subs",
    ),
];

const HEALTH: &[Field] = &[
    ("js-enabled", OptionType::Bool, "js-enabled"),
    ("js-enabled-only", OptionType::Bool, "js-enabled-only"),
    ("js-server-only", OptionType::Bool, "js-server-only"),
    ("js-meta-only", OptionType::Bool, "js-meta-only"),
    ("account", OptionType::Text, "account"),
    ("stream", OptionType::Text, "stream"),
    ("consumer", OptionType::Text, "consumer"),
    ("details", OptionType::Bool, "details"),
];

const SUBSZ_FIELDS: &[Field] = &[
    ("offset", OptionType::Integer, "offset"),
    ("limit", OptionType::Integer, "limit"),
    ("subscriptions", OptionType::Bool, "subs"),
    ("account", OptionType::Text, "acc"),
    ("test", OptionType::Text, "test"),
];

const JETSTREAM: &[Field] = &[
    ("account", OptionType::Text, "acc"),
    ("accounts", OptionType::Bool, "accounts"),
    ("streams", OptionType::Bool, "streams"),
    ("consumer", OptionType::Bool, "consumers"),
    ("direct_consumer", OptionType::Bool, "direct-consumers"),
    ("config", OptionType::Bool, "config"),
    ("leader_only", OptionType::Bool, "leader-only"),
    ("offset", OptionType::Integer, "offset"),
    ("limit", OptionType::Integer, "limit"),
    ("raft", OptionType::Bool, "raft"),
    ("stream_leader_only", OptionType::Bool, "stream-leader-only"),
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
