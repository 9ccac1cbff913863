// Checks with Porcupine that a history of reads, puts and compare-and-sets is linearizable.
//
//	linearizable HISTORY PICTURE
//
// HISTORY has one operation on each line, as JSON. Each key starts empty, and no value is written
// twice. The history must end with a read of each key. If the check fails, the exit code is 1, and
// PICTURE is a web page that shows the operations on the first key that has failed.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

const patience = 5 * time.Minute

type operation struct {
	Client int
	Key    string
	// "read", or what became of a write: "written", "conflict" or "unknown".
	Outcome string
	// What a compare-and-set expects. A put has none.
	Expected *string
	// What was read, or was to be written.
	Value      string
	Begin, End int64
}

var register = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, _ any) (bool, any) {
		switch one := input.(operation); one.Outcome {
		case "read":
			return state == one.Value, state
		case "conflict":
			return state != *one.Expected, state
		default:
			return one.Expected == nil || state == *one.Expected, one.Value
		}
	},
	DescribeOperation: func(input, _ any) string {
		one := input.(operation)
		if one.Outcome == "read" {
			return fmt.Sprintf("read %q", one.Value)
		}
		if one.Expected == nil {
			return fmt.Sprintf("put %q: %s", one.Value, one.Outcome)
		}
		return fmt.Sprintf("%q to %q: %s", *one.Expected, one.Value, one.Outcome)
	},
}

func load(path string) ([]operation, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	var history []operation
	for decoder := json.NewDecoder(file); decoder.More(); {
		var one operation
		if err := decoder.Decode(&one); err != nil {
			return nil, err
		}
		history = append(history, one)
	}
	return history, nil
}

// Each write with an unknown outcome would double the search. But a compare-and-set replaces only
// a value that was read, and the last value is read too. So such a write has taken effect, at any
// time after its beginning, if and only if a read has its value. A put can replace a value unseen,
// which only a conflict would show. So a history with puts has its conflicts as reads.
func byKey(history []operation) map[string][]porcupine.Operation {
	wasRead := map[string]bool{}
	for _, one := range history {
		if one.Outcome == "read" {
			wasRead[one.Value] = true
		}
	}
	keys := map[string][]porcupine.Operation{}
	for _, one := range history {
		if one.Outcome == "unknown" {
			if !wasRead[one.Value] {
				continue
			}
			one.End = math.MaxInt64
		}
		timed := porcupine.Operation{ClientId: one.Client, Input: one, Call: one.Begin, Return: one.End}
		keys[one.Key] = append(keys[one.Key], timed)
	}
	return keys
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 3 {
		log.Fatal("usage: linearizable HISTORY PICTURE")
	}
	history, err := load(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	if len(history) == 0 {
		log.Fatal("the history is empty")
	}
	keys := byKey(history)
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		switch result, steps := porcupine.CheckOperationsVerbose(register, keys[key], patience); result {
		case porcupine.Unknown:
			log.Fatalf("the history of key %s was not decided within %v", key, patience)
		case porcupine.Illegal:
			if err := porcupine.VisualizePath(register, steps, os.Args[2]); err != nil {
				log.Print(err)
			}
			log.Fatalf("the history of key %s is not linearizable: see %s", key, os.Args[2])
		}
	}
}
