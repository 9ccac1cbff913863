//! The servers of a run, and the links between them.

use super::knowledge::known_on;
use super::map::Map;
use super::model::{Model, Wishes};
use super::setup::Setup;
use super::tap::{Mutant, Tap};
use crate::chance::{Rngs, chance, pick};
use crate::geography::{self, ACCOUNTS};
use crate::host::Host;
use crate::narrow::Narrow;
use crate::promise::{Checked, Promise, broken};
use crate::sockets::some_of;
use std::sync::Arc;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::ClientNumber;
use trunkline::links::{AccountShare, Link, LinkFamily, LinkInfo, LinkKind, RouteSlot};
use trunkline::protocol::route::greeting::RouteInfo;
use trunkline::session::settings::Settings;

#[derive(Debug)]
pub(super) struct Network {
    pub(super) map: Map,
    pub(super) hosts: Vec<Host>,
    /// By server: the newest ones, and whether they are a variant.
    settings: Vec<(Arc<Settings>, bool)>,
    /// By server: the patterns of all its shards at the start.
    own_patterns: Vec<usize>,
    cables: Vec<Cable>,
    /// The servers and sockets of connections that the other end has given up and replaced.
    half_open: Vec<(usize, usize)>,
    /// How often a leaf node or a gateway has taken a new way while the old one may still deliver.
    pub(super) failovers: u64,
    links_made: u64,
    mutant: Mutant,
}

/// A place for a link between two servers. It has one connection after another.
#[derive(Debug)]
struct Cable {
    purpose: Purpose,
    /// The second one dials.
    ends: [End; 2],
    share: AccountShare,
    is_cut: bool,
    /// What a server has said to a leaf node that is logging in.
    greeting: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Route,
    Gateway,
    /// For this leaf site. `spoke` is the place of its end.
    Leaf {
        site: usize,
        spoke: usize,
    },
}

#[derive(Debug)]
struct End {
    host: usize,
    /// `None` while it logs in as a leaf node.
    socket: Option<usize>,
    /// With the shard on which it has begun.
    link: Link,
    /// No byte leaves this end before this time.
    stalled_until: MonoTime,
    /// On the bytes that leave this end.
    tap: Tap,
    narrow: Option<Narrow>,
}

impl Network {
    pub(super) fn new(map: Map, mutant: Mutant, now: MonoTime, rngs: &mut Rngs) -> Network {
        let new_host = |number| {
            let mut host = Host::default();
            let shards = *pick(&mut rngs.faults, &[1, 2, 2, 3, 4]);
            let settings = Setup { map: &map, mutant }.settings(number);
            host.begin(&settings, shards, now, rngs);
            (host, (Arc::new(settings), false))
        };
        let (hosts, settings): (Vec<Host>, _) = (0..map.hosts()).map(new_host).unzip();
        let patterns = |host: &Host| host.shards.iter().map(|it| it.snapshot().patterns).sum();
        let mut network = Network {
            own_patterns: hosts.iter().map(patterns).collect(),
            hosts,
            settings,
            map,
            cables: Vec::new(),
            half_open: Vec::new(),
            failovers: 0,
            links_made: 0,
            mutant,
        };
        for site in 0..network.map.sites.len() {
            network.lay_routes(site, rngs);
            network.lay_edges(site, rngs);
        }
        network
    }

    fn lay_routes(&mut self, site: usize, rngs: &mut Rngs) {
        let pool_size = *pick(&mut rngs.faults, &[1, 1, 2]);
        let pinned = chance(&mut rngs.faults, 30).then(|| geography::name_of(1).to_owned());
        let mut slots: Vec<_> = (0..pool_size).map(RouteSlot::Pooled).collect();
        slots.extend(pinned.clone().map(RouteSlot::Pinned));
        if self.mutant == Mutant::TwoLinksInOneSlot {
            slots.push(RouteSlot::Pooled(0));
        }
        let hosts = self.map.sites[site].hosts.clone();
        let pairs = (hosts.clone()).flat_map(|new| (hosts.start..new).map(move |old| [old, new]));
        for (pair, slot) in pairs.flat_map(|pair| slots.iter().map(move |slot| (pair, slot))) {
            let share = AccountShare {
                slot: slot.clone(),
                pool_size,
                pinned: pinned.iter().cloned().collect(),
            };
            self.lay(Purpose::Route, pair, share, rngs);
        }
    }

    fn lay_edges(&mut self, site: usize, rngs: &mut Rngs) {
        for host in self.map.sites[site].hosts.clone() {
            if let Some(uplink) = self.map.sites[site].uplink {
                let spoke = usize::from(!uplink.hub_dials);
                let mut pair = [self.some_host_of(uplink.hub, rngs); 2];
                pair[spoke] = host;
                let share =
                    AccountShare::single_account(geography::name_of(uplink.account).to_owned());
                self.lay(Purpose::Leaf { site, spoke }, pair, share, rngs);
                continue;
            }
            for other in (0..self.map.tops).filter(|other| *other != site) {
                let pair = [self.some_host_of(other, rngs), host];
                self.lay(Purpose::Gateway, pair, AccountShare::all_accounts(), rngs);
            }
        }
    }

    fn some_host_of(&self, site: usize, rngs: &mut Rngs) -> usize {
        let hosts = self.map.sites[site].hosts.clone();
        *pick(&mut rngs.faults, &hosts.collect::<Vec<_>>())
    }

    fn lay(&mut self, purpose: Purpose, pair: [usize; 2], share: AccountShare, rngs: &mut Rngs) {
        let new_end = |host: usize| {
            let shard = pick(&mut rngs.faults, &self.hosts[host].shards).id();
            let number = ClientNumber(0);
            End {
                host,
                socket: None,
                link: Link { number, shard },
                stalled_until: MonoTime::ZERO,
                tap: Tap::default(),
                narrow: None,
            }
        };
        self.cables.push(Cable {
            purpose,
            ends: pair.map(new_end),
            share,
            is_cut: false,
            greeting: Vec::new(),
        });
        self.connect(self.cables.len() - 1);
    }

    fn setup(&self) -> Setup<'_> {
        let map = &self.map;
        let mutant = self.mutant;
        Setup { map, mutant }
    }

    fn connect(&mut self, index: usize) {
        let cable = &mut self.cables[index];
        cable.is_cut = false;
        cable.greeting = Vec::new();
        let is_leaf = matches!(cable.purpose, Purpose::Leaf { .. });
        for end in &mut cable.ends {
            self.links_made += 1;
            end.link.number = ClientNumber(u64::MAX - self.links_made);
            end.socket = None;
            end.tap = Tap::new(cable.share.pinned_account(), is_leaf);
            end.narrow = end.narrow.as_ref().map(Narrow::again);
        }
        let kinds = match cable.purpose {
            Purpose::Route => [LinkKind::Route; 2],
            Purpose::Gateway => [LinkKind::GatewayIn, LinkKind::GatewayOut],
            Purpose::Leaf { site, .. } => {
                let dialler = cable.ends[1].host;
                let connect = self.setup().connect(dialler, site);
                let end = &mut self.cables[index].ends[0];
                end.socket = Some(self.hosts[end.host].accept_leaf(end.link, &connect));
                return;
            }
        };
        for (side, kind) in kinds.into_iter().enumerate() {
            let Cable { ends, share, .. } = &self.cables[index];
            let link = ends[side].link;
            let other = ends[1 - side].host;
            let info = self.setup().info(link, other, kind, share.clone());
            self.adopt(index, side, info);
        }
    }

    fn adopt(&mut self, index: usize, side: usize, info: LinkInfo) {
        let end = &mut self.cables[index].ends[side];
        let socket = self.hosts[end.host].sockets.len();
        self.hosts[end.host].adopt(socket, info);
        end.socket = Some(socket);
    }

    /// Gives each direction of each link a bandwidth and a delay.
    pub(super) fn narrow_all(&mut self, rngs: &mut Rngs) {
        for end in self.cables.iter_mut().flat_map(|cable| &mut cable.ends) {
            let bytes_per_second = *pick(&mut rngs.faults, &[20_000_000, 200_000_000]);
            let delay = Duration::from_micros(rngs.faults.below(300).into());
            end.narrow = Some(Narrow::new(bytes_per_second, delay));
        }
    }

    fn some_cable(&self, rngs: &mut Rngs) -> usize {
        let count = u32::try_from(self.cables.len()).expect("few cables");
        rngs.faults.below(count) as usize
    }

    /// Breaks a link. Bytes on their way are lost, also from the middle of a line.
    pub(super) fn cut_one(&mut self, rngs: &mut Rngs) {
        let index = self.some_cable(rngs);
        self.cables[index].is_cut = true;
    }

    /// Ends all links for good.
    pub(super) fn close_all(&mut self) {
        for end in self.cables.drain(..).flat_map(|cable| cable.ends) {
            let socket = end.socket.expect("all links are up");
            self.hosts[end.host].sockets[socket].has_ended = true;
        }
    }

    /// Begins a reload with a variant of the accounts. Returns `false` if the last one goes on.
    pub(super) fn reload(&mut self, host: usize, variant: Option<u32>) -> bool {
        if self.hosts[host].is_reloading() {
            return false;
        }
        let settings = Arc::new(self.setup().renewed(host, &self.settings[host].0, variant));
        self.hosts[host].reload(&settings);
        self.settings[host] = (settings, variant.is_some());
        true
    }

    /// Gives the servers, which are at rest, the accounts that the model knows.
    pub(super) fn undo_reloads(&mut self) {
        for host in 0..self.hosts.len() {
            if self.settings[host].1 {
                assert!(self.reload(host, None), "the server is at rest");
            }
        }
    }

    pub(super) fn cut_all(&mut self) {
        self.cables.iter_mut().for_each(|it| it.is_cut = true);
    }

    /// Holds up one direction of a link.
    pub(super) fn stall_one(&mut self, now: MonoTime, rngs: &mut Rngs) {
        let index = self.some_cable(rngs);
        let longest = u32::try_from(125 * self.hosts.len()).expect("few servers");
        let end = &mut self.cables[index].ends[rngs.faults.below(2) as usize];
        end.stalled_until = now.after(Duration::from_micros(rngs.faults.below(longest).into()));
    }

    pub(super) fn carry_on_one(&mut self, now: MonoTime, rngs: &mut Rngs) {
        let index = self.some_cable(rngs);
        self.carry(index, now, rngs);
    }

    pub(super) fn carry_on_all(&mut self, now: MonoTime, rngs: &mut Rngs) {
        (0..self.cables.len()).for_each(|index| self.carry(index, now, rngs));
        for (host, socket) in &self.half_open {
            let socket = &mut self.hosts[*host].sockets[*socket];
            socket.has_ended |= chance(&mut rngs.kernel, 20);
            socket.to_client.clear();
        }
    }

    /// Moves bytes in both directions. The ends of a broken link notice that at different times.
    fn carry(&mut self, index: usize, now: MonoTime, rngs: &mut Rngs) {
        for side in 0..2 {
            let Cable { ends, is_cut, .. } = &mut self.cables[index];
            let from = &mut ends[side];
            let Some(socket) = from.socket.map(|it| &mut self.hosts[from.host].sockets[it]) else {
                continue;
            };
            if *is_cut {
                socket.has_ended |= chance(&mut rngs.kernel, 30);
                socket.to_client.clear();
            } else if now >= from.stalled_until {
                let bytes: Vec<u8> = match (self.mutant, &mut from.narrow) {
                    (Mutant::None, Some(narrow)) => narrow.carry(&mut socket.to_client, now),
                    (Mutant::None, None) => {
                        let count = some_of(socket.to_client.len(), &mut rngs.kernel);
                        let rest = socket.to_client.split_off(count);
                        std::mem::replace(&mut socket.to_client, rest)
                    }
                    (mutant, _) => {
                        (from.tap).meddle(mutant, &std::mem::take(&mut socket.to_client))
                    }
                };
                if !bytes.is_empty() {
                    from.tap.hear(&bytes);
                    self.hand_over(index, 1 - side, bytes);
                }
            }
        }
        if self.cables[index].is_cut && chance(&mut rngs.kernel, 30) {
            self.dial_again(index, rngs);
        }
    }

    fn hand_over(&mut self, index: usize, side: usize, bytes: Vec<u8>) {
        let cable = &mut self.cables[index];
        let from = cable.ends[1 - side].host;
        let to = &cable.ends[side];
        if std::env::var_os("SIM_TRACE").is_some() {
            let text = String::from_utf8_lossy(&bytes).replace("  ", "");
            println!("{from} > {}: {text:?}", to.host);
        }
        if let Some(socket) = to.socket {
            return self.hosts[to.host].sockets[socket].to_server.extend(bytes);
        }
        // The second `INFO` ends the login.
        cable.greeting.extend(bytes);
        let parts: Vec<_> = cable.greeting.splitn(3, |byte| *byte == b'\n').collect();
        if let ([_, answer, rest], Purpose::Leaf { site, .. }) = (&*parts, cable.purpose) {
            let json = answer.strip_prefix(b"INFO ").expect("no refusal");
            let answer: RouteInfo = serde_json::from_slice(json).expect("JSON");
            let link = to.link;
            let rest = rest.to_vec();
            let info = self.setup().dialled(link, from, site, answer);
            self.adopt(index, side, info);
            self.hand_over(index, side, rest);
        }
    }

    /// A leaf node or a gateway does not wait for the other end, and may choose another server.
    fn dial_again(&mut self, index: usize, rngs: &mut Rngs) {
        let Cable { ends, purpose, .. } = &self.cables[index];
        let open_socket = |end: &End| {
            let sockets = &self.hosts[end.host].sockets;
            end.socket.filter(|socket| !sockets[*socket].is_closed())
        };
        let old = ends[0].host;
        let left_open = open_socket(&ends[0]);
        let waits = *purpose == Purpose::Route || ends[1].socket.is_none();
        if open_socket(&ends[1]).is_some() || waits && left_open.is_some() {
            return;
        }
        let new = match purpose {
            Purpose::Route | Purpose::Leaf { spoke: 0, .. } => old,
            _ => self.some_host_of(self.map.site_of(old), rngs),
        };
        if let Some(socket) = left_open {
            self.hosts[old].sockets[socket].may_be_closed = true;
            self.half_open.push((old, socket));
        }
        let is_failover = new != old || left_open.is_some();
        self.failovers += u64::from(is_failover);
        self.cables[index].ends[0].host = new;
        for (side, end) in self.cables[index].ends.iter_mut().enumerate() {
            // A real dial takes so long that all shards have heard of the end of the old link. A
            // server with work has not had that time, so its link begins where the old one ended.
            let host = &self.hosts[end.host];
            if is_failover && side == 0 || !host.has_work() {
                end.link.shard = pick(&mut rngs.moves, &host.shards).id();
            } else if let Some(socket) = end.socket {
                end.link.shard = host.sockets[socket].last_shard;
            }
        }
        self.connect(index);
    }

    pub(super) fn is_quiet(&self) -> bool {
        let is_up = |end: &End| end.socket.is_some() && end.tap.late.is_empty();
        let is_whole = |cable: &Cable| !cable.is_cut && cable.ends.iter().all(is_up);
        let is_closed = |(host, at): &(usize, usize)| self.hosts[*host].sockets[*at].is_closed();
        self.cables.iter().all(is_whole)
            && self.half_open.iter().all(is_closed)
            && self.hosts.iter().all(Host::is_quiet)
    }

    /// Compares with the model what each link has been told, and what its shard knows. `clients` is
    /// by server.
    pub(super) fn check_interest(&mut self, clients: &[Wishes]) -> Checked {
        let map = &self.map;
        let mut hubs = vec![None; self.hosts.len()];
        for Cable { purpose, ends, .. } in &self.cables {
            if let Purpose::Leaf { spoke, .. } = *purpose {
                hubs[ends[spoke].host] = Some(ends[1 - spoke].host);
            }
        }
        let model = Model { map, clients, hubs };
        for (cable, side) in self.cables.iter().flat_map(|it| [(it, 0), (it, 1)]) {
            let from = cable.ends[side].host;
            let to = cable.ends[1 - side].host;
            // The server that is dialled does not learn all that the other one denies.
            let (mut expected, denied) = match (cable.purpose, side) {
                (Purpose::Route, _) => (model.for_routes(from), None),
                (Purpose::Gateway, 0) => (model.for_gateways(map.site_of(from)), None),
                (Purpose::Gateway, _) => (Wishes::default(), None),
                (Purpose::Leaf { spoke, .. }, _) if spoke == side => {
                    let denied = map.uplink_of(from).and_then(|it| it.denied_down);
                    (model.for_hub(from), denied)
                }
                (Purpose::Leaf { .. }, _) => {
                    let denied = map.uplink_of(to).and_then(|it| it.denied_up);
                    (model.for_spoke(to), denied)
                }
            };
            (expected.0).retain(|wish, _| cable.share.contains(geography::name_of(wish.account)));
            let denied = denied.filter(|_| side == 0);
            let told = cable.ends[side].tap.told().without(denied);
            for (one, other, promise, verb) in [
                (&told, &expected, Promise::NothingLeaks, "has"),
                (&expected, &told, Promise::NothingLostSilently, "has not"),
            ] {
                if let Some(wish) = one.0.iter().find(|it| other.0.get(it.0) < Some(it.1)) {
                    return broken(promise, format!("{from} {verb} told {to} of {wish:?}"));
                }
            }
            let known = cable.known_at(1 - side, &mut self.hosts).without(denied);
            let expected = expected.names();
            for (one, other, promise, verb) in [
                (&known, &expected, Promise::NothingLeaks, "believes"),
                (&expected, &known, Promise::NothingLostSilently, "forgets"),
            ] {
                if let Some(wish) = one.0.keys().find(|it| !other.0.contains_key(it)) {
                    return broken(promise, format!("{to} {verb} that {from} has {wish:?}"));
                }
            }
        }
        Ok(())
    }

    /// The patterns that any server believes another one to have.
    pub(super) fn remote_patterns(&mut self) -> Vec<String> {
        let mut patterns = Vec::new();
        for (cable, side) in self.cables.iter().flat_map(|it| [(it, 0), (it, 1)]) {
            // A leaf node hears of the service imports of its account.
            let uplink = self.map.uplink_of(cable.ends[side].host);
            let service = uplink.map(|it| geography::imported_service(it.account));
            let known = cable.known_at(side, &mut self.hosts).0.into_keys();
            let texts = known.map(|wish| wish.pattern);
            patterns.extend(texts.filter(|text| Some(&**text) != service));
        }
        patterns
    }

    /// Looks at each shard, after all clients and links have ended.
    pub(super) fn check_nothing_stays(&self) -> Checked {
        for (number, host) in self.hosts.iter().enumerate() {
            // Each shard of a server with imports may have awaited responses in each account.
            let has_imports = self.map.uplink_of(number).is_none();
            let of_responses = ACCOUNTS * host.shards.len() * usize::from(has_imports);
            for shard in &host.shards {
                let kept = shard.snapshot();
                if (kept.connections, kept.subscriptions) != (0, 0)
                    || kept.patterns > self.own_patterns[number] + of_responses
                {
                    let text = format!("{:?} of {number} keeps {kept:?}", shard.id());
                    return broken(Promise::NothingLeaks, text);
                }
            }
        }
        Ok(())
    }
}

impl Cable {
    /// The subscriptions that the server at one side believes to be behind the link.
    fn known_at(&self, side: usize, hosts: &mut [Host]) -> Wishes {
        let end = &self.ends[side];
        let host = &mut hosts[end.host];
        let shard = host.sockets[end.socket.expect("all links are up")].last_shard;
        let family = match self.purpose {
            Purpose::Route => LinkFamily::Routes,
            Purpose::Gateway => LinkFamily::Gateways,
            Purpose::Leaf { .. } => LinkFamily::Leafs,
        };
        known_on(&mut host.shards[shard.index()], family, end.link.number)
    }
}
