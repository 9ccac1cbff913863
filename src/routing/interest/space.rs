//! An account's subject space: the layers of its patterns, and the audience of a message. *Hot
//! path.*
//!
//! Every account has its own space. The `account` module decides what crosses from one to another.
//! A *link* is a connection to another server.
//!
//! The patterns of a space are divided into layers, one for each kind of recipient:
//!
//! | layer | whose patterns | excluded from |
//! |---|---|---|
//! | [`Layer::clients`] | the account's clients | |
//! | [`Layer::importers`] | clients of accounts that import its streams | [`Audience::SERVED`] |
//! | [`Layer::links`] | routes, and this server's hubs | [`Audience::ROUTED`] |
//! | [`LinkLayer::Gateways`] | other clusters | the above, and [`Audience::RELAYED`] |
//! | [`LinkLayer::Spokes`] | leaf nodes that have this server as hub | [`Audience::CLIENTS`] |
//!
//! A message's [`Audience`] is the set of layers that are searched for its recipients, because not
//! every kind of recipient may receive every message. For example, a message that entered an
//! account through a service import may have come from an account that imports its streams.
//! Importers are therefore not in its audience, and `services` delivers the message to the right
//! importers itself.
//!
//! Whether a link gets a message is decided on the link's shard (`router::relay`). The three link
//! layers avoid forwarding a message to a shard whose links would all reject it.

use trunkline_base::ids::AccountId;

/// The patterns of one kind of recipient in an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layer(u32);

/// The layer of a kind of link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LinkLayer {
    RoutesAndHubs = 0,
    Gateways = 1,
    Spokes = 2,
}

/// The kinds of recipients that may get a message. Each bit excludes one kind, so the usual
/// audience is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Audience(u8);

/// The account that a message is in, and its audience there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scope(u32);

const ACCOUNT_BITS: u32 = AccountId::BITS;
/// The number of bits that a [`Scope`] uses.
pub(super) const SCOPE_BITS: u32 = ACCOUNT_BITS + Audience::BITS;

/// The number of layer kinds.
pub(super) const LAYER_KINDS: usize = 5;
/// The kind of the importers' layer. In an `Audience`, the same value is the bit that excludes
/// importers.
const IMPORTERS: u8 = 1;
/// The kind of the first link layer. In an `Audience`, the same value is the bit that excludes
/// routes, hubs and gateways.
const LINKS: u8 = 2;
// Pseudo layers that only tag announcements between shards. They have no patterns, and are not
// counted in `LAYER_KINDS`.
const PULLS: u8 = 5;
const REPLY_ROUTES: u8 = 6;
const INTEREST_TABLE: u8 = 7;
const MOVED_GROUPS: u8 = 8;
/// An [`Audience`] bit that does not correspond to a layer. It marks a message from another
/// cluster, which has already passed its account's service imports.
const NO_IMPORTS: u8 = 4;

impl LinkLayer {
    pub(super) const ALL: [LinkLayer; 3] = [
        LinkLayer::RoutesAndHubs,
        LinkLayer::Gateways,
        LinkLayer::Spokes,
    ];

    #[inline]
    pub const fn layer(self, account: AccountId) -> Layer {
        Layer(account.0 | (LINKS as u32 + self as u32) << ACCOUNT_BITS)
    }
}

impl Layer {
    pub const fn clients(account: AccountId) -> Layer {
        Layer(account.0)
    }

    pub const fn importers(account: AccountId) -> Layer {
        Layer(account.0 | (IMPORTERS as u32) << ACCOUNT_BITS)
    }

    pub const fn links(account: AccountId) -> Layer {
        LinkLayer::RoutesAndHubs.layer(account)
    }

    /// Tags announcements of the pull requests that an account sent through service imports. The
    /// router stores them itself.
    pub const fn pulls(account: AccountId) -> Layer {
        Layer(account.0 | (PULLS as u32) << ACCOUNT_BITS)
    }

    /// Tags announcements of an account's subjects that have a [`super::ReplyRoute`].
    pub const fn reply_routes(account: AccountId) -> Layer {
        Layer(account.0 | (REPLY_ROUTES as u32) << ACCOUNT_BITS)
    }

    /// Tags announcements of a link's entries in an account's interest table.
    pub const fn interest_table(account: AccountId) -> Layer {
        Layer(account.0 | (INTEREST_TABLE as u32) << ACCOUNT_BITS)
    }

    /// Tags announcements of the queue groups of a link that migrated to another shard.
    pub const fn moved_groups(account: AccountId) -> Layer {
        Layer(account.0 | (MOVED_GROUPS as u32) << ACCOUNT_BITS)
    }

    /// Whether this is a real layer with patterns, rather than a tag for announcements.
    #[inline]
    pub fn has_patterns(self) -> bool {
        self.kind() < LAYER_KINDS
    }

    #[inline]
    pub fn account(self) -> AccountId {
        account_of(self.0)
    }

    /// Less than [`LAYER_KINDS`] for a layer with patterns.
    #[inline]
    pub(super) fn kind(self) -> usize {
        (self.0 >> ACCOUNT_BITS) as usize
    }

    #[inline]
    pub fn is_importers(self) -> bool {
        self.kind() == usize::from(IMPORTERS)
    }

    #[inline]
    pub fn is_links(self) -> bool {
        (usize::from(LINKS)..LAYER_KINDS).contains(&self.kind())
    }

    /// The index of a link layer in [`LinkLayer::ALL`].
    #[inline]
    pub(super) fn link_layer_index(self) -> Option<usize> {
        self.is_links().then(|| self.kind() - usize::from(LINKS))
    }

    /// The encoding used in messages between shards.
    pub fn number(self) -> u32 {
        self.0
    }

    /// The inverse of [`Layer::number`].
    pub fn from_number(number: u32) -> Layer {
        Layer(number)
    }

    /// A per-layer value to mix into a hash.
    pub(super) fn salt(self) -> u64 {
        salt(self.0)
    }
}

impl Audience {
    /// All kinds of recipients.
    pub const ALL: Audience = Audience(0);
    /// For a message that arrived through a service import: the account's clients, on any server.
    pub const SERVED: Audience = Audience(IMPORTERS);
    /// For a message from another server. It travels only one hop, and has already passed its
    /// account's service imports there.
    pub const ROUTED: Audience = Audience(LINKS);
    /// The clients of the account on this server.
    pub const CLIENTS: Audience = Audience(IMPORTERS | LINKS);

    /// For a message from another cluster. It has already passed its account's service imports
    /// there.
    pub const RELAYED: Audience = Audience(NO_IMPORTS);

    const BITS: u32 = 3;

    /// Whether the message came from another server of this system, which has the same accounts.
    pub fn is_from_peer(self) -> bool {
        self == Audience::ROUTED || self == Audience::RELAYED
    }

    /// Whether some links of a layer may get the message.
    #[inline]
    pub(super) fn includes(self, layer: LinkLayer) -> bool {
        match layer {
            LinkLayer::RoutesAndHubs => self.0 & LINKS == 0,
            LinkLayer::Gateways => self.0 & (LINKS | NO_IMPORTS) == 0,
            LinkLayer::Spokes => self != Audience::CLIENTS,
        }
    }

    #[inline]
    pub(super) fn has_importers(self) -> bool {
        self.0 & IMPORTERS == 0
    }

    /// The encoding used in messages between shards.
    #[inline]
    pub fn bits(self) -> u8 {
        self.0
    }

    /// The inverse of [`Audience::bits`].
    #[inline]
    pub fn from_bits(bits: u8) -> Audience {
        Audience(bits)
    }
}

impl Scope {
    #[inline]
    pub const fn new(account: AccountId, audience: Audience) -> Scope {
        Scope(account.0 | (audience.0 as u32) << ACCOUNT_BITS)
    }

    /// For a message that a client of the account publishes.
    #[inline]
    pub const fn published(account: AccountId) -> Scope {
        Scope::new(account, Audience::ALL)
    }

    /// For a request or response that entered the account through a service import.
    pub const fn served(account: AccountId) -> Scope {
        Scope::new(account, Audience::SERVED)
    }

    #[inline]
    pub fn account(self) -> AccountId {
        account_of(self.0)
    }

    #[inline]
    #[expect(
        clippy::cast_possible_truncation,
        reason = "an audience has few bits, and nothing is above it"
    )]
    pub fn audience(self) -> Audience {
        Audience((self.0 >> ACCOUNT_BITS) as u8)
    }

    #[inline]
    pub(super) fn bits(self) -> u64 {
        u64::from(self.0)
    }

    pub(super) fn from_bits(bits: u64) -> Scope {
        let number = bits & ((1 << SCOPE_BITS) - 1);
        Scope(u32::try_from(number).expect("the value was masked to SCOPE_BITS"))
    }

    /// A per-scope value to mix into the upper half of a hash. 0 for the only scope that most
    /// servers use.
    #[inline]
    pub(super) fn salt(self) -> u64 {
        salt(self.0)
    }
}

#[inline]
fn account_of(number: u32) -> AccountId {
    AccountId(number & AccountId::MAX.0)
}

#[inline]
fn salt(number: u32) -> u64 {
    u64::from(number).wrapping_mul(0xd6e8_feb8_6659_fd93)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_places_share_a_number() {
        let accounts = [0, 1, 2, AccountId::MAX.0 - 1, AccountId::MAX.0].map(AccountId);
        let mut scopes: Vec<u64> = Vec::new();
        for account in accounts {
            for scope in [Scope::published(account), Scope::served(account)] {
                assert_eq!(scope.account(), account);
                assert_eq!(Scope::new(account, scope.audience()), scope);
                assert_eq!(Scope::from_bits(scope.bits() | 5 << SCOPE_BITS), scope);
                scopes.push(scope.bits());
            }
            for layer in [Layer::clients(account), Layer::importers(account)] {
                assert_eq!(layer.account(), account);
                assert_eq!(Layer::from_number(layer.number()), layer);
                assert!(layer.kind() < LAYER_KINDS);
            }
            assert!(Scope::published(account).audience().has_importers());
            assert!(!Scope::served(account).audience().has_importers());
            assert!(
                Layer::importers(account).is_importers() && !Layer::clients(account).is_importers()
            );
        }
        let count = scopes.len();
        scopes.sort_unstable();
        scopes.dedup();
        assert_eq!(scopes.len(), count);
    }

    #[test]
    fn messages_of_peers_search_the_layers_of_the_links_that_may_get_them() {
        let layers = |audience: Audience| LinkLayer::ALL.map(|layer| audience.includes(layer));
        assert_eq!(layers(Audience::ALL), [true; 3]);
        assert_eq!(layers(Audience::SERVED), [true; 3]);
        assert_eq!(layers(Audience::ROUTED), [false, false, true]);
        assert_eq!(layers(Audience::RELAYED), [true, false, true]);
        assert_eq!(layers(Audience::CLIENTS), [false; 3]);
    }

    #[test]
    fn expensive_no_two_scopes_have_the_same_upper_half_of_salt() {
        let mut upper: Vec<u64> = (0..1 << SCOPE_BITS)
            .map(|bits| Scope::from_bits(bits).salt() >> 32)
            .collect();
        upper.sort_unstable();
        upper.dedup();
        assert_eq!(upper.len(), 1 << SCOPE_BITS);
        assert_eq!(Scope::published(AccountId::GLOBAL).salt(), 0);
    }
}
