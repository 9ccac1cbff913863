//! Tests of the route parser: every form of every line, and the writer's output.

use super::*;
use crate::protocol::route::greeting::RouteInfo;
use crate::protocol::route::writer;
use proptest::prelude::*;

const POOLED: RouteLimits = RouteLimits {
    has_account_field: true,
    payload_max: 1000,
    uniform_batches: true,
};
const PINNED: RouteLimits = RouteLimits {
    has_account_field: false,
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
        RouteOp::Messages { account, uniform } => (account, QueueGroups::default(), uniform.first),
        RouteOp::NonCanonicalMessage {
            origin: _,
            account,
            groups,
            message,
        } => (account, groups, message.canonicalize_tail(&mut scratch)),
        other => panic!("{other:?}"),
    };
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let groups: Vec<String> = groups.names().map(text).collect();
    let account = text(account);
    let subject = text(message.subject);
    let groups = groups.join(",");
    let tail = text(message.tail);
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
    let Ok(RouteStep::Op(RouteOp::Messages { uniform, .. }, 30)) = parse(bytes, &POOLED) else {
        panic!("no run of two");
    };
    let tails: Vec<_> = uniform.tails().collect();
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
        let announced = InterestOp {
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

/// `origin account subject [groups] tail`, or `origin account pattern queue weight`.
fn shown_as(bytes: &[u8], limits: &RouteLimits, is_leaf: bool) -> Result<String, RouteError> {
    let RouteStep::Op(op, len) = parse_as(bytes, limits, is_leaf)? else {
        panic!("{} is unfinished", bytes.escape_ascii());
    };
    assert_eq!(len, bytes.len());
    let text = String::from_utf8_lossy;
    let mut scratch = Vec::new();
    let (origin, account, groups, message) = match op {
        RouteOp::Messages { account, uniform } => {
            (&b""[..], account, QueueGroups::default(), uniform.first)
        }
        RouteOp::NonCanonicalMessage {
            origin,
            account,
            groups,
            message,
        } => (
            origin,
            account,
            groups,
            message.canonicalize_tail(&mut scratch),
        ),
        RouteOp::Interest(it) => {
            let words = [it.origin, it.account, it.pattern, it.queue].join(&b'/');
            return Ok(format!("{} {}", String::from_utf8_lossy(&words), it.weight));
        }
        other => panic!("{other:?}"),
    };
    let groups: Vec<_> = groups.names().map(text).collect();
    let [origin, account, subject, tail] =
        [origin, account, message.subject, message.tail].map(text);
    Ok(format!(
        "{origin}/{account}/{subject} [{}] {tail}",
        groups.join(",")
    ))
}

#[test]
fn the_lines_of_a_leaf_node_have_no_origin_and_no_account() {
    for (line, expected) in [
        ("LS+ s\r\n", Ok("//s/ 1")),
        ("ls+ s q 3\r\n", Ok("//s/q 3")),
        ("LS- s q\r\n", Ok("//s/q 0")),
        ("LMSG s 2\r\nhi\r\n", Ok("//s [] 2\r\nhi\r\n")),
        ("LMSG s 0 2\r\nhi\r\n", Ok("//s [] 0 2\r\nhi\r\n")),
        ("LMSG s | q p 2\r\nhi\r\n", Ok("//s [q,p] 2\r\nhi\r\n")),
        ("HMSG s + r q 1 2\r\nhi\r\n", Ok("//s [q] r 1 2\r\nhi\r\n")),
        ("LS+ origin A s q 1\r\n", Err(RouteError::BadArguments)),
        ("LMSG origin A s 0 2\r\n", Err(RouteError::BadArguments)),
        ("LMSG s 1001\r\n", Err(RouteError::PayloadTooLarge)),
        ("RS+ s\r\n", Err(RouteError::UnknownOperation)),
        ("RS- s\r\n", Err(RouteError::UnknownOperation)),
        ("RMSG s 2\r\n", Err(RouteError::UnknownOperation)),
    ] {
        let shown = shown_as(line.as_bytes(), &PINNED, true);
        assert_eq!(shown, expected.map(str::to_owned), "{line}");
    }
}

#[test]
fn the_interest_of_leaf_nodes_is_written_for_leaf_nodes_and_for_routes() {
    for (names, queue, weight, expected) in [
        (["", ""], "", 1, "LS+ s\r\n"),
        (["", ""], "q", u32::MAX, "LS+ s q 999999999\r\n"),
        (["", ""], "q", 0, "LS- s q\r\n"),
        (["shop", "A"], "q", 2, "LS+ shop A s q 2\r\n"),
        (["shop", ""], "", 0, "LS- shop s\r\n"),
    ] {
        let [origin, account] = names.map(str::as_bytes);
        let mut line = Vec::new();
        writer::write_leaf_interest(origin, account, b"s", queue.as_bytes(), weight, &mut line);
        assert_eq!(String::from_utf8_lossy(&line), expected);
    }
}

#[test]
fn an_empty_list_names_its_account_at_its_beginning_and_its_end() {
    let mut bytes = Vec::new();
    writer::write_empty_list("e\"st", "$G", &mut bytes);
    let commands = bytes.split_inclusive(|byte| *byte == b'\n').map(|line| {
        let RouteOp::Info(json) = op(line, &POOLED) else {
            panic!("no INFO");
        };
        let info: RouteInfo = serde_json::from_slice(json).expect("JSON");
        assert_eq!([info.gateway, info.gateway_cmd_payload], ["e\"st", "JEc="]);
        info.gateway_cmd
    });
    assert_eq!(commands.collect::<Vec<_>>(), [2, 3]);
}

proptest! {
    #[test]
    fn messages_for_leaf_nodes_and_with_origins_are_read_back(
        reply in "[a-z0+|]{0,3}",
        headers in "(NATS/1.0\r\n\r\n)?",
        payload in "[a-z\r\n]{0,9}",
        groups in proptest::collection::vec("[a-z+|]{1,3}", 0..3),
        keeps_headers: bool,
        is_leaf: bool,
    ) {
        let mut tail = Vec::new();
        let mut kept_tail = Vec::new();
        let mut bytes = Vec::new();
        let [reply, headers, payload] = [&reply, &headers, &payload].map(|part| part.as_bytes());
        let message = Message::write(b"s", reply, headers, payload, &mut tail);
        let headers = if keeps_headers { headers } else { b"" };
        let kept = Message::write(b"s", reply, headers, payload, &mut kept_tail);
        let names = groups.iter().map(String::as_bytes);
        let (limits, head) = if is_leaf {
            writer::write_leaf_head(&message, keeps_headers, &mut bytes);
            writer::write_line_end(&message, keeps_headers, names, &mut bytes);
            (PINNED, "//s")
        } else {
            writer::write_origin_head(b"shop", b"A", &message, &mut bytes);
            writer::write_origin_line_end(&message, keeps_headers, names, &mut bytes);
            (POOLED, "shop/A/s")
        };
        bytes.extend_from_slice(kept.body());
        let expected = format!("{head} [{}] {}", groups.join(","), String::from_utf8_lossy(kept.tail));
        prop_assert_eq!(shown_as(&bytes, &limits, is_leaf), Ok(expected));
    }

    #[test]
    fn written_messages_are_read_back_from_any_cut(
        reply in "[a-z+|]{0,3}",
        headers in "(NATS/1.0\r\n\r\n)?",
        payload in "[a-z\r\n]{0,9}",
        groups in proptest::collection::vec("[a-z+|]{1,3}", 0..3),
    ) {
        let mut tail = Vec::new();
        let mut bytes = Vec::new();
        let parts = [&reply, &headers, &payload].map(|part| part.as_bytes());
        let message = Message::write(b"s", parts[0], parts[1], parts[2], &mut tail);
        writer::write_head(b"A", &message, true, &mut bytes);
        writer::write_line_end(&message, true, groups.iter().map(String::as_bytes), &mut bytes);
        bytes.extend_from_slice(message.body());
        let tail = String::from_utf8_lossy(message.tail);
        prop_assert_eq!(shown(&bytes, &POOLED), format!("A s [{}] {tail}", groups.join(",")));
        for cut in 0..bytes.len() {
            let step = parse(&bytes[..cut], &POOLED);
            prop_assert!(matches!(step, Ok(RouteStep::Incomplete(len)) if len > cut && len <= bytes.len()));
        }
    }
}
