//! TLS clients that send arbitrary records during and after the handshake, cut into any pieces.
//! Data arrives once and in order, and nothing is accepted after an invalid record.
#![no_main]

#[path = "../size.rs"]
mod size;
#[path = "../tls_pair.rs"]
mod tls_pair;

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use size::Size;
use tls_pair::{Damage, Pair, Sealer};
use trunkline::wire::tls::stream::{CloseReason, Opened, Stream};

#[derive(Arbitrary, Debug)]
struct Input<'a> {
    is_tls13: bool,
    damage: Option<Damage>,
    /// Actions of rustls, which follow the rules.
    proper: Vec<Proper>,
    /// Records with the same keys that follow no rules.
    free: Vec<Free<'a>>,
    /// Lengths of the pieces in which the records arrive, which are used in turn.
    pieces: Vec<Size>,
}

#[derive(Arbitrary, Debug)]
enum Proper {
    Say(Size),
    UpdateKeys,
    Hear(Size),
}

#[derive(Arbitrary, Debug)]
enum Free<'a> {
    /// A correctly encrypted record of any type.
    Record {
        kind: u8,
        plain: &'a [u8],
        padding: u8,
    },
    Data(Size),
    Raw(&'a [u8]),
}

const DATA: u8 = 23;
/// The longest plaintext of a record.
const PLAIN_BYTES_MAX: usize = 1 << 14;
/// Limits the length of an input.
const BYTES_MAX: usize = 4 << 20;
/// Both ends close a connection on which they get many more new keys without any data.
const UPDATES_MAX: usize = 16;

fuzz_target!(|input: Input<'_>| {
    let pair = tls_pair::shake_hands(input.is_tls13, input.damage.as_ref(), &input.pieces);
    let Some(mut pair) = pair else {
        assert!(input.damage.is_some(), "an undamaged handshake succeeds");
        return;
    };
    let mut left = BYTES_MAX;
    for steps in input.proper.chunks(UPDATES_MAX) {
        for step in steps {
            perform(step, &mut pair, &input.pieces, &mut left);
        }
        for data in [Proper::Say, Proper::Hear] {
            perform(&data(Size::Small(1)), &mut pair, &[], &mut 1);
        }
    }

    let Pair { client, mut stream } = pair;
    let mut sealer = Sealer::new(client);
    let mut bytes = Vec::new();
    let mut data = Vec::new();
    // The data before the first other record must arrive.
    let mut certain = None;
    for step in &input.free {
        match step {
            Free::Data(size) if size.bytes() <= PLAIN_BYTES_MAX && size.bytes() > 0 => {
                let plain = vec![b'd'; size.bytes()];
                sealer.seal(DATA, &plain, 0, &mut bytes);
                data.extend_from_slice(&plain);
            }
            Free::Data(size) => {
                certain.get_or_insert(data.len());
                let plain = vec![b'd'; size.bytes().min(2 * PLAIN_BYTES_MAX)];
                sealer.seal(DATA, &plain, 0, &mut bytes);
            }
            Free::Record {
                kind,
                plain,
                padding,
            } => {
                certain.get_or_insert(data.len());
                // To TLS 1.3 a zero is padding, and the last byte before it is the type.
                sealer.seal((*kind).max(1), plain, (*padding).into(), &mut bytes);
                if *kind == DATA {
                    data.extend_from_slice(plain);
                }
            }
            Free::Raw(raw) => {
                certain.get_or_insert(data.len());
                bytes.extend_from_slice(raw);
            }
        }
    }
    let (arrived, _) = deliver(&mut stream, bytes, &input.pieces, &mut Vec::new());
    assert!(data.starts_with(&arrived), "something else arrives");
    assert!(
        arrived.len() >= certain.unwrap_or(data.len()),
        "data is lost"
    );
});

/// Performs a valid action and checks both ends.
fn perform(step: &Proper, pair: &mut Pair, pieces: &[Size], left: &mut usize) {
    let mut take = |size: &Size| {
        let size = size.bytes().min(*left);
        *left -= size;
        vec![b'p'; size]
    };
    let mut outgoing = Vec::new();
    let said = match step {
        Proper::Say(size) => take(size),
        Proper::UpdateKeys => {
            // TLS 1.2 has no key updates.
            drop(pair.client.refresh_traffic_keys());
            Vec::new()
        }
        Proper::Hear(size) => {
            let said = take(size);
            let sealed = pair
                .stream
                .seal([&said[..]].into_iter(), said.len(), &mut outgoing);
            sealed.expect("the keys are fresh");
            assert_eq!(pair.hears(&std::mem::take(&mut outgoing)), said);
            return;
        }
    };
    let sent = pair.says(&said);
    let (arrived, ending) = deliver(&mut pair.stream, sent, pieces, &mut outgoing);
    assert!(arrived == said && ending.is_none(), "{ending:?}");
    assert!(pair.hears(&outgoing).is_empty());
}

/// Returns the output of the stream, and its end, if any.
fn deliver(
    stream: &mut Stream,
    mut bytes: Vec<u8>,
    pieces: &[Size],
    outgoing: &mut Vec<u8>,
) -> (Vec<u8>, Option<CloseReason>) {
    let mut arrived = Vec::new();
    for piece in tls_pair::split(&mut bytes, pieces) {
        let mut left = piece;
        while !left.is_empty() {
            // Open one record at a time, as if the budget were spent after each.
            let opened = stream.open(left, outgoing, |opened| {
                if let Opened::Data(plain) = opened {
                    arrived.extend_from_slice(plain);
                }
                false
            });
            match opened {
                Ok(taken) => left = &mut left[taken..],
                Err(ending) => return (arrived, Some(ending)),
            }
        }
    }
    (arrived, None)
}
