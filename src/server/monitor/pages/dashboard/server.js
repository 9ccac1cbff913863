// The server and its shards, from the stream of events.

import { bothWays, Chart, fromZero, SILENCE_SECONDS } from "./chart.js";
import { at, bar, bytes, clock, count, fill, mark, percent, row, say, shorter, span, write } from "./figures.js";

const messages = new Chart(at("messages"), "Messages per second", fromZero(1000, count), bothWays(count));
const volume = new Chart(at("volume"), "Bytes per second", fromZero(1024, bytes), bothWays(bytes));

// The server counts times in classes. The first one ends at 1.024 µs, each other one at twice the
// end of the one before.
const classEnd = index => 1.024e-6 * 2 ** index;
// The last class has no end. This is its beginning.
let lastEnd = Infinity;
const upTo = (end, none) => end === null ? none : end > lastEnd ? "> " + span(lastEnd) : "≤ " + span(end);
const turnTime = end => upTo(end, "no turn");

const turns = new Chart(at("turns"), "Turn time", largest => {
  const top = Math.max(10, Math.ceil(Math.log2(Math.max(1, largest / classEnd(0)))));
  const marked = [0, Math.round(top / 2), top];
  return {
    height: value => Math.log2(value / classEnd(0)) / top,
    marks: marked.map(index => [index / top, mark(span(classEnd(index)))]),
  };
}, ([median, most]) => most === undefined ? turnTime(median) : `median ${turnTime(median)}, 99 % ${turnTime(most)}`);

// Sets the time that the charts show.
export function look(seconds) { for (const chart of [messages, volume, turns]) chart.look(seconds); }

// The end of the class with this quantile, or null without any times.
function quantile(classes, share) {
  const all = classes.reduce((sum, times) => sum + times, 0);
  if (!all) return null;
  let left = Math.max(1, Math.ceil(all * share));
  return classEnd(classes.findIndex(times => (left -= times) <= 0));
}

let last = null;
let version = null;
let title = document.title;
let slowAt = -Infinity;
// A new slow consumer is marked for this time.
const SLOW_SECONDS = 60;
// A shard that waits longer for its core is marked: other programs take too much of the machine.
const WAITED_MAX = 0.25;

export function show(event) {
  // After an upgrade of the server, load its new page.
  version ??= event.version;
  if (event.version !== version) { location.reload(); return; }
  const isTheSame = last && last.server_id === event.server_id;
  const before = isTheSame ? last : null;
  last = event;
  const now = Date.parse(event.now) / 1000;
  tell(event);
  say("connections_now", count(event.connections), event.connections_max ? "of " + mark(count(event.connections_max)) : "");
  say("subscriptions_now", count(event.subscriptions));
  const moves = event.shards.reduce((sum, shard) => sum + shard.moved, 0);
  write(at("placements"), `Since the start: ${count(event.connected)} connections accepted, ${count(moves)} moves to another shard.`);
  say("cpu", percent(event.cpu / 100), "of a core");
  say("mem", bytes(event.mem));
  say("slow_now", count(event.slow_consumers), "since the start");
  if (before && event.slow_consumers > before.slow_consumers) slowAt = now;
  at("slow_now").className = now - slowAt < SLOW_SECONDS ? "bad" : "";
  if (!before) return;
  const then = Date.parse(before.now) / 1000;
  if (now > then) changes(event, before, now, then);
}

// Rates are the differences of two events.
function changes(event, before, now, then) {
  const rate = (now_, then_) => Math.max(0, now_ - then_) / (now - then);
  const rates = Object.fromEntries(["in_msgs", "out_msgs", "in_bytes", "out_bytes", "dropped"].map(name => [name, rate(event[name], before[name])]));
  messages.add(then, now, [rates.in_msgs, rates.out_msgs]);
  volume.add(then, now, [rates.in_bytes, rates.out_bytes]);
  const since = name => event.shards.map((shard, index) => {
    const then = before.shards[index] || shard;
    return shard[name].map((times, place) => Math.max(0, times - then[name][place]));
  });
  const [lately, onLanes] = [since("turn_times"), since("lane_times")];
  lastEnd = classEnd(lately[0].length - 2);
  const together = lately.reduce((sums, classes) => sums.map((sum, place) => sum + classes[place]));
  turns.add(then, now, [quantile(together, 0.5), quantile(together, 0.99)]);
  // After a silence, the difference is an average of the past, not the present rate.
  if (now - then > SILENCE_SECONDS) return;
  for (const name of ["in_msgs", "out_msgs", "dropped"]) say(name, count(rates[name]), "/s");
  for (const name of ["in_bytes", "out_bytes"]) say(name, bytes(rates[name]), "/s");
  fill("shards", event.shards.map((shard, index) => {
    const then = before.shards[index] || shard;
    const work = Math.min(1, rate(shard.busy_us, then.busy_us) / 1e6);
    const waited = shard.waited_us === null ? null : Math.min(1, rate(shard.waited_us, then.waited_us) / 1e6);
    const waitedText = (waited === null ? "–" : percent(waited)) + (shard.pinned ? "" : ", not pinned");
    return row([
      index, [bar(work, percent(work)), "left"], count(rate(shard.turns, then.turns)),
      upTo(quantile(lately[index], 0.99), "–"), upTo(quantile(onLanes[index], 0.99), "–"), count(rate(shard.in_msgs, then.in_msgs)),
      count(rate(shard.out_msgs, then.out_msgs)), count(shard.connections), [count(shard.waiting), shard.waiting ? "bad" : ""],
      [waitedText, waited > WAITED_MAX ? "bad" : ""],
    ]);
  }));
}

// Shows the state in one word, and a problem in a banner. Screen readers read only these aloud,
// because the figures change every second.
function put(is, word, alarm) {
  at("state").dataset.is = is;
  write(at("state"), word);
  const banner = at("banner");
  write(banner, alarm);
  banner.hidden = !alarm;
  document.body.classList.toggle("stale", is === "lost");
  document.title = is === "live" ? title : `${word}: ${title}`;
}

function tell(event) {
  // Another server may use the same address now.
  write(at("heading"), event.heading);
  at("heading").title = event.server_id;
  title = `${event.heading} – dashboard`;
  write(at("about"), `up ${shorter(event.uptime)} · trunkline ${event.version} on ${event.io}`);
  write(at("heard"), clock(new Date()));
  if (!event.lame_duck) put("live", "live", "");
  // Without the number of clients: a screen reader would read every change aloud.
  else put("lame", "lame duck mode", "Lame duck mode: the server accepts no new clients, and disconnects the others one by one.");
}

// There are no more events. `why` is the server's answer, if there was one.
export function tellLost(why) {
  const shown = last ? ` The figures are from ${clock(new Date(last.now))}.` : "";
  const reason = why ? `Not live: ${why}.` : "No connection to the server.";
  put("lost", why ? "not live" : "no connection", `${reason}${shown} Trying again.`);
}

// The page was paused or continued. A banner stays, because its problem does.
export function tellPaused(isPaused) {
  at("state").dataset.is = isPaused ? "paused" : "waiting";
  write(at("state"), isPaused ? "paused" : "waiting");
}
