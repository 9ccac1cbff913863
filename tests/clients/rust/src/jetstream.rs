//! Streams, consumers, key-value and object stores through the official Rust client.

use crate::server::{Server, Servers};
use crate::{Failure, MIB, Outcome, QUIET, WAIT_MAX, check, check_equal, connect, numbers};
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull, push};
use async_nats::jetstream::kv::Operation;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{Config, DiscardPolicy, RetentionPolicy, Stream};
use async_nats::jetstream::{self, AckKind, Context, Message, kv, object_store as objects};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::{Stream as Messages, StreamExt, TryStreamExt};
use std::error::Error;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

async fn start(servers: &Servers) -> Result<Arc<Server>, Failure> {
    servers.start(&["-js", "-sd", "store"]).await
}

async fn context(servers: &Servers) -> Result<Context, Failure> {
    Ok(jetstream::new(connect(&*start(servers).await?).await?))
}

fn config(name: &str, subject: &str) -> Config {
    Config {
        name: name.to_owned(),
        subjects: vec![subject.to_owned()],
        ..Config::default()
    }
}

/// Publishes all before it waits for the acknowledgements.
async fn store(context: &Context, subject: &'static str, texts: &[String]) -> Outcome {
    let mut acks = Vec::new();
    for text in texts {
        acks.push(context.publish(subject, text.clone().into()).await?);
    }
    try_join_all(acks.into_iter().map(IntoFuture::into_future)).await?;
    Ok(())
}

/// Checks that a request failed with this error.
fn refused<T>(result: Result<T, impl Error>, wanted: impl Display, what: &str) -> Outcome {
    let told = match result {
        Ok(_) => return Err(format!("{what}: accepted").into()),
        Err(error) => error.to_string(),
    };
    let holds = told.contains(&wanted.to_string());
    check(holds, &format!("{what}: wanted `{wanted}`, saw `{told}`"))
}

/// Reads so many messages and acknowledges them.
async fn take<E>(
    messages: &mut (impl Messages<Item = Result<Message, E>> + Unpin),
    count: usize,
) -> Result<Vec<String>, Failure>
where
    Failure: From<E>,
{
    let mut seen = Vec::new();
    while seen.len() < count {
        let Ok(Some(message)) = timeout(WAIT_MAX, messages.next()).await else {
            return Err(format!("only {} of {count} messages", seen.len()).into());
        };
        let message = message?;
        seen.push(String::from_utf8(message.payload.to_vec())?);
        message.ack().await?;
    }
    Ok(seen)
}

pub async fn streams(servers: Arc<Servers>) -> Outcome {
    let context = context(&servers).await?;
    let mut config = config("ORDERS", "orders.>");
    let orders = context.create_stream(&config).await?;
    let subjects = &orders.cached_info().config.subjects;
    check_equal(subjects, &config.subjects, "the new stream")?;
    context.create_stream(&config).await?;
    let other = context.create_stream(self::config("ORDERS", "others"));
    refused(other.await, "10058", "another stream of this name")?;

    store(&context, "orders.a", &numbers(3)).await?;
    store(&context, "orders.b", &numbers(2)).await?;
    let mut subjects: Vec<_> = orders.info_with_subjects(">").await?.try_collect().await?;
    subjects.sort();
    let wanted = vec![("orders.a".to_owned(), 3), ("orders.b".to_owned(), 2)];
    check_equal(subjects, wanted, "messages per subject")?;
    let found = context.stream_by_subject("orders.b").await?;
    check_equal(found, "ORDERS".to_owned(), "the stream of a subject")?;
    let names: Vec<_> = context.stream_names().try_collect().await?;
    check_equal(names, vec!["ORDERS".to_owned()], "the list of streams")?;
    let account = context.query_account().await?;
    check_equal(account.streams, 1, "the account's streams")?;

    config.allow_direct = true;
    context.update_stream(&config).await?;
    for message in [
        orders.get_raw_message(4).await?,
        orders.direct_get(4).await?,
        orders
            .direct_get_next_for_subject("orders.b", Some(2))
            .await?,
    ] {
        let seen = (
            message.subject.as_str(),
            &*message.payload,
            message.sequence,
        );
        check_equal(seen, ("orders.b", &b"0"[..], 4), "message 4")?;
    }
    let last = orders.get_last_raw_message_by_subject("orders.a").await?;
    check_equal(last.sequence, 3, "the last message of a subject")?;
    check(orders.delete_message(4).await?, "a message is deleted")?;
    refused(
        orders.get_raw_message(4).await,
        "no message found",
        "a deleted message",
    )?;
    let purged = orders.purge().filter("orders.a").keep(1).await?.purged;
    check_equal(purged, 2, "purged messages")?;
    let state = orders.get_info().await?.state;
    let state = (state.messages, state.first_sequence, state.last_sequence);
    check_equal(state, (2, 3, 5), "the state after the purge")?;
    context.delete_stream("ORDERS").await?;
    refused(
        context.get_stream("ORDERS").await,
        "10059",
        "the deleted stream",
    )
}

pub async fn stream_limits(servers: Arc<Servers>) -> Outcome {
    let context = context(&servers).await?;
    let last = Config {
        max_messages: 3,
        max_messages_per_subject: 2,
        ..config("last", "last.*")
    };
    let last = context.create_stream(last).await?;
    store(&context, "last.a", &numbers(4)).await?;
    store(&context, "last.b", &numbers(2)).await?;
    let state = last.get_info().await?.state;
    check_equal(
        (state.messages, state.first_sequence),
        (3, 4),
        "what the limits leave",
    )?;
    let full = Config {
        max_messages: 2,
        discard: DiscardPolicy::New,
        ..config("full", "full")
    };
    context.create_stream(full).await?;
    store(&context, "full", &numbers(2)).await?;
    let late = context.publish("full", Bytes::new()).await?.await;
    refused(late, "10077", "a message to a full stream")?;

    context.create_stream(config("once", "once")).await?;
    let message = || PublishMessage::build().payload("one".into());
    for duplicate in [false, true] {
        let ack = context.send_publish("once", message().message_id("one"));
        let ack = ack.await?.await?;
        check_equal(
            (ack.sequence, ack.duplicate),
            (1, duplicate),
            "a message sent twice",
        )?;
    }
    for (message, error) in [
        (message().expected_stream("full"), "10060"),
        (message().expected_last_sequence(7), "wrong last sequence"),
        (
            message().expected_last_subject_sequence(7),
            "wrong last sequence",
        ),
        (
            message().expected_last_message_id("two"),
            "wrong last message id",
        ),
    ] {
        let ack = context.send_publish("once", message).await?.await;
        refused(ack, error, "a wrong expectation")?;
    }
    let right = message()
        .expected_last_sequence(1)
        .expected_last_message_id("one");
    let ack = context.send_publish("once", right).await?.await?;
    check_equal(ack.sequence, 2, "the message after the expected one")
}

pub async fn pull_consumers(servers: Arc<Servers>) -> Outcome {
    let context = context(&servers).await?;
    let work = context.create_stream(config("WORK", "work.>")).await?;
    store(&context, "work.a", &numbers(1000)).await?;
    let worker = work.create_consumer(pull::Config {
        durable_name: Some("worker".to_owned()),
        ..pull::Config::default()
    });
    let worker = worker.await?;
    let mut seen = take(&mut worker.fetch().max_messages(100).messages().await?, 100).await?;
    seen.extend(take(&mut worker.batch().max_messages(100).messages().await?, 100).await?);
    seen.extend(take(&mut worker.messages().await?, 800).await?);
    check_equal(seen, numbers(1000), "messages of all kinds of requests")?;
    let mut rest = worker.fetch().max_messages(10).messages().await?;
    check(rest.next().await.is_none(), "nothing is left")?;
    // A request that waits gets the message when it is stored.
    let mut waiting = worker
        .batch()
        .expires(WAIT_MAX)
        .max_messages(1)
        .messages()
        .await?;
    store(&context, "work.b", &["late".to_owned()]).await?;
    check_equal(
        take(&mut waiting, 1).await?,
        vec!["late".to_owned()],
        "the late message",
    )?;

    let one = work.create_consumer(pull::Config {
        name: Some("one".to_owned()),
        filter_subjects: vec!["work.b".to_owned(), "work.c".to_owned()],
        deliver_policy: DeliverPolicy::ByStartSequence {
            start_sequence: 500,
        },
        ..pull::Config::default()
    });
    check_equal(
        one.await?.cached_info().num_pending,
        1,
        "messages of some subjects",
    )?;
    let mut names: Vec<_> = work.consumer_names().try_collect().await?;
    names.sort();
    check_equal(
        names,
        vec!["one".to_owned(), "worker".to_owned()],
        "the list of consumers",
    )?;
    work.delete_consumer("one").await?;
    refused(
        work.consumer_info("one").await,
        "consumer not found",
        "the deleted consumer",
    )
}

pub async fn acknowledgements(servers: Arc<Servers>) -> Outcome {
    let context = context(&servers).await?;
    let mut work = context
        .create_stream(Config {
            retention: RetentionPolicy::WorkQueue,
            ..config("WORK", "work")
        })
        .await?;
    store(&context, "work", &numbers(6)).await?;
    let worker = work.create_consumer(pull::Config {
        durable_name: Some("worker".to_owned()),
        ack_wait: Duration::from_millis(400),
        max_deliver: 2,
        ..pull::Config::default()
    });
    let worker = worker.await?;
    let first = worker.fetch().max_messages(6).messages().await?;
    let first: Vec<Message> = first.try_collect().await?;
    let started = Instant::now();
    first[0].double_ack().await?;
    first[1].ack_with(AckKind::Nak(None)).await?;
    first[2]
        .ack_with(AckKind::Nak(Some(Duration::from_millis(200))))
        .await?;
    first[3].ack_with(AckKind::Term).await?;
    let mut again = Vec::new();
    while again.len() < 3 {
        check(started.elapsed() < WAIT_MAX, "messages come again")?;
        first[4].ack_with(AckKind::Progress).await?;
        let mut messages = worker
            .batch()
            .expires(QUIET)
            .max_messages(1)
            .messages()
            .await?;
        while let Some(message) = messages.try_next().await? {
            check_equal(message.info()?.delivered, 2, "deliveries")?;
            message.double_ack().await?;
            again.push(String::from_utf8(message.payload.to_vec())?);
        }
    }
    check_equal(
        again,
        ["1", "2", "5"].map(str::to_owned).to_vec(),
        "messages delivered again",
    )?;
    check_equal(
        work.info().await?.state.messages,
        1,
        "messages left in the work queue",
    )?;
    first[4].double_ack().await?;
    check_equal(
        work.info().await?.state.messages,
        0,
        "messages left at the end",
    )
}

pub async fn push_consumers(servers: Arc<Servers>) -> Outcome {
    let context = context(&servers).await?;
    let news = context.create_stream(config("NEWS", "news")).await?;
    let config = push::Config {
        deliver_subject: "deliver.here".to_owned(),
        deliver_group: Some("crew".to_owned()),
        idle_heartbeat: Duration::from_millis(200),
        max_ack_pending: 10,
        ..push::Config::default()
    };
    let crew = news.create_consumer(config).await?;
    let members = try_join_all((0..3).map(|_| crew.messages())).await?;
    store(&context, "news", &numbers(200)).await?;
    // Each member reads until nothing comes any more.
    let shares = join_all(members.into_iter().map(async |mut member| {
        let mut share = Vec::new();
        while let Ok(Some(Ok(message))) = timeout(QUIET * 5, member.next()).await {
            message.ack().await.ok();
            share.push(String::from_utf8_lossy(&message.payload).into_owned());
        }
        share
    }));
    let shares = shares.await;
    check(
        shares.iter().all(|share| !share.is_empty()),
        "every member gets a share",
    )?;
    let mut seen = shares.concat();
    let mut wanted = numbers(200);
    seen.sort();
    wanted.sort();
    check_equal(seen, wanted, "each message once in the group")?;

    // More than fits into the window of the flow control.
    let large = "x".repeat(MIB / 8);
    store(&context, "news", &vec![large.clone(); 100]).await?;
    let flow = news.create_consumer(push::Config {
        deliver_subject: context.client().new_inbox(),
        deliver_policy: DeliverPolicy::ByStartSequence {
            start_sequence: 201,
        },
        ack_policy: AckPolicy::None,
        flow_control: true,
        idle_heartbeat: Duration::from_secs(1),
        ..push::Config::default()
    });
    let seen = take(&mut flow.await?.messages().await?, 100).await?;
    check(seen == vec![large; 100], "the large messages arrive whole")
}

pub async fn ordered_consumers(servers: Arc<Servers>) -> Outcome {
    let context = context(&servers).await?;
    let log = context.create_stream(config("LOG", "log")).await?;
    store(&context, "log", &numbers(5000)).await?;
    let pulled = log.create_consumer(pull::OrderedConfig::default()).await?;
    let seen = take(&mut pulled.messages().await?, 5000).await?;
    check_equal(seen, numbers(5000), "all by pull, in order")?;
    let pushed = log.create_consumer(push::OrderedConfig {
        deliver_subject: context.client().new_inbox(),
        ..push::OrderedConfig::default()
    });
    let seen = take(&mut pushed.await?.messages().await?, 5000).await?;
    check_equal(seen, numbers(5000), "all by push, in order")
}

pub async fn key_value(servers: Arc<Servers>) -> Outcome {
    let context = context(&servers).await?;
    let bucket = context.create_key_value(kv::Config {
        bucket: "settings".to_owned(),
        history: 5,
        ..kv::Config::default()
    });
    let bucket = bucket.await?;
    check_equal(
        bucket.put("colour", "blue".into()).await?,
        1,
        "the first revision",
    )?;
    check_equal(
        bucket.update("colour", "red".into(), 1).await?,
        2,
        "the second revision",
    )?;
    let late = bucket.update("colour", "green".into(), 1).await;
    refused(late, "wrong last revision", "an update of an old revision")?;
    let twice = bucket.create("colour", "green".into()).await;
    refused(twice, "already exists", "a key created twice")?;
    check_equal(bucket.get("colour").await?, Some("red".into()), "the value")?;
    let old = bucket.entry_for_revision("colour", 1).await?;
    check_equal(
        old.map(|entry| entry.value),
        Some("blue".into()),
        "the old value",
    )?;

    let mut watch = bucket.watch_with_history(">").await?;
    bucket.create("size.door", "2".into()).await?;
    bucket.delete("colour").await?;
    for wanted in [
        ("colour", Operation::Put, "red"),
        ("size.door", Operation::Put, "2"),
        ("colour", Operation::Delete, ""),
    ] {
        let entry = timeout(WAIT_MAX, watch.try_next()).await??;
        let entry = entry.ok_or("the watch ended")?;
        let seen = (
            &*entry.key,
            entry.operation,
            std::str::from_utf8(&entry.value)?,
        );
        check_equal(seen, wanted, "what was watched")?;
    }

    check_equal(bucket.get("colour").await?, None, "a deleted key")?;
    let keys: Vec<String> = bucket.keys().await?.try_collect().await?;
    check_equal(keys, vec!["size.door".to_owned()], "the keys")?;
    check_equal(
        bucket.history("colour").await?.count().await,
        3,
        "the history of a key",
    )?;
    bucket.purge("colour").await?;
    check_equal(
        bucket.history("colour").await?.count().await,
        1,
        "the history after a purge",
    )?;
    context.delete_key_value("settings").await?;
    refused(
        context.get_key_value("settings").await,
        "bucket",
        "the deleted bucket",
    )
}

pub async fn object_store(servers: Arc<Servers>) -> Outcome {
    let context = context(&servers).await?;
    let files = context.create_object_store(objects::Config {
        bucket: "files".to_owned(),
        ..objects::Config::default()
    });
    let files = files.await?;
    let small = files.put("small", &mut &b"a few bytes"[..]).await?;
    let large: Vec<u8> = (0..16 * MIB as u32)
        .map(|number| (number.wrapping_mul(number) >> 11) as u8)
        .collect();
    let info = files.put("large", &mut &*large).await?;
    check_equal(
        (info.size, info.chunks),
        (16 * MIB, 128),
        "the size of the large object",
    )?;
    let mut seen = Vec::new();
    files.get("large").await?.read_to_end(&mut seen).await?;
    check(seen == large, "the large object arrives whole")?;
    files.add_link("link", &small).await?;
    seen.clear();
    files.get("link").await?.read_to_end(&mut seen).await?;
    check_equal(&*seen, b"a few bytes", "an object behind a link")?;
    check_equal(files.list().await?.count().await, 3, "objects in the list")?;
    files.delete("large").await?;
    check(
        files.get("large").await.is_err(),
        "a deleted object is gone",
    )?;
    let bytes = context
        .get_stream("OBJ_files")
        .await?
        .cached_info()
        .state
        .bytes;
    check(
        bytes < MIB as u64,
        "the chunks of a deleted object are gone",
    )?;
    context.delete_object_store("files").await?;
    Ok(())
}

/// What is acknowledged is still there after the server was killed.
pub async fn stored_and_killed(servers: Arc<Servers>) -> Outcome {
    let server = start(&servers).await?;
    let context = jetstream::new(connect(&server).await?);
    let kept = context.create_stream(config("KEPT", "kept")).await?;
    let worker = pull::Config {
        durable_name: Some("worker".to_owned()),
        ..pull::Config::default()
    };
    let worker = kept.create_consumer(worker).await?;
    store(&context, "kept", &numbers(500)).await?;
    take(&mut worker.fetch().max_messages(200).messages().await?, 200).await?;
    // nats-server writes down after a while what a consumer has done.
    sleep(Duration::from_millis(300)).await;
    server.kill();
    server.restart().await?;
    let context = jetstream::new(connect(&server).await?);
    let kept: Stream = context.get_stream("KEPT").await?;
    check_equal(
        kept.cached_info().state.last_sequence,
        500,
        "the last sequence",
    )?;
    let worker: PullConsumer = kept.get_consumer("worker").await?;
    let rest = take(&mut worker.fetch().max_messages(300).messages().await?, 300).await?;
    check_equal(
        &*rest,
        &numbers(500)[200..],
        "what was not done before the restart",
    )
}
