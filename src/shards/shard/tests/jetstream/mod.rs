//! Tests that an account's streams are spread over the shards, and serve clients on all of them.

mod stream_moves;

use crate::session::settings::Settings;
use crate::shard::stats::{
    AccountStreams, StatsPage, StatsQuery, StreamCursor, StreamListing, StreamSums,
};
use crate::shard::tests::{Driven, QUIET};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_configuration::config::{Jetstream, Options};
use trunkline_configuration::model::JetstreamLimits;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_routing::auth::NonceKey;
use trunkline_routing::lanes;

fn settings(has_streams: bool) -> Settings {
    let mut options = Options {
        jetstream: Some(Jetstream::default()),
        ..Options::default()
    };
    let limits = has_streams.then(JetstreamLimits::default);
    options.accounts[AccountId::GLOBAL.index()].jetstream = limits;
    let info = ServerInfo::new(&options, "TEST");
    Settings::new(&options, info, NonceKey::new([0; 32])).expect("valid accounts")
}

/// Shards with JetStream.
fn shards(count: u8) -> Vec<Driven> {
    let ends = lanes::build(count, 16).into_iter();
    let mut shards: Vec<Driven> = ends
        .map(|lanes| Driven::on(lanes, settings(true)))
        .collect();
    run(&mut shards);
    shards
}

/// Runs a few turns of all shards.
fn run(shards: &mut [Driven]) {
    for _ in 0..8 {
        for driven in &mut *shards {
            driven.now = driven.now.after(Duration::from_micros(10));
            let now = driven.now;
            driven.shard.set_now(now);
            driven.shard.drain_lanes(|| now);
            driven.shard.run_timers();
            driven.shard.run_jobs();
            driven.finish_turn();
        }
    }
}

fn publish(subject: &str, reply: &str, body: &str) -> String {
    format!("PUB {subject} {reply} {}\r\n{body}\r\n", body.len())
}

#[test]
fn clients_on_all_shards_use_the_same_stream() {
    for count in [1, 2, 3] {
        let mut shards = shards(count);
        let ids: Vec<_> = shards.iter_mut().map(|shard| shard.join(QUIET)).collect();
        let mut ask = |shard: usize, text: &str| {
            shards[shard].say(ids[shard], text);
            run(&mut shards);
            shards[shard].heard(ids[shard])
        };
        let config = r#"{"name":"S","subjects":["a.*"],"storage":"memory"}"#;
        let create = publish("$JS.API.STREAM.CREATE.S", "in", config);
        let answer = ask(0, &format!("SUB in 1\r\nSUB to 2\r\n{create}"));
        assert!(answer.contains(r#""did_create":true"#), "{answer}");
        for shard in 0..usize::from(count) {
            let stored = publish(&format!("a.{shard}"), "in", "hi");
            let subscribe = if shard == 0 { "" } else { "SUB in 1\r\n" };
            let answer = ask(shard, &format!("{subscribe}{stored}"));
            let sequence = shard + 1;
            assert!(answer.contains(&format!(r#""seq":{sequence}"#)), "{answer}");
        }
        // The client sees the subject of each message, and where to acknowledge it.
        let config = r#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit"}}"#;
        let answer = ask(
            0,
            &publish("$JS.API.CONSUMER.DURABLE.CREATE.S.C", "in", config),
        );
        assert!(answer.contains(r#""durable_name":"C""#), "{answer}");
        let next = publish("$JS.API.CONSUMER.MSG.NEXT.S.C", "to", r#"{"batch":10}"#);
        let messages = ask(0, &next);
        for shard in 0..usize::from(count) {
            let line = format!("MSG a.{shard} 2 $JS.ACK.S.C.1.{0}.{0}.", shard + 1);
            assert!(messages.contains(&line), "{messages}");
        }
    }
}

#[test]
fn an_account_that_loses_jetstream_gets_its_streams_back() {
    let mut shards = shards(1);
    let client = shards[0].join(r#"{"verbose":false,"headers":true,"no_responders":true}"#);
    let config = r#"{"name":"S","subjects":["a.*"],"storage":"memory"}"#;
    let create = publish("$JS.API.STREAM.CREATE.S", "", config);
    shards[0].say(client, &create);
    for (has_streams, expected) in [
        (true, r#""streams":1"#),
        (false, "503"),
        (true, r#""streams":1"#),
    ] {
        shards[0].shard.reload(settings(has_streams));
        run(&mut shards);
        let ask = format!("SUB in 1\r\n{}", publish("$JS.API.INFO", "in", ""));
        let ask = ask.replace("SUB in 1", "SUB in 1\r\nUNSUB 1 1");
        shards[0].say(client, &ask);
        run(&mut shards);
        let answer = shards[0].heard(client);
        assert!(answer.contains(expected), "{answer}");
    }
}

#[test]
fn no_account_keeps_an_earlier_configuration() {
    for has_streams in [true, false] {
        let mut shards = shards(1);
        let earlier = Arc::downgrade(&shards[0].shard.common.settings.options);
        shards[0].shard.reload(settings(has_streams));
        run(&mut shards);
        assert_eq!(earlier.strong_count(), 0);
    }
}

#[test]
fn streams_with_much_metadata_are_listed_a_few_at_a_time() {
    let mut shards = shards(1);
    let id = shards[0].join(QUIET);
    let entries: Vec<String> = (0..5000).map(|key| format!(r#""{key}":"""#)).collect();
    let entries = entries.join(",");
    for name in ["A", "B", "C", "D", "E"] {
        let config = format!(r#"{{"name":"{name}","storage":"memory","metadata":{{{entries}}}}}"#);
        let create = publish(&format!("$JS.API.STREAM.CREATE.{name}"), "in", &config);
        shards[0].say(id, &create);
        run(&mut shards);
    }

    let pages = stream_pages(&shards[0], StreamListing::Infos);
    let names = pages.iter().map(|page| {
        let names = page.streams.iter().map(|info| info.config.name.as_str());
        names.collect::<String>()
    });
    assert_eq!(names.collect::<Vec<_>>(), ["AB", "CD", "E"]);
}

/// All pages of the streams of a shard's only account.
fn stream_pages(driven: &Driven, listing: StreamListing) -> Vec<AccountStreams> {
    let from = StreamCursor::default();
    let mut next = Some(StatsQuery::Streams { from, listing });
    let mut pages = Vec::new();
    while let Some(query) = next {
        let page = driven.shard.query_stats(&query);
        next = query.next(&page);
        let StatsPage::Streams { accounts, .. } = page else {
            panic!("a page of streams");
        };
        assert_eq!(accounts.len(), 1);
        pages.extend(accounts);
    }
    pages
}

#[test]
fn sums_and_health_take_few_pages_and_no_infos() {
    const STREAMS: usize = 1100;
    let mut shards = shards(1);
    let id = shards[0].join(QUIET);
    for number in 0..STREAMS {
        let config = format!(r#"{{"name":"S{number}","storage":"memory","max_bytes":1000}}"#);
        let create = publish(&format!("$JS.API.STREAM.CREATE.S{number}"), "in", &config);
        shards[0].say(id, &create);
        run(&mut shards);
    }
    let config = r#"{"stream_name":"S999","config":{"durable_name":"C","ack_policy":"explicit"}}"#;
    shards[0].say(id, &publish("$JS.API.CONSUMER.CREATE.S999.C", "in", config));
    for subject in ["S0", "S999"] {
        shards[0].say(id, &publish(subject, "in", "hello"));
    }
    run(&mut shards);

    let full_pages = stream_pages(&shards[0], StreamListing::Infos);
    let infos = full_pages.iter().flat_map(|page| &page.streams);
    let expected = StreamSums {
        streams: STREAMS,
        consumers: 1,
        messages: 2,
        memory: infos.map(|info| info.state.bytes).sum(),
        reserved_memory: 1000 * STREAMS as u64,
        ..StreamSums::default()
    };

    for (listing, page_count, expected) in [
        (StreamListing::Health, 1, StreamSums::default()),
        (StreamListing::Sums, 2, expected),
        (StreamListing::InfosOf(AccountId::SYSTEM), 2, expected),
        (StreamListing::Infos, 18, expected),
    ] {
        let pages = stream_pages(&shards[0], listing);
        let mut sums = StreamSums::default();
        pages.iter().for_each(|page| sums.add(&page.sums));
        assert_eq!((pages.len(), sums), (page_count, expected), "{listing:?}");

        let has_infos = pages.iter().any(|page| !page.streams.is_empty());
        assert_eq!(has_infos, listing == StreamListing::Infos);
        let requests: u64 = pages.iter().map(|page| page.requests.total).sum();
        assert_eq!(requests, STREAMS as u64 + 1, "counted once");
    }
}

#[test]
fn an_idle_host_has_nothing_to_do() {
    let shards = shards(2);
    for driven in &shards {
        assert!(!driven.shard.has_jobs());
        let soon = driven.now.after(Duration::from_secs(1));
        assert!(
            driven
                .shard
                .deadline()
                .is_none_or(|at: MonoTime| at >= soon)
        );
    }
}
