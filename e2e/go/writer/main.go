// Command writer puts 200 keys a second into a StoreCluster with etcd's own client.
//
//	writer DIRECTORY    the mounted Secret <name>-client, which is reloaded when it changes
//
// Writes start on schedule whether or not earlier ones have returned. Beside them it keeps
// opening watches, to find an endpoint that leads to a learner. On port 8080:
//
//	/report    the writes and the gaps between acknowledgements since the previous report
//	/verify    checks every acknowledged write on every endpoint
package main

import (
	"context"
	"encoding/json"
	"log"
	"net/http"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	writeInterval = time.Second / 200
	writeTimeout  = 5 * time.Second
	watchInterval = time.Second / 20
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: writer DIRECTORY")
	}
	log.SetFlags(log.Ltime | log.Lmicroseconds)
	store := &store{directory: os.Args[1]}
	if err := store.reload(); err != nil {
		log.Fatal(err)
	}
	go func() {
		for range time.Tick(250 * time.Millisecond) {
			if err := store.reload(); err != nil {
				log.Print("failed to reload the Secret: ", err)
			}
		}
	}()
	history := newHistory()
	go write(store, history)
	go watch(store, history)

	http.HandleFunc("/report", func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(history.takeReport())
	})
	http.HandleFunc("/verify", func(w http.ResponseWriter, r *http.Request) {
		verdict, err := history.verify(r.Context(), store.current.Load().config)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
			return
		}
		_ = json.NewEncoder(w).Encode(verdict)
	})
	log.Fatal(http.ListenAndServe(":8080", nil))
}

// watch uses a new stream for each watch, so that the client takes its endpoints in turn.
func watch(store *store, history *history) {
	for range time.Tick(watchInterval) {
		ctx, cancel := context.WithTimeout(context.Background(), writeTimeout)
		watcher := clientv3.NewWatcher(store.current.Load().client)
		history.recordWatch(<-watcher.Watch(ctx, prefix, clientv3.WithCreatedNotify()))
		cancel()
		_ = watcher.Close()
	}
}

func write(store *store, history *history) {
	start := time.Now()
	for n := 0; ; n++ {
		time.Sleep(time.Until(start.Add(time.Duration(n) * writeInterval)))
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), writeTimeout)
			defer cancel()
			key := keyOf(n)
			response, err := store.current.Load().client.Put(ctx, key, valueOf(key))
			history.record(key, response, err)
		}()
	}
}
