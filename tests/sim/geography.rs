//! The accounts of the simulator, and where a message of each belongs. This is written by hand, and
//! shares no code with the broker.
//!
//! ```text
//! streams:   B imports a.> from A    C imports b.* from A as c.$1.b    B imports c from C as b
//! services:  A imports b.> from B    C imports a from A as c.c         B imports c.c from C as a.c
//! ```
//!
//! So a request of B to `a.c` goes to C, and from there to A. No message reaches an account by two
//! ways.

use trunkline::base::ids::AccountId;
use trunkline::config::Options;
use trunkline::model::{
    Account, Auth, Credentials, Export, ExportKind, Import, ImportKind, ResponseKind, Secret, User,
    builtin_accounts,
};

/// Here the accounts have the numbers from 0. In a run without accounts, all clients are in `$G`.
pub(crate) const ACCOUNTS: usize = 3;
const NAMES: [&str; ACCOUNTS] = ["A", "B", "C"];
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

/// An account in which a message can be received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) account: usize,
    /// The subject that the message has there.
    pub(crate) name: String,
    pub(crate) way: Way,
}

/// How a message reaches a place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    Published,
    Stream,
    /// As a request. `via` has the accounts between the requester's and this one, the nearest
    /// first.
    Service {
        via: Vec<usize>,
    },
    /// As the response to the request with this number.
    Response {
        request: u64,
    },
    /// As a response that goes on to another account. Its subject is the server's own.
    Passing,
}

/// The options of a server with these accounts. Each has a user of the same name.
pub(crate) fn options() -> Options {
    let mut accounts = builtin_accounts();
    let first = accounts.len();
    let id = |account: usize| AccountId(u32::try_from(first + account).expect("few"));
    for name in NAMES {
        let export = |kind| Export {
            subject: ">".to_owned(),
            accounts: None,
            account_token_position: 0,
            kind,
            allow_trace: false,
        };
        accounts.push(Account {
            name: name.to_owned(),
            exports: vec![
                export(ExportKind::Stream),
                export(ExportKind::Service {
                    responses: ResponseKind::Singleton,
                    response_threshold: std::time::Duration::from_secs(120),
                    latency: None,
                }),
            ],
            ..Account::default()
        });
    }
    let stream = |to: &str| ImportKind::Stream {
        to: Some(to.to_owned()),
    };
    let service = |to: &str| ImportKind::Service {
        to: Some(to.to_owned()),
        share: false,
    };
    for (to, from, subject, kind) in [
        (B, A, "a.>", stream("a.>")),
        (C, A, "b.*", stream("c.$1.b")),
        (B, C, "c", stream("b")),
        (A, B, "b.>", service("b.>")),
        (C, A, "a", service("c.c")),
        (B, C, "c.c", service("a.c")),
    ] {
        accounts[first + to].imports.push(Import {
            from: id(from),
            subject: subject.to_owned(),
            kind,
            allow_trace: false,
        });
    }
    let users = (0..ACCOUNTS).map(|account| User {
        credentials: Credentials::Password {
            name: NAMES[account].to_owned(),
            password: Secret::new(NAMES[account]),
        },
        account: id(account),
        permissions: None,
        connection_types: None,
        proxy_required: false,
    });
    Options {
        auth: Auth::Users(users.collect()),
        accounts,
        ..Options::default()
    }
}

/// The credentials of an account's clients, for `CONNECT`.
pub(crate) fn credentials(account: usize) -> String {
    let name = NAMES[account];
    format!("\"user\":\"{name}\",\"pass\":\"{name}\",")
}

pub(crate) fn name_of(account: usize) -> &'static str {
    NAMES[account]
}

/// All places in which a message can be received that is published in an account.
pub(crate) fn places(account: usize, subject: &str) -> Vec<Place> {
    let mut places = vec![Place {
        account,
        name: subject.to_owned(),
        way: Way::Published,
    }];
    let words: Vec<&str> = subject.split('.').collect();
    let mut stream = |account, name: String| {
        places.push(Place {
            account,
            name,
            way: Way::Stream,
        });
    };
    match (account, words.as_slice()) {
        (A, ["a", _, ..]) => stream(B, subject.to_owned()),
        (A, ["b", word]) => stream(C, format!("c.{word}.b")),
        (C, ["c"]) => stream(B, "b".to_owned()),
        _ => {}
    }
    let mut at = (account, subject.to_owned());
    let mut via = Vec::new();
    while let Some((further, name)) = served_by(at.0, &at.1) {
        places.push(Place {
            account: further,
            name: name.clone(),
            way: Way::Service { via: via.clone() },
        });
        via.insert(0, further);
        at = (further, name);
    }
    places
}

/// The subjects under which an account imports a service.
pub(crate) fn imported_service(account: usize) -> &'static str {
    ["b.>", "a.c", "c.c"][account]
}

/// The account and the pattern from which a subscription gets messages through a stream import. The
/// first token of `pattern` is no wildcard.
pub(crate) fn shadow_of(account: usize, pattern: &str) -> Option<(usize, &str)> {
    match (account, pattern) {
        (B, _) if pattern.starts_with("a.") => Some((A, pattern)),
        (B, "b") => Some((C, "c")),
        (C, "c.>" | "c.*.b") => Some((A, "b.*")),
        _ => None,
    }
}

fn served_by(account: usize, subject: &str) -> Option<(usize, String)> {
    match (account, subject) {
        (A, subject) if subject.starts_with("b.") => Some((B, subject.to_owned())),
        (C, "c.c") => Some((A, "a".to_owned())),
        (B, "a.c") => Some((C, "c.c".to_owned())),
        _ => None,
    }
}
