//! Turns an `Authorization` header into an authenticated session.
//!
//! An HTTP connection pools its sessions for later requests with the same header, so a password is
//! verified only once. Once authenticated, a session never moves to another connection.
//!
//! An nkey login takes two requests. The first sends just `Nkey`, and gets a 401 with the nonce of
//! a new session. The second sends that nonce with its signature, from the same address and
//! within the authentication timeout. Its header is then reusable on the second request's
//! connection, for one request at a time.

use super::HttpClient;
use super::response::Failure;
use super::session::Session;
use data_encoding::BASE64;
use hyper::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use hyper::{HeaderMap, StatusCode};
use serde_json::json;
use sha2::{Digest, Sha256};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::watch;
use trunkline_base::clock::MonoTime;
use trunkline_protocols::wire::listener::ListenerPolicies;

/// Maximum number of idle sessions per connection.
const IDLE_SESSIONS_MAX: usize = 16;
/// Maximum number of outstanding nonces per client. Each is kept for `CHALLENGE_TTL`, and the
/// server's authentication timeout also applies.
const CHALLENGES_MAX: usize = 100;
const CHALLENGE_TTL: Duration = Duration::from_secs(10);
/// How long a successful console login is cached. The console polls, and each login may cost a
/// bcrypt or a callout.
const LOGIN_CACHE_TTL: Duration = Duration::from_secs(60);
const RECENT_LOGINS_MAX: usize = 1024;

/// Idle sessions, newest last, each with the hash of its `Authorization` header. Hashes prevent a
/// timing attack behind a proxy, where many users share a connection.
#[derive(Default)]
pub(super) struct SessionPool(RefCell<Vec<IdleSession>>);

struct IdleSession {
    fingerprint: [u8; 32],
    session: Session,
}

/// Sessions that are waiting for a signature, keyed by client and nonce. The signature may come on
/// another connection, and so on another thread.
#[derive(Default)]
pub(super) struct Challenges(Mutex<BTreeMap<(Signer, String), Session>>);

/// Identifies a client by its address and certificate, as the session knows them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Signer {
    ip: IpAddr,
    certificate_sha256: Option<[u8; 32]>,
}

/// The console logins that have recently succeeded on a listener. A reload forgets them, because it
/// may have removed their users.
pub(super) struct RecentLogins {
    accounts: BTreeMap<LoginKey, VerifiedLogin>,
    reloads: watch::Receiver<ListenerPolicies>,
}

/// A client, and the hash of its credentials.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LoginKey {
    signer: Signer,
    fingerprint: [u8; 32],
}

struct VerifiedLogin {
    account: String,
    at: MonoTime,
}

impl HttpClient {
    /// Returns a session authenticated with these headers, reusing a pooled one if possible.
    pub(super) async fn session(&self, headers: &HeaderMap) -> Result<Session, Failure> {
        while let Some(mut session) = self.pool.take(headers) {
            if session.check_usable().await {
                return Ok(session);
            }
        }

        let text = str::from_utf8(authorization(headers)).map_err(|_| malformed())?;
        let (scheme, rest) = text.split_once(' ').unwrap_or((text, ""));
        let credentials = match (&*scheme.to_ascii_lowercase(), rest.trim()) {
            ("", _) => json!({}),
            ("basic", encoded) => {
                let bytes = BASE64.decode(encoded.as_bytes()).map_err(|_| malformed())?;
                let pair = str::from_utf8(&bytes)
                    .ok()
                    .and_then(|text| text.split_once(':'));
                let (user, password) = pair.ok_or_else(malformed)?;
                json!({"user": user, "pass": password})
            }
            ("bearer", token) if self.server.has_operators => json!({"jwt": token}),
            ("bearer", token) => json!({"auth_token": token}),
            ("nkey", parameters) => return self.signed_session(parameters).await,
            _ => return Err(malformed()),
        };
        Session::open(self).await?.log_in(credentials).await
    }

    /// Verifies credentials by logging in and disconnecting, unless this client has recently
    /// verified the same ones. Returns the user's account.
    pub(super) async fn check_login(&self, credentials: &HeaderValue) -> Result<String, Failure> {
        let headers = HeaderMap::from_iter([(AUTHORIZATION, credentials.clone())]);
        let key = LoginKey {
            signer: self.signer(),
            fingerprint: fingerprint(&headers),
        };
        let now = self.server.clock.now();
        if let Some(account) = self.recent_logins.borrow_mut().account_of(&key, now) {
            return Ok(account);
        }

        let account = self.session(&headers).await?.account().await?;
        self.recent_logins.borrow_mut().add(key, &account, now);
        Ok(account)
    }

    fn signer(&self) -> Signer {
        let certificate = self.tls_info.as_ref().and_then(|tls| tls.peer.first());
        Signer {
            ip: self.address.ip(),
            certificate_sha256: certificate.map(|certificate| certificate.sha256),
        }
    }

    /// Completes an nkey login. If `parameters` has no outstanding nonce, fails with a new
    /// challenge.
    async fn signed_session(&self, parameters: &str) -> Result<Session, Failure> {
        let parameter = |name: &str| {
            parameters
                .split(',')
                .filter_map(|pair| pair.trim().split_once('='))
                .find(|(candidate, _)| candidate.eq_ignore_ascii_case(name))
                .map_or("", |(_, value)| value.trim_matches('"'))
        };

        let signer = self.signer();
        let key = (signer, parameter("nonce").to_owned());
        let pending = self.challenges.lock().remove(&key);
        let Some(session) = pending else {
            return Err(self.challenges.add(signer, Session::open(self).await?));
        };

        let credentials =
            json!({"nkey": parameter("nkey"), "jwt": parameter("jwt"), "sig": parameter("sig")});
        session.log_in(credentials).await
    }
}

impl SessionPool {
    /// Returns a session to the pool, for later requests with the same credentials.
    pub(super) fn put(&self, headers: &HeaderMap, session: Session) {
        let mut idle = self.0.borrow_mut();
        if idle.len() == IDLE_SESSIONS_MAX {
            idle.remove(0);
        }
        idle.push(IdleSession {
            fingerprint: fingerprint(headers),
            session,
        });
    }

    fn take(&self, headers: &HeaderMap) -> Option<Session> {
        let mut idle = self.0.borrow_mut();
        let expected = fingerprint(headers);
        let index = idle.iter().rposition(|idle| idle.fingerprint == expected)?;
        Some(idle.remove(index).session)
    }
}

impl RecentLogins {
    pub(super) fn new(reloads: watch::Receiver<ListenerPolicies>) -> RecentLogins {
        RecentLogins {
            accounts: BTreeMap::new(),
            reloads,
        }
    }

    fn account_of(&mut self, key: &LoginKey, now: MonoTime) -> Option<String> {
        if self.reloads.borrow_and_update().has_changed() {
            self.accounts.clear();
        }
        let login = self.accounts.get(key)?;
        (now.since(login.at) <= LOGIN_CACHE_TTL).then(|| login.account.clone())
    }

    fn add(&mut self, key: LoginKey, account: &str, now: MonoTime) {
        self.accounts
            .retain(|_, login| now.since(login.at) <= LOGIN_CACHE_TTL);
        if self.accounts.len() < RECENT_LOGINS_MAX {
            let account = account.to_owned();
            self.accounts
                .insert(key, VerifiedLogin { account, at: now });
        }
    }
}

impl Challenges {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Signer, String), Session>> {
        self.0.lock().expect("a panic aborts")
    }

    /// Parks a session until the client returns its nonce, or the nonce expires. Returns the 401
    /// response with the challenge.
    fn add(self: &Arc<Self>, signer: Signer, session: Session) -> Failure {
        let nonce = session.info.nonce.clone();
        if nonce.is_empty() {
            let text = "this server has no users with nkeys";
            return Failure::new(StatusCode::UNAUTHORIZED, text);
        }

        let mut sessions = self.lock();
        let outstanding = sessions
            .range((signer, String::new())..)
            .take_while(|((owner, _), _)| *owner == signer);
        if outstanding.count() >= CHALLENGES_MAX {
            let text = "too many nonces are waiting for a signature";
            return Failure::new(StatusCode::TOO_MANY_REQUESTS, text);
        }

        let challenge = format!("Nkey nonce=\"{nonce}\"");
        let challenges = Arc::clone(self);
        let key = (signer, nonce);
        sessions.insert(key.clone(), session);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(CHALLENGE_TTL).await;
            challenges.lock().remove(&key);
        });

        let text = "sign the nonce in WWW-Authenticate";
        Failure::new(StatusCode::UNAUTHORIZED, text).with_header(WWW_AUTHENTICATE, challenge)
    }
}

fn authorization(headers: &HeaderMap) -> &[u8] {
    headers
        .get(AUTHORIZATION)
        .map_or(b"", |value| value.as_bytes())
}

fn fingerprint(headers: &HeaderMap) -> [u8; 32] {
    Sha256::digest(authorization(headers)).into()
}

fn malformed() -> Failure {
    let text = "Authorization must be Basic, Bearer or Nkey";
    Failure::new(StatusCode::UNAUTHORIZED, text)
}
