//! A client of the system account that moves the links of a Trunkline between its shards.

use crate::links::nodes::{Brand, Node, Port, dialling, user};
use crate::support::actors::Rng;
use crate::support::cluster::{eventually, require};
use crate::support::http;
use crate::support::jetstream::ApiClient;
use serde_json::{Value, json};
use std::net::SocketAddr;

/// The user `app` is for clients and leaf nodes, and `sys` for an [`Operator`].
pub(crate) const ACCOUNTS: &str = "system_account: SYS
    accounts {
      SYS { users: [{ user: sys, password: p }] }
      APP { users: [{ user: app, password: p }] }
    }\n";

/// A server with [`ACCOUNTS`] that dials `hub`. `more` is in its remote.
pub(crate) fn leaf_of(hub: &Node, brand: Brand, name: &str, more: &str) -> Node {
    let url = hub.url(Port::Leaf, "app:p@");
    let config = dialling(&url, &format!("account: APP\n{more}")) + ACCOUNTS;
    Node::start(brand, name, &config).used_by("app")
}

#[derive(Debug)]
pub(crate) struct Operator {
    client: ApiClient,
    monitor: SocketAddr,
    server_id: String,
    pub(crate) shards: usize,
}

/// A route, a leaf node or a gateway, as the monitor lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedLink {
    /// The field of a `MOVE` request, and its value.
    id: (&'static str, u64),
    /// That of the server, for a leaf node.
    pub(crate) name: String,
    pub(crate) shard: usize,
}

impl Operator {
    /// For a server with [`ACCOUNTS`]. `None` for a nats-server.
    pub(crate) fn join(node: &Node) -> Option<Operator> {
        Operator::join_with(node, &user("sys"))
    }

    pub(crate) fn join_with(node: &Node, login: &str) -> Option<Operator> {
        let Brand::Trunkline(shards) = node.brand else {
            return None;
        };
        let varz = node.page("/varz");
        Some(Operator {
            client: ApiClient::join(node.server(), login),
            monitor: node.server().monitor(),
            server_id: varz["server_id"].as_str().expect("an id").to_owned(),
            shards: shards as usize,
        })
    }

    /// The routes, then the leaf nodes, then the outbound and the inbound gateways.
    pub(crate) fn links(&self) -> Vec<ListedLink> {
        let page = |path| http::get(self.monitor, path).expect("an answer").json();
        let [routez, leafz, gatewayz] = ["/routez", "/leafz", "/gatewayz"].map(page);
        let outbound = values(&gatewayz["outbound_gateways"]);
        let inbound = values(&gatewayz["inbound_gateways"]).flat_map(items);
        let gateways = outbound.chain(inbound).map(|it| &it["connection"]);
        let routes = items(&routez["routes"]).map(|it| ListedLink::of(it, "rid", "rid"));
        let leafs = items(&leafz["leafs"]).map(|it| ListedLink::of(it, "id", "cid"));
        let gateways = gateways.map(|it| ListedLink::of(it, "cid", "cid"));
        routes.chain(leafs).chain(gateways).collect()
    }

    /// Waits until the server has so many links.
    #[track_caller]
    pub(crate) fn await_links(&self, count: usize) -> Vec<ListedLink> {
        eventually("the number of links", || match self.links() {
            links if links.len() == count => Ok(links),
            links => Err(format!("{links:?}")),
        })
    }

    /// Moves a link as soon as it is not busy, and waits until the monitor lists it on that shard.
    pub(crate) fn place(&mut self, link: &ListedLink, shard: usize) {
        eventually("the link leaves", || match self.ask_to_move(link, shard) {
            Err(why) if why.starts_with(BUSY) => Err(why),
            Err(why) if why != ALREADY_THERE => panic!("{link:?} to shard {shard}: {why}"),
            _ => Ok(()),
        });
        eventually("the link is listed once, on its new shard", || {
            let all = self.links();
            let shards = all.iter().filter(|it| it.id == link.id).map(|it| it.shard);
            require(shards.eq([shard]), format!("{all:?}"))
        });
    }

    /// Puts its `count` links on one shard after another, from the shard `first` on.
    pub(crate) fn spread(&mut self, count: usize, first: usize) {
        for (link, shard) in self.await_links(count).iter().zip(first..) {
            self.place(link, shard % self.shards);
        }
    }

    /// Asks for the move of a random link to a random shard. Returns whether the link has left.
    pub(crate) fn move_any(&mut self, rng: &mut Rng) -> bool {
        let links = self.links();
        if links.is_empty() {
            return false;
        }
        let link = &links[rng.below(links.len())];
        let shard = (link.shard + 1 + rng.below(self.shards - 1)) % self.shards;
        let Err(why) = self.ask_to_move(link, shard) else {
            return true;
        };
        // The list is outdated if the link has ended, or was still on its way.
        let reasons = [BUSY, ALREADY_THERE, "no such client id"];
        assert!(reasons.iter().any(|it| why.starts_with(it)), "{why}");
        false
    }

    fn ask_to_move(&mut self, link: &ListedLink, shard: usize) -> Result<(), String> {
        let subject = format!("$SYS.REQ.SERVER.{}.MOVE", self.server_id);
        let (field, number) = link.id;
        let body = json!({field: number, "shard": shard}).to_string();
        let answer = self.client.request(&subject, &[], body.as_bytes()).json();
        let why = answer["error"]["description"].as_str();
        why.map_or(Ok(()), |why| Err(why.to_owned()))
    }
}

impl ListedLink {
    /// The page has its number as `shown_as`, and a request as `asked_as`.
    fn of(entry: &Value, shown_as: &str, asked_as: &'static str) -> ListedLink {
        let number = |field: &str| entry[field].as_u64().expect("a number");
        ListedLink {
            id: (asked_as, number(shown_as)),
            name: entry["name"].as_str().unwrap_or_default().to_owned(),
            shard: usize::try_from(number("shard")).expect("few shards"),
        }
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn values(object: &Value) -> impl Iterator<Item = &Value> {
    object.as_object().into_iter().flat_map(|all| all.values())
}

const BUSY: &str = "client is busy";
const ALREADY_THERE: &str = "client is on this shard already";
