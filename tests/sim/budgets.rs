//! Work for which a budget does not suffice goes on where it stopped, and clients see no
//! difference.

use super::clock::read_clock;
use super::settings::{plain_settings, settings_of};
use std::net::{Ipv4Addr, SocketAddr};
use trunkline::base::budget::cost;
use trunkline::base::clock::MonoTime;
use trunkline::base::ids::{ClientNumber, ConnectionId};
use trunkline::base::limits::{
    DEEP_TOKENS_MAX, DRAIN_STEPS, IDENTICAL_SUBSCRIPTIONS_MAX, INGEST_STEPS, PUBLISHER_PAUSE_LONG,
    SHALLOW_TOKENS, TIME_SLICE_STEPS,
};
use trunkline::base::secrets::Secrets;
use trunkline::config::Options;
use trunkline::lanes;
use trunkline::session::close::CloseReason;
use trunkline::shard::{Effect, Shard};

fn shard() -> Shard {
    let lanes = lanes::build(1, 8).into_iter().next().expect("one");
    Shard::new(plain_settings(), lanes, Secrets::from_seed(1))
}

fn pair() -> [Shard; 2] {
    let ends = lanes::build(2, 8).into_iter();
    let shards = ends.map(|lanes| Shard::new(plain_settings(), lanes, Secrets::from_seed(1)));
    shards.collect::<Vec<_>>().try_into().expect("two")
}

/// A client that has sent `CONNECT` and read its greeting.
fn join(shard: &mut Shard, number: u64) -> ConnectionId {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let id = shard.connect(ClientNumber(number), address);
    // Messages of pedantic clients are not handled as runs.
    say_all(
        shard,
        id,
        b"CONNECT {\"verbose\":false,\"pedantic\":false}\r\n",
    );
    heard(shard, id);
    id
}

fn say_all(shard: &mut Shard, id: ConnectionId, bytes: &[u8]) {
    shard.set_budget(u32::MAX);
    assert_eq!(shard.receive(id, bytes), bytes.len());
}

/// Hands bytes in, with a budget of `steps` each time. Returns how often.
fn say_in_steps(shard: &mut Shard, id: ConnectionId, bytes: &[u8], steps: u32) -> usize {
    let mut taken = 0;
    let mut times = 0;
    while taken < bytes.len() {
        shard.set_budget(steps);
        let more = shard.receive(id, &bytes[taken..]);
        assert!(more > 0, "each helping gets something done");
        taken += more;
        times += 1;
    }
    times
}

fn heard(shard: &mut Shard, id: ConnectionId) -> Vec<u8> {
    let mut heard = Vec::new();
    while let Some(batch) = shard.take_batch(id) {
        heard.extend(batch.slices(0).flatten());
        shard.batch_progressed(id, batch.len());
        shard.batch_finished(id, batch);
    }
    heard
}

fn effects(shard: &mut Shard) -> Vec<Effect> {
    let mut effects = Vec::new();
    shard.take_effects(&mut effects);
    effects
}

#[test]
fn a_client_gets_the_same_answers_wherever_its_budget_ends() {
    let mut says = Vec::new();
    for number in 0..200 {
        says.extend(format!("SUB a.{number} {number}\r\n").bytes());
        says.extend(b"PUB a.7 2\r\nhi\r\n".repeat(number % 5));
        says.extend(b"PING\r\nPUB >>> 0\r\n\r\nUNSUB 9\r\n");
    }
    let mut whole = shard();
    let id = join(&mut whole, 1);
    say_all(&mut whole, id, &says);
    let expected = heard(&mut whole, id);
    for steps in [1, 7, 100, 2_000] {
        let mut cut = shard();
        let id = join(&mut cut, 1);
        let times = say_in_steps(&mut cut, id, &says, steps);
        assert!(times > 10, "{steps} steps a time took {times}");
        assert_eq!(heard(&mut cut, id), expected, "{steps} steps a time");
        let counted = |shard: &Shard| shard.snapshot().routed.published;
        assert_eq!(counted(&cut), counted(&whole));
    }
}

#[test]
fn a_run_to_many_subscriptions_is_cut_so_that_outboxes_can_be_sent_in_between() {
    const SUBSCRIPTIONS: usize = 1_000;
    const STEPS: u32 = 10_000;
    let mut shard = shard();
    let subscriber = join(&mut shard, 1);
    let publisher = join(&mut shard, 2);
    let wishes: String = (0..SUBSCRIPTIONS)
        .map(|sid| format!("SUB a {sid}\r\n"))
        .collect();
    say_all(&mut shard, subscriber, wishes.as_bytes());
    let says = b"PUB a 1\r\nx\r\n".repeat(500);
    let each = "MSG a 999 1\r\nx\r\n".len();
    let mut taken = 0;
    let mut all = 0;
    while taken < says.len() {
        shard.set_budget(STEPS);
        taken += shard.receive(publisher, &says[taken..]);
        let queued = shard.pending(subscriber);
        assert!(
            queued <= (STEPS as usize + SUBSCRIPTIONS) * each,
            "{queued} bytes at once"
        );
        assert_eq!(taken % 12, 0, "messages are taken whole");
        heard(&mut shard, subscriber);
        all += queued;
    }
    let routed = shard.snapshot().routed;
    assert_eq!(routed.delivered.messages, 500 * SUBSCRIPTIONS as u64);
    let published = (routed.published.messages, routed.published.bytes);
    assert_eq!(
        published,
        (500, 500),
        "messages that are handed in again count once"
    );
    assert!(all > 500 * SUBSCRIPTIONS * (each - 3));
}

#[test]
fn messages_of_another_shard_to_many_subscriptions_are_taken_in_in_slices() {
    const SUBSCRIPTIONS: usize = 1_000;
    const MESSAGES: usize = 500;
    const STEPS: u32 = 10_000;
    let [mut here, mut there] = pair();
    let subscriber = join(&mut here, 1);
    let bystander = join(&mut here, 2);
    let publisher = join(&mut there, 3);
    let wishes: String = (0..SUBSCRIPTIONS)
        .map(|sid| format!("SUB a {sid}\r\n"))
        .collect();
    say_all(&mut here, subscriber, wishes.as_bytes());
    let mut now = MonoTime::ZERO;
    here.push_parcels(|| read_clock(&mut now));
    there.drain_lanes(|| read_clock(&mut now));
    let mut all = 0;
    let mut turns = 0;
    let says = b"PUB a 0\r\n\r\n".repeat(MESSAGES);
    say_all(&mut there, publisher, &says);
    there.push_parcels(|| read_clock(&mut now));
    loop {
        here.set_budget(STEPS);
        here.drain_lanes(|| read_clock(&mut now));
        turns += 1;
        let queued = here.pending(subscriber);
        let each = "MSG a 999 0\r\n\r\n".len();
        let most = (STEPS as usize + SUBSCRIPTIONS) * each;
        assert!(queued <= most, "{queued} bytes at once");
        all += queued;
        heard(&mut here, subscriber);
        if !here.is_draining() {
            break;
        }
        assert!(here.is_congested(), "clients wait until the drain is over");
    }
    assert!(turns > 20, "{turns}");
    assert!(all > MESSAGES * SUBSCRIPTIONS * "MSG a 1 0\r\n\r\n".len());
    let delivered = here.snapshot().routed.delivered.messages;
    assert_eq!(delivered, (MESSAGES * SUBSCRIPTIONS) as u64);
    say_all(&mut here, bystander, b"PING\r\n");
    assert!(!here.is_congested());
}

#[test]
fn slow_consumers_of_one_message_are_closed_a_few_at_a_time() {
    const CLIENTS: usize = 100;
    let mut settings = plain_settings();
    settings.outbox.pending = 1000;
    let lanes = lanes::build(1, 8).remove(0);
    let mut shard = Shard::new(settings, lanes, Secrets::from_seed(1));
    for number in 1..=CLIENTS as u64 {
        let id = join(&mut shard, number);
        say_all(&mut shard, id, b"SUB a 1\r\n");
    }
    let publisher = join(&mut shard, 1000);
    let says = format!("PUB a 2000\r\n{:2000}\r\n", "");
    say_in_steps(&mut shard, publisher, says.as_bytes(), TIME_SLICE_STEPS);
    let mut closed = 0;
    loop {
        let is_close = |effect: &Effect| matches!(effect, Effect::Close(..));
        let at_once = effects(&mut shard).into_iter().filter(is_close).count();
        assert!(at_once <= 3, "{at_once} at once");
        closed += at_once;
        if !shard.has_jobs() {
            break;
        }
        shard.set_budget(TIME_SLICE_STEPS);
        shard.run_jobs();
    }
    assert_eq!(closed, CLIENTS);
}

/// Another shard publishes to many subscriptions as fast as it can. A drain still finds little more
/// than one such message.
#[test]
fn a_bystander_does_not_wait_for_messages_of_another_shard_to_many_subscriptions() {
    const SUBSCRIPTIONS: usize = 20_000;
    let [mut here, mut there] = pair();
    let subscriber = join(&mut here, 1);
    let bystander = join(&mut here, 2);
    let publisher = join(&mut there, 3);
    let mut now = MonoTime::ZERO;
    let wishes: String = (0..SUBSCRIPTIONS)
        .map(|sid| format!("SUB a {sid}\r\n"))
        .collect();
    say_all(&mut here, subscriber, wishes.as_bytes());
    here.push_parcels(|| read_clock(&mut now));
    there.drain_lanes(|| read_clock(&mut now));
    let says = b"PUB a 0\r\n\r\n".repeat(5_000);
    let mut taken = 0;
    for _ in 0..10 {
        for _ in 0..100 {
            there.set_budget(TIME_SLICE_STEPS);
            if !there.is_congested() {
                taken += there.receive(publisher, &says[taken..]);
            }
            there.push_parcels(|| read_clock(&mut now));
        }
        // The shard reaps the bystander's bytes, and drains before it looks at them.
        let mut waited = 0;
        here.start_drain(|| read_clock(&mut now));
        while here.is_draining() {
            here.set_budget(DRAIN_STEPS);
            while here.drain_next() {}
            waited += here.budget().used_out_of(DRAIN_STEPS);
            heard(&mut here, subscriber);
        }
        assert!(waited > SUBSCRIPTIONS as u64, "something came");
        assert!(waited < 2 * u64::from(DRAIN_STEPS), "{waited} steps");
        assert!(!here.is_congested(), "no parcel is owed");
        say_all(&mut here, bystander, b"PING\r\n");
        assert_eq!(heard(&mut here, bystander), b"PONG\r\n");
    }
    assert!(
        taken < 100 * "PUB a 0\r\n\r\n".len(),
        "{taken} bytes: the publisher waits"
    );
}

#[test]
fn a_publisher_of_another_shard_waits_while_its_large_messages_are_sent_in_slices() {
    const BYTES: usize = 600_000;
    let [mut here, mut there] = pair();
    let subscribers = [1, 2, 3].map(|number| join(&mut here, number));
    let publisher = join(&mut there, 4);
    for id in subscribers {
        say_all(&mut here, id, b"SUB a 1\r\n");
    }
    let mut now = MonoTime::ZERO;
    let mut pass = |from: &mut Shard, to: &mut Shard| {
        from.run_timers();
        from.push_parcels(|| read_clock(&mut now));
        to.drain_lanes(|| read_clock(&mut now));
    };
    let send_some = |shard: &mut Shard| {
        shard.set_send_budget(BYTES);
        while let Some(id) = shard.next_dirty() {
            heard(shard, id);
        }
        subscribers
            .map(|id| shard.pending(id) / BYTES)
            .iter()
            .sum::<usize>()
    };
    pass(&mut here, &mut there);
    let message = format!("PUB a {BYTES}\r\n{}\r\n", "x".repeat(BYTES));
    for waiting in [2, 3] {
        say_all(&mut there, publisher, message.as_bytes());
        pass(&mut there, &mut here);
        assert_eq!(waiting, send_some(&mut here));
    }
    pass(&mut here, &mut there);
    there.set_now(MonoTime::ZERO.after(PUBLISHER_PAUSE_LONG / 2));
    there.run_timers();
    assert!(matches!(
        effects(&mut there)[..],
        [.., Effect::PauseReading(_)]
    ));
    while send_some(&mut here) > 0 {}
    pass(&mut here, &mut there);
    assert!(matches!(
        effects(&mut there)[..],
        [Effect::ResumeReading(_)]
    ));
}

#[test]
fn a_turn_has_one_event_of_a_trace_for_many_subscribers() {
    let mut shard = shard();
    let [listener, publisher] = [1, 2].map(|number| join(&mut shard, number));
    let wishes: String = (0..10_000).map(|sid| format!("SUB t {sid}\r\n")).collect();
    say_all(&mut shard, listener, wishes.as_bytes());
    let connect = b"CONNECT {\"verbose\":false,\"headers\":true}\r\n";
    say_all(&mut shard, publisher, connect);
    let block = "NATS/1.0\r\nNats-Trace-Dest: t\r\n\r\n";
    let message = format!("HPUB x {0} {0}\r\n{block}\r\n", block.len());
    // The second event finds its subscribers in the cache.
    for _ in 0..2 {
        shard.set_budget(TIME_SLICE_STEPS);
        let taken = shard.receive(publisher, message.repeat(3).as_bytes());
        assert_eq!(taken, message.len());
        let used = shard.budget().used_out_of(TIME_SLICE_STEPS);
        assert!(used >= u64::from(INGEST_STEPS), "{used} steps");
        assert!(heard(&mut shard, listener).starts_with(b"MSG t "));
    }
}

#[test]
fn the_cost_of_a_deep_wildcard_depends_on_its_tokens() {
    const COUNT: usize = 20;
    let deep = ".*".repeat(1_500);
    let wishes: String = (0..COUNT)
        .map(|sid| format!("SUB a{sid}{deep} {sid}\r\n"))
        .collect();
    let mut shard = shard();
    let id = join(&mut shard, 1);
    let times = say_in_steps(&mut shard, id, wishes.as_bytes(), TIME_SLICE_STEPS);
    assert_eq!(times, COUNT, "each is more than a helping");
    let mut slices = 1;
    shard.set_budget(TIME_SLICE_STEPS);
    shard.hang_up(id, CloseReason::ClientClosed);
    while shard.has_jobs() {
        shard.set_budget(TIME_SLICE_STEPS);
        shard.run_jobs();
        slices += 1;
    }
    assert!(slices >= COUNT, "{slices} slices");
}

#[test]
fn a_connection_has_only_so_many_tokens_in_deep_wildcards() {
    let mut shard = shard();
    let id = join(&mut shard, 1);
    let deep = ".*".repeat(2_031);
    let wish = |sid: usize| format!("SUB a{sid}{deep} {sid}\r\n");
    let fit = DEEP_TOKENS_MAX / (2_032 - SHALLOW_TOKENS);
    let wishes: String = (0..fit).map(wish).collect();
    say_all(&mut shard, id, wishes.as_bytes());
    assert!(heard(&mut shard, id).is_empty());
    let rejected = b"-ERR 'maximum wildcard tokens exceeded'\r\n";
    say_all(&mut shard, id, wish(fit).as_bytes());
    assert_eq!(heard(&mut shard, id), rejected);
    // The limit does not apply to usual patterns, nor to literals of any depth.
    let literal = ".a".repeat(2_000);
    say_all(
        &mut shard,
        id,
        format!("SUB b.*.> b\r\nSUB b{literal} c\r\n").as_bytes(),
    );
    assert!(heard(&mut shard, id).is_empty());
    say_all(
        &mut shard,
        id,
        format!("UNSUB 3\r\n{}", wish(fit)).as_bytes(),
    );
    assert!(heard(&mut shard, id).is_empty(), "there is room again");
    assert_eq!(shard.snapshot().subscriptions, fit + 2);
}

#[test]
fn a_connection_has_a_limit_of_equal_subscriptions() {
    let mut shard = shard();
    let id = join(&mut shard, 1);
    let wishes: String = (0..=IDENTICAL_SUBSCRIPTIONS_MAX)
        .map(|sid| format!("SUB a {sid}\r\n"))
        .collect();
    say_all(&mut shard, id, wishes.as_bytes());
    assert!(heard(&mut shard, id).is_empty());
    say_all(&mut shard, id, b"SUB a more\r\nSUB b 1\r\nPING\r\n");
    let rejected = b"-ERR 'maximum equal subscriptions exceeded'\r\nPONG\r\n";
    assert_eq!(heard(&mut shard, id), rejected);
    say_all(&mut shard, id, b"UNSUB 7\r\nSUB a more\r\nPING\r\n");
    assert_eq!(heard(&mut shard, id), b"PONG\r\n", "there is room again");
}

#[test]
fn a_connection_gets_no_more_of_a_run_than_its_outbox_takes() {
    let lanes = lanes::build(1, 8).into_iter().next().expect("one");
    let mut settings = plain_settings();
    settings.outbox.pending = 1 << 20;
    let mut shard = Shard::new(settings, lanes, Secrets::from_seed(1));
    let subscriber = join(&mut shard, 1);
    let publisher = join(&mut shard, 2);
    let wishes: String = (0..100).map(|sid| format!("SUB a {sid}\r\n")).collect();
    say_all(&mut shard, subscriber, wishes.as_bytes());
    // The outbox has room for what one of the hundred subscriptions gets.
    say_all(&mut shard, publisher, &b"PUB a 0\r\n\r\n".repeat(5_000));
    let tally = shard.snapshot().counters;
    assert_eq!((tally.slow_consumers_pending, tally.ended), (1, 1));
    let delivered = shard.snapshot().routed.delivered.messages;
    let most = (1 << 20) / "MSG a 1 0\r\n\r\n".len() as u64;
    assert!(
        delivered > most * 9 / 10 && delivered <= most,
        "{delivered}"
    );
}

#[test]
fn a_flood_of_connect_pays_for_its_signatures() {
    let mut shard = shard();
    let id = join(&mut shard, 1);
    let connect = b"CONNECT {\"nkey\":\"x\",\"sig\":\"AAAA\"}\r\n";
    let says = connect.repeat(300);
    let steps = 65_536;
    shard.set_budget(steps);
    let taken = shard.receive(id, &says);
    let count = taken / connect.len();
    let most = steps as usize / (cost::SIGNATURE + cost::CONNECT) + 1;
    assert!((1..=most).contains(&count), "{count} at once");
}

#[test]
fn the_signature_of_a_proxy_costs_a_check_for_each_trusted_key() {
    const KEYS: usize = 10;
    let keys = (0..KEYS).map(|_| nkeys::KeyPair::new_user().public_key());
    let options = Options {
        trusted_proxies: keys.collect(),
        ..Options::default()
    };
    let lanes = lanes::build(1, 8).into_iter().next().expect("one");
    let mut shard = Shard::new(settings_of(&options), lanes, Secrets::from_seed(1));
    let id = join(&mut shard, 1);
    shard.set_budget(1 << 20);
    shard.receive(id, b"CONNECT {\"proxy_sig\":\"AAAA\"}\r\n");
    assert!(shard.budget().used_out_of(1 << 20) >= (KEYS * cost::SIGNATURE) as u64);
}

#[test]
fn many_subscriptions_end_in_slices_and_keep_their_slot_until_then() {
    let mut shard = shard();
    let id = join(&mut shard, 1);
    let wishes: String = (0..5_000)
        .map(|sid| format!("SUB a.{sid} {sid}\r\n"))
        .collect();
    say_all(&mut shard, id, wishes.as_bytes());
    shard.set_budget(20_000);
    shard.hang_up(id, CloseReason::ClientClosed);
    let left = shard.snapshot().subscriptions;
    assert!(left > 4_000, "{left} are left");
    assert!(matches!(effects(&mut shard)[..], [Effect::Close(closed, _)] if closed == id));
    shard.release(id);
    // The next client has another slot, and gets nothing for the old subscriptions.
    let next = join(&mut shard, 2);
    assert_ne!(next.slot, id.slot);
    say_all(&mut shard, next, b"PUB a.4999 0\r\n\r\n");
    assert!(heard(&mut shard, next).is_empty());
    let mut slices = 0;
    while shard.has_jobs() {
        shard.set_budget(20_000);
        shard.run_jobs();
        slices += 1;
    }
    assert!(slices > 10, "{slices} slices");
    assert_eq!(shard.snapshot().subscriptions, 0);
    let third = join(&mut shard, 3);
    assert_eq!((third.slot, third.generation), (id.slot, id.generation + 1));
}

#[test]
fn nothing_is_pending_for_a_closed_socket_while_its_subscriptions_end() {
    let mut shard = shard();
    let id = join(&mut shard, 1);
    let wishes: String = (0..5_000)
        .map(|sid| format!("SUB a.{sid} {sid}\r\n"))
        .collect();
    say_all(&mut shard, id, wishes.as_bytes());
    say_all(&mut shard, id, b"PING\r\n");
    shard.set_budget(20_000);
    shard.hang_up(id, CloseReason::ClientClosed);
    assert!(shard.pending(id) > 0);
    shard.release(id);
    assert!(shard.has_jobs(), "its slot is still taken");
    assert_eq!((shard.pending(id), shard.next_dirty()), (0, None));
}

#[test]
fn a_second_connect_waits_until_the_subscriptions_have_ended() {
    let again = b"CONNECT {\"verbose\":false}\r\nSUB b 1\r\nPING\r\n";
    for cut in [0, 5, 29, again.len()] {
        let mut shard = shard();
        let id = join(&mut shard, 1);
        let wishes: String = (0..5_000)
            .map(|sid| format!("SUB a.{sid} {sid}\r\n"))
            .collect();
        say_all(&mut shard, id, wishes.as_bytes());
        for part in [&again[..cut], &again[cut..]] {
            shard.set_budget(10_000);
            assert_eq!(shard.receive(id, part), part.len(), "the bytes are kept");
        }
        assert!(
            heard(&mut shard, id).is_empty() && shard.has_jobs(),
            "cut at {cut}"
        );
        assert!(matches!(effects(&mut shard)[..], [Effect::PauseReading(_)]));
        while shard.has_jobs() {
            shard.set_budget(10_000);
            shard.run_jobs();
        }
        assert_eq!(shard.snapshot().subscriptions, 1);
        assert!(heard(&mut shard, id).starts_with(b"PONG\r\n"));
        assert!(matches!(
            effects(&mut shard)[..],
            [Effect::ResumeReading(_)]
        ));
    }
}

#[test]
fn subscriptions_end_in_slices_after_their_last_message() {
    let mut shard = shard();
    let id = join(&mut shard, 1);
    let wishes: String = (0..2_000)
        .map(|sid| format!("SUB a {sid}\r\nUNSUB {sid} 1\r\n"))
        .collect();
    say_all(&mut shard, id, wishes.as_bytes());
    shard.set_budget(5_000);
    shard.receive(id, b"PUB a 0\r\n\r\nPUB a 0\r\n\r\n");
    let left = shard.snapshot().subscriptions;
    assert!(left > 1_000, "{left} are left");
    say_all(&mut shard, id, b"UNSUB 7\r\nPUB a 0\r\n\r\n");
    while shard.has_jobs() {
        shard.set_budget(5_000);
        shard.run_jobs();
    }
    let snapshot = shard.snapshot();
    assert_eq!(snapshot.subscriptions, 0);
    assert_eq!(snapshot.routed.delivered.messages, 2_000);
}

#[test]
fn operations_sent_during_a_pause_are_handled_in_slices_before_the_client_hangs_up() {
    let mut shard = shard();
    let slow = join(&mut shard, 1);
    let publisher = join(&mut shard, 2);
    say_all(&mut shard, slow, b"SUB a 1\r\n");
    let large = format!("PUB a 900000\r\n{}\r\n", "x".repeat(900_000));
    say_all(&mut shard, publisher, large.as_bytes());
    assert_eq!(
        shard.snapshot().counters.pauses,
        1,
        "the consumer is over its share"
    );
    let says = b"PUB b 1\r\nx\r\nPUB c 1\r\nx\r\n".repeat(500);
    say_all(&mut shard, publisher, &says);
    shard.set_budget(1_000);
    shard.hang_up(publisher, CloseReason::ClientClosed);
    let published = shard.snapshot().routed.published.messages;
    assert!(published < 500, "{published}");
    assert_eq!(
        shard.snapshot().connections,
        2,
        "the session is not over yet"
    );
    while shard.has_jobs() {
        shard.set_budget(1_000);
        shard.run_jobs();
    }
    assert_eq!(shard.snapshot().routed.published.messages, 1_001);
    assert_eq!(shard.snapshot().connections, 1);
}
