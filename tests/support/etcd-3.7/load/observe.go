package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net"
	"os"
	"path"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

const (
	password            = "secret"
	errorCollectionTime = 5 * time.Second // from the first error to the end of the run
	maxIdleS            = 45
	reconnectTimeout    = 2 * time.Second // for clients to notice the connections that a restart closed
)

var (
	tlsConfig   *tls.Config // nil without TLS
	mutex       sync.Mutex
	errorCounts = map[string]int{}
	numbers     = regexp.MustCompile(`[\d.:]{4,}`)
	progressed  atomic.Bool
	restartEnd  atomic.Int64            // in Unix nanoseconds; 0 before the restart, the maximum during it
	oldProcess  atomic.Pointer[process] // the one that the restart ended
)

// process identifies a member's process by its endpoint and a time at which it was running.
type process struct {
	endpoint string
	unixNano int64
}

func (p process) Network() string { return "tcp" }
func (p process) String() string  { return p.endpoint }

// processConn is a connection whose remote address is the process that it has dialed.
type processConn struct {
	net.Conn
	remote process
}

func (conn processConn) RemoteAddr() net.Addr { return conn.remote }

func errOf[T any](_ T, err error) error { return err }

// record counts an error, or else notes progress. It returns whether `err` is nil.
func record(what string, err error) bool {
	if err == nil {
		progressed.Store(true)
		return true
	}
	mutex.Lock()
	defer mutex.Unlock()
	if len(errorCounts) == 0 {
		time.AfterFunc(errorCollectionTime, exit)
	}
	errorCounts[what+": "+numbers.ReplaceAllString(status.Convert(err).Message(), "N")]++
	return false
}

func must(what string, err error) {
	if !record(what, err) {
		exit()
	}
}

// results is the program's last line.
type results struct {
	Errors map[string]int
	WaitsS map[string]float64
}

func exit() {
	mutex.Lock()
	json.NewEncoder(os.Stdout).Encode(results{errorCounts, longestWaitsS})
	os.Exit(0)
}

// watchProgress counts its own wakeups, so that a stall of the whole machine counts as one second.
func watchProgress() {
	for idleS := 0; idleS < maxIdleS; idleS++ {
		time.Sleep(time.Second)
		if progressed.Swap(false) {
			idleS = 0
		}
	}
	must("cluster", errors.New("made no progress"))
}

// notifyRunner waits until the runner has handled an event, and scans its reply.
func notifyRunner(event string, reply ...any) {
	fmt.Println(event)
	must(event, errOf(fmt.Scanln(reply...)))
}

func restartMember() {
	restartEnd.Store(math.MaxInt64)
	var old process
	notifyRunner("restart", &old.endpoint, &old.unixNano)
	oldProcess.Store(&old)
	restartEnd.Store(time.Now().Add(reconnectTimeout).UnixNano())
}

// isOldProcess returns whether a call went to the process that the restart ended. The time of
// its error cannot tell: with thousands of runnable goroutines, this program takes many seconds to
// notice a closed connection.
func isOldProcess(server *peer.Peer) bool {
	dialed, _ := server.Addr.(process)
	old := oldProcess.Load()
	return old != nil && dialed.endpoint == old.endpoint && dialed.unixNano < old.unixNano
}

// isCausedByRestart returns whether a call overlapped the restart or went to the old process, and
// failed in a way that a member that stops or a leader change explains.
func isCausedByRestart(started time.Time, server *peer.Peer, err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.Canceled, codes.DeadlineExceeded, codes.Unknown, codes.Internal:
		return started.UnixNano() < restartEnd.Load() || isOldProcess(server)
	}
	return false
}

// observeCall retries a call during the restart. At other times it prevents the client's own
// retries, which would hide rejections and closed connections.
func observeCall(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	for {
		started := time.Now()
		server := new(peer.Peer)
		err := invoke(ctx, method, request, response, conn, append(slices.Clip(options), grpc.Peer(server))...)
		if isCausedByRestart(started, server, err) && ctx.Err() == nil {
			time.Sleep(200 * time.Millisecond)
		} else if status.Code(err) == codes.Unavailable {
			return status.Error(codes.Aborted, status.Convert(err).Message())
		} else {
			return err
		}
	}
}

// observedStream records a stream that the server closes, which the client would reopen silently.
type observedStream struct {
	grpc.ClientStream
	ctx, clientCtx context.Context
	name           string
	server         *peer.Peer // set when the stream ends
}

// observeStreams observes a client's streams until its own context is cancelled.
func observeStreams(clientCtx context.Context) grpc.StreamClientInterceptor {
	return func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		server := new(peer.Peer)
		stream, err := open(ctx, desc, conn, method, append(slices.Clip(options), grpc.Peer(server))...)
		return observedStream{stream, ctx, clientCtx, path.Base(method) + " stream", server}, err
	}
}

func (s observedStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if err != nil && s.ctx.Err() == nil && s.clientCtx.Err() == nil && !isCausedByRestart(time.Now(), s.server, err) {
		record(s.name, err)
	}
	return err
}

// slowLink is a connection that reads without a pause, at a limited rate.
type slowLink struct {
	net.Conn
	bytesPerS int
}

func (link slowLink) Read(buffer []byte) (int, error) {
	count, err := link.Conn.Read(buffer[:min(len(buffer), link.bytesPerS/10)])
	time.Sleep(time.Duration(count) * time.Second / time.Duration(link.bytesPerS))
	if count > 1000 { // more than a ping
		progressed.Store(true)
	}
	return count, err
}

func loadCertificates() {
	if work.Certificates == "" {
		return
	}
	pair, err := tls.LoadX509KeyPair(work.Certificates+"/client.crt", work.Certificates+"/client.key")
	authority, readErr := os.ReadFile(work.Certificates + "/ca.crt")
	if err := errors.Join(err, readErr); err != nil {
		panic(err)
	}
	tlsConfig = &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
	tlsConfig.RootCAs.AppendCertsFromPEM(authority)
}

// connect returns a client with its own connections. A `bytesPerS` of 0 means full speed.
func connect(user string, bytesPerS int) *clientv3.Client {
	return newClient(ctx, user, work.Protocol, os.Args[2:], dialLink(bytesPerS))
}

type dialFunc = func(ctx context.Context, address string) (net.Conn, error)

func dialLink(bytesPerS int) dialFunc {
	return func(ctx context.Context, address string) (net.Conn, error) {
		remote := process{address, time.Now().UnixNano()}
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil {
			return nil, err
		} else if bytesPerS == 0 {
			return processConn{conn, remote}, nil
		}
		return slowLink{processConn{conn, remote}, bytesPerS}, conn.(*net.TCPConn).SetReadBuffer(1 << 17)
	}
}

func newClient(ctx context.Context, user, protocol string, endpoints []string, dial dialFunc) *clientv3.Client {
	options := []grpc.DialOption{
		grpc.WithContextDialer(dial),
		grpc.WithChainUnaryInterceptor(observeCall),
		grpc.WithChainStreamInterceptor(observeStreams(ctx)),
	}
	if protocol != "grpc" {
		options = append(options, gatewayOptions(protocol, endpoints, dial)...)
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: endpoints, Username: user, Password: password, DialOptions: options,
		MaxCallSendMsgSize: 4 << 20, Logger: zap.NewNop(), TLS: tlsConfig,
	})
	must("connect", err)
	return client
}
