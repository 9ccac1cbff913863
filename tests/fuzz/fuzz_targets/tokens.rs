//! Claims with valid signatures: no panic, accounts whose exports and imports are valid, and no
//! client gets in as another user.
//!
//! The input is four lines of JSON: the claims of two accounts, of a user of the second one, and of
//! the response to an auth callout. The target puts the keys into them and signs them, because
//! signatures cannot be guessed. It also takes the whole input for a file of a resolver.
#![no_main]

use data_encoding::BASE64URL_NOPAD;
use libfuzzer_sys::fuzz_target;
use nkeys::{KeyPair, KeyPairType, XKey};
use serde_json::{Value, json};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use trunkline::account_loader::AccountLoader;
use trunkline::auth::{LoginAttempt, NonceKey, UserName, Verdict};
use trunkline::base::ids::ClientNumber;
use trunkline::claims::authorization::{Exchange, ServerKeys};
use trunkline::claims::{Token, report};
use trunkline::config::Options;
use trunkline::model::{Auth, ConnectionType, ImportKind, Secret, Trust};
use trunkline::protocol::connect::ConnectOptions;
use trunkline::protocol::info::ServerInfo;
use trunkline::session::settings::Settings;
use trunkline::subject::Pattern;

/// When everything happens, in seconds since the Unix epoch.
const NOW: u32 = 1_700_000_000;

/// An operator, two accounts and a user.
static KEYS: LazyLock<[KeyPair; 4]> = LazyLock::new(|| {
    let key = |kind, byte| KeyPair::new_from_raw(kind, [byte; 32]).expect("a key");
    [
        key(KeyPairType::Operator, 1),
        key(KeyPairType::Account, 2),
        key(KeyPairType::Account, 3),
        key(KeyPairType::User, 4),
    ]
});

fuzz_target!(|input: &[u8]| {
    let text = String::from_utf8_lossy(input);
    let _ = Token::decode(&text);
    let [operator, exporter, importer, user] = &*KEYS;
    let mut lines = text.lines();
    let mut next = |signer, subject| signed(lines.next()?, signer, subject);
    let accounts = [next(operator, exporter), next(operator, importer)];
    let token = next(importer, user);
    let response = lines
        .next()
        .unwrap_or_default()
        .replace("$user", token.as_deref().unwrap_or_default());
    let all: Vec<&str> = accounts
        .iter()
        .chain([&token])
        .flatten()
        .map(String::as_str)
        .collect();
    let _ = report(&all, i64::from(NOW));

    let trust = Trust {
        trusted_keys: vec![operator.public_key()],
        ..Trust::default()
    };
    let _ = trust.verify(&exporter.public_key(), &text);
    let settings = load(trust, [exporter, importer].into_iter().zip(&accounts));
    check(&settings);

    let directory = settings.directory(ConnectionType::Standard);
    let nonce = directory.nonce(ClientNumber(1));
    let proof = user.sign(nonce.as_ref().expect("a nonce").as_bytes());
    let signature = BASE64URL_NOPAD.encode(&proof.expect("a key with a seed"));
    let connect = ConnectOptions {
        jwt: Secret::new(token.as_deref().unwrap_or_default()),
        signature: Secret::new(&signature),
        ..ConnectOptions::default()
    };
    let claim = LoginAttempt {
        connect: &connect,
        nonce: nonce.as_ref(),
        connection_type: ConnectionType::Standard,
        certificate: None,
        peer: None,
        address: Some([127, 0, 0, 1].into()),
        now: Duration::from_secs(u64::from(NOW)),
    };
    let identity = match directory.authenticate(&claim) {
        Verdict::Granted(identity) => Some(identity),
        Verdict::Delegated(delegation) => {
            let exchange = Exchange {
                server: &SERVER,
                service_key: Some(XKey::new_from_raw([6; 32])),
                user_nkey: user.public_key(),
            };
            assert!(
                exchange
                    .parse_response(response.as_bytes(), i64::from(NOW))
                    .is_err()
            );
            let response = response.replace("$server", &SERVER.signing.public_key());
            let response = signed(&response, importer, user).unwrap_or_default();
            let grant = exchange
                .parse_response(response.as_bytes(), i64::from(NOW))
                .ok();
            grant.and_then(|grant| directory.accept_callout(&grant, &delegation, &claim).ok())
        }
        Verdict::Rejected(_) | Verdict::CheckPassword(..) | Verdict::CheckToken(..) => None,
    };
    if let Some(identity) = identity {
        let account = settings.accounts.get(identity.account).expect("an account");
        assert!(
            account
                .model()
                .token
                .as_ref()
                .expect("a token")
                .is_signer(&importer.public_key())
        );
        assert!(matches!(identity.name, Some(UserName::Token(_))));
    }
});

static SERVER: LazyLock<ServerKeys> = LazyLock::new(|| ServerKeys {
    signing: KeyPair::new_from_raw(KeyPairType::Server, [5; 32]).expect("a key"),
    encryption: XKey::new_from_raw([5; 32]),
});

/// The settings of a server that has got these tokens.
fn load<'a>(
    trust: Trust,
    tokens: impl Iterator<Item = (&'a KeyPair, &'a Option<String>)>,
) -> Settings {
    let options = Options {
        auth: Auth::Operators(Arc::new(trust.clone())),
        ..Options::default()
    };
    let mut loader = AccountLoader::<()>::new(&options);
    loader.set_now(i64::from(NOW));
    for token in
        tokens.filter_map(|(key, text)| trust.verify(&key.public_key(), text.as_ref()?).ok())
    {
        loader.update(token);
    }
    for fetch in loader.take_fetches() {
        loader.handle_fetch_result(&fetch, Err(String::new()));
    }
    let settings = Settings::new(
        &options,
        ServerInfo::new(&options, "N"),
        NonceKey::new([7; 32]),
    );
    (0..2).fold(settings.expect("no accounts yet"), |settings, _| {
        let changes = loader.take_changes(&options);
        settings
            .with_accounts(&changes.accounts, &changes.logins)
            .expect("the account loader has checked them")
    })
}

/// A token with these claims. `None` if the text is no JSON object.
fn signed(claims: &str, signer: &KeyPair, subject: &KeyPair) -> Option<String> {
    let mut claims: Value = serde_json::from_str(claims).ok()?;
    let fields = claims.as_object_mut()?;
    fields.insert("iss".to_owned(), json!(signer.public_key()));
    fields.insert("sub".to_owned(), json!(subject.public_key()));
    let encode = |text: &str| BASE64URL_NOPAD.encode(text.as_bytes());
    let header = encode(r#"{"typ":"JWT","alg":"ed25519-nkey"}"#);
    let text = format!("{header}.{}", encode(&claims.to_string()));
    let signature = signer.sign(text.as_bytes()).expect("a key with a seed");
    Some(format!("{text}.{}", BASE64URL_NOPAD.encode(&signature)))
}

/// Conditions that later code relies on.
fn check(settings: &Settings) {
    for account in settings.accounts.iter().map(|(_, account)| account.model()) {
        for export in &account.exports {
            assert!(Pattern::new(export.subject.as_bytes()).is_some());
        }
        for import in &account.imports {
            assert!(settings.accounts.get(import.from).is_some());
            let (ImportKind::Stream { to } | ImportKind::Service { to, .. }) = &import.kind;
            let local = to.as_ref().unwrap_or(&import.subject);
            assert!(Pattern::new(local.as_bytes()).is_some());
        }
    }
}
