//! Answers and advisories that are larger than a client or a link takes at once.

use crate::support::Launch;
use crate::support::jetstream::StoringServer;
use std::time::Duration;

on_1_2_and_4_shards!(
    keep_last_leaves_a_batch_of_direct_gets_whole,
    an_advisory_stays_within_max_payload,
);

fn keep_last_leaves_a_batch_of_direct_gets_whole(shards: u32) {
    // More bytes than the two kernel buffers of a connection can hold.
    const COUNT: usize = 400;
    let launch = Launch::trunkline(shards)
        .config_line("accounts { A { jetstream: enabled, users: [{user: a, password: p}] } }")
        .config_line("slow_consumers { accounts { A: keep_last } }");
    let server = StoringServer::start(launch);
    let mut client = server.client_of("a");
    client.add_stream("S", r#""storage":"memory","allow_direct":true"#);
    for _ in 0..COUNT {
        client.store("S", &vec![b'x'; 50_000]);
    }
    for (inbox, more) in [("own.prefix", ""), ("_INBOX.batch", r#","no_hdr":true"#)] {
        client.listen(inbox);
        let body = format!(r#"{{"seq":1,"batch":{COUNT}{more}}}"#);
        client.send("$JS.API.DIRECT.GET.S", inbox, &[], body.as_bytes());
        // The client falls behind.
        std::thread::sleep(Duration::from_millis(500));
        let batch = std::iter::from_fn(|| Some(client.next()).filter(|it| it.status().is_none()));
        assert_eq!(batch.count(), COUNT, "{inbox}");
    }
}

fn an_advisory_stays_within_max_payload(shards: u32) {
    const MAX: usize = 10_000;
    let launch = Launch::trunkline(shards).config_line(&format!("max_payload: {MAX}"));
    let server = StoringServer::start(launch);
    let mut client = server.client();
    let mut listener = server.client();
    client.add_stream("S", r#""storage":"memory""#);
    client.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    client.store("S", b"job");
    let job = client.fetch("S", "C", 1, Duration::from_secs(20)).remove(0);
    listener.listen("$JS.EVENT.ADVISORY.API");
    listener.listen("$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.>");
    listener.raw.sync().expect("the server answers");
    let text = "\u{e4}".repeat(MAX / 2 - 50);
    client.ack(&job, &format!("+TERM {text}"));
    let reason = listener.next();
    let config = format!(r#"{{"name":"S","storage":"memory","metadata":{{"a":"{text}"}}}}"#);
    client.must("STREAM.UPDATE.S", &config);
    for (advisory, field) in [(reason, "reason"), (listener.next(), "request")] {
        assert!(advisory.body.len() <= MAX, "{}", advisory.body.len());
        let shown = advisory.json()[field].take();
        assert!(shown.as_str().is_some_and(|it| it.contains('\u{e4}')));
    }
}
