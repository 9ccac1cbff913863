//! Tokens of OpenID Connect and their keys: no panic, no token is valid without a signature, and no
//! claim widens a subject.
//!
//! The input is a set of keys, a whole token, and the claims of a token, each as it is.
#![no_main]

use data_encoding::BASE64URL_NOPAD;
use libfuzzer_sys::fuzz_target;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use trunkline::auth::{Directory, LoginAttempt, NonceKey, Verdict};
use trunkline::config::Options;
use trunkline::lookup::key_set::KeySet;
use trunkline::model::{
    Auth, ConnectionType, OIDC_ALGORITHMS, OidcIssuer, OidcProvider, OidcRule, Permissions, Secret,
};
use trunkline::protocol::connect::ConnectOptions;
use trunkline::subject::Pattern;

/// The public key is the generator of its curve.
const KEYS: &str = r#"{"keys":[{"kty":"EC","crv":"P-256",
    "x":"axfR8uEsQkf4vOblY6RA8ncDfYEt6zOg9KE5RdiYwpY",
    "y":"T-NC4v4af5uO5-tKfA-eFivOM1drMV7Oy7ZAaDe_UfU"}]}"#;

static PROVIDER: LazyLock<Arc<OidcProvider>> = LazyLock::new(|| {
    Arc::new(OidcProvider {
        issuer: "i".to_owned(),
        audiences: vec!["a".to_owned()],
        algorithms: OIDC_ALGORITHMS.map(str::to_owned).to_vec(),
        ..OidcProvider::default()
    })
});

static DIRECTORY: LazyLock<Directory> = LazyLock::new(|| {
    let mut permissions = Permissions::default();
    permissions.publish.allow = Some(vec!["{{name}}.{{claim(k/n)}}".to_owned()]);
    let issuer = OidcIssuer {
        provider: Arc::clone(&PROVIDER),
        name_claim: "sub".to_owned(),
        rules: vec![OidcRule {
            permissions: Some(permissions),
            ..OidcRule::default()
        }],
        ..OidcIssuer::default()
    };
    let options = Options {
        auth: Auth::Users(Vec::new()),
        oidc: vec![issuer],
        ..Options::default()
    };
    Directory::new(&options.access(), NonceKey::new([0; 32]))
});

fn log_in(token: &[u8]) {
    let connect = ConnectOptions {
        token: Secret::from_bytes(token.to_vec()),
        ..ConnectOptions::default()
    };
    let claim = LoginAttempt {
        connect: &connect,
        nonce: None,
        connection_type: ConnectionType::Standard,
        certificate: None,
        peer: None,
        address: None,
        now: Duration::ZERO,
    };
    match DIRECTORY.authenticate(&claim) {
        Verdict::Rejected(_) => {}
        Verdict::CheckToken(_, identity) => {
            let permissions = identity.permissions.expect("the rule has some");
            let allowed = &permissions
                .definition()
                .publish
                .allow
                .as_ref()
                .expect("a list")[0];
            let pattern = Pattern::new(allowed.as_bytes()).expect("a pattern");
            assert!(
                pattern.is_literal() && pattern.token_count() == 2,
                "{allowed}"
            );
        }
        other => panic!("a token without a check gives {other:?}"),
    }
    let keys = KeySet::parse(KEYS.as_bytes(), &PROVIDER).expect("a key");
    assert!(keys.verify(&PROVIDER, token).is_err());
}

fuzz_target!(|input: &[u8]| {
    let header = BASE64URL_NOPAD.encode(br#"{"alg":"ES256"}"#);
    let token = format!("{header}.{}.AAAA", BASE64URL_NOPAD.encode(input));
    if let Ok(keys) = KeySet::parse(input, &PROVIDER) {
        assert!(keys.verify(&PROVIDER, token.as_bytes()).is_err());
    }
    log_in(input);
    log_in(token.as_bytes());
});
