//! The records of the MQTT session store: any bytes are read or refused, and a session store
//! follows any requests and starts from any states, without a panic and without endless work.

use arbitrary::{Result, Unstructured};
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::jetstream::consumer::Moment;
use trunkline::jetstream::stream::SliceStatus;
use trunkline::jetstream::stream::service::ServiceLog;
use trunkline::log::Log;
use trunkline::mqtt::channel::{Channel, Frame, FrameKind};
use trunkline::mqtt::records::{
    Added, AgentUpdate, Claim, ConnectionEvent, Content, Note, Notice, Record, Request,
    SessionSettings, Sibling, Subscription, Will, to_bytes,
};
use trunkline::mqtt::{Io, SessionStore, is_readable};

const RUNS_MAX: usize = 10_000;

/// An agent and its session store.
struct Pair {
    log: Log,
    store: SessionStore,
    channel: Channel,
    seconds: u64,
}

pub fn read_records(bytes: &[u8]) {
    macro_rules! comes_back {
        ($($type:ident),*) => {$(
            if let Some(record) = $type::read(&mut { bytes }) {
                assert_eq!($type::read(&mut &to_bytes(&record)[..]), Some(record));
            }
        )*};
    }
    comes_back!(Request, ConnectionEvent, AgentUpdate, Notice, Note, Sibling);
    let mut log = Log::in_memory(1, 1);
    log.put_state(b".mqtt1", bytes);
    let mut pair = Pair::new(log);
    pair.take(bytes);
    pair.run();
    pair.seconds += 1 << 32;
    pair.run();
}

pub fn follow(bytes: &[u8]) {
    let mut pair = Pair::new(Log::in_memory(1, 1));
    let mut input = Unstructured::new(bytes);
    while !input.is_empty() && pair.operate(&mut input).is_ok() {}
    pair.flush();
    assert!(pair.log.states().values().all(is_readable));
}

fn word(input: &mut Unstructured<'_>, words: &[&'static str]) -> Result<&'static [u8]> {
    Ok(input.choose(words)?.as_bytes())
}

fn content(input: &mut Unstructured<'_>) -> Result<Content<'static>> {
    let headers = [
        "NATS/1.0\r\nNmqtt-Pub:1\r\n\r\n",
        "NATS/1.0\r\nNmqtt-Pub:2\r\nNmqtt-Retain:1\r\n\r\n",
        "NATS/1.0\r\nNmqtt-Pub:1\r\nNmqtt-Retain:1\r\nNmqtt-Expiry:5\r\n\r\n",
        "",
    ];
    Ok(Content {
        subject: word(input, &["a", "a.b", "$x.b", "spBv1//0.g.NBIRTH.n", "a b"])?,
        headers: word(input, &headers)?,
        payload: word(input, &["x", ""])?,
    })
}

fn will(input: &mut Unstructured<'_>) -> Result<Option<Will<'static>>> {
    let will = Will {
        content: content(input)?,
        delay_seconds: *input.choose(&[0, 5])?,
    };
    Ok(input.arbitrary::<bool>()?.then_some(will))
}

impl Pair {
    fn new(log: Log) -> Pair {
        let mut pair = Pair {
            store: SessionStore::new(&log, 1, 1),
            log,
            channel: Channel::new(1, 0),
            seconds: 1,
        };
        pair.run();
        pair.open();
        pair
    }

    fn open(&mut self) {
        self.channel = Channel::new(1, self.channel.generation + 1);
        self.take(&self.channel.control_frame(FrameKind::Open));
    }

    /// What the session store says to the agent must be news.
    fn call<T>(&mut self, act: impl FnOnce(&mut SessionStore, &mut Io<'_>) -> T) -> T {
        let channel = &mut self.channel;
        let mut say = |_: &Log, [subject, .., payload]: [&[u8]; 4]| {
            if subject == b"$MQTT.TL.agent.1"
                && Frame::read(payload).is_some_and(|frame| channel.receive(&frame))
            {
                let mut input = channel.take_input();
                while let Some(mut record) = input.next_record() {
                    let is_read = match ConnectionEvent::read(&mut { record }) {
                        Some(_) => ConnectionEvent::read(&mut record).is_some(),
                        None => AgentUpdate::read(&mut record).is_some(),
                    };
                    assert!(is_read && record.is_empty());
                }
                channel.restore_input(input);
            }
        };
        let mut io = Io {
            log: ServiceLog::without_stream(&mut self.log),
            time: Moment {
                now: MonoTime::ZERO.after(Duration::from_secs(self.seconds)),
                wall: self.seconds * 1_000_000_000,
            },
            free_bytes: 1 << 20,
            may_grow: true,
            payload_max: 200,
            publish: &mut say,
        };
        act(&mut self.store, &mut io)
    }

    fn take(&mut self, frame: &[u8]) {
        self.call(|store, io| store.handle_agent_frame(frame, io));
    }

    fn run(&mut self) {
        assert!((0..RUNS_MAX).any(|_| self.call(SessionStore::run) == SliceStatus::Idle));
    }

    fn flush(&mut self) {
        let mut frames = Vec::new();
        let send = |frame: &[u8]| frames.push(frame.to_vec());
        self.channel.flush(FrameKind::Data, 200, send);
        frames.iter().for_each(|frame| self.take(frame));
        self.run();
    }

    /// The fields have few values, so that requests meet the same sessions and messages.
    fn operate(&mut self, input: &mut Unstructured<'_>) -> Result<()> {
        let name = word(input, &["c", "d", "e", "\0g a"])?;
        // Each client id has two connections.
        let token = 2 * u64::from(name[0]) + input.int_in_range(1..=2)?;
        let id = input.int_in_range(0..=3)?;
        let group = word(input, &["", "", "g", "h"])?;
        let pattern = word(input, &["a", "a.>", "*.b", ">", "a..b"])?;
        let expiry_seconds = *input.choose(&[u32::MAX, 0, 20])?;
        let request = match input.int_in_range(0..=14)? {
            0 => Request::Claim {
                claim: Claim {
                    token,
                    handle: token,
                    id: name,
                    is_clean_start: input.arbitrary()?,
                    is_renewal: input.arbitrary()?,
                    settings: SessionSettings {
                        expiry_seconds,
                        in_flight_max: id,
                        resend_millis: *input.choose(&[0, 1_000])?,
                        queue_bytes_max: *input.choose(&[1 << 20, 0])?,
                    },
                    will: will(input)?,
                    outbox_bytes_max: *input.choose(&[u32::MAX, 0])?,
                },
                partitioned_since: Added(*input.choose(&[0, 0, 1, u64::MAX])?),
            },
            1 => Request::Leave {
                token,
                id: name,
                expiry_seconds,
                will: will(input)?,
                is_published: Added(id == 0),
                requested_at: Added(id.into()),
            },
            2 => Request::Publish {
                token,
                id,
                content: content(input)?,
                reply: Added(group),
                requested_at: Added(expiry_seconds.into()),
            },
            3 => Request::Release { token, id },
            4 => Request::Subscribe {
                token,
                subscription: Subscription {
                    group,
                    pattern,
                    options: input.arbitrary()?,
                    identifier: id.into(),
                },
                wants_retained: input.arbitrary()?,
            },
            5 => Request::Unsubscribe {
                token,
                group,
                pattern,
            },
            6 => Request::Received { token, id },
            7 => Request::Done { token, id },
            8 => Request::Drained {
                token,
                in_flight_max: Added(id),
            },
            9 => Request::Inject {
                reply: group,
                content: content(input)?,
                has_no_subscribers: Added(id == 0),
                requested_at: Added(expiry_seconds.into()),
            },
            14 => Request::Renew {
                version: input.arbitrary::<u8>()?.into(),
                requested_at: input.arbitrary()?,
            },
            kind => {
                self.flush();
                match kind {
                    10 => self.seconds += *input.choose(&[2, 40])?,
                    11 => self.open(),
                    12 => {
                        self.store = SessionStore::new(&self.log, 1, 1);
                        self.run();
                        self.open();
                    }
                    _ => {}
                }
                return Ok(());
            }
        };
        self.channel.push(&request);
        Ok(())
    }
}
