// The entry point that Kubernetes' storage tests call.

package testserver

import (
	"testing"

	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// RunEtcd has the signature of Kubernetes 1.36: a nil cfg means NewTestConfig. The client's reads
// are recorded.
func RunEtcd(t testing.TB, cfg *embed.Config) *kubernetes.Client {
	t.Helper()
	if cfg == nil {
		ports.Lock()
		defer ports.Unlock()
		cfg = NewTestConfig(t)
	}
	client := startAndConnect(t, cfg)
	client.KV = storagetesting.NewKVRecorder(client.KV)
	client.Kubernetes = storagetesting.NewKubernetesRecorder(client.Kubernetes)
	return client
}
