//! Assembles responses from their pages, and compares them with what happened on the shard.

use super::*;
use crate::session::close::CloseReason;
use crate::session::settings::Settings;
use crate::shard::Effect;
use std::net::SocketAddr;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::limits::{
    CLOSED_SUBSCRIPTIONS_MAX, MONITOR_SUBJECTS_PER_TURN, MONITOR_SUBSCRIBERS_PER_SUBJECT,
};
use trunkline_base::secrets::Secrets;
use trunkline_configuration::config::Options;
use trunkline_configuration::model::ConnectionType;
use trunkline_configuration::model::{self, Account, Auth, Credentials, Secret, User};
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_routing::auth::NonceKey;
use trunkline_routing::lanes;

fn shard(options: &Options) -> Shard {
    let info = ServerInfo::new(options, "ID");
    let lanes = lanes::build(1, 1).pop().expect("one end");
    Shard::new(
        Settings::new(options, info, NonceKey::new([0; 32])).expect("valid accounts"),
        lanes,
        Secrets::from_seed(7),
    )
}

fn monitored() -> Shard {
    shard(&Options {
        monitor_port: Some(0),
        ..Options::default()
    })
}

fn join(shard: &mut Shard, number: u64) -> ConnectionId {
    let address = SocketAddr::from(([127, 0, 0, 1], 4000));
    let id = shard.connect(ClientNumber(number), address);
    let connect = format!(
        "CONNECT {{\"verbose\":false,\"pedantic\":false,\"name\":\"c{number}\",\"user\":\"u{}\"}}\r\n",
        number % 2
    );
    shard.receive(id, connect.as_bytes());
    id
}

fn say(shard: &mut Shard, id: ConnectionId, text: &str) {
    shard.receive(id, text.as_bytes());
}

/// What a driver does at the end of a turn, without a socket.
fn flush(shard: &mut Shard) {
    while let Some(id) = shard.next_dirty() {
        while let Some(batch) = shard.take_batch(id) {
            shard.batch_progressed(id, batch.len());
            shard.batch_finished(id, batch);
        }
    }
    let mut effects = Vec::new();
    shard.take_effects(&mut effects);
    for effect in effects {
        if let Effect::Close(id, _) = effect {
            shard.release(id);
        }
    }
}

fn all_ranked(shard: &Shard, filter: &ConnectionFilter) -> (Vec<RankedConnection>, usize, usize) {
    let filter = Arc::new(filter.clone());
    let mut all = Vec::new();
    let mut of_account = 0;
    let mut chunks = 0;
    let mut from = Some(0);
    while let Some(next) = from {
        let filter = Arc::clone(&filter);
        let StatsPage::Connections {
            ranked,
            account_total: more,
            next,
        } = shard.query_stats(&StatsQuery::Connections { from: next, filter })
        else {
            panic!("connections were asked for");
        };
        all.extend(ranked);
        of_account += more;
        chunks += 1;
        from = next;
    }
    (all, of_account, chunks)
}

fn all_subscriptions(
    shard: &Shard,
    wanted: SubscriptionFilter,
) -> (Vec<SubscriptionRecord>, usize) {
    let wanted = Arc::new(wanted);
    let mut all = Vec::new();
    let mut matching = 0;
    let mut from = Some(0);
    while let Some(next) = from {
        let survey_query = StatsQuery::Subscriptions {
            from: next,
            filter: Arc::clone(&wanted),
            skip: 0,
            take: usize::MAX,
        };
        let StatsPage::Subscriptions {
            matching: more,
            records,
            next,
        } = shard.query_stats(&survey_query)
        else {
            panic!("subscriptions were asked for");
        };
        assert!(records.len() <= MONITOR_SUBSCRIPTION_RECORDS);
        all.extend(records);
        matching += more;
        from = next;
    }
    (all, matching)
}

fn closed(shard: &Shard) -> Vec<Arc<ClosedConnection>> {
    let StatsPage::Closed {
        connections,
        next: None,
        ..
    } = shard.query_stats(&StatsQuery::Closed { from: 0 })
    else {
        panic!("closed connections were asked for, and there are few");
    };
    connections
}

fn record(shard: &Shard, id: ConnectionId) -> ConnectionRecord {
    let StatsPage::Records(mut records) =
        shard.query_stats(&StatsQuery::Records { keys: vec![id] })
    else {
        panic!("a record was asked for");
    };
    records.pop().expect("the connection is there")
}

#[test]
fn every_connection_is_on_one_page() {
    let mut shard = monitored();
    for count in [
        MONITOR_CONNECTIONS_PER_TURN,
        MONITOR_CONNECTIONS_PER_TURN + 1,
    ] {
        while shard.snapshot().connections < count as usize {
            let number = shard.snapshot().counters.connected + 1;
            join(&mut shard, number);
        }
        let (ranked, of_account, chunks) = all_ranked(&shard, &ConnectionFilter::default());
        let mut numbers: Vec<u64> = ranked.iter().map(|ranked| ranked.number.0).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, (1..=u64::from(count)).collect::<Vec<_>>());
        assert_eq!(of_account, count as usize);
        assert_eq!(
            chunks,
            count.div_ceil(MONITOR_CONNECTIONS_PER_TURN) as usize
        );
    }
}

#[test]
fn connections_are_chosen_by_number_user_and_account() {
    let mut shard = monitored();
    for number in 1..=5 {
        join(&mut shard, number);
    }
    let numbers = |wanted: ConnectionFilter| -> Vec<u64> {
        let (ranked, of_account, _) = all_ranked(&shard, &wanted);
        let expected = if wanted.account == Some(AccountId::SYSTEM) {
            0
        } else {
            5
        };
        assert_eq!(
            of_account, expected,
            "users and numbers do not count for the total"
        );
        ranked.iter().map(|ranked| ranked.number.0).collect()
    };
    let user = |user: &str| ConnectionFilter {
        user: Some(user.into()),
        ..Default::default()
    };
    assert_eq!(numbers(user("u1")), [1, 3, 5]);
    assert_eq!(numbers(user("nobody")), [0; 0]);
    let number = Some(ClientNumber(4));
    assert_eq!(
        numbers(ConnectionFilter {
            number,
            ..Default::default()
        }),
        [4]
    );
    let account = Some(AccountId::SYSTEM);
    assert_eq!(
        numbers(ConnectionFilter {
            account,
            ..Default::default()
        }),
        [0; 0]
    );
}

#[test]
fn a_record_says_what_happened_and_when() {
    let at = |seconds| MonoTime::ZERO.after(Duration::from_secs(seconds));
    let mut shard = monitored();
    shard.set_now(at(1));
    let listener = shard.connect(ClientNumber(1), SocketAddr::from(([10, 0, 0, 9], 77)));
    shard.set_now(at(3));
    say(
        &mut shard,
        listener,
        "CONNECT {\"name\":\"n\",\"lang\":\"l\",\"version\":\"v\",\"verbose\":false,\"auth_token\":\"t\"}\r\nSUB a 1\r\n",
    );
    flush(&mut shard);
    let fresh = record(&shard, listener);
    assert_eq!(
        (&*fresh.name, &*fresh.language, &*fresh.version),
        ("n", "l", "v")
    );
    assert_eq!(&*fresh.user, "[REDACTED]", "a token is a secret");
    assert_eq!(
        (fresh.started_at, fresh.active_at, fresh.rtt),
        (at(1), at(3), Duration::from_secs(2))
    );
    assert_eq!(
        (fresh.origin.address(), fresh.subscriptions),
        (SocketAddr::from(([10, 0, 0, 9], 77)), 1)
    );

    let publisher = join(&mut shard, 2);
    shard.set_now(at(5));
    say(
        &mut shard,
        publisher,
        "PUB a 3\r\nabc\r\nPUB nobody 2\r\nab\r\n",
    );
    let told = record(&shard, listener);
    assert_eq!(
        told.sent,
        Traffic {
            messages: 1,
            bytes: 3
        }
    );
    assert_eq!(told.pending_bytes, "MSG a 1 3\r\nabc\r\n".len());
    assert_eq!(told.active_at, at(3), "nothing has been sent yet");
    flush(&mut shard);
    assert_eq!(record(&shard, listener).active_at, at(5));
    assert_eq!(
        record(&shard, publisher).received,
        Traffic {
            messages: 2,
            bytes: 5
        }
    );

    // Pings do not count as activity. A PONG measures the round trip.
    shard.set_now(at(7));
    shard.run_timers();
    flush(&mut shard);
    shard.set_now(at(8));
    say(&mut shard, listener, "PONG\r\nPING\r\n");
    let pinged = record(&shard, listener);
    assert_eq!(
        (pinged.rtt, pinged.active_at),
        (Duration::from_secs(1), at(5))
    );
    shard.set_now(at(9));
    say(&mut shard, listener, "PONG\r\n");
    assert_eq!(
        record(&shard, listener).rtt,
        Duration::from_secs(1),
        "nobody asked for it"
    );
}

#[test]
fn connections_are_ranked_by_any_field_of_their_records() {
    let mut shard = monitored();
    let ids: Vec<ConnectionId> = (1..=3).map(|number| join(&mut shard, number)).collect();
    shard.set_now(MonoTime::ZERO.after(Duration::from_secs(1)));
    say(&mut shard, ids[0], "SUB a 1\r\nSUB b 2\r\n");
    say(
        &mut shard,
        ids[1],
        "PUB a 10\r\n0123456789\r\nPUB b 1\r\nx\r\n",
    );
    let ranks = [
        SortKey::Number,
        SortKey::Subscriptions,
        SortKey::Pending,
        SortKey::MessagesTo,
        SortKey::MessagesFrom,
        SortKey::BytesTo,
        SortKey::BytesFrom,
        SortKey::ActiveAt,
        SortKey::StartedAt,
        SortKey::RoundTrip,
    ];
    for sort_key in ranks {
        let (ranked, ..) = all_ranked(
            &shard,
            &ConnectionFilter {
                sort_key,
                ..Default::default()
            },
        );
        assert_eq!(ranked.len(), 3);
        for one in ranked {
            assert_eq!(
                one.sort_value,
                sort_key.extract(&record(&shard, one.id)),
                "{sort_key:?}"
            );
        }
    }
}

#[test]
fn sums_agree_with_the_records() {
    let mut shard = monitored();
    let ids: Vec<ConnectionId> = (1..=2000).map(|number| join(&mut shard, number)).collect();
    flush(&mut shard);
    for id in &ids[..10] {
        say(&mut shard, *id, "SUB a 1\r\n");
    }
    say(&mut shard, ids[0], "PUB a 5\r\nhello\r\n");
    let mut sums = ConnectionTotals::default();
    let mut from = Some(0);
    while let Some(next) = from {
        let StatsPage::ConnectionTotals {
            sums: more, next, ..
        } = shard.query_stats(&StatsQuery::ConnectionTotals { from: next })
        else {
            panic!("sums were asked for");
        };
        assert!(more.keys().all(|account| *account == AccountId::GLOBAL));
        more.values().for_each(|more| sums.add(more));
        from = next;
    }
    let pending = 10 * "MSG a 1 5\r\nhello\r\n".len() as u64;
    assert_eq!(
        (sums.connections, sums.subscriptions, sums.pending_bytes),
        (2000, 10, pending)
    );
    assert_eq!((sums.received.bytes, sums.sent.bytes), (5, 50));
    assert_eq!(sums.pending, [1990, 10, 0, 0, 0, 0, 0, 0]);
}

#[test]
fn every_subscription_is_on_one_page_with_its_details() {
    let mut shard = monitored();
    let ids: Vec<ConnectionId> = (1..=3).map(|number| join(&mut shard, number)).collect();
    for (id, number) in ids.iter().zip(0..) {
        for sid in 0..4000 {
            let queue = if sid % 3 == 0 {
                format!("q{} ", sid % 2)
            } else {
                String::new()
            };
            say(
                &mut shard,
                *id,
                &format!("SUB s{}.{sid} {queue}{sid}\r\n", number % 2),
            );
        }
    }
    say(
        &mut shard,
        ids[0],
        "UNSUB 7 5\r\nUNSUB 8\r\nPUB s0.7 1\r\nx\r\n",
    );
    let (all, matching) = all_subscriptions(&shard, SubscriptionFilter::default());
    assert_eq!((all.len(), matching), (11_999, 11_999));
    for one in &all {
        let sid: usize = std::str::from_utf8(&one.sid)
            .expect("digits")
            .parse()
            .expect("digits");
        let queue = if sid.is_multiple_of(3) {
            format!("q{}", sid % 2)
        } else {
            String::new()
        };
        assert_eq!(*one.queue, *queue.as_bytes(), "{one:?}");
        let subject = format!("s{}.{sid}", (one.client.0 - 1) % 2);
        assert_eq!(*one.subject, *subject.as_bytes());
        let is_first = one.client.0 == 1 && sid == 7;
        assert_eq!(one.limit, is_first.then_some(5));
        assert_eq!(one.delivered, u64::from(sid == 7 && one.client.0 != 2));
    }
    let slots = Some(HashSet::from([ids[1].slot]));
    let (of_one, _) = all_subscriptions(
        &shard,
        SubscriptionFilter {
            slots,
            ..Default::default()
        },
    );
    assert_eq!(of_one.len(), 4000);
    let subject = Some((*b"s0.12").into());
    let (reached, _) = all_subscriptions(
        &shard,
        SubscriptionFilter {
            subject,
            ..Default::default()
        },
    );
    assert_eq!(reached.len(), 2, "the first and the third client");
    let account = Some(AccountId::SYSTEM);
    assert_eq!(
        all_subscriptions(
            &shard,
            SubscriptionFilter {
                account,
                ..Default::default()
            }
        )
        .1,
        0
    );
}

#[test]
fn skip_and_take_count_matching_subscriptions() {
    let mut shard = monitored();
    let id = join(&mut shard, 1);
    for sid in 0..20 {
        say(&mut shard, id, &format!("SUB a.{sid} {sid}\r\n"));
    }
    let survey_query = StatsQuery::Subscriptions {
        from: 0,
        filter: Arc::default(),
        skip: 5,
        take: 3,
    };
    let StatsPage::Subscriptions {
        matching,
        records,
        next,
    } = shard.query_stats(&survey_query)
    else {
        panic!("subscriptions were asked for");
    };
    let sids: Vec<&[u8]> = records.iter().map(|record| &*record.sid).collect();
    assert_eq!(
        (matching, sids, next),
        (20, vec![&b"5"[..], b"6", b"7"], None)
    );
}

#[test]
fn closed_connections_are_remembered_with_reason_and_subscriptions() {
    let mut shard = monitored();
    let id = join(&mut shard, 9);
    for sid in 0..=CLOSED_SUBSCRIPTIONS_MAX {
        say(&mut shard, id, &format!("SUB a.{sid} q {sid}\r\n"));
    }
    shard.set_now(MonoTime::ZERO.after(Duration::from_secs(4)));
    shard.hang_up(id, CloseReason::ClientClosed);
    let rejected = shard.reject_over_limit(
        ClientNumber(10),
        SocketAddr::from(([127, 0, 0, 1], 1)),
        ConnectionType::Standard,
        None,
    );
    flush(&mut shard);
    let closed = closed(&shard);
    assert_eq!(closed.len(), 2);
    assert_eq!(
        (closed[0].reason, closed[0].record.number.0),
        (CloseReason::ClientClosed, 9)
    );
    assert_eq!(
        closed[0].stopped_at,
        MonoTime::ZERO.after(Duration::from_secs(4))
    );
    assert_eq!(
        closed[0].record.subscriptions,
        CLOSED_SUBSCRIPTIONS_MAX + 1,
        "the count is the true one"
    );
    assert_eq!(closed[0].subscriptions.len(), CLOSED_SUBSCRIPTIONS_MAX);
    assert!(
        closed[0]
            .subscriptions
            .iter()
            .all(|one| *one.queue == *b"q")
    );
    assert_eq!(closed[1].reason, CloseReason::MaximumConnectionsExceeded);
    assert_eq!(shard.snapshot().connections, 0);
    let StatsPage::Records(records) = shard.query_stats(&StatsQuery::Records {
        keys: vec![id, rejected],
    }) else {
        panic!("records were asked for");
    };
    assert_eq!(records, [], "who has gone is left out");
}

#[test]
fn without_a_monitor_no_closed_connections_are_remembered() {
    let mut shard = shard(&Options::default());
    let id = join(&mut shard, 1);
    shard.hang_up(id, CloseReason::ClientClosed);
    assert!(closed(&shard).is_empty());
}

#[test]
fn accounts_count_messages_of_closed_connections() {
    let accounts = (0..=MONITOR_ACCOUNTS_PER_TURN).map(|number| Account {
        name: format!("A{number}"),
        ..Account::default()
    });
    let accounts: Vec<Account> = model::builtin_accounts()
        .into_iter()
        .chain(accounts)
        .collect();
    let last = AccountId(u32::try_from(accounts.len() - 1).expect("few"));
    let user = User {
        credentials: Credentials::Password {
            name: "u".to_owned(),
            password: Secret::new("p"),
        },
        account: last,
        permissions: None,
        connection_types: None,
        proxy_required: false,
    };
    let mut shard = shard(&Options {
        monitor_port: Some(0),
        auth: Auth::Users(vec![user]),
        accounts,
        ..Options::default()
    });
    let id = shard.connect(ClientNumber(1), SocketAddr::from(([127, 0, 0, 1], 4000)));
    say(
        &mut shard,
        id,
        "CONNECT {\"verbose\":false,\"user\":\"u\",\"pass\":\"p\"}\r\nSUB a 1\r\nSUB b 2\r\nPUB a 3\r\nabc\r\nPUB c 2\r\nab\r\n",
    );
    let of_last = |shard: &Shard| {
        let mut all = Vec::new();
        let mut from = Some(0);
        while let Some(next) = from {
            let StatsPage::Accounts { counts, next, .. } =
                shard.query_stats(&StatsQuery::Accounts { from: next })
            else {
                panic!("accounts were asked for");
            };
            all.extend(counts);
            from = next;
        }
        let ids: Vec<u32> = all.iter().map(|counts| counts.account.0).collect();
        assert_eq!(ids, (0..=last.0).collect::<Vec<_>>(), "each once");
        let others = &all[..all.len() - 1];
        assert!(others.iter().all(|counts| counts.subscriptions == 0));
        all[all.len() - 1]
    };
    let living = of_last(&shard);
    assert_eq!(
        (living.subscriptions, living.closed_traffic),
        (2, ClosedTraffic::default())
    );
    shard.hang_up(id, CloseReason::SlowConsumerPendingBytes);
    let traffic = |messages, bytes| Traffic { messages, bytes };
    let ended = ClosedTraffic {
        received: traffic(2, 5),
        sent: traffic(1, 3),
        slow_consumers: 1,
    };
    assert_eq!(
        (
            of_last(&shard).subscriptions,
            of_last(&shard).closed_traffic
        ),
        (0, ended)
    );
    assert_eq!(closed(&shard)[0].record.account, last);
}

fn level(
    shard: &Shard,
    beginning: &str,
    account: Option<AccountId>,
) -> Vec<(String, usize, usize)> {
    let level = Arc::new(SubjectLevel {
        prefix: beginning.as_bytes().into(),
        account,
    });
    let mut all: BTreeMap<String, (usize, usize)> = BTreeMap::new();
    let mut from = Some(0);
    while let Some(next) = from {
        let level = Arc::clone(&level);
        let survey_query = StatsQuery::Subjects { from: next, level };
        let StatsPage::Subjects { branches, next, .. } = shard.query_stats(&survey_query) else {
            panic!("subjects were asked for");
        };
        for branch in branches {
            let token = String::from_utf8_lossy(&branch.token).into_owned();
            let sums = all.entry(token).or_default();
            sums.0 += branch.ending_here;
            sums.1 += branch.below;
        }
        from = next;
    }
    all.into_iter()
        .map(|(token, (ending, level))| (token, ending, level))
        .collect()
}

#[test]
fn pages_of_subjects_add_up_to_a_tree() {
    let mut shard = monitored();
    let id = join(&mut shard, 1);
    let other = join(&mut shard, 2);
    for sid in 0..MONITOR_SUBJECTS_PER_TURN + 1 {
        say(&mut shard, id, &format!("SUB a.{} {sid}\r\n", sid % 3));
    }
    say(
        &mut shard,
        other,
        "SUB a 1\r\nSUB a.> q 2\r\nSUB a.1.x 3\r\nSUB ab 4\r\n",
    );
    let text = str::to_owned;
    let third = MONITOR_SUBJECTS_PER_TURN as usize / 3;
    assert_eq!(
        level(&shard, "", None),
        [(text("a"), 1, 3 * third + 2 + 2), (text("ab"), 1, 0)]
    );
    assert_eq!(
        level(&shard, "a", None),
        [
            (text("0"), third + 1, 0),
            (text("1"), third + 1, 1),
            (text("2"), third, 0),
            (text(">"), 1, 0)
        ]
    );
    assert_eq!(level(&shard, "a", Some(AccountId::SYSTEM)), []);
    let level = Arc::new(SubjectLevel {
        prefix: (*b"a.1").into(),
        account: Some(AccountId::GLOBAL),
    });
    let survey_query = StatsQuery::Subjects { from: 0, level };
    let StatsPage::Subjects {
        exact, exact_count, ..
    } = shard.query_stats(&survey_query)
    else {
        panic!("subjects were asked for");
    };
    assert_eq!(
        exact.len(),
        MONITOR_SUBSCRIBERS_PER_SUBJECT,
        "no more are described"
    );
    assert_eq!(exact_count, third, "of the first piece");
    assert!(exact.iter().all(|one| *one.subject == *b"a.1"));
}

#[test]
fn slow_consumers_are_reported_with_their_backlog() {
    let mut shard = shard(&Options {
        monitor_port: Some(0),
        max_pending: 4096,
        ..Options::default()
    });
    let slow = join(&mut shard, 1);
    let publisher = join(&mut shard, 2);
    flush(&mut shard);
    say(&mut shard, slow, "SUB news.* 9\r\n");
    let message = format!("PUB news.x 1000\r\n{}\r\n", "x".repeat(1000));
    say(&mut shard, publisher, &message.repeat(5));
    let StatsPage::SlowConsumers(told) = shard.query_stats(&StatsQuery::SlowConsumers) else {
        panic!("slow consumers were asked for");
    };
    assert_eq!(told.len(), 1);
    let backlog_sample = told[0].backlog_sample.as_ref().expect("something waited");
    assert_eq!(
        (
            told[0].number.0,
            backlog_sample.subject.as_deref(),
            backlog_sample.pattern.as_deref()
        ),
        (1, Some(&b"news.x"[..]), Some(&b"news.*"[..]))
    );
}

/// The other end of the server's own connection may have to wait for a core.
#[test]
fn the_internal_connection_has_no_write_deadline() {
    let deadline = Duration::from_secs(10);
    let mut shard = shard(&Options {
        write_deadline: deadline,
        ping_interval: Duration::from_secs(3600),
        auth_timeout: Duration::from_secs(3600),
        max_control_line: 4096,
        max_payload: 1024,
        max_pending: 1 << 20,
        ..Options::default()
    });
    let own = shard.add_internal_client(AccountId::SYSTEM);
    let client = join(&mut shard, 1);
    flush(&mut shard);
    for id in [own, client] {
        shard.receive(id, b"SUB a 1\r\nPING\r\n");
        assert!(shard.take_batch(id).is_some(), "an answer");
        shard.batch_delayed();
    }
    for _ in 0..3 {
        let at = shard.deadline().expect("stuck sends are checked");
        shard.set_now(at.after(deadline));
        shard.run_timers();
    }
    let survivors: Vec<bool> = [own, client]
        .into_iter()
        .map(|id| shard.connections.sessions.get(id).is_some())
        .collect();
    assert_eq!(survivors, [true, false]);
    assert_eq!(
        shard.connections.history.counters.slow_consumers_deadline,
        1
    );
}
