package main

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"math/rand"
	"net"
	"net/http"
	"net/http/httptrace"
	"path"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gorilla/websocket"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

var gatewayPaths = map[string]string{
	"Put": "kv/put", "Range": "kv/range", "Txn": "kv/txn", "Watch": "watch",
	"LeaseGrant": "lease/grant", "LeaseKeepAlive": "lease/keepalive",
	"Authenticate": "auth/authenticate", "AuthEnable": "auth/enable", "RoleAdd": "auth/role/add",
	"UserAdd": "auth/user/add", "UserGrantRole": "auth/user/grant",
}

// gateway sends a client's calls to the JSON gateway instead of gRPC, so that the same code resumes
// watchers, renews leases and refreshes tokens with every protocol.
type gateway struct {
	protocol  string
	scheme    string
	endpoints []string
	http      http.Client
	websocket websocket.Dialer
	token     atomic.Value
	watchIDs  atomic.Int64
}

func gatewayOptions(protocol string, endpoints []string, dial dialFunc) []grpc.DialOption {
	dialTCP := func(ctx context.Context, _, address string) (net.Conn, error) { return dial(ctx, address) }
	g := &gateway{protocol: protocol, endpoints: endpoints}
	transport := &http.Transport{DialContext: dialTCP, MaxIdleConnsPerHost: 256}
	g.scheme = "http"
	if protocol == "json-http2" {
		g.scheme = "https"
		transport.TLSClientConfig = tlsConfig.Clone()
		transport.Protocols = new(http.Protocols)
		transport.Protocols.SetHTTP2(true)
		transport.MaxConnsPerHost = 1 // or each call would dial until the first handshake is done
	}
	g.http.Transport = transport
	g.websocket.NetDialContext = dialTCP
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(g.call), grpc.WithChainStreamInterceptor(g.open)}
}

func (g *gateway) url(scheme, method string) string {
	return scheme + "://" + g.endpoints[rand.Intn(len(g.endpoints))] + "/v3/" + gatewayPaths[path.Base(method)]
}

func unavailable(err error) error { return status.Error(codes.Unavailable, err.Error()) }

func (g *gateway) header() http.Header {
	if token, ok := g.token.Load().(string); ok {
		// On a WebSocket, etcd reads the cookie and ignores Authorization.
		return http.Header{"Authorization": {token}, "Cookie": {"token=" + token}}
	}
	return http.Header{}
}

// gatewayError is the body of a failed call, or the field "error" in a stream.
type gatewayError struct {
	Code    codes.Code
	Message string
}

// post sends a request, and stores in `server` which process has received it.
func (g *gateway) post(ctx context.Context, method string, message any, server *peer.Peer) (io.ReadCloser, error) {
	body, _ := protojson.Marshal(message.(proto.Message))
	server.Addr = nil
	traced := httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(info httptrace.GotConnInfo) { server.Addr = info.Conn.RemoteAddr() },
	})
	request, _ := http.NewRequestWithContext(traced, "POST", g.url(g.scheme, method), bytes.NewReader(body))
	request.Header = g.header()
	response, err := g.http.Do(request)
	if err != nil && isOldProcess(server) {
		// A pooled connection that overflowed the accept queue is not reset until it is used.
		return g.post(ctx, method, message, server)
	} else if err != nil {
		return nil, unavailable(err)
	}
	if g.protocol == "json-http2" && response.ProtoMajor != 2 {
		panic("the server has responded with " + response.Proto)
	}
	if response.StatusCode == http.StatusOK {
		return response.Body, nil
	}
	defer response.Body.Close()
	failure := gatewayError{codes.Unknown, response.Status}
	json.NewDecoder(response.Body).Decode(&failure)
	return nil, status.Error(failure.Code, failure.Message)
}

func (g *gateway) call(ctx context.Context, method string, request, response any, _ *grpc.ClientConn, _ grpc.UnaryInvoker, _ ...grpc.CallOption) error {
	body, err := g.post(ctx, method, request, new(peer.Peer))
	if err != nil {
		return err
	}
	defer body.Close()
	text, err := io.ReadAll(body)
	if err != nil {
		return unavailable(err)
	}
	err = protojson.Unmarshal(text, response.(proto.Message))
	if login, ok := response.(*pb.AuthenticateResponse); ok {
		g.token.Store(login.Token)
	}
	return err
}

// gatewayStream is one WebSocket, or else one HTTP request for each message that the client sends.
type gatewayStream struct {
	grpc.ClientStream // nil: the client calls only the methods below
	*gateway
	ctx     context.Context
	fail    context.CancelCauseFunc
	method  string
	socket  *websocket.Conn
	results chan json.RawMessage
	server  *peer.Peer // the caller's grpc.Peer option
	blame   sync.Once
}

func (g *gateway) open(ctx context.Context, _ *grpc.StreamDesc, _ *grpc.ClientConn, method string, _ grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	s := &gatewayStream{gateway: g, method: method, results: make(chan json.RawMessage)}
	s.ctx, s.fail = context.WithCancelCause(ctx)
	for _, option := range options {
		if found, ok := option.(grpc.PeerCallOption); ok {
			s.server = found.PeerAddr
		}
	}
	if g.protocol == "websocket" {
		socket, response, err := g.websocket.DialContext(ctx, g.url("ws", method), g.header())
		if err != nil && response != nil {
			return nil, status.Error(codes.Unimplemented, "WebSocket handshake: "+response.Status)
		} else if err != nil {
			time.Sleep(200 * time.Millisecond)
			return nil, unavailable(err)
		}
		s.socket = socket
		context.AfterFunc(s.ctx, func() { socket.Close() })
		go s.receive(socket.ReadJSON, true)
	}
	return s, nil
}

// receive forwards responses until the stream fails, or only one unless `isEndless`.
func (s *gatewayStream) receive(decode func(any) error, isEndless bool) {
	for more := true; more && s.ctx.Err() == nil; more = isEndless {
		var line struct {
			Result json.RawMessage
			Error  *gatewayError
		}
		if err := decode(&line); err != nil {
			s.fail(unavailable(err))
		} else if line.Error != nil {
			s.fail(status.Error(line.Error.Code, line.Error.Message))
		} else {
			select {
			case s.results <- line.Result:
			case <-s.ctx.Done():
			}
		}
	}
}

// SendMsg leaves it to RecvMsg to report errors, as gRPC does.
func (s *gatewayStream) SendMsg(message any) error {
	if s.socket != nil {
		text, _ := protojson.Marshal(message.(proto.Message))
		s.socket.WriteMessage(websocket.TextMessage, text)
		return nil
	}
	watch, isWatch := message.(*pb.WatchRequest)
	if create := watch.GetCreateRequest(); create != nil {
		create.WatchId = s.watchIDs.Add(1) // the server would assign 0 in every request
	}
	go func() {
		var server peer.Peer
		body, err := s.post(s.ctx, s.method, message, &server)
		if err != nil {
			time.Sleep(200 * time.Millisecond)
			s.fail(err)
			return
		}
		defer body.Close()
		decoder := json.NewDecoder(body)
		s.receive(func(line any) error {
			err := decoder.Decode(line)
			if err != nil { // a slow link may learn only long after a restart that it ended the stream
				s.blame.Do(func() { *s.server = server })
			}
			return err
		}, isWatch)
		io.Copy(io.Discard, body) // so that the connection is reused
	}()
	return nil
}

func (s *gatewayStream) RecvMsg(message any) error {
	select {
	case result := <-s.results:
		return protojson.Unmarshal(result, message.(proto.Message))
	case <-s.ctx.Done():
		return context.Cause(s.ctx)
	}
}

func (s *gatewayStream) Context() context.Context { return s.ctx }
func (s *gatewayStream) CloseSend() error         { return nil }
