package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	testgrpc "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/stats"
)

// The libraries resend some requests by themselves. Such a call counts as failed.
var errRetried = errors.New("the client library retried")

// load describes a closed loop of calls.
type load struct {
	workers        int
	timeout, delay time.Duration
}

// caller makes one call and returns the name of the replica that responded.
type caller func(context.Context) (string, error)

type replica struct {
	testgrpc.UnimplementedTestServiceServer
	name string
}

// serveReplica responds with its name over HTTP/1.1 on port 8080, gRPC on 9090 and TCP on 7000.
func serveReplica(name, host string) error {
	var listeners []net.Listener
	for _, port := range []string{"8080", "9090", "7000"} {
		listener, err := net.Listen("tcp4", net.JoinHostPort(host, port))
		if err != nil {
			return err
		}
		listeners = append(listeners, listener)
	}
	go http.Serve(listeners[0], http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		_, _ = io.WriteString(w, name)
	}))
	server := grpc.NewServer()
	testgrpc.RegisterTestServiceServer(server, replica{name: name})
	go server.Serve(listeners[1])
	for {
		conn, err := listeners[2].Accept()
		if err != nil {
			return err
		}
		go func() {
			defer conn.Close()
			_, _ = fmt.Fprintln(conn, name)
			_, _ = io.Copy(io.Discard, conn)
		}()
	}
}

// UnaryCall waits for `response_size` milliseconds.
func (r replica) UnaryCall(ctx context.Context, request *testgrpc.SimpleRequest) (*testgrpc.SimpleResponse, error) {
	select {
	case <-time.After(time.Duration(request.ResponseSize) * time.Millisecond):
		return &testgrpc.SimpleResponse{ServerId: r.name}, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// run calls an http, grpc or tcp URL, through the proxy if there is one, until the process is killed.
func (l load) run(dest target) error {
	base, err := url.Parse(dest.url)
	if err != nil {
		return err
	}
	for range l.workers {
		var next caller
		switch base.Scheme {
		case "http":
			next = httpCall(dest)
		case "grpc":
			if next, err = grpcCall(dest.proxy, base.Host, l.delay); err != nil {
				return err
			}
		default:
			next = tcpCall(dest.proxy, base.Host)
		}
		go l.repeat(next)
	}
	select {}
}

func (l load) repeat(next caller) {
	for ; ; time.Sleep(25 * time.Millisecond) {
		fields := map[string]any{"start_ms": time.Now().UnixMilli()}
		ctx, cancel := context.WithTimeout(context.Background(), l.timeout)
		if name, err := next(ctx); err != nil {
			fields["error"] = err.Error()
		} else {
			fields["replica"] = name
		}
		cancel()
		fields["end_ms"] = time.Now().UnixMilli()
		report("load", fields)
	}
}

func httpCall(dest target) caller {
	transport := &http.Transport{}
	if dest.proxy != "" {
		transport.Proxy = http.ProxyURL(&url.URL{Scheme: "http", Host: dest.proxy})
	}
	client := http.Client{Transport: transport}
	return func(ctx context.Context) (string, error) {
		attempts := 0
		ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GetConn: func(string) { attempts++ }})
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, dest.url, strings.NewReader("{}"))
		if err != nil {
			return "", err
		}
		response, err := client.Do(request)
		if err != nil {
			return "", err
		}
		defer response.Body.Close()
		body, err := io.ReadAll(response.Body)
		if response.StatusCode != http.StatusOK {
			return "", errors.New(response.Status)
		} else if attempts > 1 {
			return "", errRetried
		}
		return string(body), err
	}
}

func grpcCall(proxy, authority string, delay time.Duration) (caller, error) {
	var retries retryDetector
	conn, err := grpc.NewClient("passthrough:///"+authority,
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDisableRetry(), grpc.WithStatsHandler(&retries),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return connect(ctx, proxy, authority) }))
	if err != nil {
		return nil, err
	}
	client := testgrpc.NewTestServiceClient(conn)
	return func(ctx context.Context) (string, error) {
		retries.hasRetried = false
		response, err := client.UnaryCall(ctx, &testgrpc.SimpleRequest{ResponseSize: int32(delay.Milliseconds())})
		if retries.hasRetried {
			return "", errRetried
		}
		return response.GetServerId(), err
	}, nil
}

func tcpCall(proxy, authority string) caller {
	return func(ctx context.Context) (string, error) {
		conn, err := connect(ctx, proxy, authority)
		if err != nil {
			return "", err
		}
		defer conn.Close()
		deadline, _ := ctx.Deadline()
		_ = conn.SetDeadline(deadline)
		line, err := bufio.NewReader(conn).ReadString('\n')
		return strings.TrimSpace(line), err
	}
}

// connect opens a CONNECT tunnel, or a direct connection if proxy is empty. It reads byte by byte,
// because the server may speak first.
func connect(ctx context.Context, proxy, authority string) (net.Conn, error) {
	if proxy == "" {
		return new(net.Dialer).DialContext(ctx, "tcp", authority)
	}
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", proxy)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	_, err = fmt.Fprintf(conn, "CONNECT %s HTTP/1.1\r\nHost: %[1]s\r\n\r\n", authority)
	head, next := "", make([]byte, 1)
	for err == nil && !strings.HasSuffix(head, "\r\n\r\n") {
		_, err = conn.Read(next)
		head += string(next)
	}
	if status, _, _ := strings.Cut(head, "\r\n"); err == nil && !strings.HasPrefix(status, "HTTP/1.1 200") {
		err = errors.New(status)
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}

// retryDetector notices gRPC's transparent retries, which WithDisableRetry does not disable.
type retryDetector struct{ hasRetried bool }

func (d *retryDetector) HandleRPC(_ context.Context, event stats.RPCStats) {
	if begin, ok := event.(*stats.Begin); ok && begin.IsTransparentRetryAttempt {
		d.hasRetried = true
	}
}

func (*retryDetector) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (*retryDetector) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*retryDetector) HandleConn(context.Context, stats.ConnStats)                       {}
