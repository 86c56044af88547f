// Command linearize checks histories for linearizability, with porcupine and an MVCC model.
//
//	linearize [-timeout 60s] FILE...
//
// Each file is one window of a nemesis run. The command prints one line of JSON per file, and exits
// with 1 unless all are linearizable. For a violation it writes a visualization to FILE.html.
//
// The model holds the whole store, so the revision in a response fixes its position among the
// writes. The effect of a request with an unknown outcome is inferred from the watch events: every
// put has a unique value. A deletion that no response accounts for becomes a step of its own, which
// a lease expiry or any matching request with an unknown outcome may explain.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

type verdict struct {
	File       string `json:"file"`
	Result     string `json:"result"`
	Operations int    `json:"operations"`
	Unseen     int    `json:"unseen"`
	Message    string `json:"message"`
}

func main() {
	timeout := flag.Duration("timeout", time.Minute, "time limit for each history")
	flag.Parse()
	bad := false
	for _, file := range flag.Args() {
		v := checkFile(file, *timeout)
		bad = bad || v.Result != "ok"
		line, err := json.Marshal(v)
		if err != nil {
			panic(err)
		}
		fmt.Println(string(line))
	}
	if bad || flag.NArg() == 0 {
		os.Exit(1)
	}
}

func checkFile(file string, timeout time.Duration) verdict {
	v := verdict{File: file, Result: "illegal"}
	text, err := os.ReadFile(file)
	if err != nil {
		v.Message = err.Error()
		return v
	}
	var w window
	if err := json.Unmarshal(text, &w); err != nil {
		v.Message = err.Error()
		return v
	}
	steps, unseen, err := w.steps()
	v.Unseen = unseen
	if err != nil {
		v.Message = err.Error()
		return v
	}
	v.Operations = len(steps)
	operations := make([]porcupine.Operation, len(steps))
	for i, s := range steps {
		operations[i] = porcupine.Operation{ClientId: s.Client, Input: s, Call: s.Call, Output: nil, Return: s.Back}
	}
	m := model(w)
	result, info := porcupine.CheckOperationsVerbose(m, operations, timeout)
	switch result {
	case porcupine.Ok:
		v.Result = "ok"
	case porcupine.Unknown:
		v.Result = "unknown"
	default:
		v.Message = "not linearizable: " + file + ".html"
		if err := porcupine.VisualizePath(m, info, file+".html"); err != nil {
			v.Message = err.Error()
		}
	}
	return v
}
