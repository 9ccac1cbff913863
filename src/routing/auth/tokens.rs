//! JWT authentication in operator mode.
//!
//! The order of the checks and their texts follow nats-server
//! (`processClientOrLeafAuthentication`). None of the texts is sent to the client.
//!
//! A JWT is valid from `nbf` to `exp`. A client is disconnected when its own or its account's JWT
//! expires. Lowering an account's `conn` limit disconnects its newest clients.

use super::callout::{Delegation, with_logins_hidden, with_requests_denied};
use super::directory::{LoginAttempt, Verdict};
use super::identity::{Identity, PermissionSource, TokenUser, UserName};
use super::login_failure::{LoginFailure, account_errors};
use super::permissions::Permissions;
use super::rejection::{DELEGATED, Rejection};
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
    AccountNames, Rights, Scope, Signed, Token, User, expand, is_allowed_source, time_left,
};
use trunkline_configuration::model::{
    self, ConnectionType, Grants, Resolver, Trust, TrustedAccount,
};

/// The accounts whose users may log in. Cloning is cheap, because clones share the accounts.
#[derive(Clone, Debug)]
pub(super) struct TokenRules {
    trust: Arc<Trust>,
    /// The loaded accounts, by public nkey.
    accounts: HashTrieMapSync<String, LoadedAccount>,
}

#[derive(Debug)]
struct LoadedAccount {
    settings: KnownAccount,
    token: Arc<TrustedAccount>,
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
        let mut known_account = KnownAccount {
            id,
            defaults: None,
            has_callout,
        };
        let old = old.and_then(|old| old.defaults.as_ref());
        known_account.defaults = known_account.compile(defaults.cloned(), old);
        known_account
    }

    /// Builds the identity of a new user. `user_permissions` overrides the account's defaults.
    pub(super) fn identity(
        &self,
        user: TokenUser,
        user_permissions: Option<model::Permissions>,
    ) -> Identity {
        self.build_identity(user, user_permissions, None)
    }

    /// Rebuilds the identity of a connected user after the account has changed.
    pub(super) fn refresh_identity(&self, previous: &Identity, user: TokenUser) -> Identity {
        let old = previous.permissions.as_ref();
        let mut user_permissions = None;
        if user.permission_source != PermissionSource::Account {
            user_permissions = old.map(|old| old.definition().clone());
        }
        self.build_identity(user, user_permissions, old)
    }

    fn build_identity(
        &self,
        user: TokenUser,
        mut user_permissions: Option<model::Permissions>,
        old: Option<&Arc<Permissions>>,
    ) -> Identity {
        if self.has_callout && user.is_delegated {
            let defaults = self.defaults.as_deref().map(Permissions::definition);
            let permissions = user_permissions.or_else(|| defaults.cloned());
            user_permissions = Some(with_logins_hidden(permissions));
        }

        Identity {
            account: self.id,
            permissions: match user_permissions {
                Some(_) => self.compile(user_permissions, old),
                None => self.defaults.clone(),
            },
            name: Some(UserName::Token(Arc::new(user))),
        }
    }

    /// Compiles `definition`, or reuses `old` if that is the same. In the account of a callout
    /// service, it also denies publishing callout requests.
    fn compile(
        &self,
        definition: Option<model::Permissions>,
        old: Option<&Arc<Permissions>>,
    ) -> Option<Arc<Permissions>> {
        let definition = if self.has_callout {
            with_requests_denied(definition)
        } else {
            definition?
        };
        match old {
            Some(old) if *old.definition() == definition => Some(Arc::clone(old)),
            _ => Some(Arc::new(Permissions::from_model(definition))),
        }
    }
}

impl LoadedAccount {
    /// Whether the account's callout service decides about this user.
    fn delegates(&self, user: &Signed<User>) -> bool {
        let auth_users = &self.token.claims.claims.authorization.auth_users;
        self.settings.has_callout && !auth_users.contains(&user.base.subject)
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
    pub(super) fn set_account(&mut self, id: AccountId, account: &model::Account) {
        let Some(token) = &account.token else {
            self.accounts.remove_mut(&account.name);
            return;
        };

        let has_callout = !token.claims.claims.authorization.auth_users.is_empty();
        let old = self.accounts.get(&account.name).map(|old| &old.settings);
        let loaded = LoadedAccount {
            settings: KnownAccount::new(id, account.default_permissions.as_ref(), has_callout, old),
            token: Arc::clone(token),
        };
        self.accounts.insert_mut(account.name.clone(), loaded);
    }

    /// Authenticates the client's token.
    ///
    /// # Errors
    /// If the login is rejected.
    pub(super) fn authenticate(
        &self,
        attempt: &LoginAttempt<'_>,
        is_proxied: bool,
    ) -> Result<Verdict, Rejection> {
        // A client without a parsable token gets that of the `default_sentinel`.
        let presented = Token::user(attempt.connect.jwt.expose()).ok();
        let (user, sentinel) = match (&presented, &self.trust.default_sentinel) {
            (Some(user), _) => (user, None),
            (None, Some(sentinel)) => (&sentinel.user, Some(&sentinel.token)),
            (None, None) => {
                return Err(Rejection::Credentials("Authentication requires a user JWT"));
            }
        };
        if user.claims.rights.proxy_required && !is_proxied {
            return Err(Rejection::ProxyRequired);
        }
        check_validity(user, attempt.now)?;

        // The account must vouch for the user, and the client must prove that it has the key.
        let account = self.account(user.account(), attempt.now)?;
        let claims = &account.token.claims.claims;
        let (rights, source) = rights(user, &account.token)?;
        if !rights.bearer_token {
            let signature = &attempt.connect.signature;
            verify_user(&user.base.subject, attempt.nonce, signature)
                .map_err(Rejection::Credentials)?;
        } else if claims.limits.disallow_bearer {
            return Err(Rejection::invalid_token(
                "Account does not allow bearer tokens",
            ));
        }
        check_revocation(user, &account.token)?;

        let (mut token_user, user_permissions) = admit(user, &rights, source, attempt, is_proxied)?;
        token_user.account_expires_at = expiry(account.token.claims.base.expires);
        if !account.delegates(user) {
            let identity = account.settings.identity(token_user, user_permissions);
            return Ok(Verdict::Granted(identity));
        }

        Ok(Verdict::Delegated(Box::new(Delegation {
            account: account.settings.id,
            issuer: account.token.key().to_owned(),
            xkey: Some(claims.authorization.xkey.clone()).filter(|xkey| !xkey.is_empty()),
            presented_user: Some(Arc::new(token_user)),
            default_user: None,
            sentinel: sentinel.cloned(),
            is_proxied,
        })))
    }

    /// Validates the user that a callout service returned for a client. The user's own account must
    /// have signed the user's token, so a service cannot place clients in accounts whose keys it
    /// does not hold.
    pub(super) fn accept_callout(
        &self,
        grant: &Grant,
        delegation: &Delegation,
        attempt: &LoginAttempt<'_>,
    ) -> Result<Identity, Rejection> {
        // The service's account must have signed the response, unless encryption authenticates it.
        let service = &self.account(&delegation.issuer, attempt.now)?.token;
        if !is_signed_by_account(grant, service) && !grant.is_encrypted {
            let reason = "Auth callout signing key is unknown";
            return Err(Rejection::token(LoginFailure::CalloutInvalid, reason));
        }

        let user = &grant.user;
        let key = user.account();
        let allowed = &service.claims.claims.authorization.allowed_accounts;
        if key != service.key() && !allowed.iter().any(|entry| entry == key || entry == "*") {
            let reason =
                format!("Account {key:?} not permitted as valid account option for auth callout");
            return Err(Rejection::Token(LoginFailure::CalloutInvalid, reason));
        }

        let account = self.account(key, attempt.now)?;
        let (rights, source) = rights(user, &account.token)?;
        check_revocation(user, &account.token)?;

        let (mut token_user, user_permissions) =
            admit(user, &rights, source, attempt, delegation.is_proxied)?;
        token_user.account_expires_at = expiry(account.token.claims.base.expires);
        let token_user = token_user.into_delegated(delegation.display_name(attempt.connect));
        Ok(account.settings.identity(token_user, user_permissions))
    }

    /// The identity that a user would get, assuming a valid signature and an allowed time and
    /// address.
    pub(super) fn identity_of(
        &self,
        user: &Signed<User>,
        now: Duration,
    ) -> Result<Identity, Rejection> {
        let account = self.account(user.account(), now)?;
        let (rights, source) = rights(user, &account.token)?;
        check_revocation(user, &account.token)?;
        if account.delegates(user) {
            return Err(DELEGATED);
        }

        let (token_user, user_permissions) = build_user(user, &rights, source, Duration::MAX)?;
        Ok(account.settings.identity(token_user, user_permissions))
    }

    /// Looks up an account whose token is valid at `now`.
    fn account(&self, key: &str, now: Duration) -> Result<&LoadedAccount, Rejection> {
        if !self.passes_pinning(key) {
            let reason = format!("Account {key} not listed as operator pinned account");
            return Err(Rejection::Token(LoginFailure::Restricted, reason));
        }

        let now = to_unix_secs(now);
        let reason = match self.accounts.get(key) {
            None if self.trust.preloads.contains_key(key) => "account validation failed",
            None => "account missing",
            Some(account) if account.token.claims.base.has_expired(now) => account_errors::EXPIRED,
            Some(account) if account.token.claims.base.not_before > now => {
                "account validation failed"
            }
            Some(account) => return Ok(account),
        };

        // Only an external resolver can fetch a valid token for the account.
        let key = (self.trust.resolver != Resolver::Memory).then(|| key.to_owned());
        Err(Rejection::NoAccount {
            key,
            reason: reason.to_owned(),
        })
    }

    fn passes_pinning(&self, key: &str) -> bool {
        self.trust
            .pinned_accounts
            .as_ref()
            .is_none_or(|pinned| pinned.contains(key))
    }

    /// The accounts whose users are affected by a reload: either none (an empty set) or all
    /// (`None`).
    pub(super) fn accounts_changed_since(
        &self,
        previous: &TokenRules,
    ) -> Option<BTreeSet<AccountId>> {
        (previous.trust.pinned_accounts == self.trust.pinned_accounts).then(BTreeSet::new)
    }

    /// Re-evaluates a connected client's token, in the order of nats-server's
    /// `updateAccountClaimsWithRefresh`.
    pub(super) fn reload_verdict(
        &self,
        previous: &TokenRules,
        identity: &Identity,
        user: &TokenUser,
    ) -> ReloadVerdict {
        let key: &str = &user.account;
        let loaded = match self.accounts.get(key) {
            Some(loaded) if self.passes_pinning(key) => loaded,
            _ => return ReloadVerdict::Evicted(Eviction::AccountRemoved),
        };
        let account = &loaded.token;
        let old_account = previous.accounts.get(key).map(|old| &old.token);
        if old_account.is_some_and(|old_account| Arc::ptr_eq(old_account, account)) {
            return ReloadVerdict::Unchanged;
        }

        if user.is_bearer && account.claims.claims.limits.disallow_bearer {
            return ReloadVerdict::Evicted(Eviction::BearerForbidden);
        }
        if account.claims.has_revoked(&user.key, user.issued_at) {
            return ReloadVerdict::Evicted(Eviction::Revoked);
        }

        // The key that signed the user must still be a signer, with the same template.
        let signer = user.signer.as_deref().unwrap_or(key);
        let scope = signing_keys(account).get(signer);
        let has_same_scope =
            old_account.is_none_or(|old_account| signing_keys(old_account).get(signer) == scope);
        if !account.is_signer(signer) || !has_same_scope {
            return ReloadVerdict::Evicted(Eviction::SignerRemoved);
        }

        let user = TokenUser {
            account_expires_at: expiry(account.claims.base.expires),
            ..user.clone()
        };
        ReloadVerdict::Changed(loaded.settings.refresh_identity(identity, user))
    }
}

/// Whether a callout response was signed by `account`, with its own key or a signing key.
fn is_signed_by_account(grant: &Grant, account: &TrustedAccount) -> bool {
    (grant.signer == account.key() || account.is_signer(&grant.signer))
        && (grant.signer_account.is_empty() || grant.signer_account == account.key())
}

/// Checks the user's token by itself, including its validity period.
fn check_validity(user: &Signed<User>, now: Duration) -> Result<(), Rejection> {
    let issues = user.issues(to_unix_secs(now));
    if !issues.has_blocking() {
        return Ok(());
    }

    let reason = format!("User JWT no longer valid: {issues}");
    if user.base.has_expired(to_unix_secs(now)) {
        return Err(Rejection::Token(LoginFailure::ExpiredToken, reason));
    }
    Err(Rejection::invalid_token(reason))
}

/// Checks the user's connection type, source address and time restrictions. Returns the user and
/// its own permissions.
pub(super) fn admit(
    user: &Signed<User>,
    rights: &Rights,
    source: PermissionSource,
    attempt: &LoginAttempt<'_>,
    is_proxied: bool,
) -> Result<(TokenUser, Option<model::Permissions>), Rejection> {
    if rights.proxy_required && !is_proxied {
        return Err(Rejection::ProxyRequired);
    }
    check_connection_type(&rights.allowed_connection_types, attempt.connection_type)?;
    if !is_allowed_source(&rights.sources, attempt.address) {
        let address = attempt
            .address
            .map_or_default(|ip| ip.to_canonical().to_string());
        let reason = format!("Bad src Ip {address}");
        return Err(Rejection::Forbidden(LoginFailure::Restricted, reason));
    }

    // The login ends with the current time window.
    let Some(remaining) = time_left(&rights.times, &rights.times_location, attempt.now) else {
        let reason = "Outside connect times".to_owned();
        return Err(Rejection::Forbidden(LoginFailure::Restricted, reason));
    };
    build_user(user, rights, source, attempt.now.saturating_add(remaining))
}

/// Adds the grants in the user's tags, if any, to its permissions.
fn with_grants(
    user_permissions: Option<model::Permissions>,
    user: &Signed<User>,
    source: &PermissionSource,
) -> Result<Option<model::Permissions>, Rejection> {
    let reject = |reason: String| {
        let reason = format!("User JWT has invalid grants: {reason}");
        Rejection::Forbidden(LoginFailure::InvalidToken, reason)
    };
    let is_scoped = matches!(source, PermissionSource::Role(_));

    let Some(grants) = Grants::from_tags(&user.claims.tags).map_err(reject)? else {
        // Only a scoped signing key has templates. Elsewhere, one in a deny list would deny
        // nothing.
        if !is_scoped
            && let Some(permissions) = &user_permissions
            && let Err(reason) = permissions.check_literal()
        {
            let detail = format!("User JWT has invalid permissions: {reason}");
            return Err(Rejection::Forbidden(LoginFailure::InvalidToken, detail));
        }
        return Ok(user_permissions);
    };

    let user_permissions = user_permissions.unwrap_or_default();
    if is_scoped && !role_permits_grants(&user_permissions) {
        let reason = "the role of its signing key must allow $JS.API.>";
        return Err(reject(reason.to_owned()));
    }

    let name = match &*user.base.name {
        "" => &user.base.subject,
        name => name,
    };
    user_permissions
        .with_grants(grants)
        .for_user(name)
        .map(Some)
        .map_err(reject)
}

/// Whether a scoped signing key with these permissions may issue grants. Its holder chooses the
/// user's tags, and the grants in those tags must not give more than the key's role allows.
fn role_permits_grants(role: &model::Permissions) -> bool {
    let covers_api = |entry: &String| covers(entry.as_bytes(), b"$JS.API.>");
    let allowed = role.publish.allow.as_ref();
    allowed.is_none_or(|allowed| allowed.iter().any(covers_api))
}

/// Builds a user and its own permissions. The login ends at `expires_at`, or with its token.
fn build_user(
    user: &Signed<User>,
    rights: &Rights,
    source: PermissionSource,
    expires_at: Duration,
) -> Result<(TokenUser, Option<model::Permissions>), Rejection> {
    let user_permissions = with_grants(model::Permissions::from_rights(rights), user, &source)?;

    let signer = &user.base.issuer;
    let user = TokenUser {
        key: user.base.subject.as_str().into(),
        name: user.base.name.as_str().into(),
        client_name: Box::default(),
        tags: user.claims.tags.clone(),
        account: user.account().into(),
        signer: (signer != user.account()).then(|| signer.as_str().into()),
        issued_at: user.base.issued_at,
        is_bearer: rights.bearer_token,
        has_connection_types: !rights.allowed_connection_types.is_empty(),
        is_delegated: false,
        permission_source: match user_permissions {
            Some(_) => source,
            None => PermissionSource::Account,
        },
        subscriptions_max: parse_limit(rights.subs),
        payload_max: parse_limit(rights.payload),
        expires_at: expires_at.min(expiry(user.base.expires)),
        account_expires_at: Duration::MAX,
    };
    Ok((user, user_permissions))
}

fn check_revocation(user: &Signed<User>, account: &TrustedAccount) -> Result<(), Rejection> {
    if account
        .claims
        .has_revoked(&user.base.subject, user.base.issued_at)
    {
        let reason = "User authentication revoked";
        return Err(Rejection::token(LoginFailure::RevokedToken, reason));
    }
    Ok(())
}

fn signing_keys(account: &TrustedAccount) -> &BTreeMap<String, Option<Scope>> {
    &account.claims.claims.signing_keys
}

/// The user's rights, taken from its own token or from the scoped signing key that signed it.
fn rights(
    user: &Signed<User>,
    account: &TrustedAccount,
) -> Result<(Rights, PermissionSource), Rejection> {
    let issuer = &user.base.issuer;
    if !account.is_signer(issuer) {
        return Err(Rejection::invalid_token("User JWT issuer is not known"));
    }

    // The account's own key is never scoped, even if it is listed as a signing key.
    let scope = match signing_keys(account).get(issuer) {
        Some(Some(scope)) if *issuer != account.claims.base.subject => scope,
        _ => return Ok((user.claims.rights.clone(), PermissionSource::Token)),
    };
    if user.claims.rights != Rights::default() {
        let reason = "User JWT is not valid: scoped users require no permissions or limits set";
        return Err(Rejection::invalid_token(reason));
    }

    let names = AccountNames {
        name: &account.claims.base.name,
        tags: &account.claims.claims.tags,
    };
    let rights = expand(&scope.template, user, names).map_err(|reason| {
        Rejection::invalid_token(format!("User JWT generated invalid permissions: {reason}"))
    })?;
    Ok((rights, PermissionSource::Role(scope.role.as_str().into())))
}

/// Checks `allowed_connection_types`. Unknown types are ignored, but a user with only unknown types
/// is rejected.
fn check_connection_type(allowed: &[String], actual: ConnectionType) -> Result<(), Rejection> {
    if allowed.is_empty() {
        return Ok(());
    }

    let known_types: Vec<_> = allowed
        .iter()
        .filter_map(|name| ConnectionType::from_name(name))
        .collect();
    if known_types.contains(&actual) {
        Ok(())
    } else if known_types.is_empty() {
        let reason = format!("invalid connection types {allowed:?}");
        Err(Rejection::invalid_token(reason))
    } else {
        let reason = "Connection type not allowed";
        Err(Rejection::token(LoginFailure::Restricted, reason))
    }
}

/// Converts a token's `exp` claim to the time since the Unix epoch. 0 means that it never expires.
fn expiry(expires: i64) -> Duration {
    match expires {
        0 => Duration::MAX,
        seconds => Duration::from_secs(u64::try_from(seconds).unwrap_or(0)),
    }
}

fn to_unix_secs(since_epoch: Duration) -> i64 {
    i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX)
}

/// Converts a limit from a token's claims. -1 means unlimited, and yields `None`.
fn parse_limit(claimed: i64) -> Option<usize> {
    (claimed != -1).then(|| usize::try_from(claimed).unwrap_or(0))
}
