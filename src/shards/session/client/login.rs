//! Handles `CONNECT`: authenticates a client and decides whether to admit it.
//!
//! Verifying a bcrypt hash, loading an account and an auth callout all take too long for a shard,
//! and run asynchronously. Meanwhile the session handles nothing: it buffers what the client has
//! already sent, the rest stays in the socket, and the authentication timeout keeps running. The
//! result is evaluated against the directory (the configured users) and the time at completion, not
//! those of the `CONNECT`.
//!
//! nats-server allows more than one `CONNECT`. A new one ends the previous user's subscriptions.

use super::Client;
use crate::session::close::CloseReason;
use crate::session::liveness::round_trip;
use crate::session::role::{Context, Handled};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::log::Level;
use trunkline_configuration::claims::authorization::Grant;
use trunkline_configuration::model::Secret;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::reply::{self, quoted};
use trunkline_routing::auth::{
    CalloutRequest, Check, CheckResult, CheckWaiter, Delegation, Directory, Identity, LoginFailure,
    OIDC_TOKEN_BYTES_MAX, Rejection, ReloadVerdict, UserName, Verdict, VerifiedPassword,
};

/// How much longer a session waits than its callout does, so that the callout reports why the login
/// failed.
const CALLOUT_GRACE: Duration = Duration::from_secs(1);

/// The login state of a client.
#[derive(Debug)]
pub(super) struct Login {
    pub(super) stage: LoginStage,
    /// The authentication deadline.
    pub(super) deadline: Option<MonoTime>,
    /// When a JWT that the client logged in with expires, and the close reason to use then.
    pub(super) expiry: (MonoTime, CloseReason),
    /// The check in flight. No input is handled while there is one.
    check: Option<Box<PendingCheck>>,
    /// The result of the last successful hash comparison.
    verified: VerifiedPassword,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoginStage {
    /// Before `CONNECT`, on a server that requires credentials.
    Unauthorized,
    /// Before `CONNECT`, on a server that requires none.
    AwaitingConnect,
    Connected,
}

/// An asynchronous login check in flight.
#[derive(Debug)]
struct PendingCheck {
    awaited: Awaited,
    purpose: CheckPurpose,
    timeout_failure: LoginFailure,
    /// Dropping this handle cancels the check.
    _waiter: Arc<CheckWaiter>,
    /// Held by a revalidation, to keep its reload from being reported as complete.
    _revalidation: Option<Arc<()>>,
}

/// What the session is waiting for, with the state that it needs to resume.
#[derive(Debug)]
enum Awaited {
    /// The client's identity if its password or token is correct, and the directory that it came
    /// from. A reload may replace the directory in the meantime.
    Password(Identity, Arc<Directory>),
    /// The account of the client's JWT.
    Account,
    Callout(Box<Delegation>),
    /// The account to which a callout assigned the client.
    GrantedAccount(Box<Delegation>, Box<Grant>),
}

/// The result of loading this login's account, or `None` if that has not been tried.
type AccountLoadResult = Option<Result<(), String>>;

/// Why credentials are being checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CheckPurpose {
    /// The client is logging in.
    Login,
    /// The client is logging in without having sent `CONNECT`.
    LoginWithoutConnect,
    /// The client is connected, but a reload changed its user's password.
    Revalidation,
}

impl Login {
    pub(super) fn new(directory: &Directory) -> Login {
        Login {
            stage: if directory.requires_credentials() {
                LoginStage::Unauthorized
            } else {
                LoginStage::AwaitingConnect
            },
            deadline: None,
            expiry: (MonoTime::NEVER, CloseReason::UserExpired),
            check: None,
            verified: VerifiedPassword::default(),
        }
    }
}

impl Client {
    pub(super) fn handle_connect(&mut self, json: &[u8], context: &mut Context<'_>) -> Handled {
        if self.is_leaf() {
            self.handle_leaf_connect(json, context)?;
        }

        self.active_at = context.now;
        let endpoint = &mut self.user.endpoint;
        // `CONNECT` responds to the `INFO` that was sent when the connection began, so the elapsed
        // time is one round trip.
        endpoint.round_trip = round_trip(endpoint.started_at, context.now);

        let options = &mut self.user.profile.options;
        if let Err(error) = options.merge(json) {
            let text = format!("invalid CONNECT: {error}");
            self.user.endpoint.log_rate_limited(&text, context);
            return Err(CloseReason::ProtocolViolation);
        }
        if let Some(upgrade_request) = &self.user.endpoint.upgrade_request {
            options.apply_cookies(&upgrade_request.cookies);
        }
        let directory = context.settings.directory(self.user.endpoint.kind);
        if !directory.accepts_jwts() {
            options.jwt = Secret::default();
        }

        let dialect = if self.user.supports_headers(context.settings) {
            Dialect::Hmsg
        } else {
            Dialect::Msg
        };
        let slot = self.user.endpoint.id.slot;
        context.router.outboxes.set_dialect(slot, dialect);
        self.log_in(context)
    }

    /// Maximum control line length before login. An OpenID Connect token may exceed
    /// `max_control_line`, and some clients send it in two fields.
    pub(super) fn connect_line_max(&self, context: &Context<'_>) -> usize {
        let directory = context.settings.directory(self.user.endpoint.kind);
        let token_bytes = usize::from(directory.has_oidc()) * 2 * OIDC_TOKEN_BYTES_MAX;
        context.settings.control_line_max + token_bytes
    }

    /// The cause to report if the login times out during a check.
    pub(crate) fn timeout_failure(&self) -> Option<LoginFailure> {
        self.login.check.as_ref().map(|check| check.timeout_failure)
    }

    /// Starts the login, once the client has presented its credentials.
    pub(super) fn log_in(&mut self, context: &mut Context<'_>) -> Handled {
        let deadline = self.login.deadline.take();
        self.authenticate_client(CheckPurpose::Login, context)?;

        if self.intake.is_checking() && self.login.deadline.is_none() {
            let timeout = context.settings.auth_timeout(self.user.endpoint.kind);
            self.login.deadline = Some(deadline.unwrap_or_else(|| context.now.after(timeout)));
            context.requests.changed.push(self.user.endpoint.id);
        }
        Ok(())
    }

    /// Whether a `CONNECT` must wait because the previous user has too many subscriptions to end
    /// within the current work budget. If so, the session yields, and reparses the `CONNECT` when
    /// it resumes.
    pub(super) fn must_unsubscribe_first(&mut self, context: &mut Context<'_>) -> bool {
        if self.login.stage != LoginStage::Connected {
            return false;
        }
        let traced = Some(&self.user.endpoint);
        let all_removed = self.user.member.subscriptions.end_some(traced, context);
        if !all_removed {
            self.intake.fall_behind();
        }
        !all_removed
    }

    /// Authenticates the client. If that needs an asynchronous check, the result arrives later.
    pub(super) fn authenticate_client(
        &mut self,
        purpose: CheckPurpose,
        context: &mut Context<'_>,
    ) -> Handled {
        self.check_credentials(None, purpose, context)
    }

    fn check_credentials(
        &mut self,
        load_result: AccountLoadResult,
        purpose: CheckPurpose,
        context: &mut Context<'_>,
    ) -> Handled {
        let directory = context.settings.directory(self.user.endpoint.kind);
        self.map_certificate_user(directory, context);
        self.charge_for_signatures(directory, context);
        let verdict = self
            .user
            .with_login_attempt(context, |claim| directory.authenticate(claim));

        if directory.has_oidc() {
            let options = &self.user.profile.options;
            let fields = [&options.token, &options.password, &options.jwt];
            let bytes: usize = fields.iter().map(|field| field.expose_bytes().len()).sum();
            context.router.charge(bytes * cost::JSON_BYTE);
        }
        if directory.accepts_jwts() && !matches!(verdict, Verdict::Granted(_)) {
            context.router.charge(cost::TEMPLATES);
        }

        match verdict {
            Verdict::Granted(identity) => self.handle_authenticated(identity, purpose, context),
            Verdict::CheckPassword(check, identity)
                if check.is_settled_by(&self.login.verified) =>
            {
                self.handle_authenticated(identity, purpose, context)
            }
            Verdict::CheckPassword(mut check, identity) => {
                check.set_origin(self.user.endpoint.address.origin_key());
                let awaited = Awaited::Password(identity, Arc::clone(directory));
                let waiter = check.attach_waiter();
                self.start_check(Check::Password(check), awaited, waiter, purpose, context)
            }
            Verdict::CheckToken(check, identity) => {
                let awaited = Awaited::Password(identity, Arc::clone(directory));
                let waiter = Arc::new(CheckWaiter);
                self.start_check(Check::Token(check), awaited, waiter, purpose, context)
            }
            Verdict::Delegated(delegation) => self.start_callout(delegation, purpose, context),
            Verdict::Rejected(rejection) => match account_to_load(rejection, load_result) {
                Ok(check) => {
                    let waiter = Arc::new(CheckWaiter);
                    self.start_check(check, Awaited::Account, waiter, purpose, context)
                }
                Err(rejection) => Err(self.user.reject_credentials(rejection, context)),
            },
        }
    }

    fn charge_for_signatures(&self, directory: &Directory, context: &mut Context<'_>) {
        let options = &self.user.profile.options;
        for signed in [&options.signature, &options.jwt] {
            if !signed.is_empty() {
                context.router.charge(cost::SIGNATURE);
            }
        }
        if !options.proxy_signature.is_empty() {
            context
                .router
                .charge(directory.proxy_count() * cost::SIGNATURE);
        }
    }

    /// Sends the login to the auth callout service, which gets the full timeout, as in nats-server.
    fn start_callout(
        &mut self,
        delegation: Box<Delegation>,
        purpose: CheckPurpose,
        context: &mut Context<'_>,
    ) -> Handled {
        let presented_user = delegation.presented_user.as_ref();
        if presented_user.is_some_and(|user| user.subscriptions_max == Some(0)) {
            return Err(self.user.reject_subscriptions(context));
        }

        let timeout = context.settings.auth_timeout(self.user.endpoint.kind);
        self.login.deadline = Some(context.now.after(timeout + CALLOUT_GRACE));
        context.requests.changed.push(self.user.endpoint.id);

        let waiter = Arc::new(CheckWaiter);
        let check = Check::Callout(Box::new(CalloutRequest {
            client_info: self.callout_client_info(&delegation, context.settings),
            delegation: Delegation::clone(&delegation),
            timeout,
            waiter: Arc::downgrade(&waiter),
        }));
        let awaited = Awaited::Callout(delegation);
        self.start_check(check, awaited, waiter, purpose, context)
    }

    /// Handles a callout's response that admits the client.
    fn handle_callout_grant(
        &mut self,
        delegation: Box<Delegation>,
        grant: Box<Grant>,
        load_result: AccountLoadResult,
        purpose: CheckPurpose,
        context: &mut Context<'_>,
    ) -> Handled {
        let directory = context.settings.directory(self.user.endpoint.kind);
        self.charge_for_signatures(directory, context);
        let accepted = self.user.with_login_attempt(context, |claim| {
            directory.accept_callout(&grant, &delegation, claim)
        });
        let rejection = match accepted {
            Ok(identity) => return self.handle_authenticated(identity, purpose, context),
            Err(rejection) => rejection,
        };

        let account = delegation.account;
        match account_to_load(rejection, load_result) {
            Ok(check) => {
                let awaited = Awaited::GrantedAccount(delegation, grant);
                self.start_check(check, awaited, Arc::new(CheckWaiter), purpose, context)
            }
            Err(rejection) => Err(self.user.reject_by_callout(rejection, account, context)),
        }
    }

    /// If certificates are mapped to users, takes the user from the certificate, whatever `CONNECT`
    /// says.
    fn map_certificate_user(&mut self, directory: &Directory, context: &mut Context<'_>) {
        let cert_user = self
            .user
            .with_login_attempt(context, |claim| directory.certificate_user(claim));
        let Some((user, lines)) = cert_user else {
            return;
        };

        let tls = self.user.profile.tls();
        if tls.is_some_and(|tls| tls.peer.len() > 1) {
            let text = "Multiple peer certificates found, selecting first";
            context.log.debug(|| self.user.endpoint.log_line(text));
        }
        for line in lines {
            context.log.debug(|| self.user.endpoint.log_line(&line));
        }

        let Some(user) = user else {
            return;
        };
        let connect_user = &mut self.user.profile.options.user;
        if !connect_user.is_empty() {
            let connect_user = quoted(connect_user.as_bytes());
            let text =
                format!("User {connect_user} found in connect proto, but user required from cert");
            context.log.add(Level::Warn, text);
        }
        let user: &str = user.as_ref();
        *connect_user = user.into();
    }

    /// Hands a check to the shard, and waits for its result.
    fn start_check(
        &mut self,
        check: Check,
        awaited: Awaited,
        waiter: Arc<CheckWaiter>,
        purpose: CheckPurpose,
        context: &mut Context<'_>,
    ) -> Handled {
        let is_revalidation = purpose == CheckPurpose::Revalidation;
        self.login.check = Some(Box::new(PendingCheck {
            awaited,
            purpose,
            timeout_failure: check.timeout_failure(),
            _waiter: waiter,
            _revalidation: is_revalidation.then(|| Arc::clone(&context.requests.revalidations)),
        }));
        self.intake.start_check();
        context.requests.checks.push((self.user.endpoint.id, check));
        Ok(())
    }

    /// Resumes after a check: first the `CONNECT`, then the input received in the meantime.
    pub(super) fn handle_check_result(
        &mut self,
        result: CheckResult,
        context: &mut Context<'_>,
    ) -> Handled {
        let Some(check) = self.login.check.take() else {
            return Ok(());
        };
        self.intake.end_check();

        let purpose = check.purpose;
        let directory = context.settings.directory(self.user.endpoint.kind);
        match (check.awaited, result) {
            // A reload may have added this user, password or issuer. All failed logins are checked
            // again, so that the timing reveals no user name. The login's deadline limits the
            // repeats. A revalidation has no deadline, so its failure is final.
            (
                Awaited::Password(_, old_directory),
                CheckResult::Password(None) | CheckResult::Token(Err(_)),
            ) if purpose != CheckPurpose::Revalidation
                && !Arc::ptr_eq(directory, &old_directory) =>
            {
                self.authenticate_client(purpose, context)
            }
            (Awaited::Password(identity, old_directory), CheckResult::Password(verified)) => {
                let is_correct = verified.is_some();
                self.login.verified = verified.unwrap_or_default();
                self.handle_password_result(&identity, &old_directory, is_correct, purpose, context)
            }
            (Awaited::Password(identity, old_directory), CheckResult::Token(Ok(()))) => {
                self.handle_password_result(&identity, &old_directory, true, purpose, context)
            }
            (Awaited::Password(..), CheckResult::Token(Err(rejection))) => {
                Err(self.user.reject_credentials(rejection, context))
            }
            (Awaited::Account, CheckResult::Account(load_result)) => {
                self.check_credentials(Some(load_result), purpose, context)
            }
            (Awaited::Callout(delegation), CheckResult::Callout(Ok(grant))) => {
                self.handle_callout_grant(delegation, grant, None, purpose, context)
            }
            (Awaited::Callout(delegation), CheckResult::Callout(Err(rejection))) => {
                let account = delegation.account;
                Err(self.user.reject_by_callout(rejection, account, context))
            }
            (Awaited::GrantedAccount(delegation, grant), CheckResult::Account(load_result)) => {
                self.handle_callout_grant(delegation, grant, Some(load_result), purpose, context)
            }
            // A result of the wrong kind proves nothing.
            _ => Err(CloseReason::AuthenticationFailure(
                LoginFailure::Credentials,
            )),
        }?;
        self.resume_input(context)
    }

    /// Handles the result of a password check. If a reload has replaced the directory, the new one
    /// decides.
    fn handle_password_result(
        &mut self,
        identity: &Identity,
        old_directory: &Arc<Directory>,
        is_correct: bool,
        purpose: CheckPurpose,
        context: &mut Context<'_>,
    ) -> Handled {
        let directory = context.settings.directory(self.user.endpoint.kind);
        let verdict = if Arc::ptr_eq(directory, old_directory) {
            ReloadVerdict::Unchanged
        } else {
            self.user.with_login_attempt(context, |claim| {
                directory.reload_verdict(old_directory, identity, claim)
            })
        };

        let identity = match verdict {
            ReloadVerdict::UserRemoved if purpose == CheckPurpose::Revalidation => {
                return Err(CloseReason::Reconfigured);
            }
            // A user that has moved to another account counts as removed, but can still log in.
            ReloadVerdict::Reauthenticate | ReloadVerdict::UserRemoved => {
                return self.authenticate_client(purpose, context);
            }
            ReloadVerdict::Unchanged if is_correct => identity.clone(),
            ReloadVerdict::Changed(identity) if is_correct => identity,
            ReloadVerdict::Unchanged | ReloadVerdict::Changed(_) | ReloadVerdict::Evicted(_) => {
                let rejection = Rejection::Credentials("");
                return Err(self.user.reject_credentials(rejection, context));
            }
        };
        self.handle_authenticated(identity, purpose, context)
    }

    fn handle_authenticated(
        &mut self,
        identity: Identity,
        purpose: CheckPurpose,
        context: &mut Context<'_>,
    ) -> Handled {
        if let Some(UserName::Token(_)) = &identity.name
            && let Some(permissions) = &identity.permissions
        {
            context.router.charge(permissions.size() * cost::PERMISSION);
        }

        self.login.deadline = None;
        match purpose {
            CheckPurpose::Login => self.admit(identity, context),
            CheckPurpose::LoginWithoutConnect => {
                self.login.stage = LoginStage::Connected;
                self.bind_identity(identity, context)
            }
            CheckPurpose::Revalidation => self.update_identity(identity, context),
        }
    }

    /// Handles a first operation other than `CONNECT`, which is allowed if the configuration has a
    /// user for clients without credentials. The client passes the same checks as with an empty
    /// `CONNECT`, and may have to wait for an asynchronous check.
    #[cold]
    pub(super) fn login_without_connect(
        &mut self,
        first_byte: u8,
        context: &mut Context<'_>,
    ) -> Handled {
        if self.is_leaf() {
            return self.check_op_before_leaf_connect(first_byte, context);
        }
        let kind = self.user.endpoint.kind;
        let directory = context.settings.directory(kind);
        if !directory.allows_clients_without_connect(kind) {
            return Err(self.user.reject(Rejection::Credentials(""), context));
        }
        self.authenticate_client(CheckPurpose::LoginWithoutConnect, context)
    }

    /// Binds the client to `identity`, until one of the user's JWTs expires.
    fn bind_identity(&mut self, identity: Identity, context: &mut Context<'_>) -> Handled {
        if self.user.endpoint.kind.is_leaf() && identity.has_grants() {
            let reason = "A leaf node cannot be a user with grants: give them to its own clients";
            let rejection = Rejection::Forbidden(LoginFailure::Restricted, reason.to_owned());
            return Err(self.user.reject(rejection, context));
        }

        self.user.set_identity(identity, context)?;
        self.apply_flow_rules_at_login(context);
        if self.user.member.rules.subscriptions_max == Some(0) {
            return Err(self.user.reject_subscriptions(context));
        }

        self.login.expiry = self.user.login_expiry(context);
        context.requests.changed.push(self.user.endpoint.id);
        self.user.report_connected(context);

        // Check the expiry now, since buffered input would be handled before the timer fires.
        let (expires_at, reason) = self.login.expiry;
        if expires_at <= context.now {
            return Err(reason);
        }
        Ok(())
    }

    /// Admits the client.
    fn admit(&mut self, identity: Identity, context: &mut Context<'_>) -> Handled {
        let options = &self.user.profile.options;
        if !options.account.is_empty() || options.new_account {
            return Err(self.user.reject(Rejection::Credentials(""), context));
        }
        self.bind_identity(identity, context)?;
        if self.is_leaf() {
            self.admit_leaf(context);
            return Ok(());
        }

        if self.login.stage != LoginStage::Connected {
            self.login.stage = LoginStage::Connected;
            let client_info = self.user.profile.log_identity(&context.settings.accounts);
            self.user.endpoint.identity = Some(Arc::new(client_info));
        }
        if self.device.is_some() {
            return self.admit_device(context);
        }

        let interval = context.settings.ping_interval(self.user.endpoint.kind);
        self.liveness.schedule_first_ping(context.now, interval);

        let options = &self.user.profile.options;
        if !(0..=1).contains(&options.protocol) {
            let reason = CloseReason::BadClientProtocolVersion;
            return Err(self.user.reject_options(reason, context));
        }
        if options.no_responders && !self.user.supports_headers(context.settings) {
            let reason = CloseReason::NoRespondersRequiresHeaders;
            return Err(self.user.reject_options(reason, context));
        }
        if options.verbose {
            self.user.endpoint.send(reply::OK, context);
        }
        Ok(())
    }
}

/// Turns a rejection for an unknown account into a request to load it. A login tries that only
/// once.
fn account_to_load(
    rejection: Rejection,
    load_result: AccountLoadResult,
) -> Result<Check, Rejection> {
    match (rejection, load_result) {
        (Rejection::NoAccount { key: Some(key), .. }, None) => Ok(Check::Account(key)),
        (Rejection::NoAccount { key, .. }, Some(Err(reason))) => {
            Err(Rejection::NoAccount { key, reason })
        }
        (rejection, _) => Err(rejection),
    }
}
