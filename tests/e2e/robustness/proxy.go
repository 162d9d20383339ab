package e2e

import (
	"net"
	"strings"
	"testing"

	"go.etcd.io/etcd/pkg/v3/proxy"
)

// dropErrors drains a proxy's errors until it is closed. A proxy stalls after 16 unread errors.
func dropErrors(server proxy.Server) {
	for {
		select {
		case <-server.Error():
		case <-server.Done():
			return
		}
	}
}

// BlockNewPeerConnections keeps the peers of a blackholed member from accepting connections, until
// the returned function is called. The blackhole covers only the connections to that member.
func BlockNewPeerConnections(t *testing.T, cluster *EtcdProcessCluster, blackholed EtcdProcess) func() {
	var paused []proxy.Server
	for _, member := range cluster.Procs {
		if member == blackholed {
			continue
		}
		server := member.PeerProxy()
		server.PauseAccept()
		paused = append(paused, server)
		// The pause begins only after the next connection.
		_, address, _ := strings.Cut(server.From(), "://")
		connection, err := net.Dial("tcp", address)
		if err != nil {
			t.Fatal(err)
		}
		connection.Close()
	}
	return func() {
		for _, server := range paused {
			server.UnpauseAccept()
		}
	}
}
