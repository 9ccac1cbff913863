//! Tests of the gateways of a server in the cluster `east`.

use super::*;
use crate::links::LinkCommand;
use crate::links::tests::met;
use trunkline_configuration::config::gateway::RemoteGateway;

const NOW: MonoTime = MonoTime::ZERO;
const ENDED: LinkEvent = LinkEvent::Ended { was_silent: false };

fn info(cluster: &str) -> RouteInfo {
    RouteInfo {
        server_id: format!("ID-{cluster}"),
        server_name: format!("{cluster}-1"),
        gateway: cluster.to_owned(),
        gateway_url: format!("{cluster}-1:7222"),
        gateway_urls: vec![format!("{cluster}-1:7222")],
        gateway_iom: true,
        ..RouteInfo::default()
    }
}

fn setup(configured: &[&str], rejects_unknown: bool) -> GatewaySetup {
    let remote = |name: &&str| RemoteGateway {
        name: (*name).to_owned(),
        urls: vec![RouteUrl::parse(&format!("nats://ann:x@{name}:7222")).unwrap()],
        tls: None,
    };
    let options = Gateway {
        name: "east".to_owned(),
        gateways: configured.iter().map(remote).collect(),
        rejects_unknown,
        ..Gateway::default()
    };
    let local_info = info("east");
    GatewaySetup {
        local_info,
        options,
    }
}

fn east(configured: &[&str]) -> Gateways {
    Gateways::new(setup(configured, false), 7, NOW)
}

fn names(gateways: &Gateways) -> Vec<String> {
    gateways.status().into_iter().map(|one| one.name).collect()
}

fn link_out(gateways: &mut Gateways) -> ClientNumber {
    let dial = gateways.next_dial(NOW).expect("a dial");
    let facts = gateways.handle_dialled(&dial, met(info(&dial.name)), NOW);
    facts.expect("a link").link.number
}

/// The lines that the effects send, and the number of links that they close.
fn orders(gateways: &mut Gateways) -> (String, usize) {
    let mut lines = String::new();
    let mut closed = 0;
    for effect in gateways.take_effects() {
        match effect {
            Effect::Command(_, LinkCommand::Send(line)) => lines += str::from_utf8(&line).unwrap(),
            Effect::Command(_, LinkCommand::Close(_)) => closed += 1,
            Effect::Log(_) => {}
        }
    }
    (lines, closed)
}

#[test]
fn a_cluster_that_dials_is_dialled_and_learns_of_the_others() {
    let mut gateways = east(&["east", "west"]);
    link_out(&mut gateways);
    let gossip = String::from_utf8(gateways.take_gossip()).unwrap();
    assert!(gossip.contains("GWID-east") && gossip.contains("west-1:7222"));
    assert_eq!(gateways.gossip_for_new_server(), gossip.as_bytes());
    gateways.handle_inbound(met(info("north")), NOW).unwrap();
    let (told, _) = orders(&mut gateways);
    assert!(told.contains("\"gateway\":\"west\"") && !told.contains("north"));
    assert!(!told.contains("ann"), "{told}");
    assert_eq!(gateways.next_dial(NOW).unwrap().name, "north");
    assert!(gateways.next_dial(NOW).is_none());
}

#[test]
fn a_learnt_cluster_is_given_up_unless_it_has_a_link_here() {
    let mut gateways = east(&["west"]);
    gateways.learn(&info("south"), NOW);
    gateways.handle_inbound(met(info("north")), NOW).unwrap();
    while let Some(dial) = gateways.next_dial(NOW) {
        gateways.handle_dial_failure(&dial, "connection refused", NOW);
    }
    assert_eq!(names(&gateways), ["north", "west"]);
    assert!(gateways.deadline().unwrap() >= NOW.after(BACKOFF_MIN));
}

#[test]
fn a_lost_link_is_dialled_again_by_all_urls_with_the_login() {
    let mut gateways = east(&["west"]);
    let number = link_out(&mut gateways);
    let later = NOW.after(BACKOFF_MAX);
    gateways.handle_link_event(number, &ENDED, later);
    let dial = gateways.next_dial(later.after(JITTER)).expect("a dial");
    assert!(dial.urls.len() == 2 && dial.urls.iter().all(|url| url.login.is_some()));
}

#[test]
fn with_backoff_the_pause_doubles_up_to_its_limit() {
    let mut setup = setup(&["west"], false);
    setup.options.connect_backoff = true;
    let mut gateways = Gateways::new(setup, 7, NOW);
    let pauses = [(); 7].map(|()| {
        let at = gateways.deadline().unwrap();
        let dial = gateways.next_dial(at).unwrap();
        gateways.handle_dial_failure(&dial, "connection refused", at);
        gateways.deadline().unwrap().since(at).as_secs()
    });
    assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);
}

#[test]
fn a_reload_that_rejects_unknown_clusters_closes_their_links() {
    let mut gateways = east(&[]);
    gateways.handle_inbound(met(info("north")), NOW).unwrap();
    link_out(&mut gateways);
    gateways.reload(setup(&["west"], true), NOW);
    assert_eq!(orders(&mut gateways).1, 2);
    gateways.learn(&info("south"), NOW);
    assert!(gateways.handle_inbound(met(info("north")), NOW).is_err());
    assert_eq!(names(&gateways), ["west"]);
}

#[test]
fn a_server_learns_why_it_gets_no_link() {
    let mut gateways = east(&["west"]);
    let dial = gateways.next_dial(NOW).unwrap();
    let with = |change: fn(&mut RouteInfo)| {
        let mut info = info("west");
        change(&mut info);
        info
    };
    for (info, why) in [
        (with(|it| it.gateway.clear()), "wrong port"),
        (info("north"), "this is \"north\""),
        (with(|it| it.gateway_iom = false), "2.9 or later"),
        (with(|it| it.server_name = "east-1".into()), "duplicate"),
    ] {
        let told = gateways.handle_first_info(&dial, &info).unwrap_err();
        assert!(told.contains(why), "{told}");
    }
    assert!(gateways.handle_inbound(met(info("east")), NOW).is_err());
    assert!(gateways.handle_inbound(met(info("a b")), NOW).is_err());
}

#[test]
fn inbound_links_learn_of_new_servers_and_replace_older_ones() {
    let mut gateways = east(&[]);
    for _ in 0..2 {
        gateways.handle_inbound(met(info("north")), NOW).unwrap();
    }
    assert_eq!(orders(&mut gateways).1, 1);
    gateways.update_neighbours(Neighbours {
        gateway_urls: ["east-2:7222".to_owned()].into(),
        ..Neighbours::default()
    });
    let (told, _) = orders(&mut gateways);
    assert_eq!(told.matches("[\"east-1:7222\",\"east-2:7222\"]").count(), 1);
}
