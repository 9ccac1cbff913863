// What the behaviours of this suite work with: servers, connections, checks and waiting.

import { spawn } from "node:child_process";
import { mkdtempSync, openSync, closeSync, readFileSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { isDeepStrictEqual, inspect } from "node:util";
import { connect } from "@nats-io/transport-node";

const WAIT_MS_MAX = 10_000;
const BEHAVIOUR_MS_MAX = 30_000;

/** The server, or the client talking to it, did something else than promised. */
export class Failure extends Error {}

export function check(holds, what) {
  if (!holds) throw new Failure(what);
}

export function checkEqual(seen, wanted, what) {
  if (!isDeepStrictEqual(seen, wanted)) {
    const show = (value) => inspect(value, { breakLength: Infinity }).slice(0, 200);
    throw new Failure(`${what}: wanted ${show(wanted)}, saw ${show(seen)}`);
  }
}

export const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
export const numbers = (count) => Array.from({ length: count }, (_, number) => String(number));

export function within(promise, what, ms = WAIT_MS_MAX) {
  let timer;
  const late = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Failure(`not within ${ms} ms: ${what}`)), ms);
  });
  return Promise.race([promise, late]).finally(() => clearTimeout(timer));
}

export async function eventually(holds, what, ms = WAIT_MS_MAX) {
  const deadline = performance.now() + ms;
  while (!holds()) {
    if (performance.now() > deadline) {
      throw new Failure(`not within ${ms} ms: ${typeof what === "function" ? what() : what}`);
    }
    await pause(2);
  }
}

/** Servers that run now. They must not outlive this program, however it ends. */
const running = new Set();
process.on("exit", () => running.forEach((server) => server.kill("SIGKILL")));
for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1));

/** One server process on loopback; it can be killed and started again on the same port. */
class Server {
  constructor(command, flags) {
    this.directory = mkdtempSync(join(tmpdir(), "trunkline-clients-"));
    this.logPath = join(this.directory, "log");
    this.log = openSync(this.logPath, "a");
    this.command = [...command, ...flags];
    this.port = -1;
  }

  async start() {
    const where = ["-a", "127.0.0.1", "-p", String(this.port), "--ports_file_dir", this.directory];
    const [program, ...flags] = this.command;
    this.process = spawn(program, [...flags, ...where], {
      cwd: this.directory,
      stdio: ["ignore", this.log, this.log],
    });
    const process = this.process;
    running.add(process);
    process.once("exit", () => running.delete(process));
    this.ended = new Promise((resolve) => {
      this.process.once("exit", resolve);
      this.process.once("error", resolve);
    });
    const suffix = `_${this.process.pid}.ports`;
    const deadline = performance.now() + WAIT_MS_MAX;
    while (performance.now() < deadline) {
      if (!this.alive()) throw new Failure(`the server ended at start: ${this.logTail()}`);
      const name = readdirSync(this.directory).find((name) => name.endsWith(suffix));
      try {
        // The file may be there and not yet be written.
        const ports = JSON.parse(readFileSync(join(this.directory, name ?? "none"), "utf8"));
        this.port = Number(ports.nats[0].split(":").at(-1));
        return;
      } catch {
        await pause(5);
      }
    }
    throw new Failure(`no ports file after ${WAIT_MS_MAX} ms: ${this.logTail()}`);
  }

  alive() {
    return this.process.pid !== undefined && this.process.exitCode === null && this.process.signalCode === null;
  }

  async kill() {
    if (this.alive()) this.process.kill("SIGKILL");
    await this.ended;
  }

  async close() {
    await this.kill();
    closeSync(this.log);
    rmSync(this.directory, { recursive: true });
  }

  logTail() {
    return readFileSync(this.logPath, "utf8").slice(-800).trim() || "(its log is empty)";
  }
}

/** What a behaviour works with: servers to start, connections that are closed for it at the end. */
export class Bench {
  constructor(command) {
    this.command = command;
    this.servers = [];
    this.connections = [];
  }

  async server({ flags = [] } = {}) {
    const server = new Server(this.command, flags);
    this.servers.push(server);
    await server.start();
    return server;
  }

  async connect(server, options = {}) {
    const connection = await connect({
      servers: `127.0.0.1:${server.port}`,
      reconnect: false,
      timeout: 5000,
      ...options,
    });
    this.connections.push(connection);
    return connection;
  }

  async close() {
    for (const connection of this.connections) {
      // The behaviour has been judged by now.
      await within(connection.close(), "close", 2000).catch(() => {});
    }
    for (const server of this.servers) await server.close();
  }
}

/** A subscription that collects what it gets. */
export function collect(connection, subject, options = {}) {
  const seen = [];
  const subscription = connection.subscribe(subject, {
    ...options,
    callback: (error, message) => seen.push(error ? `error: ${error}` : message),
  });
  return {
    subscription,
    seen,
    strings: () => seen.map((message) => message.string()),
    async count(count, what) {
      await eventually(() => seen.length >= count, () => `${what}: ${count} messages; ${seen.length} so far`);
    },
  };
}

/** Runs one behaviour; gives the reason of its failure, or undefined. */
async function run(behaviour, command) {
  const bench = new Bench(command);
  try {
    await within(behaviour(bench), behaviour.name, BEHAVIOUR_MS_MAX);
    for (const server of bench.servers) check(server.alive(), "the server died");
    return undefined;
  } catch (error) {
    const logs = bench.servers.map((server) => server.logTail()).join("\n");
    return `${error instanceof Failure ? error.message : error.stack}\n${logs}`;
  } finally {
    await bench.close();
  }
}

/** Runs the behaviours with the server of the command line, prints the results, and exits. */
export async function runAll(suite, behaviours) {
  const command = process.argv.slice(2);
  if (command.length === 0) {
    console.error(`usage: node ${process.argv[1]} SERVER_BINARY [server flags...]`);
    process.exit(2);
  }
  let failed = 0;
  for (const behaviour of behaviours) {
    const started = performance.now();
    const reason = await run(behaviour, command);
    const took = `${((performance.now() - started) / 1000).toFixed(2)} s`;
    if (reason === undefined) {
      console.log(`ok   ${suite.padEnd(7)} ${behaviour.name} (${took})`);
    } else {
      failed++;
      console.log(`FAIL ${suite.padEnd(7)} ${behaviour.name} (${took}): ${reason}`);
    }
  }
  console.log(`${suite}: ${behaviours.length - failed} passed, ${failed} failed`);
  process.exit(failed === 0 ? 0 : 1);
}
