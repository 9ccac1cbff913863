//! Tests that a new configuration is applied to clients and subscriptions in slices.

use super::{Driven, QUIET};
use crate::session::close::CloseReason;
use std::net::SocketAddr;
use std::time::Duration;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_base::limits::JOB_STEPS;
use trunkline_configuration::config::{Options, Tls};
use trunkline_configuration::model::ConnectionType;
use trunkline_configuration::model::{
    Account, Auth, Credentials, Export, ExportKind, Import, ImportKind, Permissions, Secret,
    SubjectRules, User, builtin_accounts,
};
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_protocols::wire::handshake::HandshakeInfo;
use trunkline_protocols::wire::tls::TlsInfo;
use trunkline_protocols::wire::tls::peer::PeerCertificate;
use trunkline_routing::auth::NonceKey;

const ANN: &str = r#"{"user":"ann","pass":"x","verbose":false,"pedantic":false}"#;
const BOB: &str = r#"{"user":"bob","pass":"x","verbose":false,"pedantic":false}"#;

/// Bob is in the account that exports a stream.
const ACCOUNT_OF_BOB: AccountId = AccountId(2);

#[derive(Default)]
struct Rules {
    publish_deny: &'static [&'static str],
    subscribe_allow: Option<&'static [&'static str]>,
    subscribe_deny: &'static [&'static str],
    /// Whether Ann's account imports the stream of Bob's.
    has_stream: bool,
}

fn user(name: &str, account: AccountId, permissions: Option<Permissions>) -> User {
    User {
        credentials: Credentials::Password {
            name: name.to_owned(),
            password: Secret::new("x"),
        },
        account,
        permissions,
        connection_types: None,
        proxy_required: false,
    }
}

/// Ann is in the global account, with these `rules`.
fn options(rules: &Rules) -> Options {
    let owned = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
    let permissions = Permissions {
        publish: SubjectRules {
            allow: None,
            deny: owned(rules.publish_deny),
        },
        subscribe: SubjectRules {
            allow: rules.subscribe_allow.map(owned),
            deny: owned(rules.subscribe_deny),
        },
        ..Permissions::default()
    };
    let mut accounts = builtin_accounts();
    accounts.push(Account {
        name: "B".to_owned(),
        exports: vec![Export {
            subject: ">".to_owned(),
            accounts: None,
            account_token_position: 0,
            kind: ExportKind::Stream,
            allow_trace: false,
        }],
        ..Account::default()
    });
    if rules.has_stream {
        accounts[0].imports.push(Import {
            from: ACCOUNT_OF_BOB,
            subject: ">".to_owned(),
            kind: ImportKind::Stream { to: None },
            allow_trace: false,
        });
    }
    Options {
        accounts,
        auth: Auth::Users(vec![
            user("ann", AccountId::GLOBAL, Some(permissions)),
            user("bob", ACCOUNT_OF_BOB, None),
            user("carl", AccountId::GLOBAL, None),
        ]),
        ..Options::default()
    }
}

impl Driven {
    fn reload(&mut self, options: &Options) {
        let settings = &self.shard.common.settings;
        let key = NonceKey::new([0; 32]);
        let renewed = settings.reloaded(options, ServerInfo::new(options, "TEST"), key);
        self.shard.reload(renewed.expect("valid accounts"));
    }

    /// Runs chores with a budget, and returns their cost.
    fn run_jobs(&mut self, steps: u32) -> u64 {
        self.shard.set_budget(steps);
        self.shard.run_jobs();
        let used = self.shard.budget().used_out_of(steps);
        self.shard.set_budget(u32::MAX);
        self.finish_turn();
        used
    }
}

#[test]
fn a_client_takes_over_new_permissions_before_it_publishes() {
    let mut driven = Driven::new(&options(&Rules::default()));
    let ann = driven.join(ANN);
    driven.say(ann, "SUB secret 1\r\nPUB secret 1\r\nx\r\n");
    assert_eq!(driven.heard(ann), "MSG secret 1 1\r\nx\r\n");
    driven.reload(&options(&Rules {
        publish_deny: &["secret"],
        ..Rules::default()
    }));
    assert!(driven.shard.is_reloading(), "its turn has not come");
    driven.say(ann, "PUB secret 1\r\nx\r\n");
    let heard = driven.heard(ann);
    assert!(heard.starts_with("-ERR 'Permissions Violation for Publish"));
    while driven.shard.is_reloading() {
        driven.run_jobs(1);
    }
    driven.say(ann, "PUB secret 1\r\nx\r\nPING\r\n");
    let heard = driven.heard(ann);
    assert!(heard.starts_with("-ERR") && heard.ends_with("PONG\r\n"));
}

#[test]
fn newly_hidden_subjects_are_hidden_once_the_client_has_new_settings() {
    let mut driven = Driven::new(&options(&Rules::default()));
    let ann = driven.join(ANN);
    let carl = driven.join(&ANN.replace("ann", "carl"));
    driven.say(ann, "SUB a.* 1\r\n");
    driven.reload(&options(&Rules {
        subscribe_deny: &["a.secret"],
        ..Rules::default()
    }));
    driven.say(carl, "PUB a.secret 1\r\nx\r\n");
    let heard = driven.heard(ann);
    assert_eq!(heard, "MSG a.secret 1 1\r\nx\r\n", "her turn has not come");
    driven.say(ann, "PING\r\n");
    driven.say(carl, "PUB a.secret 1\r\nx\r\n");
    assert!(driven.shard.is_reloading());
    assert_eq!(driven.heard(ann), "PONG\r\n");
}

#[test]
fn hidden_subjects_do_not_pass_to_the_next_client_in_a_slot() {
    let mut driven = Driven::new(&options(&Rules {
        subscribe_deny: &["a.secret"],
        ..Rules::default()
    }));
    const SAID: &str = "SUB a.* 1\r\nPUB a.secret 1\r\nx\r\n";
    let ann = driven.join(ANN);
    driven.say(ann, SAID);
    assert_eq!(driven.heard(ann), "");
    driven.shard.hang_up(ann, CloseReason::ClientClosed);
    driven.shard.release(ann);
    let carl = driven.join(&ANN.replace("ann", "carl"));
    assert_eq!(carl.slot, ann.slot);
    driven.say(carl, SAID);
    assert_eq!(driven.heard(carl), "MSG a.secret 1 1\r\nx\r\n");
}

#[test]
fn a_client_never_receives_what_both_configurations_forbid() {
    let before = Rules {
        subscribe_deny: &["a.secret"],
        ..Rules::default()
    };
    // Nothing is hidden any more, but only one subject may be subscribed to; and there is a stream.
    let after = Rules {
        subscribe_allow: Some(&["b"]),
        has_stream: true,
        ..Rules::default()
    };
    let mut driven = Driven::new(&options(&before));
    let ann = driven.join(ANN);
    let carl = driven.join(&ANN.replace("ann", "carl"));
    let bob = driven.join(BOB);
    for number in 0..200 {
        driven.say(ann, &format!("SUB a.{number} {number}\r\n"));
    }
    driven.say(ann, "SUB a.* all\r\nSUB b b\r\n");
    driven.reload(&options(&after));
    let mut turns = 0;
    while driven.shard.is_reloading() {
        driven.run_jobs(1);
        driven.say(carl, "PUB a.secret 1\r\nx\r\n");
        driven.say(bob, "PUB a.stream 1\r\nx\r\n");
        turns += 1;
    }
    // A turn ends two subscriptions at most: one for the client, one for the reload.
    assert!(turns > 100, "{turns}");
    let heard = driven.heard(ann);
    assert_eq!(heard.matches("-ERR").count(), 201, "{heard}");
    assert!(!heard.contains("MSG"), "{heard}");
    assert_eq!(driven.shard.snapshot().subscriptions, 1);
    // The new settings now apply everywhere.
    driven.say(bob, "PUB b 1\r\nx\r\n");
    assert_eq!(driven.heard(ann), "MSG b b 1\r\nx\r\n");
}

#[test]
fn the_login_deadline_follows_a_reload() {
    let closed = || Options {
        auth_timeout: Duration::from_secs(2),
        ..options(&Rules::default())
    };
    let open = || Options {
        auth: Auth::None,
        ..closed()
    };
    for (before, after, stays) in [(open(), closed(), false), (closed(), open(), true)] {
        let mut driven = Driven::new(&before);
        let id = driven.connect();
        driven.reload(&after);
        while driven.shard.is_reloading() {
            driven.run_jobs(1);
        }
        driven.wait(Duration::from_secs(3));
        assert_eq!(
            driven.shard.connections.sessions.client(id).is_some(),
            stays
        );
    }
}

#[test]
fn a_client_with_more_subscriptions_than_the_new_limit_is_closed() {
    let mut driven = Driven::new(&Options::default());
    let id = driven.join(QUIET);
    driven.say(id, "SUB a 1\r\nSUB b 2\r\n");
    for (max_subscriptions, stays) in [(2, true), (1, false)] {
        driven.reload(&Options {
            max_subscriptions,
            ..Options::default()
        });
        while driven.shard.is_reloading() {
            driven.run_jobs(1);
        }
        assert_eq!(
            driven.shard.connections.sessions.client(id).is_some(),
            stays
        );
    }
}

/// Only the client whose key is pinned now stays.
#[test]
fn newly_pinned_keys_close_other_clients() {
    let mut driven = Driven::new(&Options::default());
    let mut join_with = |key: Option<u8>| {
        driven.connected += 1;
        let address = SocketAddr::from(([127, 0, 0, 1], 7));
        let number = ClientNumber(driven.connected);
        let id = driven
            .shard
            .admit(number, address, ConnectionType::Standard);
        let shown = key.map(|key| PeerCertificate {
            key_sha256: [key; 32],
            ..PeerCertificate::default()
        });
        let secured = TlsInfo {
            leaf: None,
            version: "1.3",
            cipher_suite: "any",
            is_handshake_first: false,
            peer: shown.into_iter().collect(),
        };
        let info = HandshakeInfo {
            tls: Some(Box::new(secured)),
            ..HandshakeInfo::default()
        };
        driven.shard.open(id, info);
        id
    };
    let clients = [Some(1), Some(2), None].map(&mut join_with);
    driven.reload(&Options {
        tls: Some(Tls {
            pinned_certs: Some([[1; 32]].into()),
            ..Tls::default()
        }),
        ..Options::default()
    });
    while driven.shard.is_reloading() {
        driven.run_jobs(1);
    }
    let stay = clients.map(|id| driven.shard.connections.sessions.client(id).is_some());
    assert_eq!(stay, [true, false, false]);
}

#[test]
fn a_reload_does_not_end_lame_duck_mode() {
    let mut driven = Driven::new(&Options::default());
    let id = driven.connect();
    driven.shard.enter_lame_duck();
    driven.reload(&Options::default());
    let connect = QUIET.replace('{', "{\"protocol\":1,");
    driven.say(id, &format!("CONNECT {connect}\r\nPING\r\n"));
    let heard = driven.heard(id);
    assert!(heard.contains("\"ldm\":true"), "{heard}");
}

#[test]
fn a_reload_with_many_clients_takes_many_turns() {
    const CLIENTS: usize = 5_000;
    let mut driven = Driven::new(&Options::default());
    for _ in 0..CLIENTS {
        driven.connect();
    }
    driven.reload(&Options {
        max_subscriptions: 7,
        ..Options::default()
    });
    let mut turns = 0;
    while driven.shard.is_reloading() {
        let used = driven.run_jobs(JOB_STEPS / 4);
        assert!(used < u64::from(JOB_STEPS / 2), "{used}");
        turns += 1;
    }
    assert!(turns >= 40, "{turns}");
    assert_eq!(driven.shard.snapshot().connections, CLIENTS);
}

/// The cost of a reload that changes Bob's account and its imports, while each of `others` more
/// accounts has a client.
fn price_of_one_changed_account(others: u32) -> u64 {
    let mut options = options(&Rules::default());
    let mut users = vec![user("bob", ACCOUNT_OF_BOB, None)];
    for other in 0..others {
        let id = AccountId(ACCOUNT_OF_BOB.0 + 1 + other);
        users.push(user(&format!("u{other}"), id, None));
        options.accounts.push(Account {
            name: format!("A{other}"),
            exports: options.accounts[ACCOUNT_OF_BOB.index()].exports.clone(),
            ..Account::default()
        });
    }
    options.auth = Auth::Users(users);
    let mut driven = Driven::new(&options);
    let names = (0..others).map(|other| format!("u{other}"));
    for name in names.chain(["bob".to_owned(), "bob".to_owned()]) {
        let id = driven.join(&BOB.replace("bob", &name));
        driven.say(id, "SUB a 1\r\n");
    }
    let account = &mut options.accounts[ACCOUNT_OF_BOB.index()];
    account.limits.connections_max = Some(1);
    account.imports.push(Import {
        from: AccountId(ACCOUNT_OF_BOB.0 + 1),
        subject: "a".to_owned(),
        kind: ImportKind::Stream { to: None },
        allow_trace: false,
    });
    driven.reload(&options);
    let mut price = 0;
    while driven.shard.is_reloading() {
        price += driven.run_jobs(1_000_000);
    }
    // One client of the changed account is too many.
    assert_eq!(driven.shard.snapshot().connections, others as usize + 1);
    price
}

#[test]
fn a_changed_account_costs_its_own_clients_only() {
    assert_eq!(
        price_of_one_changed_account(1),
        price_of_one_changed_account(1_000)
    );
}

#[test]
fn connections_above_a_new_limit_are_closed_in_slices_newest_first() {
    let mut driven = Driven::new(&Options::default());
    let clients: Vec<ConnectionId> = (0..500).map(|_| driven.connect()).collect();
    driven.shard.limit_clients(500);
    assert!(!driven.shard.is_reloading());
    driven.shard.limit_clients(100);
    let mut last = 500;
    let mut turns = 0;
    while driven.shard.is_reloading() {
        driven.run_jobs(10_000);
        let now = driven.shard.snapshot().connections;
        assert!(now + 20 > last, "{last} and then {now}");
        last = now;
        turns += 1;
        assert!(
            driven
                .shard
                .connections
                .sessions
                .client(clients[now - 1])
                .is_some()
        );
        let next = clients.get(now);
        assert!(next.is_none_or(|next| driven.shard.connections.sessions.client(*next).is_none()));
    }
    assert_eq!(last, 100);
    assert!(turns > 20, "{turns}");
}

#[test]
fn a_second_reload_finishes_the_first() {
    let mut driven = Driven::new(&options(&Rules::default()));
    let ann = driven.join(ANN);
    for number in 0..200 {
        driven.say(ann, &format!("SUB c.{number} {number}\r\n"));
    }
    let carl = driven.join(&ANN.replace("ann", "carl"));
    driven.say(carl, "SUB large 1\r\n");
    let large = "x".repeat(900_000);
    driven.say(ann, &format!("PUB large 900000\r\n{large}\r\n"));
    let intake = driven.shard.connections.intake(ann);
    let is_paused = intake.is_some_and(|intake| !intake.is_open());
    assert!(is_paused, "until its consumer has read");
    driven.shard.set_budget(0);
    for rules in [
        Rules {
            subscribe_allow: Some(&["a"]),
            ..Rules::default()
        },
        Rules::default(),
    ] {
        driven.reload(&options(&rules));
    }
    while driven.shard.is_reloading() {
        driven.run_jobs(1);
    }
    assert_eq!(driven.heard(ann).matches("-ERR").count(), 200);
    driven.wait(Duration::from_secs(1));
    driven.say(ann, "SUB b 1\r\nPING\r\n");
    assert_eq!(driven.heard(ann), "PONG\r\n");
}
