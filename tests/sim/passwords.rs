//! What a client may do while its password is compared on another thread, and what happens then.

use super::settings::settings_of;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use trunkline::auth::{Check, CheckResult, NonceKey, PasswordCheck, VerifiedPassword};
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline::base::limits::UNAUTHENTICATED_BYTES_MAX;
use trunkline::base::secrets::Secrets;
use trunkline::config::Options;
use trunkline::lanes;
use trunkline::model::{Auth, Credentials, Secret, User};
use trunkline::protocol::info::ServerInfo;
use trunkline::session::close::CloseReason;
use trunkline::session::settings::Settings;
use trunkline::shard::{Effect, Shard};

/// One shard, and one client that has sent its password.
struct Room {
    shard: Shard,
    settings: Arc<Settings>,
    id: ConnectionId,
    check: PasswordCheck,
}

impl Room {
    /// `more` is what the client sends behind its `CONNECT`.
    fn new(more: &str) -> Room {
        let auth = Auth::Token(Secret::new(HASH));
        Room::with_login(auth, r#""auth_token":"token""#, more)
    }

    /// `credentials` are fields of the client's `CONNECT`.
    fn with_login(auth: Auth, credentials: &str, more: &str) -> Room {
        let settings = Arc::new(settings_of(&options(auth)));
        let lanes = lanes::build(1, 8).into_iter().next().expect("one");
        let mut shard = Shard::new(Arc::clone(&settings), lanes, Secrets::from_seed(1));
        shard.set_now(MonoTime::ZERO);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let id = shard.connect(ClientNumber(1), address);
        // The authentication timeout has begun with the connection.
        shard.set_now(MonoTime::ZERO.after(Duration::from_secs(1)));
        let json = format!("CONNECT {{\"verbose\":false,{credentials}}}\r\n{more}");
        shard.receive(id, json.as_bytes());
        let effects = effects(&mut shard);
        let [
            Effect::PauseReading(paused),
            Effect::Check(of, Check::Password(check)),
        ] = &effects[..]
        else {
            panic!("it is paused and its password is to be compared, not {effects:?}");
        };
        assert!(*paused == id && *of == id);
        let check = check.clone();
        Room {
            shard,
            settings,
            id,
            check,
        }
    }

    fn reload(&mut self, auth: Auth) {
        let options = options(auth);
        let info = ServerInfo::new(&options, "SIM");
        let settings = self
            .settings
            .reloaded(&options, info, NonceKey::new([0; 32]));
        self.settings = Arc::new(settings.expect("valid accounts"));

        self.shard.reload(Arc::clone(&self.settings));
        while self.shard.is_reloading() {
            self.shard.run_jobs();
        }
    }

    /// Completes the check in flight, and all that follow from it.
    fn finish_checks(&mut self) {
        let mut pending = Some(self.check.clone());
        while let Some(check) = pending {
            let result = CheckResult::Password(check.run());
            self.shard.handle_check_result(self.id, result);
            pending = self.take_check();
        }
    }

    /// The check that the shard has requested since the last call, if any.
    fn take_check(&mut self) -> Option<PasswordCheck> {
        effects(&mut self.shard)
            .into_iter()
            .find_map(|effect| match effect {
                Effect::Check(_, Check::Password(check)) => Some(check),
                _ => None,
            })
    }

    fn say(&mut self, words: &str) {
        self.shard.receive(self.id, words.as_bytes());
    }

    fn published(&self) -> u64 {
        self.shard.snapshot().routed.published.messages
    }

    fn is_open(&self) -> bool {
        self.shard.snapshot().connections == 1
    }

    /// What the client is sent.
    fn heard(&mut self) -> String {
        let mut heard = Vec::new();
        while let Some(batch) = self.shard.take_batch(self.id) {
            heard.extend(batch.as_contiguous().expect("small").to_vec());
            self.shard.batch_finished(self.id, batch);
        }
        String::from_utf8(heard).expect("text")
    }
}

fn options(auth: Auth) -> Options {
    Options {
        auth,
        auth_timeout: TIME,
        ..Options::default()
    }
}

fn single_user(password: Secret) -> Auth {
    let user = "ann".to_owned();
    Auth::UserPassword { user, password }
}

fn listed_user(name: &str, password: Secret, account: AccountId) -> Auth {
    let name = name.to_owned();
    Auth::Users(vec![User {
        credentials: Credentials::Password { name, password },
        account,
        permissions: None,
        connection_types: None,
        proxy_required: false,
    }])
}

fn outcome(is_correct: bool) -> CheckResult {
    CheckResult::Password(is_correct.then(VerifiedPassword::default))
}

fn hash_of(password: &str) -> Secret {
    Secret::new(bcrypt::hash(password, 4).expect("a hash"))
}

fn effects(shard: &mut Shard) -> Vec<Effect> {
    let mut effects = Vec::new();
    shard.take_effects(&mut effects);
    effects
}

/// Of `token`, at the lowest cost.
const HASH: &str = "$2a$04$ABCDEFGHIJKLMNOPQRSTUuP3mQpqkDUOKyOo18uiXDuj5lsylhKoO";
/// The authentication timeout.
const TIME: Duration = Duration::from_secs(10);
const PUBLISH: &str = "PUB a 1\r\nx\r\n";
const MESSAGE: &str = "MSG a 1 1\r\nx\r\n";

#[test]
fn operations_that_come_meanwhile_are_handled_afterwards() {
    for cut in 0..PUBLISH.len() {
        let (first, second) = PUBLISH.split_at(cut);
        let mut room = Room::new(first);
        room.say(second);
        room.say(PUBLISH);
        assert_eq!(room.published(), 0);
        assert!(room.check.has_waiter() && room.check.run().is_some());
        room.shard.handle_check_result(room.id, outcome(true));
        assert_eq!(room.published(), 2);
        let effects = effects(&mut room.shard);
        assert!(
            matches!(effects[..], [Effect::ResumeReading(_)]),
            "{effects:?}"
        );
        room.say("PING\r\n");
        assert!(room.heard().ends_with("PONG\r\n"));
    }
}

#[test]
fn operations_behind_a_wrong_password_are_not_handled() {
    let mut room = Room::new(PUBLISH);
    room.shard.handle_check_result(room.id, outcome(false));
    assert_eq!((room.published(), room.is_open()), (0, false));
    assert!(room.heard().ends_with("-ERR 'Authorization Violation'\r\n"));
    assert!(!room.check.has_waiter());
    // A second answer does nothing.
    room.shard.handle_check_result(room.id, outcome(true));
    assert_eq!(room.published(), 0);
}

#[test]
fn the_authentication_timeout_goes_on() {
    let mut room = Room::new(PUBLISH);
    room.shard.set_now(MonoTime::ZERO.after(TIME));
    room.shard.run_timers();
    assert!(!room.is_open() && !room.check.has_waiter());
    assert!(room.heard().ends_with("-ERR 'Authentication Timeout'\r\n"));
    room.shard.handle_check_result(room.id, outcome(true));
    assert_eq!(room.published(), 0);
}

#[test]
fn a_client_whose_password_cannot_be_queued_times_out() {
    let mut room = Room::new("");
    room.shard.handle_check_dropped(room.id);
    assert!(!room.is_open());
    assert!(room.heard().ends_with("-ERR 'Authentication Timeout'\r\n"));
}

#[test]
fn operations_count_that_came_before_the_client_hung_up() {
    for is_right in [true, false] {
        let mut room = Room::new(PUBLISH);
        room.shard.hang_up(room.id, CloseReason::ClientClosed);
        assert!(room.is_open() && room.check.has_waiter());
        room.shard.handle_check_result(room.id, outcome(is_right));
        assert!(!room.is_open());
        assert_eq!(room.published(), u64::from(is_right));
    }
    let mut broken = Room::new(PUBLISH);
    broken.shard.hang_up(broken.id, CloseReason::ReadError);
    assert!(!broken.is_open() && !broken.check.has_waiter());
}

#[test]
fn a_second_password_is_compared_too() {
    let again = "CONNECT {\"verbose\":false,\"auth_token\":\"other\"}\r\n";
    let mut room = Room::new(&format!("SUB a 1\r\n{again}{PUBLISH}"));
    room.shard.hang_up(room.id, CloseReason::ClientClosed);
    room.shard.handle_check_result(room.id, outcome(true));
    let effects = effects(&mut room.shard);
    let [
        Effect::PauseReading(_),
        Effect::Check(_, Check::Password(check)),
    ] = &effects[..]
    else {
        panic!("asked again, not {effects:?}");
    };
    assert!(room.is_open() && check.has_waiter() && !room.check.has_waiter());
    assert_eq!(room.shard.snapshot().subscriptions, 0);
    room.shard
        .handle_check_result(room.id, CheckResult::Password(check.run()));
    assert!(!room.is_open());
    assert_eq!(room.published(), 0);
}

#[test]
fn a_client_cannot_fill_the_memory_meanwhile() {
    let mut room = Room::new("");
    let chunk = "x".repeat(UNAUTHENTICATED_BYTES_MAX / 4);
    for _ in 0..4 {
        room.say(&chunk);
        assert!(room.is_open());
    }
    room.say("x");
    assert!(!room.is_open() && !room.check.has_waiter());
}

#[test]
fn a_login_during_a_reload_is_judged_by_the_new_configuration() {
    let old = hash_of("old");
    let new = hash_of("new");
    let both = new.clone().with_alternative(old.clone());
    let ann = |password: &Secret| listed_user("ann", password.clone(), AccountId::GLOBAL);
    let bob = listed_user("bob", new.clone(), AccountId::GLOBAL);
    let moved = listed_user("ann", new.clone(), AccountId::SYSTEM);

    for (before, after, is_admitted) in [
        (ann(&old), ann(&both), true),
        (ann(&old), ann(&new), true),
        (ann(&new), moved.clone(), true),
        (bob.clone(), moved, true),
        (single_user(old.clone()), single_user(both.clone()), true),
        (ann(&old), ann(&old), false),
        (ann(&both), ann(&old), false),
        (ann(&new), bob, false),
        (single_user(both.clone()), single_user(old.clone()), false),
    ] {
        let case = format!("{before:?} to {after:?}");
        let mut room = Room::with_login(before, r#""user":"ann","pass":"new""#, PUBLISH);
        room.reload(after);
        room.finish_checks();
        assert_eq!(room.is_open(), is_admitted, "{case}");
        assert_eq!(room.published(), u64::from(is_admitted), "{case}");
    }
}

/// A client of `ann` that has logged in with `password`, and subscribed to `a`.
fn subscriber(auth: Auth, password: &str) -> Room {
    let credentials = format!(r#""user":"ann","pass":"{password}""#);
    let mut room = Room::with_login(auth, &credentials, "SUB a 1\r\n");
    room.finish_checks();
    room.heard();
    room
}

#[test]
fn a_reload_that_keeps_its_hash_does_not_pause_a_client() {
    let old = hash_of("old");
    let new = hash_of("new");
    let both = new.clone().with_alternative(old.clone());
    let listed = |password| listed_user("ann", password, AccountId::GLOBAL);

    for (before, after, password) in [
        (listed(old.clone()), listed(both.clone()), "old"),
        (listed(both.clone()), listed(new.clone()), "new"),
        (single_user(old.clone()), single_user(both.clone()), "old"),
        (single_user(both.clone()), single_user(new.clone()), "new"),
        (listed(both.clone()), single_user(new.clone()), "new"),
    ] {
        let mut room = subscriber(before, password);
        room.reload(after);
        assert!(room.take_check().is_none());
        room.say(PUBLISH);
        assert_eq!(room.heard(), MESSAGE);
    }
}

#[test]
fn a_client_whose_hash_is_removed_is_checked_again() {
    let listed = |password| listed_user("ann", password, AccountId::GLOBAL);
    let rechecked = |password: &str| {
        let mut room = subscriber(listed(hash_of("old")), "old");
        room.reload(listed(hash_of(password)));
        room.check = room.take_check().expect("the password is checked again");
        assert!(room.shard.is_revalidating());
        room
    };

    for (password, stays) in [("new", false), ("old", true)] {
        let mut room = rechecked(password);
        room.finish_checks();
        assert_eq!(room.is_open(), stays);
        assert!(!room.shard.is_revalidating());
    }

    // The check of a client that has left is skipped, so the reload must not wait for it.
    let mut room = rechecked("old");
    room.shard.hang_up(room.id, CloseReason::ReadError);
    assert!(!room.shard.is_revalidating());
}
