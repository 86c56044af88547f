// Keeps a client that matches the mounted Secret.

package main

import (
	"log"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

type store struct {
	directory string
	current   atomic.Pointer[connection]
}

type connection struct {
	// The kubelet writes each version of a Secret to a new directory.
	version string
	config  clientv3.Config
	client  *clientv3.Client
}

// reload replaces the client if the Secret has changed.
func (s *store) reload() error {
	version, err := os.Readlink(filepath.Join(s.directory, "..data"))
	old := s.current.Load()
	if err != nil || old != nil && old.version == version {
		return err
	}
	endpoints, err := os.ReadFile(filepath.Join(s.directory, "endpoints"))
	if err != nil {
		return err
	}
	// The keepalive settings are kube-apiserver's.
	config := clientv3.Config{
		Endpoints:            strings.Split(string(endpoints), ","),
		DialKeepAliveTime:    30 * time.Second,
		DialKeepAliveTimeout: 10 * time.Second,
		Logger:               zap.NewNop(),
	}
	if strings.HasPrefix(config.Endpoints[0], "https:") {
		files := transport.TLSInfo{
			TrustedCAFile: filepath.Join(s.directory, "ca.crt"),
			CertFile:      filepath.Join(s.directory, "tls.crt"),
			KeyFile:       filepath.Join(s.directory, "tls.key"),
		}
		if config.TLS, err = files.ClientConfig(); err != nil {
			return err
		}
	}
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	log.Print("loaded the Secret: ", config.Endpoints)
	s.current.Store(&connection{version, config, client})
	if old != nil {
		time.AfterFunc(writeTimeout, func() { _ = old.client.Close() })
	}
	return nil
}
