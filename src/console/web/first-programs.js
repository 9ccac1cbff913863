// The first steps as programs for the official NATS clients.

export const STREAM = "HELLO";
export const SUBJECTS = "hello.>";
export const SUBJECT = "hello.world";

const GO = `package main

import (
  "fmt"
  "log"

  "github.com/nats-io/nats.go"
)

func must[T any](value T, err error) T {
  if err != nil {
    log.Fatal(err)
  }
  return value
}

func main() {
  nc := must(nats.Connect("127.0.0.1:4222"))
  defer nc.Close()
  js := must(nc.JetStream())
  must(js.AddStream(&nats.StreamConfig{Name: "${STREAM}", Subjects: []string{"${SUBJECTS}"}}))
  ack := must(js.Publish("${SUBJECT}", []byte("Hello from Go")))
  fmt.Println(string(must(js.GetMsg("${STREAM}", ack.Sequence)).Data))
}`;

const PYTHON = `import asyncio
import nats

async def main():
    nc = await nats.connect("127.0.0.1:4222")
    js = nc.jetstream()
    await js.add_stream(name="${STREAM}", subjects=["${SUBJECTS}"])
    ack = await js.publish("${SUBJECT}", b"Hello from Python")
    print((await js.get_msg("${STREAM}", ack.seq)).data.decode())
    await nc.close()

asyncio.run(main())`;

const JAVASCRIPT = `import { connect } from "@nats-io/transport-node";
import { jetstream, jetstreamManager } from "@nats-io/jetstream";

const nc = await connect({ servers: "127.0.0.1:4222" });
const { streams } = await jetstreamManager(nc);
await streams.add({ name: "${STREAM}", subjects: ["${SUBJECTS}"] });
const { seq } = await jetstream(nc).publish("${SUBJECT}", "Hello from JavaScript");
console.log((await streams.getMessage("${STREAM}", { seq })).string());
await nc.close();`;

export const PROGRAMS = [
  { language: "Go", file: "main.go", command: "go mod init hello && go mod tidy && go run .", code: GO },
  { language: "Python", file: "hello.py", command: "python3 -m venv env && env/bin/pip install nats-py && env/bin/python hello.py", code: PYTHON },
  { language: "JavaScript", file: "hello.mjs", command: "npm install @nats-io/transport-node @nats-io/jetstream && node hello.mjs", code: JAVASCRIPT },
];
