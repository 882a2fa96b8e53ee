package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/url"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/interop"
	testgrpc "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/status"
)

// Cases from the gRPC interop suite. A failing case logs the reason and exits the process.
var interopCases = []struct {
	name string
	run  func(context.Context, testgrpc.TestServiceClient, ...grpc.CallOption)
}{
	{"empty_unary", interop.DoEmptyUnaryCall},
	{"large_unary", interop.DoLargeUnaryCall},
	{"client_streaming", interop.DoClientStreaming},
	{"server_streaming", interop.DoServerStreaming},
	{"ping_pong", interop.DoPingPong},
	{"empty_stream", interop.DoEmptyStream},
	{"custom_metadata", interop.DoCustomMetadata},
	{"status_code_and_message", interop.DoStatusCodeAndMessage},
	{"special_status_message", interop.DoSpecialStatusMessage},
	{"timeout_on_sleeping_server", interop.DoTimeoutOnSleepingServer},
	{"cancel_after_begin", interop.DoCancelAfterBegin},
	{"cancel_after_first_response", interop.DoCancelAfterFirstResponse},
}

func callGRPC(dest target) error {
	conn, err := dialGRPC(dest)
	if err != nil {
		return err
	}
	defer conn.Close()
	client := testgrpc.NewTestServiceClient(conn)
	ctx, cancel := context.WithTimeout(context.Background(), 2*callTimeout)
	defer cancel()
	callDenied(ctx, client)
	for _, testCase := range interopCases {
		testCase.run(ctx, client)
		report(testCase.name, map[string]any{"ok": true})
	}
	runConcurrentStreams(ctx, client)
	// The policy allows only the methods used above. A denial must leave the connection usable.
	callDenied(ctx, client)
	interop.DoEmptyUnaryCall(ctx, client)
	report("after_denied", map[string]any{"ok": true})
	return nil
}

func dialGRPC(dest target) (*grpc.ClientConn, error) {
	base, err := url.Parse(dest.url)
	if err != nil {
		return nil, err
	}
	transport := insecure.NewCredentials()
	if base.Scheme == "https" {
		config, err := dest.tls()
		if err != nil {
			return nil, err
		}
		transport = credentials.NewTLS(config)
	}
	security := grpc.WithTransportCredentials(transport)
	if base.Scheme == "unix" {
		return grpc.NewClient(dest.url, security)
	}
	if dest.connect == "" {
		return grpc.NewClient(base.Host, security)
	}
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "tcp", net.JoinHostPort(dest.connect, base.Port()))
	}
	return grpc.NewClient("passthrough:///"+base.Host, security, grpc.WithContextDialer(dial))
}

// callDenied reports the status of a unary call and a streaming call that no rule allows.
func callDenied(ctx context.Context, client testgrpc.TestServiceClient) {
	_, err := client.UnimplementedCall(ctx, &testgrpc.Empty{})
	st := status.Convert(err)
	report("denied_unary", map[string]any{"code": uint32(st.Code()), "message": st.Message()})
	stream, err := client.HalfDuplexCall(ctx)
	if err == nil {
		_ = stream.Send(&testgrpc.StreamingOutputCallRequest{})
		_, err = stream.Recv()
	}
	st = status.Convert(err)
	report("denied_stream", map[string]any{"code": uint32(st.Code()), "message": st.Message()})
}

// runConcurrentStreams multiplexes several bidirectional streams on one connection.
func runConcurrentStreams(ctx context.Context, client testgrpc.TestServiceClient) {
	var wg sync.WaitGroup
	errs := make([]error, 8)
	opened := make(chan struct{})
	var ready sync.WaitGroup
	ready.Add(len(errs))
	for i := range errs {
		wg.Go(func() { errs[i] = bidirectional(ctx, client, i+1, ready.Done, opened) })
	}
	ready.Wait()
	close(opened)
	wg.Wait()
	fields := map[string]any{"streams": len(errs)}
	for _, err := range errs {
		if err != nil {
			fields["error"] = err.Error()
		}
	}
	report("together", fields)
}

// bidirectional requests responses of a size unique to this stream, both before and after the other
// streams have opened.
func bidirectional(ctx context.Context, client testgrpc.TestServiceClient, size int, ready func(), opened <-chan struct{}) error {
	once := sync.OnceFunc(ready)
	defer once()
	stream, err := client.FullDuplexCall(ctx)
	if err != nil {
		return err
	}
	for round := range 3 {
		parameters := []*testgrpc.ResponseParameters{{Size: int32(size)}}
		if err := stream.Send(&testgrpc.StreamingOutputCallRequest{ResponseParameters: parameters}); err != nil {
			return err
		}
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		if got := len(response.GetPayload().GetBody()); got != size {
			return fmt.Errorf("got %d bytes, want %d", got, size)
		}
		if round == 0 {
			once()
			<-opened
		}
	}
	if err := stream.CloseSend(); err != nil {
		return err
	}
	if _, err := stream.Recv(); err != io.EOF {
		return fmt.Errorf("expected EOF, got: %w", err)
	}
	return nil
}
