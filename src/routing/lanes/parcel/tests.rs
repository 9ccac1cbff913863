//! Round-trip tests of packing and unpacking, including boundary values.

use super::head::{COUNT_MAX, NO_HEADERS, PICKS_MAX};
use super::*;
use crate::interest::Layer;
use proptest::prelude::*;
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::limits::SUBJECT_BYTES_MAX;
use trunkline_protocols::protocol::message::Message;

/// The parts of a message, copied.
type Flat = (Vec<u8>, Vec<Vec<u8>>, Option<u32>, Vec<Vec<u8>>, bool, u8);

#[test]
fn picks_that_a_head_cannot_count_go_with_copies() {
    let names: Vec<String> = (0..2 * PICKS_MAX + 1)
        .map(|name| name.to_string())
        .collect();
    let sender = Sender::new(
        ShardId(1),
        ConnectionId {
            slot: Slot(0),
            generation: 0,
        },
    );
    let routing = Routing {
        scope: Scope::published(AccountId(0)),
        publisher: sender,
        plain: true,
        echo: true,
        hops: 0,
    };
    let message = Message {
        subject: b"s",
        tail: b"2\r\nhi\r\n",
        line_len: 3,
        reply_len: 0,
        header_len: None,
    };
    let packed = |count: usize| {
        let mut parcel = Parcel::default();
        let picks = names[..count].iter().map(String::as_bytes);
        parcel.put_messages(&UniformBatch::single(message), None, routing, picks);
        let items = parcel.items();
        let messages = items.map(|item| match item {
            Item::Messages(carried) => {
                assert_eq!(carried.uniform.first.tail, message.tail);
                let picks: Vec<String> = carried
                    .picks()
                    .map(|pick| String::from_utf8(pick.to_vec()).expect("digits"))
                    .collect();
                (carried.plain, picks)
            }
            other => panic!("{other:?}"),
        });
        messages.collect::<Vec<_>>()
    };
    assert_eq!(packed(PICKS_MAX).len(), 1, "the limit itself fits one");
    let parts = packed(names.len());
    let plain: Vec<bool> = parts.iter().map(|(plain, _)| *plain).collect();
    assert_eq!(
        plain,
        [true, false, false],
        "plain subscriptions get it once"
    );
    let picks: Vec<String> = parts.into_iter().flat_map(|(_, picks)| picks).collect();
    assert_eq!(picks, names);
}

#[test]
fn the_longest_reply_comes_out_with_lengths_that_a_header_has_made_longer() {
    let reply = vec![b'r'; SUBJECT_BYTES_MAX];
    let mut tail = Vec::new();
    let line =
        trunkline_protocols::protocol::message::write_tail(&mut tail, &reply, &[b'h'; 108], b"x");
    let message = Message {
        subject: b"m",
        tail: &tail,
        line_len: to_u32(line.len()),
        reply_len: to_u32(reply.len()),
        header_len: Some(108),
    };
    assert!(line.len() > reply.len() + 8);
    let routing = Routing {
        scope: Scope::published(AccountId(1)),
        publisher: Sender::new(
            ShardId(0),
            ConnectionId {
                slot: Slot(1),
                generation: 2,
            },
        ),
        plain: true,
        echo: true,
        hops: 0,
    };
    let mut parcel = Parcel::default();
    parcel.put_messages(
        &UniformBatch::single(message),
        None,
        routing,
        std::iter::empty(),
    );
    let Some(Item::Messages(carried)) = parcel.items().next() else {
        panic!("it was packed");
    };
    assert!(carried.uniform.first == message);
}

proptest! {
    #[test]
    fn items_come_out_as_they_were_packed(
        messages in prop::collection::vec(
            ("[a-z.]{1,20}", "[a-z]{0,8}", prop::collection::vec(any::<u8>(), 0..300), any::<bool>(),
             prop::collection::vec("[a-z]{1,9}", 0..3), any::<bool>(), 0u8..4, 1usize..4), 0..20),
        weight in any::<u32>(),
    ) {
        let publisher = Sender::new(ShardId(3), ConnectionId { slot: Slot(9), generation: 8 });
        let layer = Layer::importers(AccountId::MAX);
        let wants = InterestUpdate::new(layer, b"a.*", b"q", weight);
        let mut parcel = Parcel::default();
        let mut expected: Vec<Flat> = Vec::new();
        parcel.put_interest_update(&wants);
        let scopes = [Scope::published(AccountId::MAX), Scope::served(AccountId(7))];
        for (subject, reply, payload, share, picks, plain, hops, count) in &messages {
            let mut tail = Vec::new();
            let line = trunkline_protocols::protocol::message::write_tail(&mut tail, reply.as_bytes(), b"", payload);
            let len = tail.len();
            let gap = count % 2;
            let count = if *share { 1 } else { *count };
            // The tails of a uniform batch differ, and there are other bytes between them.
            let mut bytes = Vec::new();
            for index in 0..count {
                bytes.extend_from_slice(&tail);
                bytes[index * (len + gap) + len - 1] = b'0' + u8::try_from(index).expect("few");
                bytes.resize(bytes.len() + gap, b'-');
            }
            bytes.truncate(bytes.len() - gap);
            let tails: Vec<_> = bytes.chunks(len + gap).map(|tail| tail[..len].to_vec()).collect();
            let message = Message {
                subject: subject.as_bytes(),
                tail: &bytes[..len],
                line_len: to_u32(line.len()),
                reply_len: to_u32(reply.len()),
                header_len: share.then_some(0),
            };
            let shared = share.then(|| Bytes::copy_from_slice(&bytes));
            let uniform = UniformBatch::new(message, count, &bytes, len + gap);
            let scope = scopes[usize::from(*plain)];
            let routing = Routing { scope, publisher, plain: *plain, echo: true, hops: *hops };
            parcel.put_messages(&uniform, shared.as_ref(), routing, picks.iter().map(String::as_bytes));
            let picks = picks.iter().map(|pick| pick.as_bytes().to_vec()).collect();
            expected.push((subject.as_bytes().to_vec(), tails, share.then_some(0), picks, *plain, *hops));
        }
        let ticket = TraceTicket { number: weight, weight: 1 << 31, account: AccountId::MAX, trace_only: weight % 2 == 0 };
        let traced = Message { subject: b"t", tail: b"2\r\nhi\r\n", line_len: 3, reply_len: 0, header_len: None };
        let routing = Routing { scope: scopes[1], publisher, plain: true, echo: false, hops: 2 };
        parcel.put_traced(ticket, &UniformBatch::single(traced), None, routing, std::iter::once(&b"q"[..]));
        let report = TraceReport { number: 7, weight, steps: b"{},{}", step_count: 2, omitted: weight, hops: 3 };
        parcel.put_report(report);
        parcel.put_responder(AccountId::MAX, b"_R_.a.b.T", b"{}");
        parcel.put_pause(publisher.connection, Pause::Short);
        let mut items = parcel.items();
        let first = items.next();
        let Some(Item::InterestUpdate(InterestUpdate { layer: to, pattern: b"a.*", queue: b"q", weight: heard, .. })) = first else {
            panic!("the announcement came out as {first:?}");
        };
        prop_assert_eq!((to, heard), (layer, weight));
        for (subject, tails, header_len, picks, plain, hops) in expected {
            let Some(Item::Messages(carried)) = items.next() else { panic!("a message is missing") };
            prop_assert_eq!(carried.uniform.first.subject, subject);
            prop_assert_eq!(carried.uniform.tails().collect::<Vec<_>>(), tails.clone());
            let singly: Vec<_> = carried.iter_single().map(|one| one.uniform.first.tail).collect();
            prop_assert_eq!(singly, tails);
            prop_assert_eq!(carried.uniform.first.header_len, header_len);
            prop_assert_eq!(carried.picks().map(<[u8]>::to_vec).collect::<Vec<_>>(), picks);
            prop_assert_eq!((carried.plain, carried.hops, carried.publisher), (plain, hops, publisher));
            prop_assert_eq!(carried.scope, scopes[usize::from(plain)]);
        }
        let Some(Item::Traced(other, carried)) = items.next() else { panic!("the traced one is missing") };
        prop_assert_eq!((other, carried.uniform.first), (ticket, traced));
        prop_assert_eq!(carried.picks().collect::<Vec<_>>(), [b"q"]);
        prop_assert!(matches!(items.next(), Some(Item::TraceReport(other)) if other == report));
        let responder = items.next();
        let Some(Item::Responder { account: AccountId::MAX, subject: b"_R_.a.b.T", info: b"{}" }) = responder else {
            panic!("the responder came out as {responder:?}");
        };
        prop_assert!(matches!(items.next(), Some(Item::Pause(id, Pause::Short)) if id == publisher.connection));
        prop_assert!(items.next().is_none());
    }
}

/// Generates numbers up to `max`, biased towards the boundaries.
fn up_to(max: usize) -> impl Strategy<Value = usize> {
    prop_oneof![Just(0), Just(1), Just(max - 1), Just(max), 0..=max]
}

fn numbers() -> impl Strategy<Value = u32> {
    prop_oneof![Just(0), Just(u32::MAX), any::<u32>()]
}

/// Generates a message count and a pick count. Only single messages get more than one pick.
fn counts() -> impl Strategy<Value = (usize, usize)> {
    let uniform =
        (up_to(2 * COUNT_MAX + 1), 0..2usize).prop_map(|(count, picks)| (count.max(1), picks));
    prop_oneof![
        uniform,
        up_to(2 * PICKS_MAX + 1).prop_map(|picks| (1, picks))
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn expensive_at_all_limits_items_come_out_as_they_went_in(
        (pattern_len, queue_len) in (up_to(SUBJECT_BYTES_MAX), up_to(SUBJECT_BYTES_MAX)),
        (reply_len, lengths_len) in (up_to(SUBJECT_BYTES_MAX), up_to(SUBJECT_BYTES_MAX)),
        tail_len in up_to(1 << 20),
        header_len in proptest::option::of(0..NO_HEADERS),
        (number, other_number, hops) in (numbers(), numbers(), any::<u8>()),
        (count, pick_count) in counts(),
        (is_shared, trace_only) in any::<(bool, bool)>(),
    ) {
        let pattern = vec![b'p'; pattern_len];
        let queue = vec![b'q'; queue_len];
        let account = AccountId(number >> 12);
        let connection = ConnectionId { slot: Slot(number), generation: other_number };
        let publisher = Sender::new(ShardId(hops), connection);
        let scope = if trace_only { Scope::served(account) } else { Scope::published(account) };
        let routing = Routing { scope, publisher, plain: true, echo: is_shared, hops };
        let tail_len = if count > 1 { 1 + tail_len % 8 } else { tail_len.max(1) };
        let tails: Vec<u8> = (0..=250).cycle().take(tail_len * count).collect();
        let narrow = |len: usize| u32::try_from(len).expect("short");
        let first = Message {
            subject: &pattern,
            tail: &tails[..tail_len],
            line_len: narrow(reply_len + lengths_len),
            reply_len: narrow(reply_len),
            header_len,
        };
        let uniform = UniformBatch::new(first, count, &tails, tail_len);
        let shared = (is_shared && count == 1).then(|| Bytes::copy_from_slice(&tails));
        let picks: Vec<[u8; 3]> = (0..pick_count)
            .map(|pick| [0, 8, 16].map(|shift| u8::try_from((pick >> shift) & 255).expect("a byte")))
            .collect();
        let names = || picks.iter().map(|name| &name[..]);
        let layer = Layer::importers(account);
        let ticket = TraceTicket { number, weight: other_number, account, trace_only };
        let report = TraceReport { number, weight: other_number, steps: &tails, step_count: number, omitted: other_number, hops: number };

        let mut parcel = Parcel::default();
        parcel.put_interest_update(&InterestUpdate::new(layer, &pattern, &queue, number));
        parcel.put_messages(&uniform, shared.as_ref(), routing, names());
        parcel.put_resume(connection);
        parcel.put_traced(ticket, &UniformBatch::single(first), shared.as_ref(), routing, names());
        parcel.put_responder(account, &pattern, &tails);
        parcel.put_report(report);
        parcel.put_pause(connection, Pause::Long);
        parcel.put_pause(connection, Pause::Stall(7));
        let moved = Migration { from: ShardId(hops), old_id: connection, to: ShardId(1), new_id: connection };
        parcel.put_migration(moved);
        parcel.put_shown(&queue, &UniformBatch::single(first), shared.as_ref(), routing, names());

        let mut items = parcel.items();
        let wants = items.next();
        let Some(Item::InterestUpdate(InterestUpdate { layer: to, pattern: wanted, queue: by, weight, .. })) = wants else {
            panic!("the announcement is missing");
        };
        prop_assert_eq!((to, weight), (layer, number));
        prop_assert!(wanted == pattern && by == queue);
        let mut tails_heard = Vec::new();
        let mut picks_heard = Vec::new();
        let mut plain = 0;
        let after = loop {
            let carried = match items.next() {
                Some(Item::Messages(carried)) => carried,
                other => break other,
            };
            prop_assert!(carried.uniform.first.subject == pattern);
            let Message { line_len, reply_len, header_len, .. } = carried.uniform.first;
            prop_assert_eq!((line_len, reply_len, header_len), (first.line_len, first.reply_len, first.header_len));
            prop_assert_eq!((carried.scope, carried.publisher), (scope, publisher));
            prop_assert_eq!((carried.hops, carried.echo), (hops, is_shared));
            if count > 1 {
                prop_assert!(carried.picks().eq(names()), "each part has the pick");
                picks_heard.clear();
            }
            picks_heard.extend(carried.picks());
            if carried.plain {
                plain += carried.uniform.count;
                carried.uniform.tails().for_each(|tail| tails_heard.extend_from_slice(tail));
            }
        };
        prop_assert!(plain == count && tails_heard == tails && picks_heard.iter().copied().eq(names()));
        prop_assert!(matches!(after, Some(Item::Resume(id)) if id == connection));
        let Some(Item::Traced(other, carried)) = items.next() else { panic!("the traced one is missing") };
        prop_assert!(other == ticket && carried.uniform.first == first);
        prop_assert!(carried.picks().eq(names().take(PICKS_MAX)));
        let mut copies = 0;
        let responder = loop {
            match items.next() {
                Some(Item::Messages(carried)) => copies += carried.picks().count(),
                other => break other,
            }
        };
        let more = pick_count.saturating_sub(PICKS_MAX);
        prop_assert_eq!(copies, if trace_only { 0 } else { more }, "what is only traced is not delivered");
        let Some(Item::Responder { account: of, subject, info }) = responder else { panic!("the responder is missing") };
        prop_assert!(of == account && subject == pattern && info == tails);
        prop_assert!(matches!(items.next(), Some(Item::TraceReport(other)) if other == report));
        prop_assert!(matches!(items.next(), Some(Item::Pause(id, Pause::Long)) if id == connection));
        prop_assert!(matches!(items.next(), Some(Item::Pause(id, Pause::Stall(7))) if id == connection));
        prop_assert!(matches!(items.next(), Some(Item::Migration(other)) if other == moved));
        let Some(Item::Shown(shown, carried)) = items.next() else { panic!("the shown one is missing") };
        prop_assert!(shown == queue && carried.uniform.first == first);
        prop_assert!(carried.picks().eq(names().take(PICKS_MAX)), "no copy shows the other subject");
        prop_assert!(items.next().is_none());
    }
}

#[test]
fn a_run_that_a_head_cannot_count_is_packed_as_several() {
    let tails = b"0\r\n\r\n".repeat(COUNT_MAX + 2);
    let first = Message {
        subject: b"a",
        tail: &tails[..5],
        line_len: 3,
        reply_len: 0,
        header_len: None,
    };
    let uniform = UniformBatch::new(first, COUNT_MAX + 2, &tails, 5);
    let connection = ConnectionId {
        slot: Slot(0),
        generation: 0,
    };
    let routing = Routing {
        scope: Scope::published(AccountId::GLOBAL),
        publisher: Sender::new(ShardId(0), connection),
        plain: true,
        echo: true,
        hops: 0,
    };
    let mut parcel = Parcel::default();
    parcel.put_messages(&uniform, None, routing, std::iter::empty());
    let counts = parcel.items().map(|item| match item {
        Item::Messages(carried) => carried.uniform.tails().count(),
        other => panic!("never packed: {other:?}"),
    });
    assert_eq!(counts.collect::<Vec<_>>(), [COUNT_MAX, 2]);
}
