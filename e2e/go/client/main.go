// Command client uses a store through client/v3. e2e/tests/wire/clients.rs describes the arguments.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const key = "go/key"

func main() {
	ctx := context.Background()
	root := connect("root")
	must(root.RoleAdd(ctx, "go"))
	readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
	must(root.RoleGrantPermission(ctx, "go", "go/", "go0", readWrite))
	must(root.UserAdd(ctx, "go", "secret"))
	must(root.UserGrantRole(ctx, "go", "go"))
	client := connect("go")
	_, err := client.Put(ctx, "other", "v")
	check(errors.Is(err, rpctypes.ErrPermissionDenied), true)
	fmt.Println("auth")

	revision := must(client.Put(ctx, key, "1")).Header.Revision
	check(string(must(client.Get(ctx, key)).Kvs[0].Value), "1")
	fmt.Println("kv")

	unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
	for _, want := range []bool{true, false} {
		txn := client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, "2"))
		check(must(txn.Commit()).Succeeded, want)
	}
	fmt.Println("txn")

	watched := <-client.Watch(ctx, key, clientv3.WithRev(revision+1))
	check(watched.Err(), nil)
	check(string(watched.Events[0].Kv.Value), "2")
	fmt.Println("watch")

	lease := must(client.Grant(ctx, 600)).ID
	must(client.Put(ctx, key, "3", clientv3.WithLease(lease)))
	check(must(client.KeepAliveOnce(ctx, lease)).TTL, 600)
	must(client.Revoke(ctx, lease))
	check(must(client.Get(ctx, key)).Count, 0)
	fmt.Println("lease")

	held := concurrency.NewMutex(must(concurrency.NewSession(client)), "go/lock")
	next := concurrency.NewMutex(must(concurrency.NewSession(client)), "go/lock")
	check(held.Lock(ctx), nil)
	check(next.TryLock(ctx), concurrency.ErrLocked)
	check(held.Unlock(ctx), nil)
	check(next.Lock(ctx), nil)
	fmt.Println("lock")
}

func connect(user string) *clientv3.Client {
	files := transport.TLSInfo{TrustedCAFile: "ca.crt", CertFile: "client.crt", KeyFile: "client.key"}
	return must(clientv3.New(clientv3.Config{
		Endpoints: os.Args[1:],
		TLS:       must(files.ClientConfig()),
		Username:  user,
		Password:  "secret",
	}))
}

func must[T any](value T, err error) T {
	check(err, nil)
	return value
}

func check[T comparable](got, want T) {
	if got != want {
		panic(fmt.Sprintf("got %v, want %v", got, want))
	}
}
