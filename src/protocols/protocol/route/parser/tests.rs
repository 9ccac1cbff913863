//! The parser for routes: each form of each line, and what the writer writes.

use super::*;
use crate::protocol::route::writer;
use proptest::prelude::*;

const POOLED: RouteLimits = RouteLimits {
    names_accounts: true,
    payload: 1000,
    takes_runs: true,
};
const PINNED: RouteLimits = RouteLimits {
    names_accounts: false,
    ..POOLED
};

fn op<'a>(bytes: &'a [u8], limits: &RouteLimits) -> RouteOp<'a> {
    match parse(bytes, limits) {
        Ok(RouteStep::Op(op, len)) if len == bytes.len() => op,
        other => panic!("{}: {other:?}", bytes.escape_ascii()),
    }
}

/// `account subject [groups] tail`, with the tail as a client gets it.
fn shown(bytes: &[u8], limits: &RouteLimits) -> String {
    let mut scratch = Vec::new();
    let (account, groups, message) = match op(bytes, limits) {
        RouteOp::Messages { account, run } => (account, Groups::default(), run.first),
        RouteOp::LooseMessage {
            origin: _,
            account,
            groups,
            message,
        } => (account, groups, message.tighten(&mut scratch)),
        other => panic!("{other:?}"),
    };
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let groups: Vec<String> = groups.names().map(text).collect();
    let (account, subject) = (text(account), text(message.subject));
    let (groups, tail) = (groups.join(","), text(message.tail));
    format!("{account} {subject} [{groups}] {tail}")
}

#[test]
fn every_form_of_a_message_has_the_tail_of_a_client() {
    for (line, expected) in [
        ("RMSG A s 2\r\n", "A s [] 2"),
        ("rmsg A s r 2\r\n", "A s [] r 2"),
        ("RMSG A s + 2\r\n", "A s [] + 2"),
        ("RMSG A s | q p 2\r\n", "A s [q,p] 2"),
        ("RMSG A s + r q 2\r\n", "A s [q] r 2"),
        ("RMSG  A\ts  r\t2 \r\n", "A s [] r 2"),
        ("RMSG A s r 2\n", "A s [] r 2"),
        ("HMSG A s r 1 2\r\n", "A s [] r 1 2"),
        ("HMSG A s 0 2\r\n", "A s [] 2"),
        ("HMSG A s + r q 1 2\r\n", "A s [q] r 1 2"),
        ("LMSG leaf A s 0 2\r\n", "A s [] 2"),
        ("LMSG leaf A s | q 1 2\r\n", "A s [q] 1 2"),
    ] {
        let bytes = format!("{line}hi\r\n");
        let expected = format!("{expected}\r\nhi\r\n");
        assert_eq!(shown(bytes.as_bytes(), &POOLED), expected, "{line}");
    }
    assert_eq!(shown(b"RMSG s r 0\r\n\r\n", &PINNED), " s [] r 0\r\n\r\n");
}

#[test]
fn equal_messages_are_one_run() {
    let bytes = b"RMSG A s 1\r\na\r\nRMSG A s 1\r\nb\r\nRMSG B s 1\r\nc\r\n";
    let Ok(RouteStep::Op(RouteOp::Messages { run, .. }, 30)) = parse(bytes, &POOLED) else {
        panic!("no run of two");
    };
    let tails: Vec<_> = run.tails().collect();
    assert_eq!(tails, [b"1\r\na\r\n", b"1\r\nb\r\n"]);
}

#[test]
fn interest_has_an_origin_and_a_weight() {
    for (line, origin, queue, weight) in [
        ("RS+ A s\r\n", "", "", 1),
        ("RS- A s\r\n", "", "", 0),
        ("RS+ A s q 7\r\n", "", "q", 7),
        ("RS+ A s q\r\n", "", "q", 1),
        ("RS+ A s q 2000000000\r\n", "", "q", 1),
        ("RS- A s q\r\n", "", "q", 0),
        ("LS+ leaf A s q 2\r\n", "leaf", "q", 2),
        ("LS- leaf A s\r\n", "leaf", "", 0),
    ] {
        let announced = Announced {
            origin: origin.as_bytes(),
            account: b"A",
            pattern: b"s",
            queue: queue.as_bytes(),
            weight,
        };
        assert_eq!(op(line.as_bytes(), &POOLED), RouteOp::Interest(announced));
    }
}

#[test]
fn wrong_lines_are_errors() {
    for (line, error) in [
        ("PUB s 0\r\n", RouteError::UnknownOperation),
        ("\r\n", RouteError::UnknownOperation),
        ("RS+ A\r\n", RouteError::BadArguments),
        ("RS+ A s q 1 2\r\n", RouteError::BadArguments),
        ("RMSG A s\r\n", RouteError::BadArguments),
        ("RMSG A s a b 1\r\n", RouteError::BadArguments),
        ("RMSG A s -1\r\n", RouteError::BadArguments),
        ("HMSG A s 3 2\r\n", RouteError::BadArguments),
        ("RMSG A s 1001\r\n", RouteError::PayloadTooLarge),
        ("RMSG A s 1\r\nabc", RouteError::MissingLineEnd),
    ] {
        assert_eq!(parse(line.as_bytes(), &POOLED), Err(error), "{line}");
    }
}

#[test]
fn a_line_has_a_limit() {
    let line = |len: usize| format!("RS+ A {}\r\n", "s".repeat(len - 8)).into_bytes();
    assert!(parse(&line(LINE_BYTES_MAX), &POOLED).is_ok());
    let longer = line(LINE_BYTES_MAX + 1);
    assert_eq!(parse(&longer, &POOLED), Err(RouteError::LineTooLong));
}

proptest! {
    #[test]
    fn written_messages_are_read_back_from_any_cut(
        reply in "[a-z+|]{0,3}",
        headers in "(NATS/1.0\r\n\r\n)?",
        payload in "[a-z\r\n]{0,9}",
        groups in proptest::collection::vec("[a-z+|]{1,3}", 0..3),
    ) {
        let (mut tail, mut bytes) = (Vec::new(), Vec::new());
        let parts = [&reply, &headers, &payload].map(|part| part.as_bytes());
        let message = Message::write(b"s", parts[0], parts[1], parts[2], &mut tail);
        writer::write_head(b"A", &message, true, &mut bytes);
        writer::write_line_end(&message, true, groups.iter().map(String::as_bytes), &mut bytes);
        bytes.extend_from_slice(message.body());
        let tail = String::from_utf8_lossy(message.tail);
        prop_assert_eq!(shown(&bytes, &POOLED), format!("A s [{}] {tail}", groups.join(",")));
        for cut in 0..bytes.len() {
            let step = parse(&bytes[..cut], &POOLED);
            prop_assert!(matches!(step, Ok(RouteStep::More(len)) if len > cut && len <= bytes.len()));
        }
    }
}
