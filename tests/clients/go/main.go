// The official Go client (nats.go) against a server binary: one function per behaviour.
//
// Usage: suite [--streaming] SERVER_BINARY [server flags...]
//
// Every behaviour gets a server of its own on a free port of 127.0.0.1, so a server that dies fails
// one behaviour and not the rest. Prints `ok` or `FAIL` per behaviour and a total; exits 1 if
// anything failed. The suites of the other languages beside this one have the same behaviours under
// the same names; the last five in the list are only here. With --streaming, the behaviours are those
// of stan.go. `suite --application URL` runs the application of application.go instead.
package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	behaviourMax = 30 * time.Second
	waitMax      = 10 * time.Second
	// quiet is long enough for a message that should not come to come.
	quiet        = 100 * time.Millisecond
	flowMessages = 100_000
	mib          = 1024 * 1024
)

type behaviour struct {
	name string
	run  func(*bench)
}

var behaviours = []behaviour{
	{"pub_sub", pubSub},
	{"wildcards", wildcards},
	{"queue_groups", queueGroups},
	{"request_reply", requestReply},
	{"requests_1000_at_once", requests1000AtOnce},
	{"no_responders", noResponders},
	{"headers", headers},
	{"auto_unsubscribe", autoUnsubscribe},
	{"drain", drain},
	{"reconnect", reconnect},
	{"user_and_password", userAndPassword},
	{"token", token},
	{"large_payload", largePayload},
	{"over_large_payload", overLargePayload},
	{"flow_in_order", flowInOrder},
	{"lame_duck", lameDuck},
	{"streams", streams},
	{"stream_limits", streamLimits},
	{"pull_consumers", pullConsumers},
	{"acknowledgements", acknowledgements},
	{"push_consumers", pushConsumers},
	{"ordered_consumers", orderedConsumers},
	{"key_value", keyValue},
	{"object_store", objectStore},
	{"stored_and_killed", storedAndKilled},
	{"requests_many", requestsMany},
	{"tls", tlsEverywhere},
	{"nkeys", nkeyUsers},
	{"websocket", webSocket},
	{"micro", microServices},
	{"operator_mode", operatorMode},
	{"auth_callout", authCallout},
}

// trunklineBehaviours use what nats-server does not have.
var trunklineBehaviours = []behaviour{
	{"order_by_key", orderByKey},
	{"consistent_reads", consistentReads},
}

// failure is why a behaviour failed: the server, or the client talking to it, did something else
// than promised.
type failure string

func check(holds bool, format string, arguments ...any) {
	if !holds {
		panic(failure(fmt.Sprintf(format, arguments...)))
	}
}

func must(err error) { check(err == nil, "%v", err) }

func main() {
	suite, behaviours, command := "go", behaviours, os.Args[1:]
	if len(command) == 2 && command[0] == "--application" {
		runApplication(command[1])
		return
	}
	if len(command) > 0 && command[0] == "--streaming" {
		suite, behaviours, command = "stango", streamingBehaviours, command[1:]
	}
	if len(command) == 0 {
		fmt.Fprintln(os.Stderr, "usage: suite [--streaming] SERVER_BINARY [server flags...]")
		os.Exit(2)
	}
	if suite == "go" && filepath.Base(command[0]) != "nats-server" {
		behaviours = append(behaviours, trunklineBehaviours...)
	}
	failed := 0
	for _, behaviour := range behaviours {
		started := time.Now()
		reason := run(behaviour.run, command)
		took := time.Since(started).Seconds()
		if reason == "" {
			fmt.Printf("ok   %-7s %s (%.2f s)\n", suite, behaviour.name, took)
		} else {
			failed++
			fmt.Printf("FAIL %-7s %s (%.2f s): %s\n", suite, behaviour.name, took, reason)
		}
	}
	fmt.Printf("%s: %d passed, %d failed\n", suite, len(behaviours)-failed, failed)
	if failed > 0 {
		os.Exit(1)
	}
}

// run gives the reason of a failure, or an empty text.
func run(behaviour func(*bench), command []string) string {
	folder, err := os.MkdirTemp("", "trunkline-clients-")
	if err != nil {
		return err.Error()
	}
	defer os.RemoveAll(folder)
	b := &bench{servers: servers{command: command, folder: folder}}
	defer b.close()

	outcome := make(chan string, 1)
	go func() {
		defer func() {
			switch reason := recover().(type) {
			case nil:
				outcome <- ""
			case failure:
				outcome <- string(reason)
			default:
				panic(reason)
			}
		}()
		behaviour(b)
		b.each(func(server *server) { check(server.alive(), "the server died") })
	}()
	reason := fmt.Sprintf("not within %v", behaviourMax)
	select {
	case reason = <-outcome:
	case <-time.After(behaviourMax):
	}
	if reason == "" {
		return ""
	}
	lines := []string{reason}
	b.each(func(server *server) { lines = append(lines, server.logTail()) })
	return strings.Join(lines, "\n")
}
