//! The admission table: one row for each request that the server handles. *Control path.*
//!
//! The entry points (the components that receive requests) read their checks and queue limits from
//! the table. Each entry point maps its own requests to a [`Request`] with an exhaustive `match`,
//! so a new request does not compile without a row. `docs/reference/requests.md`,
//! `tests/logins/admission.rs` and `scripts/soak/access-rig` are derived from the table.

use super::{Call, Kind};
use trunkline_base::fair_queue::QueueLimit;
use trunkline_configuration::model::Right::{self, Consume, Manage, Read};
use trunkline_protocols::events::client_info::{ClientInfo, REQUEST_INFO};
use trunkline_protocols::protocol::headers;

/// A row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    pub senders: Senders,
    pub reply: Reply,
    pub queue: Queue,
    pub budget: Budget,
}

/// Who may send a request, provided that its permissions allow the subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Senders {
    /// Users of the account. A user with grants needs one of these rights on the stream, unless the
    /// list is empty.
    Users(&'static [Right]),
    /// Users of the account that have no grants, because the effects cannot be checked.
    UsersWithoutGrants,
    /// The system account. Any other account may send the request too, but only about itself.
    AnyAccount,
    /// The system account, and the accounts to which the operator has exported the subject.
    System,
    /// The system account alone, even if the operator has exported the subject.
    SystemOnly,
}

/// Whether a request needs a reply subject to be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    Required,
    Optional,
    /// Optional for a client of this server, and otherwise required. Servers up to 0.6 send their
    /// responses to any subject that a requester names, and a response has no reply subject, so
    /// this keeps it from being executed as a request.
    OptionalIfLocal,
}

/// The queue in which a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queue {
    /// The account's queue, limited to [`ACCOUNT_QUEUE_BYTES`], and in a cluster also
    /// [`META_QUEUE`].
    Account,
    /// The stream's job queue, limited to [`STREAM_QUEUE_BYTES`].
    Stream,
    /// The consumer's pull requests, limited to `max_waiting`.
    Consumer,
    /// In [`META_QUEUE`].
    Meta,
    /// In [`OPERATOR_QUEUE`] or [`TENANT_QUEUE`].
    Services,
    /// A second pair of queues with the same limits as `Services`, because one flush serves all
    /// waiting requests.
    Flushes,
    /// A third such pair, because a list waits for the other servers.
    Lists,
}

/// The budget charged for the memory that a request holds after it has left its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// The request holds only its response, which counts towards `max_pending`.
    Response,
    /// `max_asset_memory`, which no single account can exhaust.
    Assets,
    /// The table of alert silences, which no single account can exhaust.
    Silences,
}

/// Where a request came from, as far as its entry point knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    LocalClient,
    /// Any client or server in the account that handles the request.
    SameAccount,
    /// Another account, through an import.
    OtherAccount,
}

pub const ACCOUNT_QUEUE_BYTES: usize = 64 << 20;
pub const STREAM_QUEUE_BYTES: usize = 8 << 20;
/// Limits the requests that wait for a leader and, separately, those queued at the meta leader.
pub const META_QUEUE: QueueLimit = QueueLimit {
    per_account: 32 << 20,
    total: 64 << 20,
};
/// Limits the system account's requests to `$SYS`. The queue holds more than 100,000 small
/// requests.
pub const OPERATOR_QUEUE: QueueLimit = QueueLimit {
    per_account: 32 << 20,
    total: usize::MAX,
};
/// Limits the other accounts' requests to `$SYS`. An account's share holds one request from each of
/// 10,000 clients that have just reconnected.
pub const TENANT_QUEUE: QueueLimit = QueueLimit {
    per_account: 8 << 20,
    total: 16 << 20,
};

macro_rules! table {
    (
        $($($kind:ident)|+ => $users:expr, $reply:ident, $queue:ident, $budget:ident;)+
        ---
        $($name:ident $subjects:expr => $senders:ident, $reply2:ident, $queue2:ident, $budget2:ident;)+
    ) => {
        /// A request that the server handles.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Request {
            JetStream(Kind),
            $($name,)+
        }

        impl Request {
            const OF_SERVER: &[(Request, &[&str])] = &[$((Request::$name, &$subjects),)+];

            #[inline]
            pub const fn rule(self) -> Rule {
                match self {
                    $(Request::JetStream($(Kind::$kind)|+) => Rule {
                        senders: $users,
                        reply: Reply::$reply,
                        queue: Queue::$queue,
                        budget: Budget::$budget,
                    },)+
                    $(Request::$name => Rule {
                        senders: Senders::$senders,
                        reply: Reply::$reply2,
                        queue: Queue::$queue2,
                        budget: Budget::$budget2,
                    },)+
                }
            }
        }
    };
}

const ANY_USER: Senders = Senders::Users(&[]);
const ANY_RIGHT: Senders = Senders::Users(&Right::ALL);
const READERS: Senders = Senders::Users(&[Read]);
const CONSUMERS: Senders = Senders::Users(&[Consume, Read]);
const CONSUMER_ADMINS: Senders = Senders::Users(&[Consume, Read, Manage]);
const MANAGERS: Senders = Senders::Users(&[Manage]);
const WITHOUT_GRANTS: Senders = Senders::UsersWithoutGrants;

// In the subjects, `ID` stands for a server's id, and `*` for any token.
table! {
    AccountInfo | StreamNames | StreamList => ANY_USER, Optional, Account, Response;
    StreamCreate | StreamUpdate => MANAGERS, Optional, Account, Assets;
    StreamDelete | Clustered => MANAGERS, Optional, Account, Response;
    Restore => WITHOUT_GRANTS, Optional, Account, Assets;
    Fill => WITHOUT_GRANTS, Required, Stream, Assets;
    StreamInfo => ANY_RIGHT, Optional, Stream, Response;
    StreamPurge | MessageDelete | Backup => MANAGERS, Optional, Stream, Response;
    Republish => MANAGERS, Required, Stream, Response;
    MessageGet => READERS, Optional, Stream, Response;
    DirectGet | DirectGetLast => READERS, Required, Stream, Response;
    ConsumerCreate | DurableCreate => CONSUMER_ADMINS, Optional, Stream, Assets;
    ConsumerNames | ConsumerList | ConsumerInfo => CONSUMER_ADMINS, Optional, Stream, Response;
    ConsumerDelete | ConsumerReset => CONSUMER_ADMINS, Optional, Stream, Response;
    ConsumerPause | ConsumerUnpin => CONSUMER_ADMINS, Optional, Stream, Response;
    ConsumerNext => CONSUMERS, Required, Consumer, Assets;
    ---
    MetaStepDown ["$JS.API.META.LEADER.STEPDOWN"] => SystemOnly, OptionalIfLocal, Meta, Response;
    MetaRescue ["$JS.API.META.RESCUE"] => SystemOnly, Optional, Meta, Response;
    Rebalance ["$JS.API.META.REBALANCE"] => SystemOnly, OptionalIfLocal, Meta, Response;
    RemoveServer ["$JS.API.SERVER.REMOVE"] => SystemOnly, OptionalIfLocal, Meta, Response;
    EvacuateServer ["$JS.API.SERVER.EVACUATE"] => SystemOnly, OptionalIfLocal, Meta, Response;
    PurgeAccount ["$JS.API.ACCOUNT.PURGE.*"] => SystemOnly, OptionalIfLocal, Meta, Response;
    MoveStream ["$JS.API.ACCOUNT.STREAM.MOVE.*.*", "$JS.API.ACCOUNT.STREAM.CANCEL_MOVE.*.*"]
        => SystemOnly, OptionalIfLocal, Meta, Response;
    ServerStatistics ["$SYS.REQ.SERVER.PING", "$SYS.REQ.SERVER.ID.STATSZ"]
        => System, Optional, Services, Response;
    ServerReport ["$SYS.REQ.SERVER.PING.*", "$SYS.REQ.SERVER.ID.*"]
        => System, Required, Services, Response;
    Console ["$SYS.REQ.SERVER.PING.CONSOLE"] => System, Required, Services, Response;
    Reload ["$SYS.REQ.SERVER.ID.RELOAD"] => System, Required, Services, Response;
    ClientCommand ["$SYS.REQ.SERVER.ID.KICK", "$SYS.REQ.SERVER.ID.LDM", "$SYS.REQ.SERVER.ID.MOVE"]
        => System, Required, Services, Response;
    Explain ["$SYS.REQ.SERVER.ID.EXPLAIN"] => System, Required, Services, Response;
    AccountReport ["$SYS.REQ.ACCOUNT.*.*"] => System, Required, Services, Response;
    CountSubscribers ["$SYS.REQ.ACCOUNT.NSUBS", "$SYS.DEBUG.SUBSCRIBERS"]
        => System, Required, Services, Response;
    ReadClaims ["$SYS.REQ.CLAIMS.LIST", "$SYS.REQ.CLAIMS.PACK", "$SYS.REQ.ACCOUNT.*.CLAIMS.LOOKUP"]
        => System, Required, Services, Response;
    ChangeClaims [
        "$SYS.REQ.CLAIMS.UPDATE", "$SYS.REQ.CLAIMS.DELETE",
        "$SYS.REQ.ACCOUNT.*.CLAIMS.UPDATE", "$SYS.ACCOUNT.*.CLAIMS.UPDATE"
    ] => System, Optional, Services, Response;
    OwnAccountReport ["$SYS.REQ.ACCOUNT.PING.CONNZ", "$SYS.REQ.ACCOUNT.PING.STATZ"]
        => AnyAccount, Required, Services, Response;
    UserInfo ["$SYS.REQ.USER.INFO"] => AnyAccount, Required, Services, Response;
    Flush ["$TRUNKLINE.FLUSH"] => AnyAccount, Required, Flushes, Response;
    Silence ["$TRUNKLINE.SILENCE"] => AnyAccount, Required, Services, Silences;
    History ["$TRUNKLINE.HISTORY"] => AnyAccount, Required, Services, Response;
    List ["$TRUNKLINE.LIST"] => AnyAccount, Required, Lists, Response;
}

impl Request {
    /// Every subject of the table, with its request.
    pub fn all() -> impl Iterator<Item = (String, Request)> {
        let jetstream_requests = Call::patterns().map(|pattern| {
            let subject = format!("$JS.API.{pattern}");
            let kind = Call::parse(subject.as_bytes())
                .expect("every API pattern parses as a request")
                .kind;
            (subject, Request::JetStream(kind))
        });
        let server_requests = Request::OF_SERVER.iter().flat_map(|(request, subjects)| {
            subjects
                .iter()
                .map(|subject| ((*subject).to_owned(), *request))
        });
        jetstream_requests.chain(server_requests)
    }
}

impl Rule {
    /// Whether a request with this origin and reply subject is executed. The sender's own server
    /// has checked its permissions and grants.
    #[inline]
    pub fn admits(self, origin: Origin, reply: &[u8]) -> bool {
        let needs_reply = match self.reply {
            Reply::Required => true,
            Reply::Optional => false,
            Reply::OptionalIfLocal => origin != Origin::LocalClient,
        };
        if needs_reply && reply.is_empty() {
            return false;
        }
        self.senders != Senders::SystemOnly || origin != Origin::OtherAccount
    }
}

impl Senders {
    /// Returns the rights that allow the request. A user with grants needs any one of them. Empty
    /// if the request names no stream.
    pub fn rights(self) -> &'static [Right] {
        match self {
            Senders::Users(rights) => rights,
            Senders::UsersWithoutGrants => &[Manage],
            Senders::AnyAccount | Senders::System | Senders::SystemOnly => &[],
        }
    }
}

impl Origin {
    /// The origin of a request in the system account. An import adds a header that names the
    /// requester's account, and a header that cannot be read counts as another account's.
    pub fn in_system_account(
        header_block: &[u8],
        system_account: &str,
        is_from_local_client: bool,
    ) -> Origin {
        let is_foreign = headers::iter(header_block).any(|(name, value)| {
            let client = || serde_json::from_slice::<ClientInfo>(value).ok();
            name == REQUEST_INFO.as_bytes()
                && client().is_none_or(|client| client.account != system_account)
        });
        if is_foreign {
            Origin::OtherAccount
        } else if is_from_local_client {
            Origin::LocalClient
        } else {
            Origin::SameAccount
        }
    }
}
