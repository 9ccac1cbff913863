//! The links of this shard to other servers, and the interest that goes over them in both
//! directions. *When a subscription begins or ends.* `forwarding` has their messages.
//!
//! Invariants
//! - New interest of any shard is written to the links before any message that is published later.
//!   So a request never overtakes the subscription for its reply.
//! - Interest that ends on another shard is taken back only after the drain. A connection that
//!   moves ends its subscriptions on one shard and begins them on another, and the two lanes race.
//! - A line of interest is written only if it changes what the other server knows. While a link
//!   gets the list of all subscriptions, a line may come twice.

use super::awaited::Awaited;
use super::directory::Directory;
use super::far_holds::FarHolds;
use super::moving_links::MovingLinks;
use super::preparing::Preparation;
use super::relay::{Edge, Relay};
use super::{LinkTerms, Outboxes, Router, Traffic};
use crate::account::Accounts;
use crate::interest::{Cursor, Entry, LinkInterest, RemoteWish, TooMuch, Wants, led_subject};
use crate::links::{Family, LinkKind, LinkName, Share};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_protocols::protocol::route::marks::NameHash;
use trunkline_protocols::protocol::route::{LINE_BYTES_MAX, writer};

/// Ends of interest that may wait for the end of a drain. Further ones push others out.
const FADING_MAX: usize = 4096;
/// For a weight that the links were told: it differs from any other.
const UNKNOWN: u32 = u32::MAX;
/// The verb, the blanks, the weight and the end of a line of interest.
const INTEREST_FRAME_BYTES: usize = 20;
/// Each server answers these requests to the system account itself.
const LOCAL_ONLY: [&[u8]; 3] = [
    b"$SYS.REQ.FLUSH.*",
    b"$SYS.REQ.USER.*.INFO",
    b"$SYS.DEBUG.SUBSCRIBERS",
];

/// Each nats-server with JetStream subscribes to it, for the election of its meta leader.
pub const FOREIGN_VOTES: &[u8] = b"$NRG.V._meta_";

/// The links of a shard.
#[derive(Debug)]
pub struct Links {
    pub(super) shard: ShardId,
    /// The routes, in the order of their slots.
    all: Vec<OpenLink>,
    /// Leaf nodes and gateways, by slot. There may be very many.
    edges: Vec<Option<Box<OpenLink>>>,
    /// The slots of both.
    pub(super) named: BTreeMap<LinkName, Slot>,
    /// The links of the other shards.
    pub(super) directory: Directory,
    pub(super) preparation: Preparation,
    pub(super) moving: MovingLinks,
    pub(super) relay: Option<Box<Relay>>,
    pub(super) holds: FarHolds,
    pub(super) awaited: Awaited,
    /// Changes of this shard's subscriptions that the links have not been told, and whether none of
    /// these subscriptions is left.
    noted: Vec<(Change, bool)>,
    /// Interest that has ended on another shard, with the weight that the links were told last.
    fading: BTreeMap<Change, u32>,
    /// The links that have got a part of the list of all subscriptions.
    listing: BTreeSet<Slot>,
    /// A list may have told a link something else than `fading` says.
    has_listed: bool,
    /// Since the start. Accounts without any are not here.
    traffic: KeyMap<AccountId, [LinkTraffic; 3]>,
    /// The last one that the log has not had.
    pub oversized: Option<Box<Oversized>>,
}

/// A message that was too large for the other end of a link.
#[derive(Debug)]
pub struct Oversized {
    pub link: ConnectionId,
    pub subject: Box<[u8]>,
    pub size: usize,
    pub payload_max: usize,
}

/// The messages of one account that have passed links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkTraffic {
    pub received: Traffic,
    pub sent: Traffic,
}

impl LinkTraffic {
    pub fn add(&mut self, other: &LinkTraffic) {
        self.received.add(other.received);
        self.sent.add(other.sent);
    }
}

/// A link, as the router sees it.
#[derive(Clone, Debug)]
pub struct OpenLink {
    pub id: ConnectionId,
    pub number: ClientNumber,
    pub kind: LinkKind,
    pub edge: Option<Edge>,
    /// Of the id of a route's server, or of the name of a gateway.
    pub hash: NameHash,
    pub share: Share,
    pub has_headers: bool,
    /// It understands what only Trunklines say.
    pub is_trunkline: bool,
    pub has_traces: bool,
    pub terms: LinkTerms,
    /// Messages for which the link had no room.
    pub dropped: u64,
}

/// Subscriptions of one shard that have begun or ended.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Change {
    account: AccountId,
    pattern: Box<[u8]>,
    queue: Box<[u8]>,
}

impl Links {
    pub(super) fn new(shard: ShardId) -> Links {
        Links {
            shard,
            all: Vec::new(),
            edges: Vec::new(),
            named: BTreeMap::new(),
            directory: Directory::default(),
            preparation: Preparation::new(shard),
            moving: MovingLinks::default(),
            relay: None,
            holds: FarHolds::default(),
            awaited: Awaited::default(),
            noted: Vec::new(),
            fading: BTreeMap::new(),
            listing: BTreeSet::new(),
            has_listed: false,
            traffic: KeyMap::default(),
            oversized: None,
        }
    }

    pub fn get(&self, slot: Slot) -> Option<&OpenLink> {
        match self.edges.get(slot.index()) {
            Some(Some(edge)) => Some(edge),
            _ => self.all.get(self.place_of(slot).ok()?),
        }
    }

    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut OpenLink> {
        match self.place_of(slot) {
            Ok(place) => self.all.get_mut(place),
            Err(_) => self.edges.get_mut(slot.index())?.as_deref_mut(),
        }
    }

    /// The leaf nodes and gateways from a slot on.
    pub fn edges_from(&self, first: Slot) -> impl Iterator<Item = &OpenLink> {
        self.edges
            .iter()
            .skip(first.index())
            .filter_map(Option::as_deref)
    }

    /// The routes.
    pub fn iter(&self) -> impl Iterator<Item = &OpenLink> {
        self.all.iter()
    }

    pub(super) fn add(&mut self, link: OpenLink) {
        let index = link.id.slot.index();
        self.named.insert(link.name(), link.id.slot);
        if let Some(edge) = &link.edge {
            let relay = self.relay.as_mut().expect("a server with edges relays");
            relay.add(&link, edge);
            self.edges
                .resize_with(self.edges.len().max(index + 1), || None);
            self.edges[index] = Some(Box::new(link));
        } else if let Err(place) = self.place_of(link.id.slot) {
            self.all.insert(place, link);
        }
    }

    pub(super) fn remove(&mut self, slot: Slot) -> Option<OpenLink> {
        self.listing.remove(&slot);
        let link = match self.place_of(slot) {
            Ok(place) => self.all.remove(place),
            Err(_) => *self.edges.get_mut(slot.index())?.take()?,
        };
        self.named.remove(&link.name());
        Some(link)
    }

    pub fn traffic_by(&self, account: AccountId, family: Family) -> LinkTraffic {
        self.traffic
            .get(account)
            .map_or_else(LinkTraffic::default, |all| all[family as usize])
    }

    #[inline]
    pub fn traffic_mut(&mut self, account: AccountId, family: Family) -> &mut LinkTraffic {
        &mut self.traffic.get_or_default(account)[family as usize]
    }

    pub(super) fn has_routes(&self) -> bool {
        !self.all.is_empty()
    }

    /// Whether [`Router::take_back_faded`] has something to do.
    pub fn has_fading(&self) -> bool {
        !self.fading.is_empty()
    }

    /// A link is told a weight apart from the others, so it may know something else than `fading`
    /// says.
    pub(super) fn note_listed(&mut self) {
        self.has_listed = true;
    }

    pub(super) fn is_fading(&self, entry: Entry<'_>) -> bool {
        self.fading.contains_key(&Change {
            account: entry.account,
            pattern: entry.pattern.into(),
            queue: entry.queue.into(),
        })
    }

    /// The interest whose end the links have not been told.
    pub(super) fn fading(&self) -> impl Iterator<Item = Entry<'_>> {
        self.fading.keys().map(Change::entry)
    }

    /// Notes what this shard announces to the other shards.
    #[inline]
    pub(super) fn note(&mut self, wants: &Wants<'_>) {
        // That there are many plain subscriptions concerns the shards only.
        if self.are_concerned_by(wants) && (wants.weight <= 1 || !wants.queue.is_empty()) {
            self.noted.push((Change::of(wants), wants.weight == 0));
        }
    }

    /// What the links were told of interest whose end waits. It waits no longer.
    fn take_fading(&mut self, change: &Change) -> Option<u32> {
        if self.fading.is_empty() {
            self.has_listed = !self.listing.is_empty();
        }
        let told = self.fading.remove(change)?;
        Some(if self.has_listed { UNKNOWN } else { told })
    }

    #[inline]
    fn are_concerned_by(&self, wants: &Wants<'_>) -> bool {
        (!self.all.is_empty() || self.keeps_books()) && !wants.layer.is_links()
    }

    fn place_of(&self, slot: Slot) -> Result<usize, usize> {
        self.all.binary_search_by_key(&slot, |link| link.id.slot)
    }
}

impl Router {
    /// Whether a link of any shard leads to a nats-server with JetStream.
    pub fn foreign_jetstream(&self) -> bool {
        let system = self.interest.accounts().system();
        self.interest.is_linked(system, FOREIGN_VOTES)
    }

    /// Appends something other than a message.
    pub fn write_to_link(&mut self, slot: Slot, line: &[u8]) {
        if let Some(link) = self.links.get(slot) {
            link.write(&mut self.outboxes, |into| into.extend_from_slice(line));
        }
    }

    /// Notes what a link wants, and announces it to the other shards. Returns whether the link had
    /// wanted it before.
    ///
    /// # Errors
    /// If the pattern or the group is one too many.
    pub fn set_link_interest(
        &mut self,
        wanted: &mut LinkInterest,
        wish: &RemoteWish<'_>,
        weight: u32,
    ) -> Result<bool, TooMuch> {
        let Router {
            interest, lanes, ..
        } = self;
        wanted.set(interest, wish, weight, &mut |wants| lanes.announce(wants))
    }

    /// Ends what a link has wanted, as far as the budget allows. Returns whether all has ended.
    pub fn end_some_link_interest(&mut self, wanted: &mut LinkInterest) -> bool {
        let Router {
            interest, lanes, ..
        } = self;
        while wanted.end_one(interest, &mut |wants| lanes.announce(wants))
            && !interest.budget.is_spent()
        {}
        wanted.is_empty()
    }

    /// Tells a link of the next pattern of this server, unless `is_skipped`. Takes it back if only
    /// the permissions `before` have imported it. Returns `false` at the end.
    pub fn tell_link_next(
        &mut self,
        slot: Slot,
        cursor: &mut Cursor,
        before: Option<&LinkTerms>,
        mut is_skipped: impl FnMut(Entry<'_>) -> bool,
    ) -> bool {
        let Router {
            interest,
            links,
            outboxes,
            ..
        } = self;
        let Some(link) = links.get(slot) else {
            return false;
        };
        let mut steps = price::OPERATION;
        let has_more = interest.walk_ledger(cursor, |entry, weight| {
            steps += price::LOOK_UP + entry.pattern.len() / price::COPIED;
            if link.terms.imports(entry.account, entry.pattern) {
                if !is_skipped(entry) {
                    link.tell(entry, b"", weight, interest.accounts(), outboxes);
                }
            } else if before.is_some_and(|before| before.imports(entry.account, entry.pattern)) {
                link.tell(entry, b"", 0, interest.accounts(), outboxes);
            }
        });
        interest.budget.charge(steps);
        links.has_listed = true;
        match has_more {
            true => links.listing.insert(slot),
            false => links.listing.remove(&slot),
        };
        has_more
    }

    /// Takes back some interest that has ended on another shard.
    pub fn take_back_faded(&mut self) {
        if let Some((change, _)) = self.links.fading.pop_first() {
            self.links.moving.note_of_clients(change.entry());
            let weight = self.weight_on_links(change.entry());
            self.tell_links(change.entry(), weight);
        }
    }

    /// Tells the links of the changes that [`Links::note`] has noted.
    #[inline]
    pub(super) fn tell_links_noted(&mut self) {
        while let Some((change, has_ended)) = self.links.noted.pop() {
            self.tell_links_own(&change, has_ended);
        }
    }

    #[inline(never)]
    fn tell_links_own(&mut self, change: &Change, has_ended: bool) {
        let entry = change.entry();
        self.links.moving.note_of_clients(entry);
        let holders = self.interest.ledger_weight(entry);
        self.charge(price::SUBSCRIPTION);
        let weight = on_link(entry, holders);
        let is_news = match self.links.take_fading(change) {
            Some(told) => told != weight,
            // Of plain subscriptions, only the first and the last one are news.
            None => !entry.queue.is_empty() || holders == u32::from(!has_ended),
        };
        if is_news {
            self.tell_links(entry, weight);
        }
    }

    /// The weight of the server, before it notes an announcement of another shard. `None` if that
    /// concerns no link.
    #[inline]
    pub(super) fn weight_before(&mut self, wants: &Wants<'_>) -> Option<u32> {
        let entry = Entry {
            account: wants.layer.account(),
            pattern: wants.pattern,
            queue: wants.queue,
        };
        let is_concerned = self.links.are_concerned_by(wants);
        is_concerned.then(|| self.weight_on_links(entry))
    }

    /// Tells the links what another shard has announced. `before` is [`Router::weight_before`].
    #[inline(never)]
    pub(super) fn tell_links_of_peer(&mut self, wants: &Wants<'_>, before: u32) {
        let change = Change::of(wants);
        self.links.moving.note_of_clients(change.entry());
        let weight = self.weight_on_links(change.entry());
        let told = self.links.take_fading(&change).unwrap_or(before);
        if told == weight {
            return;
        }
        if wants.weight > 0 {
            return self.tell_links(change.entry(), weight);
        }
        if self.links.fading.len() >= FADING_MAX {
            self.take_back_faded();
        }
        self.links.fading.insert(change, told);
    }

    #[inline(never)]
    pub(super) fn weight_on_links(&mut self, entry: Entry<'_>) -> u32 {
        self.charge(price::SUBSCRIPTION / 2);
        on_link(entry, self.interest.ledger_weight(entry))
    }

    /// Writes one line of interest to each link that has the account.
    pub(super) fn tell_links(&mut self, entry: Entry<'_>, weight: u32) {
        let Router {
            interest,
            links,
            outboxes,
            ..
        } = self;
        for link in links
            .iter()
            .filter(|link| link.terms.imports(entry.account, entry.pattern))
        {
            link.tell(entry, b"", weight, interest.accounts(), outboxes);
        }
        let each = price::OPERATION + entry.pattern.len() / price::COPIED;
        interest.budget.charge(each * links.all.len());
        if self.links.keeps_books() {
            self.relay_of_clients(entry, weight);
        }
    }
}

impl OpenLink {
    /// The account as the lines of this link name it.
    #[inline]
    pub(super) fn name_of<'a>(&self, account: AccountId, accounts: &'a Accounts) -> &'a [u8] {
        match self.share.pinned_account() {
            Some(_) => b"",
            None => accounts.name(account).as_bytes(),
        }
    }

    /// Lets `act` use the outbox of the link, with the limit of links.
    #[inline]
    pub(super) fn fill<T>(
        &self,
        outboxes: &mut Outboxes,
        act: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        outboxes.with_limit(self.terms.pending_max * 2, act)
    }

    /// The same for messages, which the link may get while it moves.
    #[inline]
    pub(super) fn deliver<T>(
        &self,
        outboxes: &mut Outboxes,
        act: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        self.fill(outboxes, |outboxes| outboxes.past_gate(self.id.slot, act))
    }

    pub(super) fn write(&self, outboxes: &mut Outboxes, say: impl FnOnce(&mut Vec<u8>)) {
        self.fill(outboxes, |outboxes| outboxes.write(self.id.slot, say));
    }

    /// Writes a line of interest, if it belongs on this link. `origin` is that of a leaf node, for
    /// a route.
    pub(super) fn tell(
        &self,
        entry: Entry<'_>,
        origin: &[u8],
        weight: u32,
        accounts: &Accounts,
        outboxes: &mut Outboxes,
    ) {
        let Entry {
            account,
            pattern,
            queue,
        } = entry;
        let name = self.name_of(account, accounts);
        // The other server would close the link for a longer line.
        let fits = origin.len() + name.len() + pattern.len() + queue.len() + INTEREST_FRAME_BYTES
            <= LINE_BYTES_MAX;
        let is_local = account == accounts.system() && LOCAL_ONLY.contains(&pattern);
        let takes_badges = self.kind == LinkKind::Route && self.is_trunkline;
        if fits
            && writer::are_words([name, pattern, queue])
            && !is_local
            && (takes_badges || led_subject(pattern, queue).is_none())
            && self.share.has(accounts.name(account))
        {
            self.write(outboxes, |into| {
                match self.kind.is_leaf() || !origin.is_empty() {
                    true => {
                        writer::write_leaf_interest([origin, name], pattern, queue, weight, into)
                    }
                    false => writer::write_interest(name, pattern, queue, weight, into),
                }
            });
        }
    }
}

impl Change {
    fn of(wants: &Wants<'_>) -> Change {
        Change {
            account: wants.layer.account(),
            pattern: wants.pattern.into(),
            queue: wants.queue.into(),
        }
    }

    fn entry(&self) -> Entry<'_> {
        Entry {
            account: self.account,
            pattern: &self.pattern,
            queue: &self.queue,
        }
    }
}

/// An [`Interest::ledger_weight`] as links are told it: any number of plain subscriptions is 1.
///
/// [`Interest::ledger_weight`]: crate::interest::Interest::ledger_weight
fn on_link(entry: Entry<'_>, weight: u32) -> u32 {
    match entry.queue {
        b"" => weight.min(1),
        _ => weight,
    }
}
