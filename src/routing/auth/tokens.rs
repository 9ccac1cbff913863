//! JWT authentication in operator mode.
//!
//! The order of the checks and their texts follow nats-server
//! (`processClientOrLeafAuthentication`). None of the texts is sent to the client.

use super::callout::{Delegation, without_requests};
use super::directory::{Claim, DELEGATED, Refusal, Verdict};
use super::identity::{Identity, Name, PermissionSource, TokenUser};
use super::login_failure::{LoginFailure, account_errors};
use super::permissions::Permissions;
use super::reload_verdict::{Eviction, ReloadVerdict};
use super::signature::verify_user;
use rpds::HashTrieMapSync;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::covers;
use trunkline_configuration::claims::authorization::Grant;
use trunkline_configuration::claims::{
    AccountNames, Rights, Signed, Token, User, expand, is_from, time_left,
};
use trunkline_configuration::model::{
    self, ConnectionType, Grants, Resolver, Trust, TrustedAccount,
};

/// The accounts whose users may log in. Cloning is cheap, because clones share the accounts.
#[derive(Clone, Debug)]
pub(super) struct TokenRules {
    trust: Arc<Trust>,
    /// The loaded accounts, by public nkey.
    accounts: HashTrieMapSync<String, (KnownAccount, Arc<TrustedAccount>)>,
}

/// The account settings that apply to its users.
#[derive(Debug)]
pub(super) struct KnownAccount {
    id: AccountId,
    /// The permissions of users that have none of their own.
    defaults: Option<Arc<Permissions>>,
    /// Whether an auth callout service listens in this account.
    has_callout: bool,
}

impl KnownAccount {
    /// Reuses the compiled permissions of `old` if they are unchanged.
    pub(super) fn new(
        id: AccountId,
        defaults: Option<&model::Permissions>,
        has_callout: bool,
        old: Option<&KnownAccount>,
    ) -> KnownAccount {
        let mut known = KnownAccount {
            id,
            defaults: None,
            has_callout,
        };
        let old = old.and_then(|old| old.defaults.as_ref());
        known.defaults = known.compile(defaults.cloned(), old);
        known
    }

    /// Builds the identity of a new user. `user_permissions` overrides the account's defaults.
    pub(super) fn identity(&self, user: TokenUser, own: Option<model::Permissions>) -> Identity {
        self.identity_like(user, own, None)
    }

    /// Rebuilds the identity of a connected user after the account has changed.
    pub(super) fn renewed(&self, before: &Identity, user: TokenUser) -> Identity {
        let old = before.permissions.as_ref();
        let own = old.filter(|_| user.permission_source != PermissionSource::Account);
        self.identity_like(user, own.map(|own| own.written().clone()), old)
    }

    fn identity_like(
        &self,
        user: TokenUser,
        own: Option<model::Permissions>,
        old: Option<&Arc<Permissions>>,
    ) -> Identity {
        Identity {
            account: self.id,
            permissions: match own {
                Some(_) => self.compile(own, old),
                None => self.defaults.clone(),
            },
            name: Some(Name::Token(Arc::new(user))),
        }
    }

    fn compile(
        &self,
        written: Option<model::Permissions>,
        old: Option<&Arc<Permissions>>,
    ) -> Option<Arc<Permissions>> {
        let written = if self.has_callout {
            without_requests(written)
        } else {
            written?
        };
        let same = old.filter(|old| *old.written() == written);
        Some(same.map_or_else(|| Arc::new(Permissions::of(written)), Arc::clone))
    }
}

impl TokenRules {
    /// Creates the rules, and carries over the loaded accounts of `old`.
    pub(super) fn new(trust: &Arc<Trust>, old: Option<&TokenRules>) -> TokenRules {
        TokenRules {
            trust: Arc::clone(trust),
            accounts: old.map_or_else(HashTrieMapSync::new_sync, |old| old.accounts.clone()),
        }
    }

    /// Adds, replaces or removes an account.
    pub(super) fn set(&mut self, id: AccountId, account: &model::Account) {
        let Some(token) = &account.token else {
            self.accounts.remove_mut(&account.name);
            return;
        };
        let has_callout = !token.claims.claims.authorization.auth_users.is_empty();
        let old = self.accounts.get(&account.name).map(|(old, _)| old);
        let known = KnownAccount::new(id, account.default_permissions.as_ref(), has_callout, old);
        self.accounts
            .insert_mut(account.name.clone(), (known, Arc::clone(token)));
    }

    /// Authenticates the client's token.
    ///
    /// # Errors
    /// If the login is rejected.
    pub(super) fn examine(&self, claim: &Claim<'_>, is_proxied: bool) -> Result<Verdict, Refusal> {
        let refused = |why: String| Err(Refusal::Token(LoginFailure::InvalidToken, why));
        let sent = Token::user(claim.connect.jwt.expose()).ok();
        let sentinel = self
            .trust
            .default_sentinel
            .as_deref()
            .filter(|_| sent.is_none());
        let Some(user) = sent.as_ref().or_else(|| sentinel.map(|one| &one.user)) else {
            return Err(Refusal::Credentials("Authentication requires a user JWT"));
        };
        if user.claims.rights.proxy_required && !is_proxied {
            return Err(Refusal::ProxyRequired);
        }
        let issues = user.issues(seconds(claim.now));
        if issues.are_blocking() {
            let fault = if user.base.has_expired(seconds(claim.now)) {
                LoginFailure::ExpiredToken
            } else {
                LoginFailure::InvalidToken
            };
            let why = format!("User JWT no longer valid: {issues}");
            return Err(Refusal::Token(fault, why));
        }
        let (known, account) = self.account(user.account(), claim.now)?;
        let (rights, source) = rights(user, account)?;
        if rights.bearer_token && account.claims.claims.limits.disallow_bearer {
            return refused("Account does not allow bearer tokens".to_owned());
        }
        if !rights.bearer_token {
            verify_user(&user.base.subject, claim.nonce, &claim.connect.signature)
                .map_err(Refusal::Credentials)?;
        }
        check_revocation(user, account)?;
        let (mut shown, own) = admit(user, &rights, source, claim, is_proxied)?;
        shown.account_ends_at = end_of(account);
        let authorization = &account.claims.claims.authorization;
        if !known.has_callout || authorization.auth_users.contains(&user.base.subject) {
            return Ok(Verdict::Granted(known.identity(shown, own)));
        }
        Ok(Verdict::Delegated(Box::new(Delegation {
            account: known.id,
            issuer: account.key().to_owned(),
            xkey: Some(authorization.xkey.clone()).filter(|xkey| !xkey.is_empty()),
            shown: Some(Arc::new(shown)),
            default_user: None,
            sentinel: sentinel.map(|one| one.token.clone()),
            is_proxied,
        })))
    }

    /// Validates the user that a callout service returned for a client. The user's own account must
    /// have signed the user's token, so a service cannot place clients in accounts whose keys it
    /// does not hold.
    pub(super) fn accept(
        &self,
        grant: &Grant,
        delegation: &Delegation,
        claim: &Claim<'_>,
    ) -> Result<Identity, Refusal> {
        let (_, service) = self.account(&delegation.issuer, claim.now)?;
        let is_known = (grant.signer == service.key() || service.knows(&grant.signer))
            && (grant.signer_account.is_empty() || grant.signer_account == service.key());
        if !is_known && !grant.is_encrypted {
            return Err(Refusal::Token(
                LoginFailure::CalloutInvalid,
                "Auth callout signing key is unknown".to_owned(),
            ));
        }
        let user = &grant.user;
        let key = grant.user.account();
        let mut allowed = service.claims.claims.authorization.allowed_accounts.iter();
        if key != service.key() && !allowed.any(|allowed| allowed == key || allowed == "*") {
            let why =
                format!("Account {key:?} not permitted as valid account option for auth callout");
            return Err(Refusal::Token(LoginFailure::CalloutInvalid, why));
        }
        let (known, account) = self.account(key, claim.now)?;
        let (rights, source) = rights(user, account)?;
        check_revocation(user, account)?;
        let (mut shown, own) = admit(user, &rights, source, claim, delegation.is_proxied)?;
        shown.account_ends_at = end_of(account);
        let shown = shown.delegated(delegation.shown_user(claim.connect));
        Ok(known.identity(shown, own))
    }

    /// The identity that a user would get, assuming a valid signature and an allowed time and
    /// address.
    pub(super) fn identity_of(
        &self,
        user: &Signed<User>,
        now: Duration,
    ) -> Result<Identity, Refusal> {
        let (known, account) = self.account(user.account(), now)?;
        let (rights, source) = rights(user, account)?;
        check_revocation(user, account)?;
        if known.has_callout
            && !account
                .claims
                .claims
                .authorization
                .auth_users
                .contains(&user.base.subject)
        {
            return Err(DELEGATED);
        }
        let (shown, own) = describe(user, &rights, source, Duration::MAX)?;
        Ok(known.identity(shown, own))
    }

    /// Looks up an account whose token is valid at `now`.
    fn account(
        &self,
        key: &str,
        now: Duration,
    ) -> Result<&(KnownAccount, Arc<TrustedAccount>), Refusal> {
        if !self.allows(key) {
            return Err(Refusal::Token(
                LoginFailure::Restricted,
                format!("Account {key} not listed as operator pinned account"),
            ));
        }
        let why = match self.accounts.get(key) {
            None if self.trust.preloads.contains_key(key) => "account validation failed",
            None => "account missing",
            Some((_, account)) if account.claims.base.has_expired(seconds(now)) => {
                account_errors::EXPIRED
            }
            Some((_, account)) if account.claims.base.not_before > seconds(now) => {
                "account validation failed"
            }
            Some(account) => return Ok(account),
        };
        // Only an external resolver can fetch a valid token for the account.
        let key = (self.trust.resolver != Resolver::Memory).then(|| key.to_owned());
        Err(Refusal::NoAccount {
            key,
            why: why.to_owned(),
        })
    }

    fn allows(&self, key: &str) -> bool {
        self.trust
            .pinned_accounts
            .as_ref()
            .is_none_or(|pinned| pinned.contains(key))
    }

    /// The accounts whose users are affected by a reload: either none (an empty set) or all
    /// (`None`).
    pub(super) fn accounts_changed_since(
        &self,
        before: &TokenRules,
    ) -> Option<BTreeSet<AccountId>> {
        (before.trust.pinned_accounts == self.trust.pinned_accounts).then(BTreeSet::new)
    }

    /// Re-evaluates a connected client's token, in the order of nats-server's
    /// `updateAccountClaimsWithRefresh`.
    pub(super) fn verdict(
        &self,
        before: &TokenRules,
        identity: &Identity,
        user: &TokenUser,
    ) -> ReloadVerdict {
        let key: &str = &user.account;
        let Some((known, account)) = self.accounts.get(key).filter(|_| self.allows(key)) else {
            return ReloadVerdict::Evicted(Eviction::AccountGone);
        };
        let was = before.accounts.get(key).map(|(_, was)| was);
        if was.is_some_and(|was| Arc::ptr_eq(was, account)) {
            return ReloadVerdict::Same;
        }
        if user.is_bearer && account.claims.claims.limits.disallow_bearer {
            return ReloadVerdict::Evicted(Eviction::BearerForbidden);
        }
        if account.claims.has_revoked(&user.key, user.issued_at) {
            return ReloadVerdict::Evicted(Eviction::Revoked);
        }
        let signer = user.signer.as_deref().unwrap_or(key);
        let scope = signing_keys(account).get(signer);
        let has_same_scope = was.is_none_or(|was| signing_keys(was).get(signer) == scope);
        if !account.knows(signer) || !has_same_scope {
            return ReloadVerdict::Evicted(Eviction::SignerGone);
        }
        let user = TokenUser {
            account_ends_at: end_of(account),
            ..user.clone()
        };
        ReloadVerdict::Changed(known.renewed(identity, user))
    }
}

/// Checks the user's connection type, source address and time restrictions. Returns the user and
/// its own permissions.
pub(super) fn admit(
    user: &Signed<User>,
    rights: &Rights,
    source: PermissionSource,
    claim: &Claim<'_>,
    is_proxied: bool,
) -> Result<(TokenUser, Option<model::Permissions>), Refusal> {
    if rights.proxy_required && !is_proxied {
        return Err(Refusal::ProxyRequired);
    }
    check_connection_type(&rights.allowed_connection_types, claim.connection_type)?;
    if !is_from(&rights.sources, claim.address) {
        let address = claim
            .address
            .map(|address| address.to_canonical().to_string());
        return Err(Refusal::Forbidden(
            LoginFailure::Restricted,
            format!("Bad src Ip {}", address.unwrap_or_default()),
        ));
    }
    let Some(left) = time_left(&rights.times, &rights.times_location, claim.now) else {
        return Err(Refusal::Forbidden(
            LoginFailure::Restricted,
            "Outside connect times".to_owned(),
        ));
    };
    describe(user, rights, source, claim.now.saturating_add(left))
}

/// Adds the grants in the user's tags, if any, to its permissions.
fn with_grants(
    own: Option<model::Permissions>,
    user: &Signed<User>,
    source: &PermissionSource,
) -> Result<Option<model::Permissions>, Refusal> {
    let refused = |why: String| {
        Refusal::Forbidden(
            LoginFailure::InvalidToken,
            format!("User JWT has invalid grants: {why}"),
        )
    };
    let Some(grants) = Grants::of_tags(&user.claims.tags).map_err(refused)? else {
        return Ok(own);
    };
    let own = own.unwrap_or_default();
    // The holder of a scoped signing key chooses the user's tags. The grants in those tags must not
    // give more than the key's role allows.
    let has_api = |entry: &String| covers(entry.as_bytes(), b"$JS.API.>");
    let allows_api = (own.publish.allow.as_ref()).is_none_or(|all| all.iter().any(has_api));
    if matches!(source, PermissionSource::Role(_)) && !allows_api {
        return Err(refused(
            "the role of its signing key must allow $JS.API.>".to_owned(),
        ));
    }
    let name = match &*user.base.name {
        "" => &user.base.subject,
        name => name,
    };
    own.with_grants(grants)
        .of_user(name)
        .map(Some)
        .map_err(refused)
}

fn describe(
    user: &Signed<User>,
    rights: &Rights,
    source: PermissionSource,
    ends_at: Duration,
) -> Result<(TokenUser, Option<model::Permissions>), Refusal> {
    let own = with_grants(model::Permissions::of_rights(rights), user, &source)?;
    let signer = &user.base.issuer;
    let user = TokenUser {
        key: user.base.subject.as_str().into(),
        name: user.base.name.as_str().into(),
        given_name: Box::default(),
        tags: user.claims.tags.clone(),
        account: user.account().into(),
        signer: (signer != user.account()).then(|| signer.as_str().into()),
        issued_at: user.base.issued_at,
        is_bearer: rights.bearer_token,
        has_connection_types: !rights.allowed_connection_types.is_empty(),
        is_delegated: false,
        permission_source: match own {
            Some(_) => source,
            None => PermissionSource::Account,
        },
        subscriptions_max: limit(rights.subs),
        payload_max: limit(rights.payload),
        ends_at: match user.base.expires {
            0 => ends_at,
            expires => ends_at.min(time_of(expires)),
        },
        account_ends_at: Duration::MAX,
    };
    Ok((user, own))
}

fn check_revocation(user: &Signed<User>, account: &TrustedAccount) -> Result<(), Refusal> {
    if account
        .claims
        .has_revoked(&user.base.subject, user.base.issued_at)
    {
        Err(Refusal::Token(
            LoginFailure::RevokedToken,
            "User authentication revoked".to_owned(),
        ))
    } else {
        Ok(())
    }
}

fn signing_keys(
    account: &TrustedAccount,
) -> &BTreeMap<String, Option<trunkline_configuration::claims::Scope>> {
    &account.claims.claims.signing_keys
}

/// The user's rights, taken from its own token or from the scoped signing key that signed it.
fn rights(
    user: &Signed<User>,
    account: &TrustedAccount,
) -> Result<(Rights, PermissionSource), Refusal> {
    let issuer = &user.base.issuer;
    if !account.knows(issuer) {
        let why = "User JWT issuer is not known".to_owned();
        return Err(Refusal::Token(LoginFailure::InvalidToken, why));
    }
    let is_own = *issuer == account.claims.base.subject;
    let scope = signing_keys(account).get(issuer).filter(|_| !is_own);
    let Some(Some(scope)) = scope else {
        return Ok((user.claims.rights.clone(), PermissionSource::Token));
    };
    if user.claims.rights != Rights::default() {
        let why = "User JWT is not valid: scoped users require no permissions or limits set";
        return Err(Refusal::Token(LoginFailure::InvalidToken, why.to_owned()));
    }
    let names = AccountNames {
        name: &account.claims.base.name,
        tags: &account.claims.claims.tags,
    };
    expand(&scope.template, user, names)
        .map(|rights| (rights, PermissionSource::Role(scope.role.as_str().into())))
        .map_err(|why| {
            Refusal::Token(
                LoginFailure::InvalidToken,
                format!("User JWT generated invalid permissions: {why}"),
            )
        })
}

/// Checks `allowed_connection_types`. Unknown types are ignored, but a user with only unknown types
/// is rejected.
fn check_connection_type(allowed: &[String], used: ConnectionType) -> Result<(), Refusal> {
    if allowed.is_empty() {
        return Ok(());
    }
    let known = allowed
        .iter()
        .filter_map(|name| ConnectionType::named(name));
    let known: Vec<ConnectionType> = known.collect();
    match known.contains(&used) {
        true => Ok(()),
        false if known.is_empty() => {
            let why = format!("invalid connection types {allowed:?}");
            Err(Refusal::Token(LoginFailure::InvalidToken, why))
        }
        false => Err(Refusal::Token(
            LoginFailure::Restricted,
            "Connection type not allowed".to_owned(),
        )),
    }
}

/// When the account's token expires, as time since the Unix epoch.
fn end_of(account: &TrustedAccount) -> Duration {
    match account.claims.base.expires {
        0 => Duration::MAX,
        expires => time_of(expires),
    }
}

fn time_of(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

fn seconds(since_epoch: Duration) -> i64 {
    i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX)
}

/// Converts a limit from a token's claims. -1 means unlimited, and yields `None`.
fn limit(claimed: i64) -> Option<usize> {
    (claimed != -1).then(|| usize::try_from(claimed).unwrap_or(0))
}
