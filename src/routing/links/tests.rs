//! Rules of the membership that real processes reach only by luck, or too slowly.

use super::dials::{LEARNT_FOR, LEARNT_MAX, PATIENCE};
use super::membership::slots::ADOPTED_MAX;
use super::membership::{REMOTES_MAX, REPLACEABLE_AFTER};
use super::*;
use crate::auth::ServerCredentials;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_configuration::config::cluster::{Cluster, Compression, RouteUrl};
use trunkline_protocols::protocol::route::greeting::RouteInfo;

/// A Trunkline with one link to each remote.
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
    let setup = Setup {
        own: info(id),
        options,
        pinned: [].into(),
        shards: 1,
    };
    Membership::new(setup, 7, Now::ZERO)
}

pub(super) fn met(info: RouteInfo) -> Introduction {
    Introduction {
        info,
        address: ([10, 0, 0, 1], 6222).into(),
        compression: Compression::Off,
        round_trip: Duration::ZERO,
        credentials: ServerCredentials::default(),
    }
}

/// Takes the next dial as far as its request for a slot.
fn ask(server: &mut Membership, other: &RouteInfo) -> DialId {
    let dial = server.next_dial(Now::ZERO).unwrap().id;
    server.greeted(dial, other, Now::ZERO).unwrap();
    server.ask_for_slot(dial, other).unwrap();
    dial
}

/// Lets all dials fail until `end`. Returns their times.
fn fail_until(server: &mut Membership, end: Duration) -> Vec<Duration> {
    let mut times = Vec::new();
    while let Some(now) = server.deadline().filter(|at| at.since(Now::ZERO) < end) {
        let dial = server.next_dial(now).unwrap();
        server.dial_failed(dial.id, &DialFailure::Broken("refused".to_owned()), now);
        times.push(now.since(Now::ZERO));
    }
    times
}

fn gossip(server: &mut Membership, link: Link, id: &str) {
    server.hear(link.number, LinkNews::Info(Box::new(info(id))), Now::ZERO);
}

#[test]
fn of_two_crossing_dials_that_of_the_lower_id_wins() {
    let (mut low, mut high) = (server("a", &["b"]), server("b", &["a"]));
    let (of_low, of_high) = (ask(&mut low, &info("b")), ask(&mut high, &info("a")));
    assert_eq!(
        low.accepted(met(info("b")), Now::ZERO),
        Err(Refusal::Duplicate)
    );
    assert!(high.accepted(met(info("a")), Now::ZERO).is_ok());
    assert!(low.dialled(of_low, met(info("b")), Now::ZERO).is_ok());
    assert_eq!(
        high.dialled(of_high, met(info("a")), Now::ZERO),
        Err(DialFailure::NotNeeded)
    );
    high.dial_failed(of_high, &DialFailure::NotNeeded, Now::ZERO);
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
    assert!(ours.accepted(met(nats.clone()), Now::ZERO).is_ok());
    assert_eq!(
        ours.dialled(dial, met(nats), Now::ZERO),
        Err(DialFailure::NotNeeded)
    );
}

#[test]
fn a_request_for_the_slot_of_an_old_link_replaces_it() {
    let mut server = server("a", &[]);
    let old = server.accepted(met(info("b")), Now::ZERO).unwrap().link;
    let early = Now::ZERO.after(REPLACEABLE_AFTER - Duration::from_nanos(1));
    assert_eq!(
        server.accepted(met(info("b")), early),
        Err(Refusal::Duplicate)
    );
    let late = Now::ZERO.after(REPLACEABLE_AFTER);
    server.accepted(met(info("b")), late).unwrap();
    let effects = server.take_effects();
    assert!(
        matches!(effects[..], [Effect::Order(link, LinkOrder::Close(Dismissal::Replaced))] if link == old)
    );
    server.hear(old.number, LinkNews::Ended { was_silent: false }, late);
    assert_eq!(server.status().links, 1);
}

#[test]
fn a_server_that_does_not_complete_its_pool_is_dialled() {
    let mut server = server("a", &[]);
    let other = RouteInfo {
        route_pool_size: 2,
        ..info("b")
    };
    server.accepted(met(other), Now::ZERO).unwrap();
    assert_eq!(server.status().links_missing, 1);
    assert_eq!(server.deadline(), Some(Now::ZERO.after(PATIENCE)));
}

#[test]
fn a_configured_route_is_dialled_for_ever_and_at_least_each_second() {
    let mut server = server("a", &["b"]);
    let times = fail_until(&mut server, 2 * LEARNT_FOR);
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
fn a_learnt_server_is_given_up() {
    let mut server = server("a", &[]);
    let link = server.accepted(met(info("b")), Now::ZERO).unwrap().link;
    gossip(&mut server, link, "c");
    let times = fail_until(&mut server, 2 * LEARNT_FOR);
    assert!(times.last() >= Some(&LEARNT_FOR) && times.len() < 200);
    assert_eq!(server.deadline(), None);
}

#[test]
fn a_server_that_has_dialled_is_dialled_back_only_after_silence() {
    for was_silent in [false, true] {
        let mut server = server("a", &[]);
        let link = server.accepted(met(info("b")), Now::ZERO).unwrap().link;
        server.hear(link.number, LinkNews::Ended { was_silent }, Now::ZERO);
        assert_eq!(server.deadline().is_some(), was_silent);
    }
}

#[test]
fn gossip_causes_a_limited_number_of_dials() {
    let mut server = server("a", &[]);
    let link = server.accepted(met(info("b")), Now::ZERO).unwrap().link;
    for number in 0..LEARNT_MAX + 10 {
        gossip(&mut server, link, &format!("n{number}"));
    }
    let mut counts = Vec::new();
    loop {
        let dials: Vec<_> = std::iter::from_fn(|| server.next_dial(Now::ZERO)).collect();
        if dials.is_empty() {
            break;
        }
        for dial in &dials {
            server.dial_failed(dial.id, &DialFailure::Stranger, Now::ZERO);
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
            server.accepted(met(other), Now::ZERO).is_ok(),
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
        .accepted(
            met(RouteInfo {
                connect_urls,
                ..info("b")
            }),
            Now::ZERO,
        )
        .unwrap();
    let urls = server.topology().connect_urls;
    assert_eq!(
        (urls.own, &*urls.all[0], urls.all[1].len()),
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
        .dialled(dial, met(info("b")), Now::ZERO)
        .unwrap()
        .link;
    let own = server.next_dial(Now::ZERO).unwrap().id;
    assert_eq!(
        server.greeted(own, &info("a"), Now::ZERO),
        Err(DialFailure::Itself)
    );
    server.dial_failed(own, &DialFailure::Itself, Now::ZERO);
    assert!(!server.status().is_synced);
    server.hear(link.number, LinkNews::Synced, Now::ZERO);
    assert!(server.status().is_synced);
    server.hear(
        link.number,
        LinkNews::Ended { was_silent: false },
        Now::ZERO,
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
    server.hear(link.number, LinkNews::Info(Box::new(request)), Now::ZERO);
    server.take_effects()
}

#[test]
fn other_servers_pin_a_limited_number_of_accounts() {
    let mut server = server("a", &[]);
    for number in 0..=ADOPTED_MAX {
        // Each new pin closes the only pooled link.
        let link = server.accepted(met(info("b")), Now::ZERO).unwrap().link;
        let effects = ask_to_pin(&mut server, link, &format!("A{number}"));
        match effects[..] {
            [
                Effect::Order(_, LinkOrder::Send(_)),
                Effect::Order(_, LinkOrder::Close(_)),
            ] => {
                assert!(number < ADOPTED_MAX);
            }
            [Effect::Log(_)] => assert_eq!(number, ADOPTED_MAX),
            _ => panic!("{effects:?}"),
        }
    }
}
