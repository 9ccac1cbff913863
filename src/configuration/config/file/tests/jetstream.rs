//! The `jetstream` blocks of the server and of accounts.

use super::{configure, options, rejected};
use crate::config::Jetstream;
use crate::config::jetstream::SyncInterval;
use crate::model::JetstreamLimits;
use std::path::Path;
use std::time::Duration;

#[test]
fn jetstream_is_a_switch_or_a_map() {
    for text in ["enabled", "Enable", "true", "{}", "{enabled: true}"] {
        let options = options(&format!("jetstream: {text}"));
        assert_eq!(options.jetstream, Some(Jetstream::default()), "{text}");
    }
    for text in ["disabled", "Disable", "false", "{enabled: false}"] {
        let options = options(&format!("jetstream: {text}"));
        assert_eq!(options.jetstream, None, "{text}");
        assert_eq!(options.accounts[0].jetstream, None, "{text}");
    }
    assert_eq!(
        rejected("jetstream: maybe"),
        "jetstream must be enabled, disabled or a map, not …"
    );
}

#[test]
fn settings_reach_their_fields() {
    let options = options(
        "jetstream { store_dir: /data, max_mem: 1GB, max_file: '2G', domain: hub, sync: '5s', strict: false
           max_cache: 64MB, max_index: 32MB, max_asset_memory: 16MB
           limits { max_ack_pending: 3, max_request_batch: 4, duplicate_window: '5m' } }",
    );
    let expected = Jetstream {
        store_dir: Some("/data".into()),
        max_memory_store: Some(1 << 30),
        max_file_store: Some(2 << 30),
        max_cache: Some(64 << 20),
        max_index: Some(32 << 20),
        max_asset_memory: Some(16 << 20),
        domain: "hub".to_owned(),
        sync_interval: SyncInterval::Every(Duration::from_secs(5)),
        strict: false,
        max_ack_pending: 3,
        max_request_batch: 4,
        duplicate_window: Duration::from_secs(300),
        ..Jetstream::default()
    };
    assert_eq!(options.jetstream, Some(expected));
}

#[test]
fn stores_have_sizes_of_two_kinds() {
    for (text, expected) in [
        ("0", Some(0)),
        ("''", Some(0)),
        ("-1", None),
        ("10k", Some(10_000)),
        ("'10K'", Some(10_240)),
        ("'1T'", Some(1 << 40)),
    ] {
        let options = options(&format!("jetstream {{ max_file_store: {text} }}"));
        let jetstream = options.jetstream.expect("JetStream is on");
        assert_eq!(jetstream.max_file_store, expected, "{text}");
    }
    for text in ["10GB", "10", "K", "1é", "99999999999T"] {
        assert_eq!(
            rejected(&format!("jetstream {{ max_mem: '{text}' }}")),
            format!(
                "invalid value \"{text}\" for max_mem: a size in quotes must end in K, M, G or T"
            )
        );
    }
}

#[test]
fn data_is_synced_always_or_at_an_interval() {
    let minutes = |minutes: u64| SyncInterval::Every(Duration::from_secs(minutes * 60));
    for (text, expected) in [
        ("always", SyncInterval::Always),
        ("'1m'", minutes(1)),
        ("'0'", minutes(2)),
    ] {
        let options = options(&format!("jetstream {{ sync_interval: {text} }}"));
        let jetstream = options.jetstream.expect("JetStream is on");
        assert_eq!(jetstream.sync_interval, expected, "{text}");
    }
}

#[test]
fn the_store_directory_has_one_place() {
    for (words, text, expected) in [
        (
            &["-c", "a.conf"][..],
            "store_dir: /a, jetstream: enabled",
            "/a",
        ),
        (&["-c", "a.conf"], "jetstream { store_dir: /b }", "/b"),
        (
            &["-c", "a.conf", "-sd", "/c"],
            "jetstream { store_dir: /b }",
            "/c",
        ),
        (&["-c", "a.conf"], "jetstream {}", "/var/lib/trunkline"),
    ] {
        let options = configure(words, text).expect("a valid file").options;
        let jetstream = options.jetstream.expect("JetStream is on");
        assert_eq!(jetstream.directory(), Path::new(expected), "{text}");
    }
    assert_eq!(
        rejected("store_dir: /a, jetstream { store_dir: /a }"),
        "Duplicate \"store_dir\" configuration"
    );
}

#[test]
fn accounts_have_jetstream_if_they_say_so() {
    let options = options(
        "jetstream: enabled
         accounts {
           A { jetstream: enabled }, B {}, C { jetstream: false }
           D { jetstream { max_mem: 1k, max_file: 2k, max_streams: 3, max_consumers: 4, max_ack_pending: 5
                           max_bytes: true, mem_max_stream_bytes: 6, disk_max_stream_bytes: 7 } }
         }",
    );
    let limits: Vec<Option<JetstreamLimits>> = options
        .accounts
        .iter()
        .map(|account| account.jetstream)
        .collect();
    let of_d = JetstreamLimits {
        max_memory: 1000,
        max_storage: 2000,
        max_streams: 3,
        max_consumers: 4,
        max_ack_pending: 5,
        memory_max_stream_bytes: 6,
        storage_max_stream_bytes: 7,
        max_bytes_required: true,
        ..JetstreamLimits::default()
    };
    let unlimited = Some(JetstreamLimits::default());
    assert_eq!(limits, [None, None, unlimited, None, None, Some(of_d)]);
}

#[test]
fn the_global_account_has_jetstream_if_it_is_the_only_one() {
    for (accounts, expected) in [
        ("", true),
        (
            "accounts { $SYS { users: [{user: s, password: s}] } }",
            true,
        ),
        ("accounts { S {} }, system_account: S", true),
        ("accounts { A {} }", false),
        ("system_account: '$G'", false),
    ] {
        let options = options(&format!("jetstream: enabled, {accounts}"));
        let has_jetstream = options.accounts[0].jetstream.is_some();
        assert_eq!(has_jetstream, expected, "{accounts}");
    }
}

#[test]
fn the_system_account_has_no_jetstream() {
    let accounts = "accounts { S { jetstream: enabled } }, system_account: S";
    assert_eq!(
        rejected(&format!("jetstream: enabled, {accounts}")),
        "Not allowed to enable JetStream on the system account"
    );
    // nats-server reports this only when it starts JetStream.
    options(accounts);
}

#[test]
fn settings_that_are_missing_here_are_rejected_by_name() {
    let reason = rejected("jetstream { tpm { keys_file: secret } }");
    assert!(reason.ends_with(" is not supported yet"), "{reason}");
    assert!(!reason.contains("secret"), "{reason}");
    assert!(rejected("jetstream { cipher: des }").starts_with("Unknown cipher type"));
    assert_eq!(
        rejected("jetstream { domain: 'a.b' }"),
        "invalid domain name: may not contain ., * or >"
    );
}

const MEMBER: &str = "server_name: a\ncluster { name: C, port: 6222, routes: ['nats://b:6222'] }\n";

#[test]
fn a_cluster_replicates_and_syncs_each_write() {
    let block = "jetstream { sync: '5s', unique_tag: ' AZ: ', limits { max_ha_assets: 7 } }";
    assert!(!options(block).is_replicated() && !options(MEMBER).is_replicated());
    let options = options(&format!("{MEMBER}{block}"));
    assert!(options.is_replicated());
    let warning = "sync_interval has no effect in a cluster";
    assert!(options.warnings().iter().any(|one| one.contains(warning)));
    let jetstream = options.jetstream.expect("JetStream");
    assert_eq!(jetstream.sync_interval, SyncInterval::Always);
    assert_eq!(
        (&*jetstream.unique_tag, jetstream.max_ha_assets),
        ("az:", 7)
    );
}

#[test]
fn the_timeouts_for_other_servers_are_at_least_a_second() {
    let seconds = |text: &str| {
        let own = options(text).jetstream.expect("JetStream");
        [own.peer_timeout, own.unreachable_timeout].map(|it| it.as_secs())
    };
    assert_eq!(seconds("jetstream: true"), [4, 1]);
    let block = "jetstream { peer_timeout: '9s', unreachable_timeout: '2s' }";
    assert_eq!(seconds(block), [9, 2]);
    let block = "jetstream { peer_timeout: 9, unreachable_timeout: 2.5 }";
    assert_eq!(seconds(block), [9, 2]);
    let fault = rejected("jetstream { peer_timeout: '900ms' }");
    assert!(fault.contains("must be at least 1s"), "{fault}");
}

#[test]
fn durability_replaces_the_sync_interval() {
    let options = options(r#"jetstream { durability: Written, sync_interval: "2m" }"#);
    let jetstream = options.jetstream.expect("JetStream");
    assert_eq!(
        jetstream.durability,
        Some(crate::model::Durability::Written)
    );
    assert!(jetstream.sync_interval == SyncInterval::Always && jetstream.ignores_sync_interval);
}

#[test]
fn the_server_and_accounts_have_a_default_for_consistent_reads() {
    let of_server = |text| options(text).jetstream.expect("JetStream").consistent_reads;
    assert!(!of_server("jetstream: true") && of_server("jetstream { consistent_reads: true }"));
    for (block, expected) in [
        (": enabled", None),
        ("{ consistent_reads: true }", Some(true)),
        ("{ consistent_reads: false }", Some(false)),
    ] {
        let options = options(&format!(
            "jetstream: true, accounts {{ A {{ jetstream {block} }} }}"
        ));
        let account = options.accounts.iter().find(|it| it.name == "A");
        let limits = account.and_then(|it| it.jetstream).expect("JetStream");
        assert_eq!(limits.consistent_reads, expected);
    }
}

#[test]
fn a_cluster_needs_names_routes_and_a_system_account() {
    for (text, expected) in [
        (
            MEMBER.replace("server_name: a", ""),
            "`server_name` to be set",
        ),
        (MEMBER.replace("name: C,", ""), "`cluster.name` to be set"),
        (MEMBER.replace("'nats://b:6222'", ""), "configured routes"),
        (
            format!("{MEMBER}no_system_account: true"),
            "a system account",
        ),
        (
            format!("{MEMBER}accounts {{ '$RAFT' {{ jetstream: true }} }}"),
            "$RAFT",
        ),
    ] {
        assert!(!options(&text).is_replicated());
        let why = rejected(&format!("{text}\njetstream: true"));
        assert!(why.contains(expected), "{why}");
    }
}
