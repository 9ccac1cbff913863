//! Blocks of users, permissions, accounts and proxies.

use super::{OneFile, configure, noted, options, rejected};
use crate::config::file::FileRequest;
use crate::config::table::{OptionKind, rows};
use crate::config::{Action, Identity, Options, parse_command_line};
use crate::model::{
    AccountLimits, AllowResponses, Auth, ConnectionType, Credentials, MessageTrace, Permissions,
    Secret, SubjectRules, User, builtin_accounts,
};
use std::time::Duration;
use trunkline_base::ids::AccountId;

const USER_KEY: &str = "UADXL4744KR3YMXOJAT5T6KZ256C62ULWMSNVNQMP23FBCQ5HIM3CVEW";
const ACCOUNT_KEY: &str = "ACUNNH6S3DZLTA4V5FLDZ6EGHK6MWDPE6S2XD7JN65IKDIBD2MGOKMT3";

fn users(options: &Options) -> &[User] {
    match &options.auth {
        Auth::Users(users) => users,
        other => panic!("users expected, not {other:?}"),
    }
}

fn permissions(text: &str) -> Permissions {
    let options = options(&format!(
        "authorization {{ users: [{{user: u, permissions: {text}}}] }}"
    ));
    users(&options)[0]
        .permissions
        .clone()
        .expect("permissions of their own")
}

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// The request for `a.conf`.
fn request() -> FileRequest {
    let words = ["-c", "a.conf"].map(Into::into);
    match parse_command_line(&Identity::from_argv0(None), &words, &super::OneFile("")) {
        Ok(Action::Configure(request)) => *request,
        other => panic!("{other:?}"),
    }
}

const HASH: &str = "$2a$11$.....................................................";

#[test]
fn a_truncated_bcrypt_hash_is_rejected() {
    let cut = &HASH[..HASH.len() - 1];
    for (key, text) in [
        (
            "password",
            format!("authorization {{ user: a, password: {cut} }}"),
        ),
        ("token", format!("authorization {{ token: {cut} }}")),
        (
            "pass",
            format!("accounts {{ A {{ users: [{{user: a, pass: {cut}}}] }} }}"),
        ),
        (
            "password",
            format!("authorization {{ users: [{{user: a, password: [{HASH}, {cut}]}}] }}"),
        ),
    ] {
        let reason = format!("{key}: the bcrypt hash is cut short, so nobody could log in with it");
        assert_eq!(rejected(&text), reason, "{text}");
        options(&text.replace(HASH, cut).replace(cut, HASH));
    }
}

#[test]
fn users_have_names_or_keys() {
    let options = options(&format!(
        "authorization {{ timeout: 3, users: [
           {{user: ann, password: secret, proxy_required: true}}
           {{username: bob, pass: {HASH}, connection_types: [standard, MQTT, Standard]}}
           {{nkey: {USER_KEY}, clients: websocket}}
         ] }}"
    ));
    let password = |name: &str, password: &str| Credentials::Password {
        name: name.to_owned(),
        password: Secret::new(password),
    };
    let user = |credentials| User {
        credentials,
        account: AccountId::GLOBAL,
        permissions: None,
        connection_types: None,
        proxy_required: false,
    };
    assert_eq!(
        users(&options),
        [
            User {
                proxy_required: true,
                ..user(password("ann", "secret"))
            },
            User {
                connection_types: Some(vec![ConnectionType::Standard, ConnectionType::Mqtt]),
                ..user(password("bob", HASH))
            },
            User {
                connection_types: Some(vec![ConnectionType::Websocket]),
                ..user(Credentials::Nkey(USER_KEY.to_owned()))
            },
        ]
    );
    assert_eq!(options.auth_timeout, Duration::from_secs(3));
    assert!(!format!("{options:?}").contains("secret"));
}

#[test]
fn a_user_needs_a_name_or_a_key_of_its_own() {
    for (users, reason) in [
        ("[x]", "a user must be a map, not a text"),
        ("[{password: x}]", "User entry requires a user"),
        ("[{nkey: x}]", "Not a valid public nkey for a user"),
        (
            &format!("[{{nkey: {ACCOUNT_KEY}}}]"),
            "Not a valid public nkey for a user",
        ),
        (
            &format!("[{{nkey: {USER_KEY}, user: x}}]"),
            "Nkey users do not take usernames or passwords",
        ),
        (
            &format!("[{{nkey: {USER_KEY}, password: x}}]"),
            "Nkey users do not take usernames or passwords",
        ),
        (
            "[{user: a}, {user: b}, {user: a}]",
            "Duplicate user \"a\" detected",
        ),
        (
            &format!("[{{nkey: {USER_KEY}}}, {{nkey: {USER_KEY}}}]"),
            &format!("Duplicate nkey \"{USER_KEY}\" detected"),
        ),
        (
            "[{user: a, clients: [STANDARD, TCP]}]",
            "invalid connection types [\"TCP\"]: there are STANDARD, WEBSOCKET, LEAFNODE, LEAFNODE_WS, \
             MQTT, MQTT_WS, IN_PROCESS, HTTP",
        ),
        (
            "[{user: a, clients: []}]",
            "clients is empty, which allows every connection type: omit it",
        ),
        (
            "[{user: a, pasword: b}]",
            "unknown field \"pasword\"; did you mean \"password\"?",
        ),
        (
            "[{user: a, password: 1}]",
            "password must be a text or a list of texts, not a whole number; put it in quotes",
        ),
        (
            "[]",
            "there are no users, so anyone can connect: omit users if that is intended",
        ),
    ] {
        let text = format!("authorization {{ users: {users} }}");
        assert_eq!(rejected(&text), reason, "{text}");
    }
}

#[test]
fn permissions_are_read_in_every_form() {
    let allow = |list: &[&str]| SubjectRules {
        allow: Some(texts(list)),
        deny: Vec::new(),
    };
    let everything = SubjectRules::default();
    assert_eq!(permissions("{}"), Permissions::default());
    for (text, publish, subscribe) in [
        ("{publish: a}", allow(&["a"]), everything.clone()),
        (
            "{pub: [a, 'b.>'], sub: 'c.*'}",
            allow(&["a", "b.>"]),
            allow(&["c.*"]),
        ),
        (
            "{import: {}, export: {allow: ['a  q', b]}}",
            everything.clone(),
            allow(&["a q", "b"]),
        ),
        (
            "{Publish: {allow: a, deny: [b]}, SUBSCRIBE: {deny: '> *.q'}}",
            SubjectRules {
                allow: Some(texts(&["a"])),
                deny: texts(&["b"]),
            },
            SubjectRules {
                allow: None,
                deny: texts(&["> *.q"]),
            },
        ),
    ] {
        let expected = Permissions {
            locations: Default::default(),
            grants: None,
            publish,
            subscribe,
            responses: None,
        };
        assert_eq!(permissions(text), expected, "{text}");
    }
    for (text, reason) in [
        ("{publish: 'a b'}", "subject \"a b\" is not a valid subject"),
        ("{publish: a..b}", "subject \"a..b\" is not a valid subject"),
        (
            "{subscribe: 'a b c'}",
            "subject \"a b c\" is not a valid subject",
        ),
        (
            "{subscribe: '>.a q'}",
            "subject \">.a\" is not a valid subject",
        ),
        ("{subscribe: 'a q.'}", "queue \"q.\" is not a valid queue"),
        (
            "{publish: {allow: [a, 5]}}",
            "an entry of allow must be a text, not a whole number; put it in quotes",
        ),
        (
            "{publish: []}",
            "publish is empty, which allows everything: leave it out, or deny \">\"",
        ),
        (
            "{publish: {allow: []}}",
            "allow is empty, which allows everything: leave it out, or deny \">\"",
        ),
        (
            "{publish: {alow: a}}",
            "unknown field \"alow\"; did you mean \"allow\"?",
        ),
        (
            "{publish: true}",
            "publish must be a subject, a list of subjects, or a map with allow and deny, not a boolean",
        ),
        (
            "{publsih: a}",
            "unknown field \"publsih\"; did you mean \"publish\"?",
        ),
    ] {
        let text = format!("authorization {{ users: [{{user: u, permissions: {text}}}] }}");
        assert_eq!(rejected(&text), reason, "{text}");
    }
}

#[test]
fn allow_responses_alone_forbids_other_publishing() {
    let responses = |max, expires| AllowResponses { max, expires };
    let seconds = |number| Some(Duration::from_secs(number));
    for (text, expected) in [
        ("true", Some(responses(Some(1), seconds(120)))),
        ("false", None),
        ("{}", Some(responses(Some(1), seconds(120)))),
        (
            "{max: 5, expires: '1m'}",
            Some(responses(Some(5), seconds(60))),
        ),
        ("{max_msgs: -1, ttl: '-1s'}", Some(responses(None, None))),
        (
            "{max: 0, expires: '0s'}",
            Some(responses(Some(1), seconds(120))),
        ),
    ] {
        let found = permissions(&format!("{{allow_responses: {text}}}"));
        assert_eq!(found.responses, expected, "{text}");
        let nothing = expected.map(|_| Vec::new());
        assert_eq!(found.publish.allow, nothing, "{text}");
        for order in ["publish: a, allow_responses:", "publish_allow_responses:"] {
            let found = permissions(&format!("{{{order} {text}, pub: a}}"));
            assert_eq!(found.publish.allow, Some(texts(&["a"])), "{text}");
        }
    }
    let wrong =
        "authorization { users: [{user: u, permissions {allow_responses: {expires: '5'}}}] }";
    assert_eq!(
        rejected(wrong),
        "error parsing expires: \"5\" is not a duration such as 2m or 500ms"
    );
}

#[test]
fn default_permissions_apply_to_users_without_own_ones() {
    let options = options(
        "authorization {
           default_permissions {publish: d}
           users: [{user: a}, {user: b, permissions {}}]
         }
         accounts {
           A { users: [{user: c}, {user: d, permissions {publish: o}}], default_permissions {publish: e} }
           B { users: [{user: e}] }
         }",
    );
    let published: Vec<_> = users(&options)
        .iter()
        .map(|user| {
            let permissions = user.permissions.as_ref()?;
            permissions.publish.allow.clone()
        })
        .collect();
    let only = |subject: &str| Some(texts(&[subject]));
    assert_eq!(published, [only("d"), None, only("e"), only("o"), None]);
    assert!(users(&options)[1].permissions.is_some());
    assert!(users(&options)[4].permissions.is_none());
    assert_eq!(
        options.accounts[2].default_permissions,
        Some(Permissions {
            publish: SubjectRules {
                allow: only("e"),
                deny: Vec::new()
            },
            ..Permissions::default()
        })
    );
    for text in [
        "authorization { user: a, password: b, permissions {publish: d} }",
        "authorization { token: a, default_permission {publish: d} }",
        "authorization { default_permissions {publish: d} }",
    ] {
        assert!(
            noted(text).contains("these permissions have no effect"),
            "{text}"
        );
    }
}

#[test]
fn a_single_user_or_token_excludes_other_users() {
    for (text, reason) in [
        (
            "authorization { user: a, password: b, users: [{user: c}] }",
            "Can not have a single user/pass and a users array",
        ),
        (
            "authorization { token: a, users: [] }",
            "Can not have a token and a users array",
        ),
        (
            "accounts { A { users: [{user: c}] } }, authorization { user: a, password: b }",
            "Can not have a single user/pass and accounts",
        ),
        (
            "accounts { A { users: [{user: c}] } }, authorization { token: b }",
            "Can not have a token and accounts",
        ),
        (
            "accounts { A { users: [{user: c}] } }, authorization { users: [{user: c}] }",
            "Duplicate user \"c\" detected",
        ),
    ] {
        assert_eq!(rejected(text), reason, "{text}");
    }
    let with_flag = configure(
        &["-c", "a.conf", "--user", "x"],
        "authorization { users: [{user: c}] }",
    );
    assert_eq!(
        with_flag.expect_err("a refusal"),
        "Can not have a single user/pass and a users array"
    );
    let options =
        options("authorization { token: t, proxy_required: true }, accounts { A { users: [] } }");
    assert!(options.proxy_required);
    assert_eq!(options.auth, Auth::Token(Secret::new("t")));
}

#[test]
fn no_auth_user_must_be_a_user_of_the_file() {
    let text = "no_auth_user: b, authorization { users: [{user: a}, {user: b}] }";
    assert_eq!(options(text).no_auth_user.as_deref(), Some("b"));
    let text =
        format!("no_auth_user: {USER_KEY}, accounts {{ A {{ users: [{{nkey: {USER_KEY}}}] }} }}");
    assert_eq!(options(&text).no_auth_user.as_deref(), Some(USER_KEY));
    assert_eq!(
        rejected("no_auth_user: b, authorization { users: [{user: a}] }"),
        "no_auth_user: \"b\" not present as user or nkey in authorization block or account configuration"
    );
    for text in [
        "no_auth_user: b",
        "no_auth_user: b, authorization { user: b, password: c }",
    ] {
        assert_eq!(
            rejected(text),
            "no_auth_user: \"b\" present, but users/nkeys are not defined"
        );
    }
    assert_eq!(options("no_auth_user: ''").no_auth_user, None);
}

#[test]
fn accounts_get_numbers_limits_and_users() {
    let options = options(&format!(
        "accounts {{
           A {{
             nkey: {ACCOUNT_KEY}
             users: [{{user: a}}]
             limits {{max_conn: 1, max_subs: 2, max_payload: 1kb, max_leafs: 0}}
             msg_trace: trace.a
             jetstream: disabled
           }}
           B {{ limits {{max_connections: -1}}, trace_dest {{dest: t, sampling: '25%'}}, jetstream: false }}
           X: {{}}
           copy: $X
         }}
         system_account: B"
    ));
    let names: Vec<&str> = options
        .accounts
        .iter()
        .map(|account| account.name.as_str())
        .collect();
    assert_eq!(names, ["$G", "$SYS", "A", "B", "copy"]);
    assert_eq!(options.system_account, AccountId(3));
    assert_eq!(users(&options)[0].account, AccountId(2));
    let a = &options.accounts[2];
    let b = &options.accounts[3];
    assert_eq!(a.nkey.as_deref(), Some(ACCOUNT_KEY));
    assert_eq!(
        a.limits,
        AccountLimits {
            connections_max: Some(1),
            subscriptions_max: Some(2),
            payload_max: Some(1024),
            leafnodes_max: Some(0),
        }
    );
    assert_eq!(b.limits, AccountLimits::default());
    let trace = |destination: &str, sampling| {
        Some(MessageTrace {
            destination: destination.to_owned(),
            sampling,
        })
    };
    assert_eq!(
        (a.message_trace.clone(), b.message_trace.clone()),
        (trace("trace.a", 100), trace("t", 25))
    );
}

#[test]
fn invalid_accounts_are_rejected() {
    for (text, reason) in [
        ("[A, B, A]", "Duplicate Account Entry: A"),
        (
            "[$G]",
            "variable reference for 'G' on line 1 can not be found",
        ),
        ("['$G']", "\"$G\" is a Reserved Account"),
        ("{'$G': {}}", "\"$G\" is a Reserved Account"),
        ("{'': {}}", "an account needs a name"),
        ("{A: 5}", "A must be a map, not a whole number"),
        (
            "[5]",
            "the name of an account must be a text, not a whole number; put it in quotes",
        ),
        ("A", "accounts must be a map or a list of names, not a text"),
        (
            "{A: {nkey: x}}",
            "Not a valid public nkey for an account: …",
        ),
        (
            "{A: {usres: []}}",
            "unknown field \"usres\"; did you mean \"users\"?",
        ),
        (
            "{A: {limits: {max_conn: -2}}}",
            "invalid value -2 for max_conn: must be -1 to 2147483647",
        ),
        (
            "{A: {limits: {max_payload: 2147483648}}}",
            "invalid value 2147483648 for max_payload: must be -1 to 2147483647",
        ),
        (
            "{A: {msg_trace: 'a.*'}}",
            "Trace destination \"a.*\" is not valid",
        ),
        (
            "{A: {msg_trace: {dest: a, sampling: 101}}}",
            "sampling must be 1 to 100, or 1% to 100% in quotes",
        ),
    ] {
        assert_eq!(rejected(&format!("accounts: {text}")), reason, "{text}");
    }
    let text = "accounts { A { msg_trace { sampling: 5 } } }";
    let warned = configure(&["-c", "a.conf"], text).expect("options");
    assert_eq!(
        warned.warnings[0].reason,
        "Trace destination sampling ignored since no destination was set"
    );
    assert_eq!(warned.options.accounts[2].message_trace, None);
}

#[test]
fn one_account_is_the_system_account() {
    assert_eq!(options("").system_account, AccountId::SYSTEM);
    assert_eq!(options("").accounts, builtin_accounts());
    assert_eq!(
        rejected("system_account: B, accounts: [A]"),
        "error resolving system account: \"B\" is not defined"
    );
    let named = options("system: A, accounts { A {}, '$SYS' {} }, no_sys_acc: true");
    assert_eq!(
        (named.system_account, named.no_system_account),
        (AccountId(2), false)
    );
    assert!(options("no_system_account: true").no_system_account);
    // If only the system account has users, clients without credentials get into `$G`.
    let protected = options("accounts { '$SYS' { users: [{user: admin, password: x}] } }");
    let name = protected
        .no_auth_user
        .as_deref()
        .expect("clients without credentials have a user");
    let default_user = users(&protected).iter().find(|user| user.has_name(name));
    assert_eq!(default_user.expect("it exists").account, AccountId::GLOBAL);
    assert_eq!(users(&protected)[0].account, AccountId::SYSTEM);
    for text in [
        "accounts { '$SYS' { users: [{user: admin}] }, A {} }",
        "accounts { '$SYS' { users: [{user: admin}] } }, authorization {}",
        "accounts { A { users: [{user: admin}] } }",
        "accounts { '$SYS' { users: [{user: admin}] } }, no_auth_user: ''",
    ] {
        let expected = text.contains("no_auth_user");
        assert_eq!(options(text).no_auth_user.is_some(), expected, "{text}");
    }
}

#[test]
fn a_plain_password_gives_a_warning() {
    let warned = |text: &str| !options(text).warnings().is_empty();
    assert!(warned("authorization { users: [{user: a, password: b}] }"));
    let nameless = ["User \"bob\" has no password: a client can log in with the name alone"];
    let hashed =
        format!("authorization {{ users: [{{user: bob}}, {{user: a, password: {HASH}}}] }}");
    for text in [
        hashed.as_str(),
        "accounts { A { users: [{user: bob}] } }",
        "authorization { users: [{user: a}, {user: bob}] }, no_auth_user: a",
    ] {
        assert_eq!(options(text).warnings(), nameless, "{text}");
    }
    assert_eq!(
        options("authorization { users: [{user: bob}, {user: a, password: b}] }")
            .warnings()
            .len(),
        2
    );
    // With `no_auth_user`, every client without credentials becomes this user.
    assert!(!warned(
        "authorization { users: [{user: a}] }, no_auth_user: a"
    ));
    assert!(!warned(&format!(
        "authorization {{ users: [{{user: a, password: {HASH}}}] }}"
    )));
    assert!(!warned(&format!(
        "authorization {{ users: [{{nkey: {USER_KEY}}}] }}"
    )));
    assert!(!warned(&format!(
        "accounts {{ '$SYS' {{ users: [{{user: a, password: {HASH}}}] }} }}"
    )));
}

#[test]
fn trusted_proxies_are_read() {
    let text =
        format!("proxies {{ trusted: [{{key: {USER_KEY}}}, {{public_key: {ACCOUNT_KEY}}}] }}");
    assert_eq!(
        options(&text).trusted_proxies,
        texts(&[USER_KEY, ACCOUNT_KEY])
    );
    assert_eq!(
        rejected("proxies { trusted: [{key: x}] }"),
        "invalid proxy key …"
    );
    assert_eq!(
        rejected("proxies { trusted: [{}] }"),
        "a trusted proxy needs a key"
    );
}

#[test]
fn an_account_keeps_its_number() {
    let again = |known: &Options, text: &str| {
        let configured = request()
            .reconfigure(&OneFile(text), &known.accounts)
            .expect("options");
        configured.options
    };
    let first = options("accounts { A { limits {max_conn: 1} }, B { users: [{user: b}] } }");
    let second = again(&first, "accounts { C {}, B { users: [{user: b}] } }");
    let names: Vec<&str> = second
        .accounts
        .iter()
        .map(|account| account.name.as_str())
        .collect();
    assert_eq!(names, ["$G", "$SYS", "A", "B", "C"]);
    assert_eq!(users(&second)[0].account, AccountId(3));
    assert_eq!(second.accounts[2].limits, AccountLimits::default());
    let former = |options: &Options| -> Vec<bool> {
        let accounts = options.accounts.iter();
        accounts.map(|account| account.is_removed).collect()
    };
    assert_eq!(former(&second), [false, false, true, false, false]);
    // An account that was removed from the file is undefined, although it keeps its ID.
    let gone = request().reconfigure(
        &OneFile("system_account: A, accounts: [C]"),
        &second.accounts,
    );
    assert!(gone.is_err());
    let third = again(&second, "accounts: [A]");
    assert_eq!(former(&third), [false, false, false, true, true]);
}

#[test]
fn expensive_the_number_of_accounts_is_limited() {
    let names = |count: usize| {
        let names: Vec<String> = (0..count).map(|number| format!("a{number}")).collect();
        format!("accounts: [{}]", names.join(","))
    };
    assert_eq!(options(&names(65_534)).accounts.len(), 65_536);
    assert_eq!(
        rejected(&names(65_535)),
        "there are more than 65536 accounts, including those of earlier configurations"
    );
}

/// Gives every field of every block a value of each type. The parsers must accept or reject it
/// without panicking.
#[test]
fn expensive_every_part_of_a_block_is_read() {
    for row in rows().filter(|row| matches!(row.kind, OptionKind::Part(_) | OptionKind::Block(..)))
    {
        for key in row.keys {
            let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
            let (before, after) = around(section);
            for value in VALUES {
                let text = format!("{before}{name}: {value}{after}");
                let told = match configure(&["-c", "a.conf"], &text) {
                    Ok(_) => String::new(),
                    Err(reasons) => reasons,
                };
                assert!(!told.contains("unknown field"), "{text}: {told}");
            }
        }
    }
}

const VALUES: &[&str] = &[
    "x",
    "''",
    "'5s'",
    "true",
    "false",
    "5",
    "-1",
    "1.5",
    "2024-02-29T12:00:00Z",
    "[]",
    "[x]",
    "[{}]",
    "{}",
];

/// The configuration text that goes before and after a field of `section`.
fn around(section: &str) -> (&'static str, &'static str) {
    match section {
        "" => ("", ""),
        "authorization" => ("authorization {", "}"),
        "user" => ("authorization { users: [{", "}] }"),
        "permissions" => ("authorization { permissions {", "} }"),
        "rules" => ("authorization { permissions { publish {", "} } }"),
        "responses" => ("authorization { permissions { allow_responses {", "} } }"),
        "grant" => ("authorization { permissions { streams { S {", "} } } }"),
        "oidc" => ("authorization { oidc: [{", "}] }"),
        "oidc_rule" => ("authorization { oidc: [{ rules: [{", "}] }] }"),
        "account" => ("accounts { A {", "} }"),
        "limits" => ("accounts { A { limits {", "} } }"),
        "trace" => ("accounts { A { msg_trace {", "} } }"),
        "export" => ("accounts { A { exports: [{", "}] } }"),
        "latency" => ("accounts { A { exports: [{latency {", "} }] } }"),
        "import" => ("accounts { A { imports: [{", "}] } }"),
        "origin" => ("accounts { A { imports: [{stream {", "} }] } }"),
        "destination" => ("mappings { a {", "} }"),
        "account_jetstream" => ("accounts { A { jetstream {", "} } }"),
        "jetstream" => ("jetstream {", "}"),
        "jetstream_archive" => ("jetstream { archive {", "} }"),
        "jetstream_limits" => ("jetstream { limits {", "} }"),
        "jetstream_batch" => ("jetstream { limits { batch {", "} } }"),
        "gateway" => ("gateway { name: A, port: 1\n", "}"),
        "gateway_authorization" => ("gateway { name: A, authorization {", "} }"),
        "remote_gateway" => ("gateway { gateways: [{", "}] }"),
        "leafnodes" => ("leafnodes { listen: 1\n", "}"),
        "leaf_authorization" => ("leafnodes { port: 1, authorization {", "} }"),
        "leaf_user" => ("leafnodes { port: 1, authorization { users: [{", "}] } }"),
        "remote" => ("leafnodes { remotes: [{", "}] }"),
        "remote_proxy" => ("leafnodes { remotes: [{proxy {", "} }] }"),
        "tls" => ("tls {", "}"),
        "certificate" => ("tls { certs: [{", "}] }"),
        "websocket" => ("websocket {", "}"),
        "websocket_authorization" => ("websocket { authorization {", "} }"),
        "mqtt" => ("mqtt { port: 1\n", "}"),
        "mqtt_authorization" => ("mqtt { port: 1, authorization {", "} }"),
        "streaming" => ("streaming {", "}"),
        "store_limits" => ("streaming { store_limits {", "} }"),
        "proxies" => ("proxies {", "}"),
        "proxy" => ("proxies { trusted: [{", "}] }"),
        "resolver" => ("resolver {", "}"),
        "resolver_tls" => ("resolver_tls {", "}"),
        "callout" => ("authorization { auth_callout {", "} }"),
        "console" => ("console {", "}"),
        "http_gateway" => ("http_gateway {", "}"),
        "rate_limits" => ("rate_limits {", "}"),
        "rate" => ("rate_limits { connection {", "} }"),
        "slow_consumers" => ("slow_consumers {", "}"),
        "cluster" => ("cluster {", "}"),
        "cluster_authorization" => ("cluster { authorization {", "} }"),
        "compression" => ("cluster { compression {", "} }"),
        other => panic!("where does {other} stand?"),
    }
}

#[test]
fn a_secret_that_looks_like_a_variable_in_quotes_gets_a_note() {
    let archive = r#"archive { url: "s3://b", region: r, key: "$SECRET" }"#;
    for text in [
        &format!("jetstream {{ {archive} }}"),
        r#"jetstream { key: "${SECRET}" }"#,
        r#"authorization { token: '$SECRET' }"#,
        r#"accounts { A { users: [{user: a, password: "$SECRET"}] } }"#,
        r#"leafnodes { remotes: [{ url: "nats://a:$SECRET@127.0.0.1:7422" }] }"#,
    ] {
        let notes = noted(text);
        assert!(notes.contains("looks like a variable"), "{text}: {notes}");
        assert!(!notes.contains("SECRET"), "{notes}");
    }
    assert_eq!(noted(r#"authorization { token: "$5 and more" }"#), "");
}
