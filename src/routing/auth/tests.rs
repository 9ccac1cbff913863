//! Tests of client authentication.

use super::*;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use nkeys::KeyPair;
use std::time::Duration;
use trunkline_base::ids::{AccountId, ClientNumber};
use trunkline_base::peer_address::PeerCredentials;
use trunkline_configuration::config::tls::{HandshakeFirst, TlsVersion};
use trunkline_configuration::config::{Options, Tls};
use trunkline_configuration::model::{Auth, ConnectionType, Credentials, PeerRule, Secret, User};
use trunkline_protocols::protocol::connect::ConnectOptions;

const CLIENT: ClientNumber = ClientNumber(7);

fn directory(change: impl FnOnce(&mut Options)) -> Directory {
    let mut options = Options::default();
    change(&mut options);
    Directory::new(&options.access(), NonceKey::new([3; 32]))
}

fn user(name: &str, password: &str) -> User {
    User {
        credentials: Credentials::Password {
            name: name.to_owned(),
            password: Secret::new(password),
        },
        account: AccountId::GLOBAL,
        permissions: None,
        connection_types: None,
        proxy_required: false,
    }
}

fn nkey_user(key: &KeyPair) -> User {
    User {
        credentials: Credentials::Nkey(key.public_key()),
        ..user("", "")
    }
}

fn ask(directory: &Directory, json: &str) -> Verdict {
    let mut connect = ConnectOptions::default();
    connect.merge(json.as_bytes()).expect("json");
    let nonce = directory.nonce(CLIENT);
    directory.authenticate(&LoginAttempt {
        connect: &connect,
        nonce: nonce.as_ref(),
        connection_type: ConnectionType::Standard,
        certificate: None,
        peer: None,
        address: None,
        now: Duration::ZERO,
    })
}

fn granted(directory: &Directory, json: &str) -> Option<Identity> {
    match ask(directory, json) {
        Verdict::Delegated(_) => panic!("there is no callout"),
        Verdict::CheckToken(..) => panic!("there is no issuer"),
        Verdict::Granted(identity) => Some(identity),
        Verdict::Rejected(_) => None,
        Verdict::CheckPassword(check, identity) => check.run().map(|_| identity),
    }
}

fn name_of(directory: &Directory, json: &str) -> Option<String> {
    match granted(directory, json)?.name? {
        UserName::User(name) => Some(name.to_string()),
        UserName::Nkey(key) => Some(key.to_string()),
        UserName::Token(user) => Some(user.key.to_string()),
    }
}

#[test]
fn without_users_everybody_gets_in() {
    let open = directory(|_| {});
    assert!(!open.requires_credentials() && open.nonce(CLIENT).is_none());
    for json in ["{}", r#"{"user":"x","pass":"y"}"#] {
        let identity = granted(&open, json).expect("everybody");
        assert_eq!(identity.account, AccountId::GLOBAL);
        assert!(identity.name.is_none() && identity.permissions.is_none());
    }
}

#[test]
fn one_user_or_one_token() {
    let single = directory(|options| {
        options.auth = Auth::UserPassword {
            user: "bob".to_owned(),
            password: Secret::new("secret"),
        };
    });
    assert!(single.requires_credentials() && single.announces_credentials());
    assert!(granted(&single, r#"{"user":"bob","pass":"secret"}"#).is_some());
    for wrong in [
        "{}",
        r#"{"user":"bob"}"#,
        r#"{"user":"bob","pass":"secre"}"#,
        r#"{"user":"bo","pass":"secret"}"#,
        r#"{"auth_token":"secret"}"#,
    ] {
        assert!(granted(&single, wrong).is_none(), "{wrong}");
    }
    let token = directory(|options| options.auth = Auth::Token(Secret::new("t")));
    assert!(granted(&token, r#"{"auth_token":"t","user":"whoever"}"#).is_some());
    assert!(granted(&token, r#"{"auth_token":"T"}"#).is_none());
    assert!(granted(&token, "{}").is_none());
}

#[test]
fn users_belong_to_their_accounts() {
    let users = directory(|options| {
        let other = User {
            account: AccountId(2),
            ..user("bob", "b")
        };
        options.auth = Auth::Users(vec![user("ann", "a"), other]);
    });
    let account = |json| granted(&users, json).map(|identity| identity.account);
    assert_eq!(
        account(r#"{"user":"ann","pass":"a"}"#),
        Some(AccountId::GLOBAL)
    );
    assert_eq!(account(r#"{"user":"bob","pass":"b"}"#), Some(AccountId(2)));
    for wrong in [
        r#"{"user":"bob","pass":"a"}"#,
        r#"{"user":"eve","pass":"a"}"#,
        r#"{"pass":"a"}"#,
        r#"{"user":""}"#,
    ] {
        assert_eq!(account(wrong), None, "{wrong}");
    }
}

#[test]
fn bcrypt_is_left_to_whoever_has_the_time() {
    let hash = bcrypt::hash("secret", 4).expect("a hash");
    let users = directory(|options| options.auth = Auth::Users(vec![user("ann", &hash)]));
    let right = r#"{"user":"ann","pass":"secret"}"#;
    assert!(matches!(ask(&users, right), Verdict::CheckPassword(..)));
    assert_eq!(name_of(&users, right).as_deref(), Some("ann"));
    let hash_itself = format!(r#"{{"user":"ann","pass":"{hash}"}}"#);
    assert_eq!(name_of(&users, &hash_itself), None);
    assert_eq!(name_of(&users, r#"{"user":"ann"}"#), None);
    // The last four bits of the salt have no meaning.
    let (salt, rest) = hash.split_at("$2b$04$".len() + 21);
    let last = rest.chars().next().expect("a salt");
    let noisy = match last {
        '.' => "N",
        'O' => "d",
        'e' => "t",
        _ => "9",
    };
    let noisy = format!("{salt}{noisy}{}", &rest[1..]);
    let users_noisy = directory(|options| options.auth = Auth::Users(vec![user("ann", &noisy)]));
    assert_eq!(name_of(&users_noisy, right).as_deref(), Some("ann"));
    let padded = format!("{hash} \n");
    let users_padded = directory(|options| options.auth = Auth::Users(vec![user("ann", &padded)]));
    assert_eq!(name_of(&users_padded, right).as_deref(), Some("ann"));
    let damaged =
        directory(|options| options.auth = Auth::Token(Secret::new("$2a$04$damaged hash")));
    assert!(granted(&damaged, r#"{"auth_token":""}"#).is_none());
}

#[test]
fn an_nkey_user_signs_the_nonce() {
    let key = KeyPair::new_user();
    let other = KeyPair::new_user();
    let users = directory(|options| options.auth = Auth::Users(vec![nkey_user(&key)]));
    let nonce = users.nonce(CLIENT).expect("a nonce");
    assert_eq!(nonce.as_str().len(), 15);
    assert_ne!(users.nonce(ClientNumber(8)), Some(nonce));
    let public = key.public_key();
    let signature = key.sign(nonce.as_bytes()).expect("a signature");
    let foreign = other.sign(nonce.as_bytes()).expect("a signature");
    let stale = key.sign(b"another nonce").expect("a signature");
    let say =
        |nkey: &str, sig: &str| name_of(&users, &format!(r#"{{"nkey":"{nkey}","sig":"{sig}"}}"#));
    for right in [
        BASE64URL_NOPAD.encode(&signature),
        BASE64.encode(&signature),
    ] {
        assert_eq!(say(&public, &right).as_ref(), Some(&public));
        assert_eq!(say(&other.public_key(), &right), None);
    }
    for wrong in [&foreign, &stale, &signature[..63].to_vec(), &Vec::new()] {
        assert_eq!(say(&public, &BASE64URL_NOPAD.encode(wrong)), None);
    }
    assert_eq!(say(&public, "%%%"), None);
    assert_eq!(say("", &BASE64URL_NOPAD.encode(&signature)), None);
}

#[test]
fn a_user_for_those_who_say_nothing() {
    let hash = bcrypt::hash("secret", 4).expect("a hash");
    let users = directory(|options| {
        options.auth = Auth::Users(vec![user("ann", "a"), user("guest", &hash)]);
        options.no_auth_user = Some("guest".to_owned());
    });
    assert!(users.requires_credentials() && !users.announces_credentials());
    assert_eq!(name_of(&users, "{}").as_deref(), Some("guest"));
    assert_eq!(
        name_of(&users, r#"{"user":"ann","pass":"a"}"#).as_deref(),
        Some("ann")
    );
    // A client that supplies the guest's name must also know the password.
    assert_eq!(name_of(&users, r#"{"user":"guest"}"#), None);
    assert_eq!(name_of(&users, r#"{"user":"ann"}"#), None);
    assert_eq!(name_of(&users, r#"{"pass":"x"}"#), None);
    assert!(users.allows_clients_without_connect(ConnectionType::Standard));
    let key = KeyPair::new_user();
    let keyed = directory(|options| {
        options.auth = Auth::Users(vec![user("ann", "a"), nkey_user(&key)]);
        options.no_auth_user = Some(key.public_key());
    });
    assert_eq!(name_of(&keyed, "{}"), Some(key.public_key()));
    assert!(!keyed.allows_clients_without_connect(ConnectionType::Standard));
}

#[test]
fn a_key_for_strangers_frees_no_other_key_from_signing() {
    let guest = KeyPair::new_user();
    let owner = KeyPair::new_user();
    let keyed = directory(|options| {
        options.auth = Auth::Users(vec![nkey_user(&guest), nkey_user(&owner)]);
        options.no_auth_user = Some(guest.public_key());
    });
    let claim = |key: &KeyPair| format!(r#"{{"nkey":"{}"}}"#, key.public_key());
    assert_eq!(name_of(&keyed, &claim(&guest)), Some(guest.public_key()));
    assert_eq!(name_of(&keyed, &claim(&owner)), None);
}

#[test]
fn some_users_may_only_come_by_certain_ways() {
    let only = |types: &[ConnectionType]| User {
        connection_types: Some(types.to_vec()),
        ..user("ann", "a")
    };
    for (types, may) in [
        (&[ConnectionType::Mqtt][..], false),
        (&[ConnectionType::Mqtt, ConnectionType::Standard], true),
    ] {
        let users = directory(|options| {
            options.auth = Auth::Users(vec![only(types)]);
            options.no_auth_user = Some("ann".to_owned());
        });
        assert_eq!(
            name_of(&users, r#"{"user":"ann","pass":"a"}"#).is_some(),
            may
        );
        assert_eq!(name_of(&users, "{}").is_some(), may);
        assert_eq!(
            users.allows_clients_without_connect(ConnectionType::Standard),
            may
        );
    }
}

#[test]
fn a_proxy_vouches_for_some_users() {
    let proxy = KeyPair::new_user();
    let stranger = KeyPair::new_user();
    let users = directory(|options| {
        let proxied = User {
            proxy_required: true,
            ..user("ann", "a")
        };
        options.auth = Auth::Users(vec![proxied, user("bob", "b")]);
        options.trusted_proxies = vec![KeyPair::new_user().public_key(), proxy.public_key()];
    });
    let nonce = users.nonce(CLIENT).expect("a nonce, for the proxies' sake");
    let sign = |key: &KeyPair| BASE64URL_NOPAD.encode(&key.sign(nonce.as_bytes()).expect("signed"));
    let say = |name: &str, password: &str, sig: &str| {
        let json = format!(r#"{{"user":"{name}","pass":"{password}","proxy_sig":"{sig}"}}"#);
        match ask(&users, &json) {
            Verdict::Rejected(why) => Some(why),
            _ => None,
        }
    };
    assert_eq!(say("ann", "a", &sign(&proxy)), None);
    assert_eq!(say("bob", "b", &sign(&proxy)), None);
    assert_eq!(say("bob", "b", ""), None);
    assert_eq!(say("ann", "a", ""), Some(Rejection::ProxyRequired));
    assert_eq!(
        say("bob", "b", &sign(&stranger)),
        Some(Rejection::ProxyNotTrusted)
    );
    assert_eq!(say("bob", "b", "%"), Some(Rejection::ProxyNotTrusted));
    assert_eq!(
        say("ann", "x", &sign(&proxy)),
        Some(Rejection::Credentials(""))
    );
}

#[test]
fn whoever_says_nothing_has_come_through_no_proxy() {
    for proxy_required in [false, true] {
        let users = directory(|options| {
            let guest = User {
                proxy_required,
                ..user("guest", "")
            };
            options.auth = Auth::Users(vec![guest]);
            options.no_auth_user = Some("guest".to_owned());
        });
        let greeted = users.allows_clients_without_connect(ConnectionType::Standard);
        assert_eq!(greeted, !proxy_required);
    }
}

/// Re-evaluates Bob's existing connection against a new configuration.
#[test]
fn who_has_not_come_as_is_wanted_now_is_asked_again() {
    let proxy = KeyPair::new_user();
    let other = KeyPair::new_user();
    let options = |bob: User, proxies: &[&KeyPair]| Options {
        auth: Auth::Users(vec![bob]),
        trusted_proxies: proxies.iter().map(|key| key.public_key()).collect(),
        ..Options::default()
    };
    let bob = || user("bob", "b");
    let both = options(bob(), &[&proxy, &other]);
    let before = Directory::new(&both.access(), NonceKey::new([3; 32]));
    let nonce = before.nonce(CLIENT).expect("it has proxies");
    let signature = proxy.sign(nonce.as_bytes()).expect("signed");
    let signature = BASE64URL_NOPAD.encode(&signature);
    let reload_verdict = |after: &Options, signature: &str| {
        let mut connect = ConnectOptions::default();
        let json = format!(r#"{{"user":"bob","pass":"b","proxy_sig":"{signature}"}}"#);
        connect.merge(json.as_bytes()).expect("json");
        let claim = LoginAttempt {
            connect: &connect,
            nonce: Some(&nonce),
            connection_type: ConnectionType::Standard,
            certificate: None,
            peer: None,
            address: None,
            now: Duration::ZERO,
        };
        let Verdict::Granted(identity) = before.authenticate(&claim) else {
            panic!("he gets in");
        };
        let after = before.reloaded(&after.access(), NonceKey::new([3; 32]));
        match after.reload_verdict(&before, &identity, &claim) {
            ReloadVerdict::Unchanged => "same",
            ReloadVerdict::Changed(_) => "changed",
            ReloadVerdict::UserRemoved => "gone",
            ReloadVerdict::Reauthenticate => "unproven",
            ReloadVerdict::Evicted(_) => "evicted",
        }
    };
    let both = [&proxy, &other];
    let by = |connection_type| User {
        connection_types: Some(vec![connection_type]),
        ..bob()
    };
    let proxied = User {
        proxy_required: true,
        ..bob()
    };
    let rotating = |first: &str, second: &str| User {
        credentials: Credentials::Password {
            name: "bob".to_owned(),
            password: Secret::new(first).with_alternative(Secret::new(second)),
        },
        ..bob()
    };
    for (after, signature, expected) in [
        (options(bob(), &both), "", "same"),
        (options(rotating("new", "b"), &both), "", "unproven"),
        (options(rotating("new", "other"), &both), "", "unproven"),
        (options(by(ConnectionType::Standard), &both), "", "changed"),
        (options(by(ConnectionType::Mqtt), &both), "", "unproven"),
        (options(proxied.clone(), &both), "", "unproven"),
        (options(proxied, &both), &*signature, "changed"),
        (options(bob(), &[&other]), "", "same"),
        (options(bob(), &[&other]), &*signature, "unproven"),
    ] {
        assert_eq!(
            reload_verdict(&after, signature),
            expected,
            "{:?}",
            after.auth
        );
    }
}

#[test]
fn no_secret_is_printed() {
    let users = directory(|options| options.auth = Auth::Users(vec![user("ann", "hunter2")]));
    let mut connect = ConnectOptions::default();
    connect
        .merge(
            br#"{"pass":"hunter2","auth_token":"hunter2","sig":"hunter2","proxy_sig":"hunter2"}"#,
        )
        .expect("json");
    let printed = format!("{users:?} {connect:?} {:?}", NonceKey::new([b'x'; 32]));
    assert!(!printed.contains("hunter2") && !printed.contains("120, 120"));
}

#[test]
fn a_certificate_replaces_a_name() {
    let users = directory(|options| {
        let mqtt = User {
            connection_types: Some(vec![ConnectionType::Mqtt]),
            ..user("x@x", "")
        };
        let users = vec![
            user("CN=ann, O=X", ""),
            user("ann", "a"),
            user("bob@x", "b"),
            mqtt,
        ];
        options.auth = Auth::Users(users);
        options.tls = Some(Tls {
            checks_known_urls: false,
            insecure: false,
            certificates: Vec::new(),
            ca_file: None,
            crl_file: None,
            watches_files: false,
            verify: true,
            map: true,
            timeout: Duration::ZERO,
            handshake_first: HandshakeFirst::No,
            min_version: TlsVersion::V1_2,
            cipher_suites: Vec::new(),
            curves: Vec::new(),
            pinned_certs: None,
            connection_rate_limit: None,
        });
    });
    let attribute = |oid: &str, value: &str| {
        vec![Attribute {
            oid: oid.to_owned(),
            value: value.to_owned(),
        }]
    };
    let by_subject = CertificateNames {
        emails: vec!["x@x".to_owned()],
        subject: vec![attribute("2.5.4.3", "ann"), attribute("2.5.4.10", "X")],
        ..CertificateNames::default()
    };
    let by_email = CertificateNames {
        emails: vec!["bob@x".to_owned()],
        ..by_subject.clone()
    };
    let say = |json: &str, certificate: Option<&CertificateNames>| {
        let mut connect = ConnectOptions::default();
        connect.merge(json.as_bytes()).expect("json");
        let verdict = users.authenticate(&LoginAttempt {
            connect: &connect,
            nonce: None,
            connection_type: ConnectionType::Standard,
            certificate,
            peer: None,
            address: None,
            now: Duration::ZERO,
        });
        match verdict {
            Verdict::Delegated(_) => panic!("there is no callout"),
            Verdict::CheckToken(..) => panic!("there is no issuer"),
            Verdict::Granted(identity) => identity.name,
            Verdict::Rejected(_) | Verdict::CheckPassword(..) => None,
        }
    };
    let ann = Some(UserName::User("CN=ann, O=X".into()));
    assert_eq!(say("{}", Some(&by_subject)), ann);
    assert_eq!(say(r#"{"user":"bob@x"}"#, Some(&by_subject)), ann);
    // A configured password is still needed.
    assert_eq!(say("{}", Some(&by_email)), None);
    let bob = Some(UserName::User("bob@x".into()));
    assert_eq!(say(r#"{"pass":"b"}"#, Some(&by_email)), bob);
    // Without a certificate, every client is rejected.
    assert_eq!(say(r#"{"user":"ann","pass":"a"}"#, None), None);
    assert_eq!(say("{}", Some(&CertificateNames::default())), None);
}

#[test]
fn a_check_is_wanted_while_its_claimant_lives() {
    let token = directory(|options| options.auth = Auth::Token(Secret::new("$2a$04$x")));
    let Verdict::CheckPassword(mut check, _) = ask(&token, "{}") else {
        panic!("a hash is compared later");
    };
    assert!(!check.has_waiter());
    let claimant = check.attach_waiter();
    assert!(check.has_waiter() && check.clone().has_waiter());
    drop(claimant);
    assert!(!check.has_waiter());
}

#[test]
fn processes_are_users_by_the_kernels_word() {
    let process = |name: &str, of: Option<u32>, gid: Option<u32>| User {
        credentials: Credentials::Process {
            name: name.to_owned(),
            rule: PeerRule {
                user: of,
                group: gid,
            },
        },
        ..user("", "")
    };
    let auth = Auth::Users(vec![
        user("ann", "p"),
        process("admin", Some(0), None),
        process("dba", Some(1000), Some(50)),
        process("staff", None, Some(20)),
        process("nobody", None, None),
    ]);
    let users = directory(|options| options.auth = auth.clone());
    let mapped = directory(|options| {
        options.auth = auth.clone();
        options.tls = Some(Tls {
            verify: true,
            map: true,
            ..Tls::default()
        });
    });
    let peer = |uid, gid, groups: &[u32]| PeerCredentials {
        pid: 1,
        uid,
        gid,
        groups: groups.to_vec(),
    };
    let certificate = CertificateNames {
        emails: vec!["admin".to_owned()],
        ..CertificateNames::default()
    };
    let who = |directory: &Directory, json: &str, peer: Option<&PeerCredentials>| {
        let mut connect = ConnectOptions::default();
        connect.merge(json.as_bytes()).expect("json");
        let verdict = directory.authenticate(&LoginAttempt {
            connect: &connect,
            nonce: None,
            connection_type: ConnectionType::Standard,
            // No connection has both a certificate and a process.
            certificate: peer.is_none().then_some(&certificate),
            peer,
            address: None,
            now: Duration::ZERO,
        });
        match verdict {
            Verdict::Granted(identity) => match identity.name {
                Some(UserName::User(name)) => name.to_string(),
                other => panic!("{other:?} is no user"),
            },
            _ => "-".to_owned(),
        }
    };
    let root = peer(0, 0, &[]);
    let both = peer(1000, 7, &[20, 50]);
    let half = peer(1000, 20, &[]);
    let stranger = peer(1001, 7, &[]);
    for (json, from, wanted) in [
        ("{}", Some(&root), "admin"),
        ("{}", Some(&both), "dba"),
        (r#"{"user":"staff"}"#, Some(&both), "staff"),
        ("{}", Some(&half), "staff"),
        (r#"{"user":"dba"}"#, Some(&half), "-"),
        (r#"{"user":"admin"}"#, Some(&both), "-"),
        ("{}", Some(&stranger), "-"),
        (r#"{"user":"nobody"}"#, Some(&stranger), "-"),
        ("{}", None, "-"),
        (r#"{"user":"admin"}"#, None, "-"),
        (r#"{"user":"admin","pass":""}"#, None, "-"),
    ] {
        assert_eq!(who(&users, json, from), wanted, "{json} {from:?}");
        assert_eq!(who(&mapped, json, from), wanted, "mapped: {json} {from:?}");
    }
    let ann = r#"{"user":"ann","pass":"p"}"#;
    assert_eq!(who(&users, ann, Some(&root)), "ann");
    assert_eq!(
        who(&mapped, ann, Some(&root)),
        "-",
        "users of certificates have no passwords that count"
    );
    // The configuration rejects such a default user. The directory does not admit clients through
    // it either.
    let open = directory(|options| {
        options.auth = auth.clone();
        options.no_auth_user = Some("admin".to_owned());
    });
    assert_eq!(who(&open, "{}", None), "-");
    assert!(!open.allows_clients_without_connect(ConnectionType::Standard));
}

#[test]
fn a_rejection_takes_as_long_whoever_is_named() {
    let hash =
        |cost: u32| format!("$2b${cost:02}$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW");
    let work = |auth: Auth, user: &str| {
        let directory = directory(|options| options.auth = auth);
        match ask(
            &directory,
            &format!("{{\"user\":\"{user}\",\"pass\":\"guess\"}}"),
        ) {
            Verdict::CheckPassword(check, _) => Some(check.work()),
            _ => None,
        }
    };
    let elsewhere = User {
        connection_types: Some(vec![ConnectionType::Mqtt]),
        ..user("elsewhere", "p")
    };
    let some = [
        user("cheap", &hash(5)),
        user("dear", &hash(12)),
        user("damaged", &hash(3)),
        user("plain", "p"),
        elsewhere,
    ];
    let users = |users: &[User]| Auth::Users(users.to_vec());
    for name in ["cheap", "dear", "damaged", "plain", "elsewhere", "nobody"] {
        assert_eq!(work(users(&some), name), Some(1 << 12), "{name}");
    }
    // Without a user name, the timing has nothing to reveal.
    assert_eq!(work(users(&some), ""), None);
    assert_eq!(work(users(&some[3..]), "nobody"), None);
    let single = || Auth::UserPassword {
        user: "ann".to_owned(),
        password: Secret::new(hash(10)),
    };
    for name in ["ann", "nobody"] {
        assert_eq!(work(single(), name), Some(1 << 10), "{name}");
    }
}
