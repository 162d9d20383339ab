package main

import (
	"context"
	"errors"
	"math/rand"
	"net"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// clientFailure is documented in tests/load/workload.py.
type clientFailure struct {
	Kind, Protocol                             string
	Clients, Failing, Lists                    int
	Versions, VersionBytes, Events, EventBytes int
}

const (
	keysPerTxn      = 10
	promptFollowers = 3 // the healthy clients that watch the busy key too
)

// network is what a group of clients shares, and loses together. It reaches only the first member.
type network struct {
	ctx                   context.Context // cancelled when the group disconnects
	disconnect            context.CancelFunc
	isFrozen, hasVanished atomic.Bool
	conns                 sync.Map // a set of *net.TCPConn
}

func newNetwork() *network {
	n := &network{}
	n.ctx, n.disconnect = context.WithCancel(ctx)
	return n
}

func (n *network) connect(user, protocol string) *clientv3.Client {
	client := newClient(n.ctx, user, protocol, os.Args[2:3], n.dial)
	context.AfterFunc(n.ctx, func() { client.Close() })
	return client
}

// dial uses Ethernet's segment size. With loopback's, the kernel would buffer megabytes for each
// frozen client, which hides them from the member and exhausts the machine's memory for TCP.
func (n *network) dial(ctx context.Context, address string) (net.Conn, error) {
	dialer := net.Dialer{KeepAlive: -1, Control: func(_, _ string, socket syscall.RawConn) error {
		return configure(socket, func(fd int) error {
			return errors.Join(syscall.SetsockoptInt(fd, syscall.IPPROTO_TCP, syscall.TCP_MAXSEG, 1460),
				syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_RCVBUF, 1<<15))
		})
	}}
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	conn.(*net.TCPConn).SetLinger(0) // after a FIN, the member would keep trying to send
	context.AfterFunc(n.ctx, func() { conn.Close() })
	n.conns.Store(conn, nil)
	if n.hasVanished.Load() {
		dropPackets(conn.(*net.TCPConn))
	}
	return networkConn{conn, n}, nil
}

// vanish makes the kernel ignore the member, which then gets no ACK, FIN or RST.
func (n *network) vanish() {
	n.hasVanished.Store(true)
	for conn := range n.conns.Range {
		dropPackets(conn.(*net.TCPConn))
	}
}

func dropPackets(conn *net.TCPConn) {
	socket, _ := conn.SyscallConn()
	err := configure(socket, func(fd int) error {
		return syscall.AttachLsf(fd, []syscall.SockFilter{{Code: syscall.BPF_RET | syscall.BPF_K}})
	})
	if err != nil && !errors.Is(err, net.ErrClosed) {
		panic(err)
	}
}

func configure(socket syscall.RawConn, set func(fd int) error) error {
	var setErr error
	err := socket.Control(func(fd uintptr) { setErr = set(int(fd)) })
	return errors.Join(err, setErr)
}

// networkConn is a connection that stops reading when its network freezes.
type networkConn struct {
	net.Conn
	network *network
}

func (conn networkConn) Read(buffer []byte) (int, error) {
	count, err := conn.Conn.Read(buffer)
	if conn.network.isFrozen.Load() {
		<-conn.network.ctx.Done()
	}
	return count, err
}

// fleet is the clients of a clientFailure. Each watches a key of its own.
type fleet struct {
	clientFailure
	writer           *clientv3.Client
	healthy, stalled *network
	revisions        [][]int64 // by version and Txn
	stopProbes       func()
}

// newFleet writes the history of the clients' keys.
func newFleet(user string) *fleet {
	f := &fleet{clientFailure: *work.Failure, healthy: newNetwork(), stalled: newNetwork()}
	f.writer = newClient(ctx, user, "grpc", os.Args[2:], dialLink(0))
	for range f.Versions {
		f.revisions = append(f.revisions, f.putOwnKeys())
	}
	return f
}

func ownKey(i int) string { return "own/" + strconv.Itoa(i) }

// putOwnKeys writes a version of each client's key, and returns the revision of each Txn.
func (f *fleet) putOwnKeys() []int64 {
	revisions := make([]int64, (f.Clients+keysPerTxn-1)/keysPerTxn)
	each(len(revisions), 64, func(txn int) {
		var ops []clientv3.Op
		for i := txn * keysPerTxn; i < min(f.Clients, (txn+1)*keysPerTxn); i++ {
			ops = append(ops, clientv3.OpPut(ownKey(i), randomValue(f.VersionBytes)))
		}
		response, err := f.writer.Txn(ctx).Then(ops...).Commit()
		must("put", err)
		revisions[txn] = response.Header.Revision
	})
	return revisions
}

// fail connects the clients, and lets the first ones fail. It is pending until all that do not
// stall have received all their events.
func (f *fleet) fail(pending *sync.WaitGroup) {
	stalling := make([]*clientv3.Client, f.Failing)
	if f.Kind == "reconnect" {
		stalling = nil
	}
	var ignored sync.WaitGroup
	each(len(stalling), 64, func(i int) { stalling[i] = f.watch(f.stalled, i, true, &ignored) })
	each(f.Clients-f.Failing, 64, func(i int) { f.watch(f.healthy, f.Failing+i, i < promptFollowers, pending) })
	f.stopProbes = startProbes()
	pending.Go(func() {
		switch f.Kind {
		case "freeze":
			f.stalled.isFrozen.Store(true)
		case "vanish":
			f.stalled.vanish()
		case "reconnect":
			f.resumeWatches(pending)
		}
		for _, client := range stalling[:f.Lists] {
			go client.Get(f.stalled.ctx, "data/", clientv3.WithPrefix())
		}
		each(f.Events, 32, func(int) { record("put", errOf(f.writer.Put(ctx, "busy", randomValue(f.EventBytes)))) })
		f.putOwnKeys()
	})
}

// watch connects a client, which watches its own key, and perhaps the busy one.
func (f *fleet) watch(n *network, i int, isBusy bool, pending *sync.WaitGroup) *clientv3.Client {
	client := n.connect(f.writer.Username, f.Protocol)
	follow(n.ctx, client, ownKey(i), f.Versions, f.Versions+1, pending)
	if isBusy {
		follow(n.ctx, client, "busy", 0, f.Events, pending, clientv3.WithPrefix())
	}
	return client
}

// resumeWatches lets the failing clients watch their keys from random versions. They arrive
// 1 ms apart, so that the member already serves the first ones while the others connect.
func (f *fleet) resumeWatches(pending *sync.WaitGroup) {
	clients := make([]*clientv3.Client, f.Failing) // a client dials at its first call
	each(f.Failing, 64, func(i int) { clients[i] = f.healthy.connect(f.writer.Username, f.Protocol) })
	seen := rand.New(rand.NewSource(0)).Perm(f.Failing * f.Versions)
	each(f.Failing, f.Failing, func(i int) {
		time.Sleep(time.Duration(i) * time.Millisecond)
		version := seen[i] % f.Versions
		start := clientv3.WithRev(f.revisions[version][i/keysPerTxn])
		follow(f.healthy.ctx, clients[i], ownKey(i), version, f.Versions+1, pending, start)
	})
}

// disconnect ends the failure, so that the members can free what they hold for the clients.
func (f *fleet) disconnect() {
	f.stopProbes()
	f.stalled.disconnect()
	f.healthy.disconnect()
}
