// The entry point that Kubernetes' storage tests call.

package testserver

import (
	"testing"

	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// RunEtcd has the signature of Kubernetes 1.38: tests pass changes to NewTestConfig. The client's
// reads are recorded.
func RunEtcd(t testing.TB, changes ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	ports.Lock()
	defer ports.Unlock()
	cfg := NewTestConfig(t)
	for _, change := range changes {
		change(cfg)
	}
	client := startAndConnect(t, cfg)
	t.Cleanup(func() { _ = client.Close() })
	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV, client.Kubernetes = storagetesting.NewKVRecorder(client.KV, lists), lists
	return client
}
