//! Tests of membership rules that real processes would hit only by chance, or too slowly.

use super::dials::{INBOUND_LINKS_GRACE, LEARNT_MAX, LEARNT_RETRY_TIMEOUT, STARTUP_GRACE};
use super::membership::slots::ADOPTED_MAX;
use super::membership::{REMOTES_MAX, REPLACE_MIN_AGE};
use super::*;
use crate::auth::ServerCredentials;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_configuration::config::cluster::{Cluster, Compression, RouteUrl};
use trunkline_protocols::protocol::route::greeting::RouteInfo;

/// The `INFO` of a Trunkline server with a pool size of 1.
fn info(id: &str) -> RouteInfo {
    RouteInfo {
        server_id: id.to_owned(),
        server_name: id.to_owned(),
        trunkline: "1".to_owned(),
        cluster: "C".to_owned(),
        ip: format!("nats-route://{id}:6222/"),
        connect_urls: vec![format!("{id}:4222")],
        route_pool_size: 1,
        ..RouteInfo::default()
    }
}

fn server(id: &str, routes: &[&str]) -> Membership {
    let url = |host: &&str| RouteUrl::parse(&format!("nats://{host}:6222")).unwrap();
    let options = Cluster {
        routes: routes.iter().map(url).collect(),
        pool_size: 1,
        ..Cluster::default()
    };
    let setup = ClusterSetup {
        local_info: info(id),
        options,
        pinned: [].into(),
    };
    Membership::new(setup, 7, MonoTime::ZERO)
}

pub(super) fn met(info: RouteInfo) -> Handshake {
    Handshake {
        info,
        address: ([10, 0, 0, 1], 6222).into(),
        compression: Compression::Off,
        round_trip: Duration::ZERO,
        credentials: ServerCredentials::default(),
    }
}

/// Takes the next dial as far as its request for a slot.
fn ask(server: &mut Membership, other: &RouteInfo) -> DialId {
    let dial = server.next_dial(MonoTime::ZERO).unwrap().id;
    server
        .handle_first_info(dial, other, MonoTime::ZERO)
        .unwrap();
    server.request_slot(dial, other).unwrap();
    dial
}

/// Lets all dials fail until `end`. Returns their times.
fn fail_until(server: &mut Membership, end: Duration) -> Vec<Duration> {
    let mut times = Vec::new();
    while let Some(now) = server
        .deadline()
        .filter(|at| at.since(MonoTime::ZERO) < end)
    {
        let dial = server.next_dial(now).unwrap();
        server.handle_dial_failure(dial.id, &DialFailure::Failed("refused".to_owned()), now);
        times.push(now.since(MonoTime::ZERO));
    }
    times
}

fn gossip(server: &mut Membership, link: Link, id: &str) {
    server.handle_link_event(
        link.number,
        LinkEvent::Info(Box::new(info(id))),
        MonoTime::ZERO,
    );
}

/// The number of errors that have been logged since the last call.
fn errors(server: &mut Membership) -> usize {
    let is_error = |it: &&Effect| matches!(it, Effect::Log(line) if line.level == Level::Error);
    server.take_effects().iter().filter(is_error).count()
}

#[test]
fn a_route_is_an_error_only_when_its_server_stays_away() {
    let mut ours = server("a", &["b"]);
    assert!(fail_until(&mut ours, STARTUP_GRACE).len() > 1);
    assert_eq!(errors(&mut ours), 0, "it may still be starting");
    fail_until(&mut ours, STARTUP_GRACE + Duration::from_secs(2));
    assert_eq!(errors(&mut ours), 1);
    fail_until(&mut ours, STARTUP_GRACE + Duration::from_secs(59));
    assert_eq!(errors(&mut ours), 0, "one line a minute");
}

#[test]
fn a_rejection_is_an_error_at_once_and_a_lost_server_soon() {
    let mut ours = server("a", &["b"]);
    let dial = ours.next_dial(MonoTime::ZERO).unwrap().id;
    ours.handle_dial_failure(
        dial,
        &DialFailure::Rejected("no".to_owned()),
        MonoTime::ZERO,
    );
    assert_eq!(errors(&mut ours), 1);

    let mut ours = server("a", &["b"]);
    let dial = ask(&mut ours, &info("b"));
    let link = ours
        .handle_dialled(dial, met(info("b")), MonoTime::ZERO)
        .unwrap()
        .link;
    ours.handle_link_event(
        link.number,
        LinkEvent::Ended { was_silent: false },
        MonoTime::ZERO,
    );
    fail_until(&mut ours, Duration::from_secs(3));
    assert_eq!(errors(&mut ours), 1);
}

#[test]
fn a_dial_that_crosses_one_from_the_other_server_is_no_error() {
    let mut ours = server("a", &["b"]);
    let dial = ask(&mut ours, &info("b"));
    let closed = DialFailure::Failed("the other server closed the connection".to_owned());
    ours.handle_dial_failure(dial, &closed, MonoTime::ZERO);
    assert_eq!(errors(&mut ours), 0);
}

#[test]
fn of_two_crossing_dials_that_of_the_lower_id_wins() {
    let mut low = server("a", &["b"]);
    let mut high = server("b", &["a"]);
    let of_low = ask(&mut low, &info("b"));
    let of_high = ask(&mut high, &info("a"));
    assert_eq!(
        low.handle_inbound(met(info("b")), MonoTime::ZERO),
        Err(Rejection::Duplicate)
    );
    assert!(high.handle_inbound(met(info("a")), MonoTime::ZERO).is_ok());
    assert!(
        low.handle_dialled(of_low, met(info("b")), MonoTime::ZERO)
            .is_ok()
    );
    assert_eq!(
        high.handle_dialled(of_high, met(info("a")), MonoTime::ZERO),
        Err(DialFailure::NotNeeded)
    );
    high.handle_dial_failure(of_high, &DialFailure::NotNeeded, MonoTime::ZERO);
    assert_eq!([low.deadline(), high.deadline()], [None, None]);
}

#[test]
fn a_crossing_dial_of_nats_server_always_wins() {
    let nats = RouteInfo {
        trunkline: String::new(),
        ..info("z")
    };
    let mut ours = server("a", &["z"]);
    let dial = ask(&mut ours, &nats);
    assert!(
        ours.handle_inbound(met(nats.clone()), MonoTime::ZERO)
            .is_ok()
    );
    assert_eq!(
        ours.handle_dialled(dial, met(nats), MonoTime::ZERO),
        Err(DialFailure::NotNeeded)
    );
}

#[test]
fn a_request_for_the_slot_of_an_old_link_replaces_it() {
    let mut server = server("a", &[]);
    let old = server
        .handle_inbound(met(info("b")), MonoTime::ZERO)
        .unwrap()
        .link;
    let early = MonoTime::ZERO.after(REPLACE_MIN_AGE - Duration::from_nanos(1));
    assert_eq!(
        server.handle_inbound(met(info("b")), early),
        Err(Rejection::Duplicate)
    );
    let late = MonoTime::ZERO.after(REPLACE_MIN_AGE);
    server.handle_inbound(met(info("b")), late).unwrap();
    let effects = server.take_effects();
    assert!(
        matches!(effects[..], [Effect::Command(link, LinkCommand::Close(LinkCloseReason::Replaced))] if link == old)
    );
    server.handle_link_event(old.number, LinkEvent::Ended { was_silent: false }, late);
    assert_eq!(server.status().links, 1);
}

#[test]
fn a_server_that_does_not_complete_its_pool_is_dialled() {
    let mut server = server("a", &[]);
    let other = RouteInfo {
        route_pool_size: 2,
        ..info("b")
    };
    server.handle_inbound(met(other), MonoTime::ZERO).unwrap();
    assert_eq!(server.status().links_missing, 1);
    assert_eq!(
        server.deadline(),
        Some(MonoTime::ZERO.after(INBOUND_LINKS_GRACE))
    );
}

#[test]
fn a_configured_route_is_dialled_for_ever_and_at_least_each_second() {
    let mut server = server("a", &["b"]);
    let times = fail_until(&mut server, 2 * LEARNT_RETRY_TIMEOUT);
    let pauses = Duration::from_millis(100)..=Duration::from_secs(1);
    assert!(
        times
            .windows(2)
            .all(|pair| pauses.contains(&(pair[1] - pair[0])))
    );
    assert!(server.deadline().is_some());
    assert_eq!(server.status().unreachable, ["b:6222"]);
}

#[test]
fn a_server_that_has_left_is_known_with_its_route_until_it_is_back() {
    let mut server = server("a", &["b"]);
    let link = server
        .handle_inbound(met(info("b")), MonoTime::ZERO)
        .unwrap()
        .link;
    server.handle_link_event(
        link.number,
        LinkEvent::Ended { was_silent: true },
        MonoTime::ZERO,
    );
    fail_until(&mut server, Duration::from_secs(1));
    let status = server.status();
    assert_eq!(status.departures[0].reason, "it has stopped responding");
    let fault = &status.route_failures[0];
    assert_eq!(
        (&*fault.reason, fault.departed.as_deref()),
        ("refused", Some("b"))
    );
    server
        .handle_inbound(met(info("b")), MonoTime::ZERO)
        .unwrap();
    assert_eq!(server.status().departures, []);
}

#[test]
fn servers_with_one_name_are_reported_with_their_addresses() {
    let mut server = server("a", &["x"]);
    let named = |id, name: &str| RouteInfo {
        server_name: name.to_owned(),
        ..info(id)
    };
    let dial = server.next_dial(MonoTime::ZERO).unwrap().id;
    let failure = server
        .handle_first_info(dial, &named("x", "a"), MonoTime::ZERO)
        .unwrap_err();
    server.handle_dial_failure(dial, &failure, MonoTime::ZERO);
    for id in ["b", "c"] {
        server
            .handle_inbound(met(named(id, "b")), MonoTime::ZERO)
            .unwrap();
    }
    let status = server.status();
    let names = status.duplicate_names.iter();
    let names: Vec<_> = names
        .map(|one| format!("{} {}", one.name, one.addresses.join(" ")))
        .collect();
    assert_eq!(names, ["b b:6222 c:6222", "a x:6222"]);
    assert!(status.route_failures[0].is_duplicate_name);
}

#[test]
fn a_learnt_server_is_given_up() {
    let mut server = server("a", &[]);
    let link = server
        .handle_inbound(met(info("b")), MonoTime::ZERO)
        .unwrap()
        .link;
    gossip(&mut server, link, "c");
    let times = fail_until(&mut server, 2 * LEARNT_RETRY_TIMEOUT);
    assert!(times.last() >= Some(&LEARNT_RETRY_TIMEOUT) && times.len() < 200);
    assert_eq!(server.deadline(), None);
}

#[test]
fn a_server_that_has_dialled_is_dialled_back_only_after_silence() {
    for was_silent in [false, true] {
        let mut server = server("a", &[]);
        let link = server
            .handle_inbound(met(info("b")), MonoTime::ZERO)
            .unwrap()
            .link;
        server.handle_link_event(link.number, LinkEvent::Ended { was_silent }, MonoTime::ZERO);
        assert_eq!(server.deadline().is_some(), was_silent);
    }
}

#[test]
fn gossip_causes_a_limited_number_of_dials() {
    let mut server = server("a", &[]);
    let link = server
        .handle_inbound(met(info("b")), MonoTime::ZERO)
        .unwrap()
        .link;
    for number in 0..LEARNT_MAX + 10 {
        gossip(&mut server, link, &format!("n{number}"));
    }
    let mut counts = Vec::new();
    loop {
        let dials: Vec<_> = std::iter::from_fn(|| server.next_dial(MonoTime::ZERO)).collect();
        if dials.is_empty() {
            break;
        }
        for dial in &dials {
            server.handle_dial_failure(dial.id, &DialFailure::WrongServer, MonoTime::ZERO);
        }
        counts.push(dials.len());
    }
    // The remote that gossips is one of the targets.
    assert_eq!(counts.iter().sum::<usize>(), LEARNT_MAX - 1);
    assert_eq!(counts.iter().max(), Some(&16));
}

#[test]
fn the_number_of_remotes_is_limited() {
    let mut server = server("a", &[]);
    for number in 0..=REMOTES_MAX {
        let other = RouteInfo {
            gossip_mode: trunkline_protocols::protocol::route::greeting::GossipMode::Disabled,
            ip: "nowhere".to_owned(),
            ..info(&format!("n{number}"))
        };
        assert_eq!(
            server.handle_inbound(met(other), MonoTime::ZERO).is_ok(),
            number < REMOTES_MAX
        );
    }
}

#[test]
fn clients_get_a_limited_list_of_addresses_with_the_own_ones_first() {
    let mut server = server("z", &[]);
    let mut connect_urls = vec!["x".repeat(260), "y".repeat(261), "z:4222".to_owned()];
    connect_urls.extend((0..100).map(|port| format!("b:{port}")));
    server
        .handle_inbound(
            met(RouteInfo {
                connect_urls,
                ..info("b")
            }),
            MonoTime::ZERO,
        )
        .unwrap();
    let urls = server.topology().connect_urls;
    assert_eq!(
        (urls.local_count, &*urls.all[0], urls.all[1].len()),
        (1, "z:4222", 260)
    );
    assert_eq!(urls.all.last().unwrap(), "b:60");
    assert_eq!(urls.all.len(), 63);
}

#[test]
fn a_server_is_synced_when_its_routes_have_answered_or_lead_to_itself() {
    let mut server = server("a", &["b", "a"]);
    let dial = ask(&mut server, &info("b"));
    let link = server
        .handle_dialled(dial, met(info("b")), MonoTime::ZERO)
        .unwrap()
        .link;
    let own = server.next_dial(MonoTime::ZERO).unwrap().id;
    assert_eq!(
        server.handle_first_info(own, &info("a"), MonoTime::ZERO),
        Err(DialFailure::SelfConnect)
    );
    server.handle_dial_failure(own, &DialFailure::SelfConnect, MonoTime::ZERO);
    assert!(!server.status().is_synced);
    server.handle_link_event(link.number, LinkEvent::Synced, MonoTime::ZERO);
    assert!(server.status().is_synced);
    server.handle_link_event(
        link.number,
        LinkEvent::Ended { was_silent: false },
        MonoTime::ZERO,
    );
    assert!(!server.status().is_synced);
}

fn ask_to_pin(server: &mut Membership, link: Link, account: &str) -> Vec<Effect> {
    let request = RouteInfo {
        route_account: account.to_owned(),
        route_acc_add_reqid: "1".to_owned(),
        ..RouteInfo::default()
    };
    server.take_effects();
    server.handle_link_event(
        link.number,
        LinkEvent::Info(Box::new(request)),
        MonoTime::ZERO,
    );
    server.take_effects()
}

#[test]
fn other_servers_pin_a_limited_number_of_accounts() {
    let mut server = server("a", &[]);
    for number in 0..=ADOPTED_MAX {
        // Each new pin closes the only pooled link.
        let link = server
            .handle_inbound(met(info("b")), MonoTime::ZERO)
            .unwrap()
            .link;
        let effects = ask_to_pin(&mut server, link, &format!("A{number}"));
        match effects[..] {
            [
                Effect::Command(_, LinkCommand::Send(_)),
                Effect::Command(_, LinkCommand::Close(_)),
            ] => {
                assert!(number < ADOPTED_MAX);
            }
            [Effect::Log(_)] => assert_eq!(number, ADOPTED_MAX),
            _ => panic!("{effects:?}"),
        }
    }
}

/// Creates servers `a` and `b` with the given shard counts. Returns each with its end of the route
/// that `a` dialled.
fn with_replicas(shards: [u8; 2]) -> [(Membership, Link); 2] {
    let [(mut a, of_a), (mut b, of_b)] = [("a", 0), ("b", 1)].map(|(id, place)| {
        let mut server = server(id, &["b"][..1 - place]);
        let mut setup = server.setup().clone();
        setup.local_info.trunkline_shards = shards[place];
        server.reload(setup, MonoTime::ZERO);
        let own = server.local_info();
        (server, own)
    });
    let dial = ask(&mut a, &of_b);
    let at_a = a
        .handle_dialled(dial, met(of_b), MonoTime::ZERO)
        .unwrap()
        .link;
    let at_b = b.handle_inbound(met(of_a), MonoTime::ZERO).unwrap().link;
    [(a, at_a), (b, at_b)]
}

fn want(server: &mut Membership, other: &str, shards: [u8; 2]) {
    let name = trunkline_base::fnv::fnv_1a_64(other.as_bytes());
    let news = LinkEvent::ReplicaLinkRequested(name, shards.map(trunkline_base::ids::ShardId));
    server.handle_link_event(trunkline_base::ids::ClientNumber(0), news, MonoTime::ZERO);
}

#[test]
fn the_dialler_of_the_route_dials_a_replica_link_which_ends_with_the_route() {
    let [(mut a, route), (mut b, _)] = with_replicas([2, 4]);
    want(&mut b, "a", [3, 3]);
    assert_eq!(b.next_replica_dial(), None);
    let [Effect::Command(_, LinkCommand::Send(line))] = &b.take_effects()[..] else {
        panic!("it asks the other server");
    };
    let request: Box<RouteInfo> = serde_json::from_slice(&line[5..]).unwrap();
    a.handle_link_event(route.number, LinkEvent::Info(request), MonoTime::ZERO);
    want(&mut a, "b", [1, 3]);
    let dial = a.next_replica_dial().unwrap();
    assert_eq!((dial.shards, a.next_replica_dial()), ([1, 3], None));
    let mut make = |shards| a.register_replica_link(met(b.local_info()), shards, MonoTime::ZERO);
    assert!(make([2, 0]).is_err() && make([0, 4]).is_err());
    let made = make(dial.shards).unwrap().link;
    a.handle_replica_dial_end(&dial, None);
    want(&mut a, "b", [1, 3]);
    assert!(a.next_replica_dial().is_none() && a.take_effects().is_empty());
    assert_eq!(a.status().links, 1);
    a.handle_link_event(
        route.number,
        LinkEvent::Ended { was_silent: false },
        MonoTime::ZERO,
    );
    assert!(
        matches!(a.take_effects()[..], [Effect::Command(it, LinkCommand::Close(_))] if it == made)
    );
}

#[test]
fn a_server_without_replica_links_is_neither_dialled_nor_asked() {
    for (shards, place, other) in [([2, 0], 0, "b"), ([0, 2], 1, "a")] {
        let (server, _) = &mut with_replicas(shards)[place];
        want(server, other, [0, 0]);
        assert!(server.next_replica_dial().is_none() && server.take_effects().is_empty());
    }
}
