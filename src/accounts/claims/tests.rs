//! Tests of JWT signatures, validation, templates and the report.

use super::minted::{ISSUED_AT, free, sign, token, unlimited};
use super::*;
use nkeys::KeyPair;
use proptest::prelude::*;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::time::Duration;

const NOW: i64 = ISSUED_AT + 10;
const HEADER: &str = r#"{"typ":"JWT","alg":"ed25519-nkey"}"#;

fn user_token(nats: Value, base: Value) -> String {
    let account = KeyPair::new_account();
    let user = KeyPair::new_user();
    token(&account, &user, "user", nats, base)
}

fn issues_of_account(nats: Value) -> String {
    let operator = KeyPair::new_operator();
    let account = KeyPair::new_account();
    let text = token(&operator, &account, "account", nats, json!({}));
    let account = Token::account(&text).expect("a token");
    account.issues(NOW).to_string()
}

#[test]
fn a_token_is_valid_only_with_the_signature_of_its_issuer() {
    let text = user_token(free(), json!({"name": "bob"}));
    let user = Token::user(&text).expect("a token");
    assert_eq!(
        (user.base.name.as_str(), user.claims.rights.subs),
        ("bob", -1)
    );
    assert_eq!(
        Token::account(&text),
        Err(TokenError::UnexpectedKind("account"))
    );
    let parts: Vec<&str> = text.split('.').collect();
    let other = user_token(free(), json!({}));
    let others: Vec<&str> = other.split('.').collect();
    let mixed = [parts[0], parts[1], others[2]].join(".");
    assert_eq!(Token::decode(&mixed), Err(TokenError::WrongSignature));
    let mixed = [parts[0], others[1], parts[2]].join(".");
    assert_eq!(Token::decode(&mixed), Err(TokenError::WrongSignature));
    for cut in [0, 1, parts[0].len(), text.len() - 1] {
        assert!(Token::decode(&text[..cut]).is_err(), "{cut}");
    }
    assert!(Token::decode(&format!("{text}.")).is_err());
}

#[test]
fn other_algorithms_versions_and_issuers_are_rejected() {
    let operator = KeyPair::new_operator();
    let user = KeyPair::new_user();
    let account = KeyPair::new_account();
    let claims = |signer: &KeyPair, nats: &str| {
        format!(
            r#"{{"iss":"{}","sub":"x","nats":{nats}}}"#,
            signer.public_key()
        )
    };
    let of_user = claims(&account, r#"{"type":"user","version":2}"#);
    for header in [
        r#"{"typ":"JWT","alg":"none"}"#,
        r#"{"typ":"JWT"}"#,
        r#"{"alg":"ed25519-nkey"}"#,
        "[]",
        "",
    ] {
        let text = sign(&account, header, &of_user);
        assert!(Token::decode(&text).is_err(), "{header}");
    }
    assert!(Token::decode(&sign(&account, HEADER, &of_user)).is_ok());
    for (signer, nats, expected) in [
        (
            &account,
            r#"{"type":"user","version":3}"#,
            TokenError::NewerVersion,
        ),
        (
            &account,
            r#"{"type":"user"}"#,
            TokenError::UnsupportedVersion(0),
        ),
        (
            &operator,
            r#"{"type":"user","version":2}"#,
            TokenError::WrongIssuer,
        ),
        (
            &user,
            r#"{"type":"account","version":2}"#,
            TokenError::WrongIssuer,
        ),
        (
            &account,
            r#"{"type":"operator","version":2}"#,
            TokenError::WrongIssuer,
        ),
        (&account, "[]", TokenError::UnexpectedKind("object")),
    ] {
        let text = sign(signer, HEADER, &claims(signer, nats));
        assert_eq!(Token::decode(&text), Err(expected), "{nats}");
    }
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    let deep = claims(
        &account,
        &format!(r#"{{"type":"user","version":2,"x":{deep}}}"#),
    );
    assert!(Token::decode(&sign(&account, HEADER, &deep)).is_err());
}

#[test]
fn a_token_has_at_most_a_mebibyte() {
    let filler = |len| user_token(free(), json!({ "name": "x".repeat(len) }));
    let empty = filler(0).len();
    let most = (TOKEN_BYTES_MAX - empty) * 3 / 4;
    let largest = filler(most - 2);
    assert!((TOKEN_BYTES_MAX - 8..=TOKEN_BYTES_MAX).contains(&largest.len()));
    assert!(Token::decode(&largest).is_ok());
    let text = filler(most + 8);
    assert_eq!(Token::decode(&text), Err(TokenError::TooLong(text.len())));
}

#[test]
fn claims_of_version_1_sign_only_themselves_and_have_no_limits() {
    let account = KeyPair::new_account();
    let user = KeyPair::new_user();
    let claims = json!({
        "iss": account.public_key(), "sub": user.public_key(), "type": "user", "tags": ["a:b"],
        "nats": { "src": "10.0.0.0/8, 192.168.0.0/16" },
    });
    let signed = sign(
        &account,
        r#"{"typ":"jwt","alg":"ed25519"}"#,
        &claims.to_string(),
    );
    let parts: Vec<&str> = signed.split('.').collect();
    assert_eq!(Token::decode(&signed), Err(TokenError::WrongSignature));
    let signature = account.sign(parts[1].as_bytes()).expect("a seed");
    let signature = data_encoding::BASE64URL_NOPAD.encode(&signature);
    let user = Token::user(&[parts[0], parts[1], &signature].join(".")).expect("valid");
    let rights = &user.claims.rights;
    assert_eq!((rights.subs, rights.payload), (-1, -1));
    assert_eq!(rights.sources, ["10.0.0.0/8", "192.168.0.0/16"]);
    assert_eq!(user.claims.tags, ["a:b"]);
}

#[test]
fn null_is_as_good_as_absent() {
    let user = user_token(
        json!({"subs": null, "pub": {"allow": null}}),
        json!({"exp": null}),
    );
    let user = Token::user(&user).expect("valid");
    assert_eq!(user.claims.rights, Rights::default());
    assert_eq!(user.base.expires, 0);
}

#[test]
fn a_token_holds_from_its_beginning_to_its_end() {
    let user = user_token(free(), json!({"nbf": 100, "exp": 200}));
    let user = Token::user(&user).expect("valid");
    for (now, expected) in [
        (99, "claim is not yet valid"),
        (100, ""),
        (200, ""),
        (201, "claim is expired"),
    ] {
        let issues = user.issues(now);
        assert_eq!(issues.to_string(), expected, "{now}");
        assert!(!issues.has_errors());
        assert_eq!(issues.has_blocking(), !expected.is_empty());
    }
}

#[test]
fn mistakes_of_accounts_are_found() {
    let with = |field: &str, value: Value| {
        let mut nats = json!({ "limits": unlimited() });
        nats[field] = value;
        issues_of_account(nats)
    };
    assert_eq!(issues_of_account(json!({ "limits": unlimited() })), "");
    let export = |subject: &str| json!({"subject": subject, "type": "service"});
    for (field, value, expected) in [
        (
            "exports",
            json!([export("a b")]),
            "subject \"a b\" cannot have spaces",
        ),
        (
            "exports",
            json!([export("a.*"), export("a.b")]),
            "service export subject \"a.*\" already exports \"a.b\"",
        ),
        (
            "exports",
            json!([{"subject": "a"}]),
            "invalid export type: \"unknown\"",
        ),
        (
            "exports",
            json!([{"subject": "a.b", "type": "stream", "account_token_position": 2}]),
            "Account Token Position can only be used with wildcard subjects: a.b",
        ),
        (
            "mappings",
            json!({"a": [{"subject": "b", "weight": 60}, {"subject": "c", "weight": 60}]}),
            "Mapping \"a\" exceeds 100% among all of it's weighted to mappings",
        ),
        (
            "signing_keys",
            json!(["x"]),
            "\"x\" is not a valid account signing key",
        ),
        (
            "cluster_traffic",
            json!("x"),
            "unknown cluster traffic option: \"x\"",
        ),
        (
            "imports",
            json!([{"subject": "a", "type": "stream"}]),
            "account to import from is not specified",
        ),
        ("limits", json!({}), ""),
    ] {
        assert_eq!(with(field, value.clone()), expected, "{field} {value}");
    }
    let limits = json!({"limits": {"exports": 1}, "exports": [export("a.*"), export("b")]});
    assert_eq!(
        issues_of_account(limits),
        "the account contains more exports than allowed by the operator; \
         the account contains wildcard exports that are not allowed by the operator"
    );
}

#[test]
fn an_activation_for_one_token_does_not_allow_several() {
    let exporter = KeyPair::new_account();
    let importer = KeyPair::new_account();
    let allowed = json!({"subject": "data.*", "kind": "stream"});
    let activation = token(&exporter, &importer, "activation", allowed, json!({}));
    for (subject, is_allowed) in [("data.*", true), ("data.a", true), ("data.>", false)] {
        let from = exporter.public_key();
        let import =
            json!({"account": from, "subject": subject, "type": "stream", "token": activation});
        let nats = json!({"imports": [import]});
        let text = token(
            &KeyPair::new_operator(),
            &importer,
            "account",
            nats,
            json!({}),
        );
        let issues = Token::account(&text)
            .expect("a token")
            .issues(NOW)
            .to_string();
        assert_eq!(
            !issues.contains("doesn't match import"),
            is_allowed,
            "{issues}"
        );
    }
}

#[test]
fn revocations_count_up_to_their_time() {
    let operator = KeyPair::new_operator();
    let account = KeyPair::new_account();
    let nats = json!({"revocations": {"UX": 100, "*": 50}});
    let account = token(&operator, &account, "account", nats, json!({}));
    let account = Token::account(&account).expect("a token");
    let revoked = |user, issued_at| account.has_revoked(user, issued_at);
    assert!(revoked("UX", 100) && revoked("UX", 40) && !revoked("UX", 101));
    assert!(revoked("UY", 50) && !revoked("UY", 51));
}

#[test]
fn sources_are_ranges_of_addresses() {
    let ranges = [
        "10.1.0.0/16",
        "192.168.1.7/32",
        "fd00::/8",
        "0.0.0.0/33",
        "1.2.3.4",
    ];
    let ranges: Vec<String> = ranges.map(str::to_owned).into();
    let is_from = |address: &str| {
        let address: IpAddr = address.parse().expect("an address");
        is_allowed_source(&ranges, Some(address))
    };
    for address in ["10.1.2.3", "192.168.1.7", "fd12::1", "::ffff:10.1.2.3"] {
        assert!(is_from(address), "{address}");
    }
    for address in ["10.2.0.1", "192.168.1.8", "fe80::1", "1.2.3.4"] {
        assert!(!is_from(address), "{address}");
    }
    assert!(!super::is_allowed_source(&ranges, None));
    assert!(super::is_allowed_source(&[], None));
}

#[test]
fn windows_may_go_over_midnight() {
    let window = |start: &str, end: &str| Window {
        start: start.to_owned(),
        end: end.to_owned(),
    };
    let hour = 3600;
    let left = |windows: &[Window], hours: u64| {
        let now = Duration::from_secs(1000 * 24 * hour + hours * hour);
        time_left(windows, "UTC", now).map(|left| left.as_secs() / hour)
    };
    let day = [window("8:00:00", "17:00:00")];
    let night = [window("22:00:00", "06:00:00")];
    let both = [day[0].clone(), window("09:00:00", "20:00:00")];
    for (windows, hours, expected) in [
        (&day[..], 7, None),
        (&day, 8, None),
        (&day, 9, Some(8)),
        (&day, 17, None),
        (&night, 23, Some(7)),
        (&night, 5, Some(1)),
        (&night, 12, None),
        (&both, 10, Some(10)),
    ] {
        assert_eq!(left(windows, hours), expected, "{windows:?} {hours}");
    }
    assert_eq!(time_left(&[], "", Duration::ZERO), Some(Duration::MAX));
    assert_eq!(time_left(&day, "Nowhere/Land", Duration::ZERO), None);
}

fn expanded(rules: Value, user: Value) -> Result<Rights, String> {
    let mut nats = json!({});
    nats["tags"] = user["tags"].clone();
    let user = user_token(nats, json!({"name": user["name"]}));
    let user = Token::user(&user).expect("a user");
    let template: Rights = serde_json::from_value(rules).expect("rules");
    let tags = ["region:eu".to_owned()];
    let account = AccountNames {
        name: "acme",
        tags: &tags,
    };
    expand(&template, &user, account)
}

#[test]
fn templates_stand_for_attributes_about_the_user() {
    let bob = json!({"name": "bob", "tags": ["team:red", "team:blue"]});
    let allow = |subjects: Value| {
        let rights = expanded(json!({"pub": {"allow": subjects}}), bob.clone());
        let rights = rights.expect("valid templates");
        (rights.publish.allow.expect("a list"), rights.publish.deny)
    };
    let owned =
        |texts: &[&str]| -> Vec<String> { texts.iter().map(|text| (*text).to_owned()).collect() };
    for (subjects, expected) in [
        (json!(["a.{{name()}}", "b"]), owned(&["a.bob", "b"])),
        (json!(["{{ Account-Name() }}.x"]), owned(&["acme.x"])),
        (json!(["{{tag(team)}}.>"]), owned(&["red.>", "blue.>"])),
        (
            json!(["{{tag(team)}}.{{tag(team)}}"]),
            owned(&["red.red", "blue.blue"]),
        ),
        (
            json!(["{{account-tag(region)}}.{{tag(team)}}"]),
            owned(&["eu.red", "eu.blue"]),
        ),
        (json!(["{{tag(none)}}", "a"]), owned(&["a"])),
        (json!(["{{}}", "{{x"]), owned(&["{{}}", "{{x"])),
        // A list that contains a template loses its entries with queue groups.
        (json!(["a q", "{{name()}}"]), owned(&["bob"])),
        (json!(["a q"]), owned(&["a q"])),
    ] {
        assert_eq!(
            allow(subjects.clone()),
            (expected, Vec::new()),
            "{subjects}"
        );
    }
    // If nothing is left, everything is denied.
    assert_eq!(allow(json!(["{{tag(none)}}"])), (Vec::new(), owned(&[">"])));
}

#[test]
fn invalid_templates_reject_the_user() {
    let spaced = json!({"name": "a b", "tags": []});
    for rules in [
        json!({"pub": {"allow": ["{{age()}}"]}}),
        json!({"sub": {"deny": ["{{tag(none)}}"]}}),
        json!({"sub": {"deny": ["x.{{name()}}"]}}),
    ] {
        assert!(expanded(rules.clone(), spaced.clone()).is_err(), "{rules}");
    }
    let tags: Vec<String> = (0..64).map(|number| format!("t:{number}")).collect();
    let many = json!({"name": "x", "tags": tags});
    let rules = |subject: &str| json!({"pub": {"allow": [subject]}});
    // Templates that differ only by a space are expanded independently.
    let most = expanded(rules("{{tag(t)}}.{{ tag(t)}}"), many.clone()).expect("4096 subjects");
    assert_eq!(most.publish.allow.expect("a list").len(), 4096);
    assert!(expanded(rules("{{tag(t)}}.{{ tag(t)}}.{{tag(t) }}"), many).is_err());
}

#[test]
fn templates_make_only_so_many_subject_tokens() {
    let quarter = vec!["a"; 1 << 14].join(".");
    for (last, is_valid) in [(quarter.clone(), true), (format!("{quarter}.a"), false)] {
        let rules = json!({"pub": {"allow": [quarter], "deny": [quarter]}, "sub": {"deny": [quarter, last]}});
        assert_eq!(expanded(rules, json!({"name": "x"})).is_ok(), is_valid);
    }
}

#[test]
fn tokens_are_found_in_decorated_files() {
    let user = KeyPair::new_user();
    let file = minted::credentials("abc.def.ghi", &user);
    assert_eq!(extract_token(&file), "abc.def.ghi");
    assert_eq!(extract_token(&file.replace('\n', "\r\n")), "abc.def.ghi");
    assert_eq!(extract_token(" abc.def.ghi\n"), "abc.def.ghi");
    assert_eq!(extract_token("-----BEGIN-----\n"), "-----BEGIN-----");
}

#[test]
fn a_report_compares_a_user_with_its_account() {
    let operator = KeyPair::new_operator();
    let account = KeyPair::new_account();
    let signer = KeyPair::new_account();
    let user = KeyPair::new_user();
    let key = account.public_key();
    let nats = json!({"limits": unlimited(), "signing_keys": [signer.public_key()]});
    let of_account = token(&operator, &account, "account", nats, json!({}));
    let mut nats = free();
    nats["issuer_account"] = json!(key);
    let of_user = token(&signer, &user, "user", nats.clone(), json!({}));
    let (text, is_valid) = report(&[&of_user, &of_account], NOW);
    assert!(is_valid && text.contains("and its account"), "{text}");
    let stranger = token(&KeyPair::new_account(), &user, "user", nats, json!({}));
    assert!(report(&[&stranger], NOW).1, "nothing to compare it with");
    let (text, is_valid) = report(&[&stranger, &of_account], NOW);
    assert!(
        !is_valid && text.contains("a key that its account does not list"),
        "{text}"
    );
    let (text, is_valid) = report(&["eyJ.x.y"], NOW);
    assert!(!is_valid && text.contains("invalid token"), "{text}");
}

proptest! {
    /// Compares time windows with a model that checks every minute of two days.
    #[test]
    fn time_left_is_that_of_the_model(start in 0..1440_u64, end in 0..1440_u64, now in 0..1440_u64) {
        let text = |minute: u64| format!("{:02}:{:02}:00", minute / 60, minute % 60);
        let window = Window { start: text(start), end: text(end) };
        let left = time_left(&[window], "UTC", Duration::from_secs(864_000 + now * 60));
        let inside = |minute: u64| if start <= end {
(start + 1..end).contains(&minute)
} else {
minute > start || minute < end
};
        let expected = inside(now).then(|| {
            let minutes = (1..=1440).find(|ahead| (now + ahead) % 1440 == end);
            Duration::from_secs(60 * minutes.expect("the end comes within a day"))
        });
        prop_assert_eq!(left, expected);
    }

    #[test]
    fn any_text_is_no_token(text in "[a-zA-Z0-9_.=-]{0,80}") {
        prop_assert!(Token::decode(&text).is_err());
    }
}

/// Without the work budget, each of these inputs costs a shard minutes or gigabytes.
#[test]
fn templates_have_one_limit_for_all_their_work() {
    let key = KeyPair::new_account();
    let user = Token::user(&token(
        &key,
        &KeyPair::new_user(),
        "user",
        json!({}),
        json!({}),
    ));
    let user = user.expect("valid");
    let tags: Vec<String> = (0..4096).map(|number| format!("t:{number}")).collect();
    let name = "n".repeat(100_000);
    for allow in [
        vec!["left..out.{{account-tag(t)}}".to_owned(); 20_000],
        vec!["{{account-name()}}".repeat(40_000)],
        vec!["{{account-name()}}".to_owned(); 4000],
    ] {
        let mut template = Rights::default();
        template.publish.allow = Some(allow);
        assert!(
            expand(
                &template,
                &user,
                AccountNames {
                    name: &name,
                    tags: &tags
                }
            )
            .is_err()
        );
    }
}
