//! The block `streaming`, the file of `-sc`, and the flags of nats-streaming-server.

use super::{noted, options, rejected};
use crate::config::language::ConfigEnv;
use crate::config::reload::{changes, changes_accounts_only};
use crate::config::streaming::{ChannelLimits, Streaming};
use crate::config::table::{Group, OptionsBuilder, STREAMING};
use crate::config::{Action, Identity, Options, StoreCipher, StoreKeys, parse_command_line};
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

/// Fake files and environment variables, by name.
struct Machine<'a>(&'a [(&'a str, &'a str)]);

impl ConfigEnv for Machine<'_> {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        let text = self.variable(path).ok_or_else(|| format!("open {path}"))?;
        Ok(text.into_bytes())
    }

    fn variable(&self, name: &str) -> Option<String> {
        let found = self.0.iter().find(|(own, _)| *own == name);
        found.map(|(_, text)| (*text).to_owned())
    }
}

fn start(line: &str, machine: &[(&str, &str)]) -> Result<Options, String> {
    let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
    let (identity, arguments) = Identity::from_command_line(&words);
    match parse_command_line(&identity, arguments, &Machine(machine)) {
        Ok(Action::Run(options)) => Ok(*options),
        Ok(Action::Configure(request)) => match request.configure(&Machine(machine)) {
            Ok(configured) => Ok(configured.options),
            Err(faults) => Err(faults[0].headline()),
        },
        Ok(other) => panic!("{line}: {other:?}"),
        Err(error) => Err(error.to_string()),
    }
}

fn started(line: &str, machine: &[(&str, &str)]) -> Options {
    start(line, machine).unwrap_or_else(|why| panic!("{line}: {why}"))
}

fn streaming(options: &Options) -> Streaming {
    options.streaming.as_deref().expect("streaming").clone()
}

fn directory(options: &Options) -> &Path {
    options.jetstream.as_ref().expect("JetStream").directory()
}

#[test]
fn a_block_a_flag_or_the_name_turns_streaming_and_jetstream_on() {
    for options in [
        options("streaming {}"),
        started("trunkline -SDV", &[]),
        started("trunkline --clustered=false", &[]),
        started("/bin/nats-streaming-server", &[]),
        started("trunkline nats-streaming-server", &[]),
        started("trunkline -sc s", &[("s", "port: 1")]),
    ] {
        assert_eq!(streaming(&options), Streaming::default());
        let mut usual = started("trunkline -js", &[]).jetstream.expect("JetStream");
        usual.store_dir = Some(directory(&options).to_owned());
        assert_eq!(options.jetstream, Some(usual));
        assert!(options.accounts[0].jetstream.is_some());
    }
    let own = started("trunkline -js --max_subs 7", &[]);
    assert_eq!((own.streaming, own.max_subscriptions), (None, 7));
}

#[test]
fn max_subs_limits_a_channel_on_a_command_line_of_streaming() {
    for line in [
        "nats-streaming-server --max_subs 7",
        "trunkline --max_subs 7 -cid c",
        "trunkline --max_subs 7 -sc s",
    ] {
        let options = started(line, &[("s", "id: c")]);
        assert_eq!(streaming(&options).limits.max_subscriptions, 7, "{line}");
        assert_eq!(options.max_subscriptions, 0, "{line}");
    }
}

#[test]
fn the_shown_defaults_are_the_real_ones() {
    let mut draft = OptionsBuilder::default();
    draft.streaming.is_enabled = true;
    for row in STREAMING {
        row.apply_default(&mut draft);
    }
    let options = draft.finish(&Machine(&[])).expect("options");
    assert_eq!(streaming(&options), Streaming::default());
}

#[test]
fn keys_and_flags_mean_the_same() {
    let keys = "ID: c, StoreType: FILE, datastore: '/d', hbi: '1s', hbt: '2s', hbf: 0, replace_durables: true
                limits { mc: 0, msu: 4, max_count: 5, mb: 6KB, ma: '7h', mi: '8m' }";
    let flags = "trunkline -cid c -st file --dir /d -hbi 1s -hbt 2s -hbf 0 --replace_durable \
                 -mc 0 -msu 4 -mm 5 -mb 6KB -ma 7h -mi 8m --file_sync --file_fds_limit 9";
    let expected = Streaming {
        cluster_id: "c".into(),
        is_in_memory: false,
        directory: Some("/d".into()),
        heartbeat_interval: Duration::from_secs(1),
        heartbeat_timeout: Duration::from_secs(2),
        heartbeat_failures_max: 0,
        replaces_durables: true,
        max_channels: 0,
        limits: ChannelLimits {
            max_subscriptions: 4,
            max_msgs: 5,
            max_bytes: 6144,
            max_age: Duration::from_secs(7 * 3600),
            max_inactivity: Duration::from_secs(480),
        },
        ..Streaming::default()
    };
    let block = format!("streaming {{ {keys} }}");
    let files = [("flat", keys), ("block", &block), ("nats", "port: 1")];
    for line in [
        flags,
        "trunkline -c block",
        "trunkline -sc block",
        "trunkline -sc flat",
        "trunkline -c flat -sc flat",
        "trunkline -c nats --stan_config flat",
        "trunkline -c nats -sc block",
        "nats-streaming-server -c flat",
    ] {
        let options = started(line, &files);
        assert_eq!(streaming(&options), expected, "{line}");
        assert_eq!(directory(&options), Path::new("/d"));
    }
    assert!(start("trunkline -c flat", &files).is_err());
    let with_flag = started("trunkline -ma 0 -sc flat", &files);
    assert_eq!(streaming(&with_flag).limits.max_age, Duration::ZERO);
}

#[test]
fn of_two_files_each_is_read_for_its_part() {
    let files = [
        ("n", "port: 1\nstreaming { id: a, hbf: 1 }"),
        ("s", "port: 2\nid: b"),
        ("wrong", "\n\nhb_intervall: '1s'"),
    ];
    let options = started("trunkline -c n -sc s", &files);
    let own = streaming(&options);
    assert_eq!((options.port, &*own.cluster_id), (1, "b"));
    assert_eq!(own.heartbeat_failures_max, 10);
    assert_eq!(options.config_file.expect("a file").notes.len(), 2);
    assert_eq!(started("trunkline -sc s", &files).port, 2);
    let why = start("trunkline -c n -sc wrong", &files).expect_err("a refusal");
    assert!(why.starts_with("wrong:3:") && why.contains("\"hb_interval\"?"));
}

#[test]
fn a_channel_inherits_from_the_next_wider_pattern() {
    let text = "streaming { store_limits { channels {
        'foo.bar': { max_subs: 0 }, 'foo.*': { max_bytes: 30 }, 'foo.>': { max_msgs: 20, max_age: '1h' }
        '*.bar': { max_msgs: 40 }, 'foo.old': { max_age: '0s', max_msgs: -1 }
    }, max_msgs: 10, max_subs: 11 } }";
    let own = streaming(&started("trunkline -c a -mb 12", &[("a", text)]));
    for (channel, expected) in [
        ("other", (11, 10, 12, 0)),
        ("x.bar", (11, 40, 12, 0)),
        ("foo.a.b", (11, 20, 12, 3600)),
        ("foo.a", (11, 20, 30, 3600)),
        ("foo.bar", (0, 20, 30, 3600)),
        ("foo.old", (11, 0, 30, 0)),
    ] {
        let it = own.limits_of(channel);
        let age = it.max_age.as_secs();
        let found = (it.max_subscriptions, it.max_msgs, it.max_bytes, age);
        assert_eq!(found, expected, "{channel}");
    }
}

#[test]
fn the_account_gets_jetstream() {
    let accounts =
        "accounts { A { users: [{user: a, password: p}] }, B { users: [{user: b, password: p}] }
                    C { jetstream: disabled } }";
    for (more, account) in [
        ("streaming { account: B, user: a }", "B"),
        ("streaming { user: a, password: p }", "A"),
        ("streaming {}, no_auth_user: b", "B"),
        ("streaming { account: '$G' }", "$G"),
    ] {
        let options = options(&format!("{accounts}\n{more}"));
        assert_eq!(streaming(&options).account, account);
        for one in &options.accounts {
            assert_eq!(one.jetstream.is_some(), one.name == account, "{more}");
        }
    }
    for (keys, reason) in [
        ("", "no user is in the account $G"),
        ("user: x", "there is no user \"x\""),
        ("account: X", "there is no account \"X\""),
        ("account: C", "its jetstream is turned off"),
        ("account: '$SYS'", "it is the system account"),
    ] {
        let why = rejected(&format!("{accounts}\nstreaming {{ {keys} }}"));
        assert!(why.contains(reason), "{why}");
    }
}

#[test]
fn the_directory_of_jetstream_wins() {
    let text = "jetstream { store_dir: '/j' }, streaming { store: file, dir: '/s' }";
    assert_eq!(directory(&options(text)), Path::new("/j"));
    assert!(noted(text).contains("dir /s has no effect"));
    let text = "store_dir: '/j', streaming { store: file }";
    assert_eq!(directory(&options(text)), Path::new("/j"));
    assert_eq!(noted(text), "");
}

#[test]
fn memory_stores_on_two_ports_have_two_directories() {
    let [one, other] = ["port: 5001, streaming {}", "port: 5002, streaming {}"].map(options);
    assert_ne!(directory(&one), directory(&other));
}

#[test]
fn the_key_becomes_that_of_jetstream() {
    let variable = ("NATS_STREAMING_ENCRYPTION_KEY", "outer");
    let keys = |line, machine: &[_]| started(line, machine).jetstream.expect("JetStream").keys;
    let file = (
        "a",
        "streaming { encryption_key: inner, encryption_cipher: AES }",
    );
    for (machine, key) in [(&[file][..], "inner"), (&[file, variable], "outer")] {
        let own = keys("trunkline -c a", machine);
        assert_eq!(own.key.as_deref(), Some(key));
        assert_eq!(own.cipher, StoreCipher::Aes);
        assert_eq!(StoreKeys::read("a", &Machine(machine)).ok(), Some(own));
    }
    let own = keys("trunkline --encrypt", &[variable]);
    assert_eq!(own.key.as_deref(), Some("outer"));
    assert_eq!(keys("trunkline -cid c", &[variable]).key, None);
}

#[test]
fn mistakes_are_rejected_with_their_cause() {
    for (keys, reason) in [
        ("store: SQL", "use the store \"file\""),
        ("store: disk", "expected memory or file"),
        ("store: file", "needs a directory"),
        ("sql { driver: x }", "sql is not supported: there is no SQL"),
        ("cluster {}", "replicas: 3"),
        ("ft_group: g", "replicas: 3"),
        ("partitioning: true", "partitioning is not supported: leave"),
        ("ns: 'nats://h'", "as a leaf node"),
        ("idd: x", "did you mean"),
        ("id: 'a b'", "without wildcards"),
        ("subject_prefix: ''", "without wildcards"),
        ("subject_prefix: '$JS.API'", "cannot begin with"),
        ("replicas: 3", "3 replicas need a cluster"),
        ("encrypt: true", "needs a key"),
        ("encryption_key: ''", "needs a key"),
        ("limits { max_age: 10m }", "must be a duration"),
        ("limits { channels { 'a*': {} } }", "invalid channel name"),
        ("limits { channels { a: 1 } }", "must be a map"),
        ("limits { channels { a { b: 1 } } }", "unknown field \"b\""),
        ("}, jetstream { enabled: false", "which is turned off"),
        ("encryption_key: a }, jetstream { key: b", "one encryption"),
    ] {
        let why = rejected(&format!("streaming {{ {keys} }}"));
        assert!(why.contains(reason), "{keys}: {why}");
    }
    let flat = [("s", "cluster { node_id: a }")];
    let why = start("trunkline -sc s", &flat).expect_err("a refusal");
    assert!(why.contains("replicas: 3"), "{why}");
    for row in STREAMING.iter().filter(|row| row.group == Group::Replaced) {
        for flag in row.flags {
            let why = start(&format!("trunkline -{flag}=secret"), &[]).expect_err("a refusal");
            assert!(why.ends_with(&format!("-{flag} is not supported: {}", row.help)));
        }
    }
}

#[test]
fn keys_without_effect_get_a_notice() {
    let text = "streaming { file { sync: true }, tls {}, token: t, sd: true, partitioning: false, ft_group: '' }";
    assert_eq!(noted(text).matches("has no effect").count(), 4);
}

#[test]
fn a_reload_changes_limits_and_heartbeats_only() {
    let of = |keys: &str| options(&format!("jetstream {{}}, streaming {{ {keys} }}"));
    let old = of("");
    assert_eq!(changes(&old, &of("")), Ok(Vec::new()));
    for keys in [
        "hbi: '1s'",
        "replace_durable: true",
        "limits { mc: 1 }",
        "limits { channels { a { mm: 1 } } }",
    ] {
        let lines = changes(&old, &of(keys));
        assert_eq!(lines, Ok(vec!["Reloaded: streaming".to_owned()]));
        assert!(!changes_accounts_only(&old, &of(keys)));
    }
    for (new, what) in [
        (of("id: b"), "Streaming cluster_id: old=test-cluster, new=b"),
        (of("store: file"), "Streaming store: old=memory, new=file"),
        (options(""), "Streaming: old=true, new=false"),
    ] {
        let why = format!("config reload not supported for {what}");
        assert_eq!(changes(&old, &new), Err(why));
    }
}
