//! One system account across gateways and leaf nodes.

use crate::links::routes::claims::{Operator, file_of};
use crate::operations::monitor::edges::{ACCOUNTS, Scene, await_page, join, page, remotes, start};
use crate::support::cluster::{PATIENCE, eventually, require};
use crate::support::tokens::{free, token, unlimited};
use crate::support::{ClosedPort, Folder, Launch, RawClient, Server};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;

fn nats_server() -> Launch {
    Launch::nats_server().expect("nats-server is installed")
}

fn id_of(server: &Server) -> String {
    let varz = page(server, "/varz");
    varz["server_id"].as_str().expect("an id").to_owned()
}

/// A request to one server, from a new client.
fn ask(server: &Server, name: &str, body: &str) -> Value {
    let subject = format!("$SYS.REQ.SERVER.{}.{name}", id_of(server));
    join(server, "sys").ask(&subject, body)
}

fn await_servers(server: &Server, count: usize) -> Value {
    eventually("all servers are known", || {
        let statsz = ask(server, "STATSZ", "")["statsz"].take();
        require(statsz["active_servers"] == count, statsz)
    })
}

fn await_event(watcher: &mut RawClient, holds: impl Fn(&Value) -> bool) {
    eventually("the event comes", || {
        let body = watcher.message().expect("an event").body;
        let event: Value = serde_json::from_slice(&body).expect("JSON");
        require(holds(&event), event)
    });
}

fn operators_see_and_steer_all_servers(launches: [Launch; 3]) {
    let mut scene = Scene::set(launches);
    for server in [&scene.far, &scene.shop] {
        await_servers(server, 3);
    }
    let gateway = &await_servers(&scene.hub, 3)["gateways"][0];
    assert_eq!(
        json!([gateway["name"], gateway["inbound_connections"]]),
        json!(["west", 1])
    );
    assert!(
        gateway["sent"]["msgs"].as_u64() > Some(0)
            && gateway["received"]["bytes"].as_u64() > Some(0)
    );

    let mut admin = join(&scene.hub, "sys");
    admin.subscribe("pong");
    admin.publish("$SYS.REQ.SERVER.PING pong", b"");
    let mut name = |_| {
        let body = admin.message().expect("an answer of each").body;
        let server = &serde_json::from_slice::<Value>(&body).expect("JSON")["server"];
        format!("{} {}", server["name"], server["cluster"]).replace('"', "")
    };
    let names: BTreeSet<String> = (0..3).map(&mut name).collect();
    assert!(
        names.iter().eq(["far west", "hub east", "shop shop"]),
        "{names:?}"
    );
    let gatewayz = ask(
        &scene.hub,
        "GATEWAYZ",
        r#"{"name":"west","account_name":"SYS"}"#,
    );
    assert_eq!(
        gatewayz["data"]["outbound_gateways"]["west"]["accounts"][0]["name"],
        "SYS"
    );
    let leafz = admin.ask("$SYS.REQ.ACCOUNT.A.LEAFZ", r#"{"server_name":"hub"}"#);
    assert_eq!(leafz["data"]["leafnodes"], 1);

    let [mut counts, mut leafs] = [(); 2].map(|()| join(&scene.hub, "sys"));
    counts.subscribe("$SYS.ACCOUNT.A.SERVER.CONNS");
    leafs.subscribe("$SYS.ACCOUNT.A.LEAFNODE.CONNECT");
    let kick = json!({"cid": leafz["data"]["leafs"][0]["id"]}).to_string();
    assert!(ask(&scene.hub, "KICK", &kick)["error"].is_null());
    await_page(&scene.hub, "/connz?state=closed&acc=A", |page| {
        page["connections"][0]["reason"] == "Kicked"
    });
    await_event(&mut counts, |event| {
        json!([
            event["server"]["name"],
            event["conns"],
            event["leafnodes"],
            event["total_conns"]
        ]) == json!(["hub", 0, 1, 1])
    });
    await_event(&mut leafs, |event| {
        event["acc"] == "A" && event["server"]["name"] == "hub"
    });

    scene.far.stop("INT", PATIENCE).expect("it ends");
    await_servers(&scene.hub, 2);
}

#[test]
fn a_trunkline_hub_knows_nats_servers() {
    operators_see_and_steer_all_servers([Launch::trunkline(2), nats_server(), nats_server()]);
}

#[test]
fn a_nats_server_hub_knows_trunklines() {
    operators_see_and_steer_all_servers([
        nats_server(),
        Launch::trunkline(2),
        Launch::trunkline(1),
    ]);
}

#[test]
fn the_first_remote_of_a_reload_brings_the_other_servers() {
    let port = ClosedPort::reserve();
    let of_hub = format!("leafnodes {{ listen: \"{}\" }}", port.address());
    let hub = start(Launch::trunkline(1), "hub", &of_hub);
    let shop = start(Launch::trunkline(1), "shop", "");
    let config = format!("server_name: shop\n{ACCOUNTS}{}", remotes(port.address()));
    assert_eq!(shop.reload(&config), Ok(true));
    for server in [&hub, &shop] {
        await_servers(server, 2);
    }
}

/// A new leaf node of an account, if the server takes it.
fn try_leaf(port: &ClosedPort, account: &KeyPair) -> Result<RawClient, String> {
    let mut leaf = RawClient::connect(port.address()).map_err(|why| why.to_string())?;
    let info = leaf.patience(PATIENCE).line().expect("the first INFO");
    let info: Value = serde_json::from_slice(&info[b"INFO ".len()..]).expect("JSON");
    let user = KeyPair::new_user();
    let nonce = info["nonce"].as_str().expect("a nonce");
    let connect = json!({
        "server_id": user.public_key(),
        "jwt": token(account, &user, "user", free(), json!({})),
        "sig": BASE64URL_NOPAD.encode(&user.sign(nonce.as_bytes()).expect("the key signs")),
    });
    leaf.send(format!("CONNECT {connect}\r\n").as_bytes())
        .expect("it reads");
    let answer = leaf.line().unwrap_or_default();
    require(
        answer.starts_with(b"INFO"),
        String::from_utf8_lossy(&answer),
    )
    .map(|_| leaf)
}

#[test]
fn resolvers_and_the_limit_of_leaf_nodes_span_the_clusters() {
    let operator = Operator::new();
    let account = KeyPair::new_account();
    let mut limits = unlimited();
    limits["leaf"] = json!(1);
    let limited = token(
        &operator.key,
        &account,
        "account",
        json!({"limits": limits}),
        json!({}),
    );
    let folders = [(); 2].map(|()| Folder::create().expect("a folder"));
    fs::write(file_of(&account, &folders[0]), &limited).expect("a file");
    let [leafs, gateways] = [(); 2].map(|()| [(); 2].map(|()| ClosedPort::reserve()));
    let start = |index: usize| {
        let config = format!(
            "{}\nleafnodes {{ listen: \"{}\" }}\n\
             gateway {{ name: c{index}, listen: \"{}\", gateways: [ {{name: c0, url: \"nats://{}\"}} ] }}",
            operator.config("type: full, interval: \"1h\"", &folders[index]),
            leafs[index].address(),
            gateways[index].address(),
            gateways[0].address(),
        );
        let launch = Launch::trunkline(1)
            .flags(["-m", "-1"])
            .config_line(&config);
        launch.start().expect("the server starts")
    };
    let first = start(0);
    let leaf = try_leaf(&leafs[0], &account).expect("the first leaf node");
    let second = start(1);
    eventually("the token is copied", || {
        fs::read(file_of(&account, &folders[1])).map_err(|why| why.to_string())
    });
    // The second server may take a leaf node before it knows of the first one. Then it closes that.
    let early = try_leaf(&leafs[1], &account);
    let count = |server| {
        page(server, "/varz")["leafnodes"]
            .as_u64()
            .expect("a number")
    };
    eventually("the limit holds", || {
        let sum = count(&first) + count(&second);
        require(sum <= 1, sum)
    });
    drop((leaf, early));
    for server in [&first, &second] {
        await_page(server, "/varz", |varz| varz["leafnodes"] == 0);
    }
    eventually("there is room again", || try_leaf(&leafs[1], &account));
}
