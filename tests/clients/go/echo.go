package main

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// rawCodec passes messages as bytes, so that no language needs generated code.
type rawCodec struct{}

func (rawCodec) Marshal(message any) ([]byte, error) { return *message.(*[]byte), nil }
func (rawCodec) Unmarshal(data []byte, message any) error {
	*message.(*[]byte) = append([]byte{}, data...)
	return nil
}
func (rawCodec) Name() string { return "raw" }

// serveEcho runs the gRPC server for tests/interop. /test.Echo/Echo echoes each message and
// all x- metadata. /test.Echo/Fail fails with the status code given in the message.
// /test.Echo/Hold sends one message and reads none. Mirrors ../python/echo.py, except for Hold.
func serveEcho(port, cert, key string) error {
	listener, err := net.Listen("tcp", "127.0.0.1:"+port)
	if err != nil {
		return err
	}
	options := []grpc.ServerOption{grpc.ForceServerCodec(rawCodec{}), grpc.UnknownServiceHandler(echo), grpc.MaxRecvMsgSize(1 << 30)}
	if cert != "" {
		pair, err := credentials.NewServerTLSFromFile(cert, key)
		if err != nil {
			return err
		}
		options = append(options, grpc.Creds(pair))
	}
	return grpc.NewServer(options...).Serve(listener)
}

func echo(_ any, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	if strings.HasSuffix(method, "/Hold") {
		_ = stream.SendMsg(new([]byte))
		<-stream.Context().Done()
		return stream.Context().Err()
	}
	incoming, _ := metadata.FromIncomingContext(stream.Context())
	echoed := metadata.MD{}
	for name, values := range incoming {
		if strings.HasPrefix(name, "x-") && !strings.HasPrefix(name, "x-forwarded") {
			echoed[name] = values
		}
	}
	stream.SetTrailer(echoed)
	if strings.HasSuffix(method, "/Echo") {
		_ = stream.SetHeader(echoed)
	}
	for {
		var message []byte
		if err := stream.RecvMsg(&message); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if strings.HasSuffix(method, "/Fail") {
			code, _ := strconv.Atoi(string(message))
			return status.Error(codes.Code(code), "call failed: 100 % \"sûr\"\n\tsecond line")
		}
		if err := stream.SendMsg(&message); err != nil {
			return err
		}
	}
}

// callEcho makes the same calls as ../python/echo.py.
func callEcho(file string) error {
	conn, err := dialTask(file)
	if err != nil {
		return err
	}
	defer conn.Close()
	for _, size := range []int{0, 1, 4096, 65_535, 3_000_000} {
		runEchoCall(conn, fmt.Sprintf("%d bytes", size), "Echo", 1, content(size))
	}
	runEchoCall(conn, "300 messages", "Echo", 300, content(5000))
	runEchoCall(conn, "no message", "Echo", 0, nil)
	for _, code := range []int{1, 3, 5, 7, 13, 14, 16} {
		runEchoCall(conn, fmt.Sprintf("status %d", code), "Fail", 1, []byte(strconv.Itoa(code)))
	}
	var wg sync.WaitGroup
	for range 200 {
		wg.Go(func() { runEchoCall(conn, "200 at once", "Echo", 2, content(5000)) })
	}
	wg.Wait()
	return nil
}

// dialTask returns a channel to the target of the task in file.
func dialTask(file string) (*grpc.ClientConn, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	var t task
	if err := json.Unmarshal(text, &t); err != nil {
		return nil, err
	}
	base, err := url.Parse(t.Base)
	if err != nil {
		return nil, err
	}
	transport := insecure.NewCredentials()
	if base.Scheme == "https" {
		config, err := target{ca: t.CA, cert: t.Cert, key: t.Key}.tls()
		if err != nil {
			return nil, err
		}
		transport = credentials.NewTLS(config)
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithDefaultCallOptions(grpc.ForceCodec(rawCodec{}), grpc.MaxCallRecvMsgSize(1<<30)),
	}
	if t.Proxy != "" {
		return grpc.NewClient(base.Host, options...)
	}
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, "tcp", net.JoinHostPort(t.Connect, base.Port()))
	}
	return grpc.NewClient("passthrough:///"+base.Host, append(options, grpc.WithContextDialer(dial))...)
}

var printLock sync.Mutex

func runEchoCall(conn *grpc.ClientConn, name, method string, times int, message []byte) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*callTimeout)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "x-text", "a, b", "x-text", "c", "x-some-bin", "\x00\xff\x01")
	sum, length := sha256.New(), 0
	fields, trailers, err := stream(ctx, conn, method, times, message, func(response []byte) {
		length += len(response)
		sum.Write(response)
	})
	st := status.Convert(err)
	line, _ := json.Marshal(map[string]any{
		"call": name, "grpc-status": uint32(st.Code()), "message": st.Message(), "length": length,
		"sum": hex.EncodeToString(sum.Sum(nil)), "fields": customFields(fields), "trailers": customFields(trailers),
	})
	printLock.Lock()
	defer printLock.Unlock()
	fmt.Println(string(line))
}

func stream(ctx context.Context, conn *grpc.ClientConn, method string, times int, message []byte, onMessage func([]byte)) (fields, trailers metadata.MD, err error) {
	call, err := openStream(ctx, conn, method)
	if err != nil {
		return nil, nil, err
	}
	for range times {
		var response []byte
		if err := call.SendMsg(&message); err != nil && err != io.EOF {
			return nil, call.Trailer(), err
		}
		if err := call.RecvMsg(&response); err != nil {
			fields, _ = call.Header()
			return fields, call.Trailer(), err
		}
		onMessage(response)
	}
	_ = call.CloseSend()
	var none []byte
	if err = call.RecvMsg(&none); err == io.EOF {
		err = nil
	}
	fields, _ = call.Header()
	return fields, call.Trailer(), err
}

func customFields(fields metadata.MD) [][2]string {
	pairs := [][2]string{}
	for name, values := range fields {
		for _, value := range values {
			if strings.HasPrefix(name, "x-") {
				pairs = append(pairs, [2]string{name, latin1(value)})
			}
		}
	}
	return pairs
}
