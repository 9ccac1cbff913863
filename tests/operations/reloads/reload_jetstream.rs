//! Reloads change JetStream as in nats-server: its limits grow, it is turned off and on, and what
//! cannot change is refused with the same text.

use crate::support::{Folder, Launch, RawClient, Server};

on_both_servers!(limits_grow_and_never_shrink, jetstream_is_turned_off_and_on);

const OPTIONS: &str = r#"{"verbose":false,"headers":true,"no_responders":true}"#;

fn start(launch: Launch, config: &str) -> (Server, RawClient) {
    let server = launch.config_line(config).start().expect("it starts");
    let client = server.join(OPTIONS);
    (server, client)
}

fn request(client: &mut RawClient, subject: &str, body: &str) -> String {
    let length = body.len();
    let text = format!("SUB in 9\r\nPUB {subject} in {length}\r\n{body}\r\n");
    client.send(text.as_bytes()).expect("the server reads");
    let answer = client.message().expect("an answer");
    client.send(b"UNSUB 9\r\n").expect("the server reads");
    String::from_utf8_lossy(&answer.body).into_owned()
}

fn limits_grow_and_never_shrink(launch: Launch) {
    let folder = Folder::create().expect("a folder");
    let config = |sizes: [&str; 2], rest: &str| {
        let [memory, files] = sizes;
        format!(
            "jetstream {{ store_dir: {:?}, max_file_store: {files}{memory}{rest} }}",
            folder.path()
        )
    };
    let memory = |bytes| format!(", max_memory_store: {bytes}");
    let (server, mut client) = start(launch, &config([&memory(100), "1000"], ""));
    let create = |client: &mut RawClient, name: &str, bytes: u64| {
        let body = format!(r#"{{"name":"{name}","storage":"memory","max_bytes":{bytes}}}"#);
        request(client, &format!("$JS.API.STREAM.CREATE.{name}"), &body)
    };
    assert!(create(&mut client, "S", 150).contains("10028"));
    let raised = config(
        [&memory(200), "2000"],
        ", limits { default_max_consumers: 1 }",
    );
    assert_eq!(server.reload(&raised), Ok(true));
    for line in [
        "max_mem_store = 200 B",
        "max_file_store = 1.95 KB",
        "limits",
    ] {
        assert!(
            server
                .log()
                .contains(&format!("Reloaded: JetStream {line}")),
            "{line}"
        );
    }
    assert!(!create(&mut client, "S", 150).contains("error"));
    let consumer = |name: &str| {
        format!(r#"{{"stream_name":"S","config":{{"durable_name":"{name}","ack_policy":"none"}}}}"#)
    };
    let subject = "$JS.API.CONSUMER.DURABLE.CREATE.S.";
    let first = request(&mut client, &format!("{subject}a"), &consumer("a"));
    assert!(!first.contains("error"), "{first}");
    let second = request(&mut client, &format!("{subject}b"), &consumer("b"));
    assert!(second.contains("10026"), "{second}");

    let limits = ", limits { default_max_consumers: 1 }";
    let elsewhere = raised.replace(&format!("{:?}", folder.path()), "\"/elsewhere\"");
    for (config, reason) in [
        (
            config([&memory(199), "2000"], limits),
            "decreasing jetstream max memory and store",
        ),
        (
            config(["", "2000"], limits),
            "jetstream max memory and max store",
        ),
        (elsewhere, "jetstream storage directory"),
        (
            config([&memory(200), "2000"], ", domain: hub"),
            "JetStreamDomain: old=, new=hub",
        ),
        (
            config([&memory(200), "2000"], ", strict: false"),
            "NoJetStreamStrict: old=false, new=true",
        ),
        (
            config([&memory(200), "2000"], ", extension_hint: will_extend"),
            "JetStreamExtHint",
        ),
    ] {
        assert_eq!(server.reload(&config), Ok(false), "{config}");
        let text = format!("config reload not supported for {reason}");
        assert!(server.log().contains(&text), "{text}\n{}", server.log());
    }
}

fn jetstream_is_turned_off_and_on(launch: Launch) {
    let folder = Folder::create().expect("a folder");
    let on = format!("jetstream {{ store_dir: {:?} }}", folder.path());
    let (server, mut client) = start(launch, &on);
    let created = request(
        &mut client,
        "$JS.API.STREAM.CREATE.S",
        r#"{"name":"S","subjects":["s"]}"#,
    );
    assert!(!created.contains("error"), "{created}");
    assert!(request(&mut client, "s", "x").contains(r#""seq":1"#));
    assert_eq!(server.reload("jetstream: disabled"), Ok(true));
    assert!(request(&mut client, "s", "x").contains("503"));
    assert_eq!(server.reload(&on), Ok(true));
    assert!(request(&mut client, "s", "x").contains(r#""seq":2"#));
}
