package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthgrpc "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/interop"
	testgrpc "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/reflection"
	"google.golang.org/grpc/status"
)

// recorder writes one JSON line for each completed call.
type recorder struct {
	lock sync.Mutex
	file *os.File
}

// serveGRPC runs the gRPC interop test server with reflection, as a guest app or an external host.
// The address is HOST:PORT or unix://PATH. It prints its port, if it has one, and serves until killed.
func serveGRPC(address, records string) error {
	file, err := os.OpenFile(records, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	network := "tcp4"
	if path, isSocket := strings.CutPrefix(address, "unix://"); isSocket {
		network = "unix"
		address = path
	}
	listener, err := net.Listen(network, address)
	if err != nil {
		return err
	}
	recorder := &recorder{file: file}
	server := grpc.NewServer(grpc.UnaryInterceptor(recorder.unary), grpc.StreamInterceptor(recorder.stream))
	testgrpc.RegisterTestServiceServer(server, interop.NewTestServer())
	reflection.Register(server)
	healthgrpc.RegisterHealthServer(server, health.NewServer())
	if tcp, isTCP := listener.Addr().(*net.TCPAddr); isTCP {
		fmt.Println(tcp.Port)
	}
	return server.Serve(listener)
}

func (r *recorder) unary(ctx context.Context, request any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	response, err := handle(ctx, request)
	return response, r.record(ctx, info.FullMethod, err)
}

func (r *recorder) stream(server any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	return r.record(stream.Context(), info.FullMethod, handle(server, stream))
}

func (r *recorder) record(ctx context.Context, method string, err error) error {
	fields, _ := metadata.FromIncomingContext(ctx)
	_, hasDeadline := ctx.Deadline()
	line, _ := json.Marshal(map[string]any{
		"method": method, "authority": fields.Get(":authority"), "xfcc": fields.Get("x-forwarded-client-cert"),
		"deadline": hasDeadline, "code": status.Code(err), "cancelled": ctx.Err() == context.Canceled,
	})
	r.lock.Lock()
	defer r.lock.Unlock()
	_, _ = r.file.Write(append(line, '\n'))
	return err
}
