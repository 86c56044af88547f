// Records acknowledged writes, and compares them with what the store holds.

package main

import (
	"context"
	"fmt"
	"log"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	prefix = "writer/"
	// A time without any acknowledgement counts as a gap from this length on.
	gapMin = 500 * time.Millisecond
)

func keyOf(n int) string        { return fmt.Sprintf("%s%09d", prefix, n) }
func valueOf(key string) string { return "value of " + key }

type history struct {
	mutex      sync.Mutex
	revisions  map[string]int64
	clusterIDs map[uint64]bool
	lastAck    time.Time
	report     report
}

type report struct {
	Acknowledged int       `json:"acknowledged"`
	Failed       int       `json:"failed"`
	GapSeconds   []float64 `json:"gapSeconds,omitempty"`
	LastError    string    `json:"lastError"`
	Watches      int       `json:"watches"`
	// The watches that reached a learner.
	RefusedWatches int `json:"refusedWatches"`
}

type verdict struct {
	Checked    int      `json:"checked"`
	Endpoints  int      `json:"endpoints"`
	Lost       []string `json:"lost,omitempty"`
	ClusterIDs []uint64 `json:"clusterIds"`
}

func newHistory() *history {
	return &history{revisions: map[string]int64{}, clusterIDs: map[uint64]bool{}, lastAck: time.Now()}
}

func (h *history) record(key string, response *clientv3.PutResponse, err error) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	if err != nil {
		h.report.Failed++
		h.report.LastError = err.Error()
		return
	}
	if gap := time.Since(h.lastAck); gap >= gapMin {
		log.Printf("gap of %v; last error: %s", gap, h.report.LastError)
		h.report.GapSeconds = append(h.report.GapSeconds, gap.Seconds())
	}
	h.lastAck = time.Now()
	h.report.Acknowledged++
	h.revisions[key] = response.Header.Revision
	h.clusterIDs[response.Header.ClusterId] = true
}

func (h *history) recordWatch(first clientv3.WatchResponse) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	if err := first.Err(); err != nil && strings.Contains(err.Error(), "learner") {
		h.report.RefusedWatches++
	} else if first.Created {
		h.report.Watches++
	}
}

// takeReport returns the current report and starts the next. A gap is reported when it has ended.
func (h *history) takeReport() report {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	taken := h.report
	h.report = report{}
	return taken
}

func (h *history) verify(ctx context.Context, config clientv3.Config) (verdict, error) {
	h.mutex.Lock()
	expected := maps.Clone(h.revisions)
	result := verdict{
		Checked:    len(expected),
		Endpoints:  len(config.Endpoints),
		ClusterIDs: slices.Collect(maps.Keys(h.clusterIDs)),
	}
	h.mutex.Unlock()
	for _, endpoint := range config.Endpoints {
		single := config
		single.Endpoints = []string{endpoint}
		found, err := readRevisions(ctx, single)
		if err != nil {
			return result, fmt.Errorf("%s: %w", endpoint, err)
		}
		for key, revision := range expected {
			if found[key] != revision {
				result.Lost = append(result.Lost, key+" on "+endpoint)
			}
		}
	}
	return result, nil
}

// readRevisions returns the revision of every key that has its correct value.
func readRevisions(ctx context.Context, config clientv3.Config) (map[string]int64, error) {
	client, err := clientv3.New(config)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	response, err := client.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	found := map[string]int64{}
	for _, kv := range response.Kvs {
		if key := string(kv.Key); string(kv.Value) == valueOf(key) {
			found[key] = kv.ModRevision
		}
	}
	return found, nil
}
